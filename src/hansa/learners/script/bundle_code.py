"""The two ways to run a bundle: in a launched process, and in the process of the user who wrote it."""

from __future__ import annotations

import atexit
import builtins
import contextlib
import json
import shutil
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType
from typing import Any, Final, final

import msgspec

import hansa._start_method as start_method
from hansa.config.bundles.format import Bundle, Code
from hansa.config.programs import LAUNCHER, Program, read_program
from hansa.core.platforms import WINDOWS, remove_tree
from hansa.core.site import Site
from hansa.core.untrusted_folder import UntrustedFolder
from hansa.errors import ConfigError
from hansa.learners.script import entry

_MAX_FAILURE_BYTES: Final = 4096
_IMPORT_LOCK: Final = threading.RLock()
_UNPACKED: Final[dict[str, tuple[Path, dict[str, ModuleType]]]] = {}
"""The folder and the imported modules of each bundle that this process has used, by digest."""


@final
@dataclass(frozen=True)
class Launch:
    """What a launcher runs.

    Args:
        digest, encoded: the plan's digest of the bundle, and the bytes that must match it.
        target: a script's path in the bundle, or the argument of the runner.
        runner: the Hansa module whose ``serve(target)`` answers the tasks; empty for a script.
        args: a script's arguments. They are not on the launcher's command line, where they could act as its options.
        seed: for the global random generators of a script; None leaves them unseeded.
        runs_on_nodes: False for code that runs on the submitter's machine in a deployment too.
    """

    digest: str
    encoded: bytes
    target: Any
    runner: str = ""
    args: tuple[str, ...] = ()
    seed: int | None = None
    runs_on_nodes: bool = True

    def install(self, folder: Path, environment: Mapping[str, str]) -> Path:
        """Verify the bundle and unpack it into a new exchange folder. Return the file that ``{entry}`` stands for.

        The working directory is writable, for checkpoints and logs, and links to the bundle's files. It is not on the
        import path, and is kept as the script's output.

        Raises:
            ConfigError: the bytes do not match the digest.
        """
        Bundle.decode(self.encoded, self.digest).unpack(folder / "code")
        start = folder / "start"
        work = folder / "work"
        start.mkdir()
        if WINDOWS:  # it takes a privilege to create a link there
            shutil.copytree(folder / "code", work, copy_function=shutil.copyfile)
        else:
            work.mkdir()
            for path in (folder / "code").iterdir():
                (work / path.name).symlink_to(Path("..", "code", path.name))

        launch = {"runner": self.runner, "target": self.target, "args": self.args, "environment": dict(environment)}
        (start / "launch.json").write_text(json.dumps({**launch, "seed": self.seed}), encoding="utf-8")
        shutil.copyfile(start_method.__file__, start / entry.START_METHOD)
        return Path(shutil.copyfile(entry.__file__, start / "main.py"))

    def read_failure(self, folder: UntrustedFolder) -> str:
        """Return how the launched code failed, as in "raised KeyError in train.py, line 12"; empty if it has not said so.

        The sentence may leave the site, and the code can write anything into its report. So the class must be one of
        Python's own, and the line must exist in the approved bundle.
        """
        try:
            with folder.open(entry.FAILURE, _MAX_FAILURE_BYTES) as file:
                name, path, line = msgspec.json.decode(file.read(_MAX_FAILURE_BYTES), type=tuple[str, str, int])
        except OSError, UnicodeError, msgspec.DecodeError:
            return ""

        kind = vars(builtins).get(name)
        if not (isinstance(kind, type) and issubclass(kind, BaseException)):
            return ""

        source = Bundle.decode(self.encoded, self.digest).files.get(path)
        if source is None or not 1 <= line <= source.count("\n") + 1:
            return f"raised {kind.__name__} outside the bundle's code"
        return f"raised {kind.__name__} in {path}, line {line}"


def attach_code[L](learner: L, code: Code | None) -> L:
    """Return a copy of a learner with this ``code``, which is not a setting and so no argument of its constructor."""
    copy: L = replace(learner)  # type: ignore[type-var]
    object.__setattr__(copy, "code", code)
    return copy


def find_launcher(code: Code, site: Site, target: Any, runner: str = "") -> tuple[Program, Launch]:
    """Return a party's launcher for bundles, and what it is to run.

    Raises:
        ConfigError: this machine runs no bundles.
    """
    if LAUNCHER not in site.run.programs:
        raise ConfigError(f"{site.name} does not run code bundles; only a node with [bundles] enabled = true does")
    program = read_program("launcher", site.run.programs[LAUNCHER])
    return program, Launch(code.digest, site.run.bundle, target, runner)


def require_provided(code: Code, setting: str, reference: str) -> None:
    """Check that the user's own bundle has the script or the module that a setting names.

    Raises:
        ConfigError: it does not.
    """
    if code.bundle is not None and not code.bundle.provides(reference):
        scripts = [path for path in code.bundle.files if path.endswith(".py")]
        listed = ", ".join(scripts[:20]) or "none"
        raise ConfigError(
            f"{setting} names {reference!r}, which is not in the code bundle; its Python files are {listed}"
        )


@contextlib.contextmanager
def importing(code: Code | None) -> Iterator[None]:
    """Make the user's own bundle importable inside the block; without one, do nothing.

    Its modules replace others of the same name only for the block, so one process can use several versions of a model.
    """
    bundle = None if code is None else code.bundle
    if bundle is None:
        yield
        return

    packages = {path.partition("/")[0].removesuffix(".py") for path in bundle.files if path.endswith(".py")}
    packages -= {*sys.stdlib_module_names, "__main__"}

    with _IMPORT_LOCK:
        if bundle.digest not in _UNPACKED:
            scratch = Path(tempfile.mkdtemp(prefix="hansa-"))
            atexit.register(remove_tree, scratch)
            bundle.unpack(scratch / "code")
            _UNPACKED[bundle.digest] = scratch / "code", {}

        folder, bundle_modules = _UNPACKED[bundle.digest]
        displaced_modules = _swap_modules(packages, bundle_modules)
        sys.path.insert(0, str(folder))
        try:
            yield
        finally:
            sys.path.remove(str(folder))
            # What the block imported is kept, so that the next block sees the same classes.
            bundle_modules.update(_swap_modules(packages, displaced_modules))


def _swap_modules(packages: set[str], modules: Mapping[str, ModuleType]) -> dict[str, ModuleType]:
    """Replace the imported modules of these top-level packages by ``modules``, and return those that were removed."""
    removed = {}
    for name in list(sys.modules):
        if name.partition(".")[0] in packages:
            removed[name] = sys.modules.pop(name)

    sys.modules.update(modules)
    return removed
