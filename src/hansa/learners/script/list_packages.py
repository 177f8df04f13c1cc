"""Writes the metadata of this Python's packages into the working directory, without importing any of them.

A launcher runs this file in place of a bundle, so it imports only the standard library. Its output is an
:class:`~hansa.config.bundles.requirements.Environment`, with the result of the hardware probe that is copied beside it.

Its first argument is :data:`ALL_PACKAGES` or :data:`NO_PACKAGES`. The hardware probe gets the others.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from pathlib import Path
from typing import Final

FILE: Final = "packages.json"
ALL_PACKAGES: Final = "all"
NO_PACKAGES: Final = "none"
_PROBE_TIMEOUT: Final = 20.0
"""Seconds for the hardware probe, so that the node still gets the packages if a driver hangs."""


def _probe_hardware(arguments: list[str]) -> object:
    """Return what the probe prints; None if it fails."""
    command = [sys.executable, str(Path(__file__).with_name("hardware_probe.py")), *arguments]
    try:
        return json.loads(subprocess.check_output(command, timeout=_PROBE_TIMEOUT))  # noqa: S603
    except (OSError, ValueError, subprocess.SubprocessError):
        return None


def _list_packages() -> list[tuple[str, str, list[str]]]:
    """Return each distribution's name, version and requirements."""
    from importlib.metadata import distributions

    packages = []
    for distribution in distributions():
        metadata = distribution.metadata
        if "Name" in metadata and "Version" in metadata:  # an interrupted installation leaves a folder without them
            packages.append((metadata["Name"], metadata["Version"], distribution.requires or []))
    return packages


def main() -> None:
    """Write the file. Each rank of a launcher does so, and the rename keeps them from mixing their output."""
    markers = {
        "implementation_name": sys.implementation.name,
        "implementation_version": ".".join(map(str, sys.implementation.version[:3])),
        "os_name": os.name,
        "platform_machine": platform.machine(),
        "platform_python_implementation": platform.python_implementation(),
        "platform_release": platform.release(),
        "platform_system": platform.system(),
        "platform_version": platform.version(),
        "python_full_version": platform.python_version(),
        "python_version": ".".join(platform.python_version_tuple()[:2]),
        "sys_platform": sys.platform,
    }

    scope, *probe_arguments = sys.argv[1:]
    packages = _list_packages() if scope == ALL_PACKAGES else []

    listing = {"markers": markers, "packages": packages, "hardware": _probe_hardware(probe_arguments)}
    draft = Path(f"draft-{os.urandom(8).hex()}")
    draft.write_text(json.dumps(listing), encoding="utf-8")
    draft.replace(FILE)


if __name__ == "__main__":
    main()
