"""The import hook that serves former module paths and attaches former names to current modules."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import Any, Final, final

from hansa._compat.modules import INTERNAL, PUBLIC

_NOT_THE_USER: Final = frozenset(
    {"hansa", "importlib", "_frozen_importlib", "_frozen_importlib_external", "abc", "dataclasses", "typing"}
)
"""The packages whose frames may lie between a warning and the user's line."""


def warn_deprecated(old: str, new: str) -> None:
    """Raise a ``DeprecationWarning`` that names the successor and points at the user's line, so that Python shows it by default."""
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _NOT_THE_USER:
        # warnings.warn does not count the frames of the import machinery.
        if "importlib._bootstrap" not in frame.f_code.co_filename:
            level += 1
        frame = frame.f_back

    warnings.warn(f"{old} is deprecated; use {new}", DeprecationWarning, stacklevel=level)


@final
class Finder:
    """A meta path finder for former module paths, and for current modules that need patching.

    Args:
        patches: by module name, the functions to call once that module has been executed. Patching on import keeps ``import hansa`` lazy.
    """

    def __init__(self, patches: Mapping[str, Sequence[Callable[[ModuleType], None]]]) -> None:
        self._patches = patches

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec of an alias or of a patched module; None leaves the import to the other finders."""
        if name in PUBLIC or name in INTERNAL:
            return ModuleSpec(name, _AliasLoader())  # type: ignore[arg-type]
        if name not in self._patches:
            return None

        # Another finder locates the module as usual, and its loader is wrapped.
        for finder in sys.meta_path:
            if isinstance(finder, Finder):
                continue

            spec = finder.find_spec(name, path, target)
            if spec is not None:
                spec.loader = _PatchingLoader(spec.loader, self._patches[name])  # type: ignore[assignment]
                return spec

        return None


@final
class _AliasLoader:
    """Imports a former module path as the module that replaced it. Only a path that was never public warns."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        if name in INTERNAL:
            warn_deprecated(name, INTERNAL[name])
        # The import system returns whatever sys.modules holds after this call, so both paths give the same object.
        sys.modules[name] = import_module(PUBLIC.get(name) or INTERNAL[name])


@final
class _PatchingLoader:
    """Wraps a module's real loader, and applies the patches once that has executed the module."""

    def __init__(self, loader: Any, patches: Sequence[Callable[[ModuleType], None]]) -> None:
        self._loader = loader
        self._patches = patches

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        # The module gets its real loader back, so that tools that inspect it never see this wrapper.
        assert module.__spec__ is not None
        module.__loader__ = self._loader
        module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        for patch in self._patches:
            patch(module)
