"""Lazy package exports, declared once in the package's ``__init__.pyi``.

Type checkers and the API reference read the stub directly. At run time :func:`attach` reads it too, and imports each name on first use::

    from hansa.this.module import Name as Name      # a public name
    from hansa.other import moved as _moved         # private, for an alias below
    OldName = Name                                  # a former spelling: valid, but not listed or documented
    moved = _moved                                  # a name that went to another package
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple


class Exports(NamedTuple):
    """The declarations of a stub.

    Args:
        imports: the source module and attribute of each imported name.
        aliases: the imported name for which each former spelling stands.
    """

    imports: dict[str, tuple[str, str]]
    aliases: dict[str, str]

    @property
    def public(self) -> list[str]:
        """The names that the package documents."""
        return [name for name in self.imports if not name.startswith("_")]


def read_stub(path: Path) -> Exports:
    """Parse the imports and aliases of an ``__init__.pyi``."""
    exports = Exports({}, {})
    for node in ast.parse(path.read_bytes()).body:
        if isinstance(node, ast.ImportFrom) and node.module:
            for name in node.names:
                if name.asname:  # In a stub, only an import with "as" is exported.
                    exports.imports[name.asname] = (node.module, name.name)
        elif isinstance(node, ast.Assign):
            exports.aliases[ast.unparse(node.targets[0])] = ast.unparse(node.value)

    return exports


class _LazyPackage:
    """Resolves the attributes of one package from its stub. The arguments are those of :func:`attach`."""

    def __init__(self, package: str, extras: Mapping[str, str]) -> None:
        self._package = package
        self._extras = extras
        self._namespace = vars(sys.modules[package])
        self._folder = Path(self._namespace["__file__"]).parent
        self.exports = read_stub(self._folder / "__init__.pyi")

    def resolve(self, name: str) -> object:
        """Return an alias, a public name or a submodule. This is the package's ``__getattr__``."""
        if name in self.exports.aliases:
            return self._load(name)

        if not name.startswith("_"):
            if name in self.exports.imports:
                return self._load_public(name)
            # The import system also knows the former paths of modules. A folder without code has no loader.
            spec = find_spec(f"{self._package}.{name}") if name.isidentifier() else None
            if spec is not None and spec.loader is not None:
                return import_module(f"{self._package}.{name}")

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
        """Import any name that the stub declares, including a private one, and follow aliases."""
        if name in self.exports.aliases:
            target = self.exports.aliases[name]
            if target.startswith("_"):  # `resolve` hides private names.
                return self._load(target)
            return self.resolve(target)

        module, attribute = self.exports.imports[name]
        if module == self._package:  # The stub exports a submodule.
            return import_module(f"{module}.{attribute}")
        return getattr(import_module(module), attribute)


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
    exports = lazy_package.exports

    # Importing a submodule binds its name in the package, after which `__getattr__` is no longer asked for that name. An
    # export that is named like its own module is therefore resolved now, or a later import would hide it.
    for name, (module, _) in exports.imports.items():
        if module == f"{package}.{name}":
            lazy_package.resolve(name)

    # Former spellings are in __all__ because a star import used to provide them.
    return [*exports.public, *exports.aliases], lazy_package.resolve, lambda: exports.public
