"""What the recorders and the checks of stored data share.

That is the list of breaks, a scratch folder, the comparison with recorded values, and the means to run commands, hubs
and nodes on 127.0.0.1.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

from safetensors.numpy import load_file

from hansa import cli

Table: TypeAlias = dict[str, Any]

HERE: Final = Path(__file__).resolve().parent
ROOT: Final = HERE.parent.parent
SOURCE: Final = ROOT / "src" / "hansa"
TIMEOUT: Final = float(os.environ.get("PATIENCE", "600"))
"""Timeout in seconds for one program or one wait; it only catches hangs."""
TOLERANCE: Final = 1e-4
"""Relative tolerance between a stored and a recomputed number; CPUs and BLAS builds differ in the last bits."""


class Broken(Exception):
    """A compatibility promise is not kept."""


class Breaks:
    """The breaks found so far, one line each."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def add(self, line: str) -> None:
        """Record a break, without the scratch folder's path, so that the line is the same in every run."""
        relative = line.replace(f"{Path.cwd()}{os.sep}", "")
        self.lines.append(" ".join(relative.split())[:500])

    @contextlib.contextmanager
    def step(self, title: str) -> Iterator[None]:
        """Count an error in the block as one break, and continue after the block."""
        try:
            yield
        except Broken as error:
            self.add(f"{title}: {error}")
        except Exception as error:
            self.add(f"{title}: {type(error).__name__}: {error}")


@contextlib.contextmanager
def scratch_folder() -> Iterator[Path]:
    """Work in a new, empty folder, with a default home of its own. Subprocesses import Hansa from ``SOURCE``."""
    environment = dict(os.environ)
    import_paths = [str(SOURCE.parent)]
    if environment.get("PYTHONPATH"):
        import_paths.append(environment["PYTHONPATH"])

    with tempfile.TemporaryDirectory(prefix="hansa-") as folder, contextlib.chdir(folder):
        os.environ["HANSA_HOME"] = str(Path(folder, "no-home"))
        os.environ["PYTHONPATH"] = os.pathsep.join(import_paths)
        try:
            yield Path(folder)
        finally:
            os.environ.clear()
            os.environ.update(environment)


def write_text(path: str | Path, text: str) -> None:
    """Write a file. A new folder is private, as a home must be."""
    Path(path).parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    Path(path).write_text(text, encoding="utf-8")


def read_json(path: str | Path) -> Any:
    """Return the content of a JSON file."""
    return json.loads(Path(path).read_text(encoding="utf-8"))


# Comparison with recorded values


def require_same(expected: Any, found: Any, place: str = "answer") -> None:
    """Check that ``found`` has all of ``expected``; a table may have more keys.

    Raises:
        Broken: names the first difference.
    """
    if isinstance(expected, dict) and isinstance(found, Mapping):
        for key, item in expected.items():
            if key not in found:
                raise Broken(f"{place} has no {key}")
            require_same(item, found[key], f"{place}.{key}")
    elif isinstance(expected, list) and isinstance(found, list | tuple):
        if len(expected) != len(found):
            raise Broken(f"{place} had {len(expected)} items and has {len(found)}")
        for index, item in enumerate(expected):
            require_same(item, found[index], f"{place}[{index}]")
    elif isinstance(expected, float) and isinstance(found, float | int):
        # The scale is capped, or else the tolerance for a Unix time would be days.
        scale = min(max(1.0, abs(expected)), 1000.0)
        if not abs(expected - found) <= TOLERANCE * scale:
            raise Broken(f"{place} was {expected} and is {found}")
    elif expected != found:
        raise Broken(f"{place} was {expected!r} and is {found!r}")


def hash_tensors(folder: Path) -> dict[str, str]:
    """Return the SHA-256 of each tensor of the model in a run's folder."""
    tensors = load_file(folder / "model.safetensors")
    return {name: hashlib.sha256(tensor.tobytes()).hexdigest() for name, tensor in tensors.items()}


def list_metrics(records: Iterable[Any]) -> list[dict[str, float]]:
    """Return the finite metrics of each round record."""
    return [{name: value for name, value in record.metrics.items() if math.isfinite(value)} for record in records]


# Commands


def run_command(*words: object) -> str:
    """Run a command in this process, and return what it prints.

    Raises:
        Broken: its exit code is not 0.
    """
    out = io.StringIO()
    errors = io.StringIO()
    try:
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(errors):
            cli.main([str(word) for word in words])
    except SystemExit as end:
        if end.code:
            raise Broken(f"hansa {words[0]} ends with {end.code}: {errors.getvalue() or out.getvalue()}") from None
    return out.getvalue()


def ask_json(*words: object) -> Any:
    """Return a command's JSON output; for a stream of events, the last one."""
    text = run_command(*words, "--json")
    if text.startswith('{"event"'):
        text = _get_last_line(text)
    return json.loads(text)


def find_last_error(text: str) -> str:
    """Return the error of the last traceback in a text, or else its last line."""
    _, heading, traceback = text.rpartition("Traceback (most recent call last):\n")
    if heading:
        for line in traceback.splitlines():
            if not line.startswith(" "):
                return line
    return _get_last_line(text)


def _get_last_line(text: str) -> str:
    lines = text.strip().splitlines()
    return lines[-1] if lines else ""


# Federations


def wait_for[T](condition: Callable[[], T], what: str = "a condition") -> T:
    """Return the first true value of ``condition()``.

    Raises:
        Broken: there is none within the timeout.
    """
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        value = condition()
        if value:
            return value
        time.sleep(0.1)
    raise Broken(f"waited {TIMEOUT:g} s for {what}")


def get_run(run: str) -> Table:
    """Return a run as its submitter, ada, sees it."""
    views = ask_json("runs", "--all", "--home", "homes/ada")
    return next(view for view in views if view["run"] == run)


def wait_for_run(run: str, round: int = sys.maxsize) -> Table:
    """Return a run once it has reached ``round`` or ended."""

    def get_if_reached() -> Table:
        view = get_run(run)
        has_ended = view["status"] not in ("queued", "joining", "running")
        return view if has_ended or (view["round"] or 0) >= round else {}

    return wait_for(get_if_reached, f"run {run}")


def wait_or_kill(process: subprocess.Popen[bytes]) -> None:
    """Wait for a process that was asked to end, and kill it if it hangs."""
    try:
        process.wait(TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@contextlib.contextmanager
def run_machine(kind: str, home: str, *flags: str) -> Iterator[str]:
    """Run a hub or a node in a process of its own; yield the hub's address once it is ready."""
    ready_file = Path(f"{home}.ready")
    ready_file.unlink(missing_ok=True)
    log_file = Path(f"{home}.log")

    command = [sys.executable, "-m", "hansa", kind, "--home", home, "--ready-file", str(ready_file), *flags]
    with log_file.open("w", encoding="utf-8") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    try:
        wait_for(lambda: ready_file.exists() or process.poll() is not None, f"hansa {kind} to start")
        if not ready_file.exists():
            error = find_last_error(log_file.read_text(encoding="utf-8"))
            raise Broken(f"hansa {kind} does not start: {error}")
        yield ready_file.read_text(encoding="ascii").strip()
    finally:
        process.terminate()
        wait_or_kill(process)
