"""Tells a node's owner and a run's submitter, before the approval, which of a bundle's requirements the launcher lacks.

The check runs no submitted code and reads no row. It is only a warning, because code may not import all that it declares.
It runs in a process of its own, since the requirements are untrusted text and the launcher may never answer.
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final, final

import msgspec

from hansa.config import schema
from hansa.config.bundles.format import PROJECT_FILE, REQUIREMENTS_FILE, Bundle
from hansa.config.bundles.requirements import Comparison
from hansa.core.escaping import printable
from hansa.core.site import EXCHANGE_FOLDER
from hansa.deployment.guard.driver_runs import coordinates
from hansa.deployment.guard.offer_checks import find_data_owner
from hansa.deployment.machine.reloading import list_secrets
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.process.logs import Log
from hansa.deployment.store import NodeRunTable
from hansa.deployment.wire.packets import OfferWithBundle
from hansa.deployment.worker.launcher_request import CHECK_MODULE, Request
from hansa.deployment.worker.process import select_environment

TIMEOUT: Final = 25.0
"""Seconds for one check; below the timeout of the owner's socket, and the hub's default join window."""
_COMMAND: Final = (sys.executable, "-P", "-m", CHECK_MODULE)
_MAX_CHARS: Final = 1500


@final
class RequirementCheck:
    """Checks the offers of the node ``name``."""

    def __init__(
        self, name: str, home: Path, settings: Callable[[], NodeSettings], runs: NodeRunTable, log: Log
    ) -> None:
        self._name = name
        self._home = home
        self._settings = settings
        self._runs = runs
        self._log = log
        self._latest: dict[str, Comparison] = {}  # by run

    async def find_warning(self, run: str) -> str:
        """Return what the launcher lacks for an examined run, as a clause that is safe for a terminal; empty if nothing."""
        self._latest = {other: found for other, found in self._latest.items() if self._runs.state(other) == "pending"}

        # The owner may have installed a missing package since. Otherwise a launcher, which may be slow, starts only once.
        comparison = self._latest.get(run)
        if comparison is None or comparison.missing:
            comparison = await self._compare(run)
            self._latest[run] = comparison

        clauses = []
        if comparison.missing:
            clauses.append(f"the launcher lacks {', '.join(comparison.missing)}")
        if comparison.unchecked:
            clauses.append(f"could not check {', '.join(comparison.unchecked)}")
        return printable("; ".join(clauses), _MAX_CHARS)

    async def _compare(self, run: str) -> Comparison:
        described = self._runs.described(run)
        if described is None or not isinstance(offer := self._runs.offer(run), OfferWithBundle):
            return Comparison()

        files = dict(Bundle.decode(offer.bundle).files)
        is_driver = coordinates(offer, described, self._name)
        launches_bundle = is_driver or find_data_owner(offer, described, self._name)
        if not launches_bundle or not files.keys() & {REQUIREMENTS_FILE, PROJECT_FILE}:
            return Comparison()

        settings = self._settings()
        options = settings.data[offer.data].options if offer.data in settings.data else {}
        try:
            with tempfile.TemporaryDirectory(prefix="hansa-", ignore_cleanup_errors=True) as scratch:
                request = Request(
                    files=files,
                    plan=described.plan,
                    launcher=schema.write(settings.bundles.choose_launcher()),
                    options={name: str(value) for name, value in options.items()},
                    party=self._name,
                    is_driver=is_driver,
                    exchange=str(self._home / EXCHANGE_FOLDER),
                    scratch=scratch,
                )
                return await _run_check(request, settings)
        except TimeoutError:
            return Comparison(unchecked=(f"the requirements (the launcher did not answer within {TIMEOUT:g} s)",))
        except OSError as error:
            self._log.warning("cannot list the launcher's packages", run=run, reason=str(error))
            return Comparison(unchecked=("the requirements (the launcher failed; the node's log has the cause)",))


async def _run_check(request: Request, settings: NodeSettings) -> Comparison:
    """Run the check with a worker's environment variables. Raise an ``OSError`` if it fails or takes too long."""
    environment = select_environment(os.environ, settings.limits.inherit_env, secrets=list_secrets(settings))
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*_COMMAND, stdin=pipe, stdout=pipe, stderr=pipe, env=environment)
    try:
        output, errors = await asyncio.wait_for(process.communicate(msgspec.json.encode(request)), TIMEOUT)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()

    if process.returncode:
        raise ChildProcessError(errors.decode(errors="replace")[-300:])
    return msgspec.json.decode(output, type=Comparison)
