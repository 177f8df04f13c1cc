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
            exports.imports.update({name.asname: (node.module, name.name) for name in node.names if name.asname})
        elif isinstance(node, ast.Assign):
            exports.aliases[ast.unparse(node.targets[0])] = ast.unparse(node.value)

    return exports


def attach(
    package: str, extras: Mapping[str, str] | None = None
) -> tuple[list[str], Callable[[str], object], Callable[[], list[str]]]:
    """Return ``__all__``, ``__getattr__`` and ``__dir__`` for a package that is being imported.

    Args:
        package: its ``__name__``.
        extras: the extra that installs each optional library. If such a library is missing, the lookup raises ``MissingExtra``.
            A public name may be a key too, where it needs more than its first import.
    """
    namespace = vars(sys.modules[package])
    folder = Path(namespace["__file__"]).parent
    exports = read_stub(folder / "__init__.pyi")

    def load(name: str) -> object:
        if name in exports.aliases:
            target = exports.aliases[name]
            return load(target) if target.startswith("_") else resolve(target)

        module, attribute = exports.imports[name]
        if module == package:
            return import_module(f"{module}.{attribute}")
        return getattr(import_module(module), attribute)

    def resolve(name: str) -> object:
        if name in exports.aliases:
            return load(name)
        if name.startswith("_"):
            raise AttributeError(f"module {package!r} has no attribute {name!r}")

        if name not in exports.imports:
            if (folder / f"{name}.py").is_file() or (folder / name / "__init__.py").is_file():
                return import_module(f"{package}.{name}")
            raise AttributeError(f"module {package!r} has no attribute {name!r}")

        try:
            namespace[name] = value = load(name)
        except ModuleNotFoundError as error:
            extra = (extras or {}).get((error.name or "").partition(".")[0])
            if extra is None:
                raise
            from hansa.errors import MissingExtra

            raise MissingExtra(name, (extras or {}).get(name, extra)) from error

        return value

    for name, (module, _) in exports.imports.items():
        if module == f"{package}.{name}":
            resolve(name)  # now, or importing the submodule later would hide the function of the same name

    # Former spellings are in __all__ because a star import used to provide them.
    return [*exports.public, *exports.aliases], resolve, lambda: exports.public
