"""The file that a launcher starts as ``{entry}``: it puts a bundle on the import path, and runs it.

The bundle is not in the launcher's own working directory, ``PATH`` or ``PYTHONPATH``. Otherwise a launcher that is
written in Python could import it before it has entered its sandbox. This file is copied into the exchange folder, and
imports only the standard library there.
"""

from __future__ import annotations

import importlib
import json
import os
import runpy
import sys
from pathlib import Path


def main() -> None:
    """Run the script, Flower app or learner that ``launch.json`` names."""
    start = Path(__file__).absolute().parent
    exchange = start.parent
    launch = json.loads((start / "launch.json").read_text(encoding="utf-8"))

    paths = [str(exchange / "code"), str(exchange / "lib")]
    inherited = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path and path not in paths]

    # Set here, so that a container needs no -e options and child processes inherit them.
    os.environ.update(launch["environment"], PYTHONPATH=os.pathsep.join(paths + inherited), PYTHONDONTWRITEBYTECODE="1")
    sys.dont_write_bytecode = True
    sys.path[:] = paths + [path for path in sys.path if path not in (*paths, str(start))]
    os.chdir(exchange / "work")

    if launch["runner"]:
        importlib.import_module(launch["runner"]).serve(launch["target"])
        return

    script = exchange / "code" / launch["target"]
    sys.path.insert(0, str(script.parent))
    sys.argv += launch["args"]
    runpy.run_path(str(script), run_name="__main__")


if __name__ == "__main__":
    main()
