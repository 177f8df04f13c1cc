"""Calls a function in a network namespace that has only a loopback interface.

XGBoost's federated server listens on every interface and has no authentication, so no other host may reach it.
"""

from __future__ import annotations

import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bench.figure import Disagreement, Figures, Unavailable

_ENTER: Final = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def measure_in_namespace(measure: Callable[[], Figures]) -> Figures:
    """Return the figures of a function that can be pickled, which a new process calls.

    Raises:
        Unavailable: this system cannot create the namespace.
    """
    try:
        subprocess.run([*_ENTER, "true"], capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        raise Unavailable("a network namespace needs unshare, ip, and the right to create user namespaces") from None

    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "call")
        file.write_bytes(pickle.dumps(measure))
        subprocess.run([*_ENTER, sys.executable, "-m", __name__, file], cwd=Path(__file__).parents[2], check=True)
        outcome: Figures | Exception = pickle.loads(file.read_bytes())  # noqa: S301 (only this user can write the file)

    if isinstance(outcome, Exception):
        raise outcome
    return outcome


def _replace_by_outcome(file: Path) -> None:
    measure = pickle.loads(file.read_bytes())  # noqa: S301 (only this user can write the file)
    try:
        outcome = measure()
    except (Unavailable, Disagreement) as error:
        outcome = error
    file.write_bytes(pickle.dumps(outcome))


if __name__ == "__main__":
    _replace_by_outcome(Path(sys.argv[1]))
