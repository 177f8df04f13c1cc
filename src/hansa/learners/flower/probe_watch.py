"""Watch what a ``ServerApp`` does after its strategy has returned, and keep that from having an effect.

In a conversion the strategy returns an untrained model, which the app goes on to save or upload. From that point, the
process may therefore change files only in its scratch folder, and may neither connect nor start programs. An audit hook
enforces this for Python code. Native code, such as that of ``torch.save``, raises no audit events, so the limit on
open files is zero except during the calls that the hook allows. This prevents accidents; it is not a sandbox.

The probe imports this file in the app's environment, so it uses only the standard library.
"""

from __future__ import annotations

import linecache
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Final

_CHANGED_PATHS: Final = {
    "os.remove": 1,
    "os.rmdir": 1,
    "os.mkdir": 1,
    "os.truncate": 1,
    "shutil.rmtree": 1,
    "os.rename": 2,
}
"""The audit events, besides ``open``, that change files, and how many of their first arguments are paths."""
_OPENING: Final = frozenset({"open", "import", "os.listdir", "os.scandir"})
_LEAVING: Final = frozenset(
    {"socket.__new__", "http.client.send", "subprocess.Popen", "os.system", "os.posix_spawn", "os.fork", "os.exec"}
)


class Watch:
    """Guards the user's files from its construction, and follows the app from :meth:`follow` on.

    Args:
        project: the user's own project folder.
        scratch: the temporary folder. It holds the copy of the project, which is the working directory.
        stop: ends the process at once, given the reason.

    Attributes:
        lines: the source of each line of the app that has run since, by its place.
        files: the files that the app has written since, or has tried to.
        starts_ahead: the places of further calls of a ``start`` method in the source of the functions that it returned to.
    """

    def __init__(self, project: Path, scratch: Path, stop: Callable[[str], None]) -> None:
        self.lines: dict[str, str] = {}
        self.files: list[str] = []
        self.starts_ahead: list[str] = []
        self._project = project.resolve()
        self._scratch = scratch.resolve()
        self._copy = Path.cwd()
        self._stop = stop
        self._calls: set[tuple[str, int]] = set()  # the lines that started the strategy
        self._is_following = False
        self._max_open_files = 0
        sys.addaudithook(self._audit)

    def follow(self, frames: Sequence[FrameType]) -> None:
        """Confine the process, and record the lines that run in these frames of the app or elsewhere in the project."""
        for frame in frames:
            self.starts_ahead += _find_starts_ahead(frame)
        if sys.platform == "win32":
            self._stop("on Windows, its writes cannot be confined")

        self._max_open_files = _limit_open_files(0)
        self._is_following = True
        for frame in frames:
            self._calls.add((frame.f_code.co_filename, frame.f_lineno))
            frame.f_trace = self._trace
        sys.settrace(self._trace)

    def release(self) -> None:
        """Let the process open files again, so that it can write its result."""
        if self._is_following:
            self._is_following = False
            _limit_open_files(self._max_open_files)

    def _trace(self, frame: FrameType, event: str, _: Any) -> Any:
        file = frame.f_code.co_filename
        if event == "call" and not file.startswith(str(self._copy)):
            return None

        place = f"{os.path.basename(file)}:{frame.f_lineno}"
        if event == "line" and place not in self.lines and (file, frame.f_lineno) not in self._calls:
            self.lines[place] = linecache.getline(file, frame.f_lineno).strip()
        return self._trace

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        for path in _list_changed_paths(event, arguments):
            self._check_change(path)

        if self._is_following and event in _LEAVING:
            self._stop("it would use the network or start a program")
        if self._is_following and event in _OPENING:
            # The profiler's next event comes when the audited call has returned.
            _limit_open_files(self._max_open_files)
            sys.setprofile(self._forbid_opening)

    def _forbid_opening(self, *_: Any) -> None:
        sys.setprofile(None)
        if self._is_following:
            _limit_open_files(0)

    def _check_change(self, path: Path) -> None:
        if path.is_relative_to(self._scratch):
            if self._is_following and path.is_relative_to(self._copy):
                self.files.append(str(path.relative_to(self._copy)))
        elif not self._is_following:
            # Building the model may fill caches and take locks, so only the project's existing content is protected.
            if path.is_relative_to(self._project) and path.is_file() and path.stat().st_size:
                self._stop(f"it would change {path}")
        else:
            self.files.append(str(path))
            self._stop(f"it would change {path}")


def _find_starts_ahead(frame: FrameType) -> list[str]:
    file = frame.f_code.co_filename
    later = sorted({line for _, _, line in frame.f_code.co_lines() if line is not None and line > frame.f_lineno})
    return [f"{os.path.basename(file)}:{line}" for line in later if ".start(" in linecache.getline(file, line)]


def _list_changed_paths(event: str, arguments: tuple[Any, ...]) -> list[Path]:
    count = _CHANGED_PATHS.get(event, 0)
    if event == "open":
        _, _, flags = arguments
        count = 1 if flags & (os.O_WRONLY | os.O_RDWR) else 0

    names = [os.fsdecode(name) for name in arguments[:count] if not isinstance(name, int)]
    return [Path(name).resolve() for name in names if name != os.devnull]


def _limit_open_files(limit: int) -> int:
    """Set the limit on new file descriptors, and return the one before."""
    import resource  # Windows lacks it

    before, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
    return before
