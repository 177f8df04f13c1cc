"""The process in which a node compares an offered bundle's requirements with its launcher's packages.

It reads a :class:`Request` from standard input, and writes the
:class:`~hansa.config.bundles.requirements.Comparison` to standard output. The launcher starts as it would for the run, but
with a file of Hansa's in place of the bundle, and an empty folder in place of the data.
"""

from __future__ import annotations

import os
import sys
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from hansa.config.bundles.format import Bundle
from hansa.config.bundles.requirements import Environment, compare_requirements
from hansa.config.programs import PYTHON_VARIABLE, Program, read_program
from hansa.core.site import RunContext, Site
from hansa.deployment.worker.launcher_request import Request
from hansa.learners.script import list_packages
from hansa.learners.script.bundle_code import Launch
from hansa.learners.script.process import ScriptProcess


def main() -> None:
    """Answer the request."""
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=Request)
    launcher = read_program("launcher", request.launcher)
    if request.is_driver and (python := os.environ.get(PYTHON_VARIABLE)):
        launcher = replace(launcher, command=tuple(word.replace("{python}", python) for word in launcher.command))

    provided = _list_provided(tomllib.loads(request.plan).get("learner", {}), launcher)
    comparison = compare_requirements(request.files, _read_environment(launcher, request), provided)
    sys.stdout.buffer.write(msgspec.json.encode(comparison))


def _list_provided(learner: dict[str, Any], launcher: Program) -> list[str]:
    """Return the packages that the node copies into the exchange folder, as far as the plan's learner needs them."""
    provided = ["hansa"] if learner.get("name") in ("script", "flower") else []
    if learner.get("nvflare") or launcher.nvflare:
        provided.append("nvflare")
    return provided


def _read_environment(launcher: Program, request: Request) -> Environment:
    scratch = Path(request.scratch)
    no_data = scratch / "no-data"
    no_data.mkdir()
    options = {name: no_data if os.path.isabs(str(value)) else value for name, value in request.options.items()}

    site = Site(request.party, scratch / "site", run=RunContext(logs=scratch, exchange=Path(request.exchange)))
    probe = Bundle({"list_packages.py": Path(list_packages.__file__).read_text(encoding="utf-8")})
    launch = Launch(probe.digest, probe.encoded, "list_packages.py")

    # If the node stops waiting and ends this process, the launcher must end at once too.
    ScriptProcess(
        "check", replace(launcher, finish_timeout=0.01), site, {**options, "path": no_data}, launch
    ).run_to_end()

    listing = site.log.with_suffix(".output") / list_packages.FILE
    if not listing.exists():
        sys.exit(site.log.read_text(encoding="utf-8", errors="replace"))
    return msgspec.json.decode(listing.read_bytes(), type=Environment)


if __name__ == "__main__":
    main()
