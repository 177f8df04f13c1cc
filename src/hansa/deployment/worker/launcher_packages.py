"""The process in which a node compares a bundle's requirements with its launcher's packages, and probes its hardware.

It reads a :class:`Request` from standard input, and writes the :class:`Findings` to standard output. The launcher starts as
it would for the run, but with a file of Hansa's in place of the bundle, and an empty folder in place of the data.
"""

from __future__ import annotations

import os
import signal
import sys
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from hansa.config import hardware_probe
from hansa.config.bundles.format import Bundle
from hansa.config.bundles.requirements import Environment, compare_requirements, declares_requirements
from hansa.config.programs import PYTHON_VARIABLE, Program, read_program
from hansa.core.site import RunContext, Site
from hansa.deployment.worker.launcher_request import Findings, Hardware, Request
from hansa.learners.script import list_packages
from hansa.learners.script.bundle_code import Launch
from hansa.learners.script.process import ScriptProcess


class _Listing(Environment, frozen=True):
    """The file that :mod:`~hansa.learners.script.list_packages` writes."""

    hardware: Hardware | None


def main() -> None:
    """Answer the request."""
    # The default action would skip the cleanup, and the launcher would still write to the home of a stopped node.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("the node stopped the check"))

    request = msgspec.json.decode(sys.stdin.buffer.read(), type=Request)
    launcher = read_program("launcher", request.launcher)
    if request.is_driver and (python := os.environ.get(PYTHON_VARIABLE)):
        launcher = replace(launcher, command=tuple(word.replace("{python}", python) for word in launcher.command))

    provided = _list_provided(tomllib.loads(request.plan).get("learner", {}), launcher)
    listing = _read_listing(launcher, request)
    comparison = compare_requirements(request.files, listing, provided)
    sys.stdout.buffer.write(msgspec.json.encode(Findings(comparison, listing.hardware)))


def _list_provided(learner: dict[str, Any], launcher: Program) -> list[str]:
    """Return the packages that the node copies into the exchange folder, as far as the plan's learner needs them."""
    provided = ["hansa"] if learner.get("name") in ("script", "flower") else []
    if learner.get("nvflare") or launcher.nvflare:
        provided.append("nvflare")
    return provided


def _read_listing(launcher: Program, request: Request) -> _Listing:
    scratch = Path(request.scratch)
    no_data = scratch / "no-data"
    no_data.mkdir()
    options = {name: no_data if os.path.isabs(str(value)) else value for name, value in request.options.items()}

    site = Site(request.party, scratch / "site", run=RunContext(logs=scratch, exchange=Path(request.exchange)))
    sources = [Path(list_packages.__file__), Path(hardware_probe.__file__)]
    probe = Bundle({source.name: source.read_text(encoding="utf-8") for source in sources})

    # Reading every package's metadata is the slowest step of this check.
    scope = list_packages.ALL_PACKAGES if declares_requirements(request.files) else list_packages.NO_PACKAGES
    launch = Launch(probe.digest, probe.encoded, "list_packages.py", args=(scope, str(request.address_space)))

    # If the node stops waiting and ends this process, the launcher must end at once too.
    ScriptProcess(
        "check", replace(launcher, finish_timeout=0.01), site, {**options, "path": no_data}, launch
    ).run_to_end()

    listing = site.output / list_packages.FILE
    if not listing.exists():
        sys.exit(site.log.read_text(encoding="utf-8", errors="replace"))
    return msgspec.json.decode(listing.read_bytes(), type=_Listing)


if __name__ == "__main__":
    main()
