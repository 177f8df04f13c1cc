"""Writes the metadata of this Python's packages into the working directory, without importing any of them.

A launcher runs this file in place of a bundle, so it imports only the standard library. Its output is an
:class:`~hansa.config.bundles.requirements.Environment`.
"""

from __future__ import annotations

import json
import os
import platform
import sys
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

FILE: Final = "packages.json"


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

    packages = []
    for distribution in distributions():
        metadata = distribution.metadata
        if "Name" in metadata and "Version" in metadata:  # an interrupted installation leaves a folder without them
            packages.append((metadata["Name"], metadata["Version"], distribution.requires or []))

    draft = Path(f"draft-{os.urandom(8).hex()}")
    draft.write_text(json.dumps({"markers": markers, "packages": packages}), encoding="utf-8")
    draft.replace(FILE)


if __name__ == "__main__":
    main()
