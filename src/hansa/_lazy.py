"""Lazy package exports, declared once in the package's ``__init__.pyi``.

Type checkers read the stub directly. At run time :func:`attach` reads it too, and imports each name on first use. A stub exports a
name with this line::

    from hansa.this.module import Name as Name
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path


def read_stub(path: Path) -> dict[str, str]:
    """Return each name that an ``__init__.pyi`` exports, with the module from which it is imported."""
    sources = {}
    for node in ast.parse(path.read_bytes()).body:
        if isinstance(node, ast.ImportFrom) and node.module:
            for name in node.names:
                if name.asname == name.name:
                    sources[name.name] = node.module

    return sources


class _LazyPackage:
    """Resolves the attributes of one package from its stub. The arguments are those of :func:`attach`."""

    def __init__(self, package: str, extras: Mapping[str, str]) -> None:
        self._package = package
        self._extras = extras
        self._namespace = vars(sys.modules[package])
        self.sources = read_stub(Path(self._namespace["__file__"]).with_suffix(".pyi"))

    def resolve(self, name: str) -> object:
        """Return a public name or a submodule. This is the package's ``__getattr__``."""
        if name in self.sources:
            return self._load_public(name)

        if name.isidentifier() and not name.startswith("_"):
            spec = find_spec(f"{self._package}.{name}")
            if spec is not None and spec.loader is not None:  # A folder without code has no loader.
                return import_module(spec.name)

        raise AttributeError(f"module {self._package!r} has no attribute {name!r}")

    def _load_public(self, name: str) -> object:
        """Import a public name and store it in the package, so that later lookups find it directly.

        Raises:
            MissingExtra: it needs an optional library that is not installed.
        """
        try:
            value = self._load(name)
        except ModuleNotFoundError as error:
            library = (error.name or "").partition(".")[0]
            extra = self._extras.get(library)
            if extra is None:
                raise

            from hansa.errors import MissingExtra

            raise MissingExtra(name, self._extras.get(name, extra)) from error

        self._namespace[name] = value
        return value

    def _load(self, name: str) -> object:
        module = self.sources[name]
        if module == self._package:  # The stub exports a submodule.
            return import_module(f"{module}.{name}")
        return getattr(import_module(module), name)


def attach(
    package: str, extras: Mapping[str, str] | None = None
) -> tuple[list[str], Callable[[str], object], Callable[[], list[str]]]:
    """Return ``__all__``, ``__getattr__`` and ``__dir__`` for a package that is being imported.

    Args:
        package: its ``__name__``.
        extras: the extra that installs each optional library. If such a library is missing, the lookup raises ``MissingExtra``.
            A public name may be a key too, where it needs more than its first import.
    """
    lazy_package = _LazyPackage(package, extras or {})
    sources = lazy_package.sources

    # Importing a submodule binds its name in the package, after which `__getattr__` is no longer asked for that name. An
    # export that is named like its own module is therefore resolved now, or a later import would hide it.
    for name, module in sources.items():
        if module == f"{package}.{name}":
            lazy_package.resolve(name)

    return list(sources), lazy_package.resolve, lambda: list(sources)
