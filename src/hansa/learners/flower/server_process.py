"""Observe the start of a ``ServerApp`` or a script in a subprocess, on a temporary copy of the project.

A conversion also works on Windows, so it does without the guardian and the exchange folder of other drivers.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import numpy as np

from hansa.client.flower_versions import Use, describe_unsupported
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.flower.observation import RUN_WHOLE, Observation
from hansa.learners.flower.pyproject import Pyproject
from hansa.learners.script.process import copy_client

_QUOTED_LINES: Final = 8
_MAX_COPIED_BYTES: Final = 10**9
_MAX_COPIED_FILES: Final = 20_000
_PRINT_VERSION: Final = """
import importlib.metadata, importlib.util
assert importlib.util.find_spec("flwr")
print(next((found.version for found in importlib.metadata.distributions(name="flwr")), "unknown"))
"""


def observe_server_app(
    project: Pyproject, parties: int | None, python: str, timeout: float
) -> tuple[Observation, dict[str, Array]]:
    """Return what the project's ``ServerApp`` does, and its initial arrays.

    Raises:
        ConfigError: the app fails, ends or times out before it starts a strategy.
    """
    require_flwr(python, "convert an app")
    original = project.folder.resolve()
    request = {
        "project": str(original),
        "serverapp": project.server_app,
        "clientapp": project.client_app,
        "run_config": project.run_config,
        "parties": parties,
    }

    with tempfile.TemporaryDirectory(prefix="hansa-", ignore_cleanup_errors=True) as name:
        scratch = Path(name).resolve()
        copy = _copy_project(original, scratch)
        (scratch / "request.json").write_text(json.dumps(request), encoding="utf-8")
        has_ended = _run_module(python, ["hansa.client.driver.flower.conversion", str(scratch)], copy, scratch, timeout)

        subject = f"the ServerApp {project.server_app}"
        if (scratch / "rejection.txt").exists():
            reason = (scratch / "rejection.txt").read_text(encoding="utf-8")
            raise ConfigError(f"{subject} cannot be converted to a plan: {reason}; {RUN_WHOLE}")
        if not (scratch / "result.json").exists():
            output = _summarize_output(scratch / "output.log").replace(str(copy), str(original))
            if has_ended:
                raise ConfigError(f"{subject} failed before it started a strategy:\n{output}")
            raise ConfigError(
                f"{subject} started no strategy within {timeout:g} s; raise --timeout, or --parties if it waits for"
                f" nodes. Its last output:\n{output}"
            )

        # A config may hold a path that the app derived from its own location.
        text = (scratch / "result.json").read_text(encoding="utf-8")
        text = text.replace(_escape(copy.parent), _escape(original.parent))
        observation = msgspec.convert(json.loads(text), Observation)

        with np.load(scratch / "arrays.npz", allow_pickle=False) as file:
            return observation, {name: file[f"arr_{index}"] for index, name in enumerate(observation.start.names)}


class FirstCall(NamedTuple):
    """A script's first call of one of Flower's entry points.

    Args:
        name: the function's name.
        parties, rounds: the numbers of clients and of rounds that it asks for; 0 if they are unknown.
    """

    name: str
    parties: int
    rounds: int


def observe_script(python: str, script: str, args: Sequence[str]) -> FirstCall:
    """Run a script of the current folder until it starts Flower.

    Raises:
        ConfigError: it fails or ends before that.
    """
    with tempfile.TemporaryDirectory(prefix="hansa-", ignore_cleanup_errors=True) as name:
        scratch = Path(name).resolve()
        copy = _copy_project(Path.cwd(), scratch)
        _run_module(python, ["hansa.client.flower_script.probe", str(scratch), script, *args], copy, scratch, None)

        if not (scratch / "call.json").exists():
            output = _summarize_output(scratch / "output.log").replace(str(copy), str(Path.cwd()))
            raise ConfigError(
                f"{script} ended before it called start_simulation, run_simulation or start_server:\n{output}"
            )
        return FirstCall(**json.loads((scratch / "call.json").read_text(encoding="utf-8")))


def require_flwr(python: str | None, use: Use) -> None:
    """Check the version of flwr in an interpreter's environment, or with None in Hansa's, without importing it.

    Raises:
        ConfigError: it is missing or too old.
    """
    command = [python or sys.executable, "-c", _PRINT_VERSION]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    except OSError as error:
        raise ConfigError(f"{python} cannot be run: {error.strerror}") from None

    if done.returncode:
        owner = python or "Hansa's environment"
        raise ConfigError(f"{owner} has no flwr; install it, or name the app's own interpreter with --python PATH")
    problem = describe_unsupported(done.stdout.strip(), use)
    if problem:
        raise ConfigError(problem)


def _escape(path: Path) -> str:
    """Return a path as it appears inside a JSON string."""
    return json.dumps(str(path))[1:-1]


def _copy_project(original: Path, scratch: Path) -> Path:
    """Copy a project into ``scratch``, and return the copy.

    A project may hold a virtual environment or a large dataset. Those are linked instead, and so are the project's
    neighbours, so that a path such as ``../data`` can still be read.
    """
    copy = scratch / "copy" / original.name
    copy.mkdir(parents=True)
    with contextlib.suppress(OSError):
        for neighbour in original.parent.iterdir():
            if neighbour != original:
                (copy.parent / neighbour.name).symlink_to(neighbour)

    bytes_left = _MAX_COPIED_BYTES
    files_left = _MAX_COPIED_FILES
    pending = deque(sorted(original.iterdir()))  # breadth first, because code lies nearer to the top than data
    while pending:
        source = pending.popleft()
        target = copy / source.relative_to(original)

        # If the app needs an entry that cannot be copied, its own error names it.
        with contextlib.suppress(OSError):
            if files_left and source.is_file() and source.stat().st_size <= bytes_left:
                shutil.copy(source, target)
                bytes_left -= source.stat().st_size
                files_left -= 1
            elif files_left and source != scratch and _is_project_folder(source):
                target.mkdir()
                pending.extend(sorted(source.iterdir()))
            else:
                target.symlink_to(source)

    return copy


def _is_project_folder(path: Path) -> bool:
    return path.is_dir() and not (path.is_symlink() or path.name == ".git" or (path / "pyvenv.cfg").exists())


def _run_module(python: str, arguments: Sequence[str], copy: Path, scratch: Path, timeout: float | None) -> bool:
    """Run ``python -m`` in the copy, and return whether it ended in time. No process that it started outlives it."""
    copy_client(scratch / "lib")

    # Relative paths would break in the copy. Path.resolve() would follow a venv's link to its base.
    if os.sep in python:
        python = os.path.abspath(python)
    paths = [str(copy), str(scratch / "lib"), *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, paths))}

    with (scratch / "output.log").open("wb") as log:
        process = subprocess.Popen(  # noqa: S603 - the user's own interpreter and project
            [python, "-u", "-B", "-m", *arguments],
            cwd=copy,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )

    try:
        process.wait(timeout)
        return True
    except subprocess.TimeoutExpired:
        return False
    finally:
        if sys.platform != "win32":
            with contextlib.suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
        process.kill()
        process.wait()


def _summarize_output(log: Path) -> str:
    """Return the end of the app's output, with advice if a module is missing."""
    with log.open(encoding="utf-8", errors="replace") as lines:
        summary = "".join(deque(lines, _QUOTED_LINES)).strip()
    if "ModuleNotFoundError" in summary:
        summary += "\nInstall flwr and the program's other dependencies, or name its interpreter with --python"
    return summary
