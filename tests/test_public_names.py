"""The public API: every exported name is intentional and documented, and importing it is cheap."""

from __future__ import annotations

import ast
import importlib
import inspect
import os
import re
import subprocess
import sys
import types
import zlib
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from docs.tools.reference import SRC, anchor, exports, pages, parse, public

ROOT = SRC.parent.parent
HEAVY = [
    "torch",
    "cryptography",
    "sklearn",
    "scipy",
    "pandas",
    "pyarrow",
    "datasets",
    "jax",
    "ray",
    "xgboost",
    "lightgbm",
    "transformers",
    "tensorboard",
    "mlflow",
    "wandb",
    "typer",
    "click",
    "rich",
    "matplotlib",
    "hypothesis",
    "asyncio",
]


def public_packages() -> list[str]:
    """Return the packages that declare exports, top level first."""
    result = [
        ".".join(("hansa", *path.parent.relative_to(SRC).parts))
        for path in sorted(SRC.rglob("__init__.py"))
        if exports(path.parent)
    ]
    return sorted(result, key=lambda name: (name.count("."), name))


PACKAGES = public_packages()


def visible(module: types.ModuleType) -> set[str]:
    """Return a module's non-private attributes, except submodules."""
    return {
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and not isinstance(value, types.ModuleType)
        and name not in ("annotations", "TYPE_CHECKING")
    }


def disagreements(module: types.ModuleType) -> Iterator[str]:
    """Yield the differences between a module's ``__all__`` and its visible names."""
    names: list[str] = list(module.__all__)
    yield from (f"{name} is duplicated in __all__" for name in sorted(set(names)) if names.count(name) > 1)
    yield from (f"{name} is visible and not in __all__" for name in sorted(visible(module) - set(names)))
    for name in names:
        try:
            getattr(module, name)
        except AttributeError:
            yield f"{name} is in __all__ and not there"


def attribute_docstring(tree: ast.Module, name: str) -> bool:
    """Return whether the assignment to ``name`` is followed by a docstring."""
    for node, following in zip(tree.body, [*tree.body[1:], None], strict=True):
        target = (
            node.targets[0]
            if isinstance(node, ast.Assign)
            else node.target
            if isinstance(node, ast.AnnAssign)
            else None
        )
        if isinstance(target, ast.Name) and target.id == name:
            return isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
    return False


def home_file(package: str, name: str) -> Path | None:
    """Return the source file that defines a public name of ``package``."""
    module = exports(SRC.joinpath(*package.split(".")[1:])).get(name) or package
    path = SRC.joinpath(*module.split(".")[1:])
    return next((p for p in (path.with_suffix(".py"), path / "__init__.py") if p.is_file()), None)


def described_somewhere(cls: type, method: str) -> bool:
    """Return whether a method, or one that it overrides, has a docstring."""
    return any(vars(parent)[method].__doc__ for parent in cls.__mro__ if method in vars(parent))


def undocumented(package: str, module: types.ModuleType) -> Iterator[str]:
    """Yield the public names and methods that have no docstring."""
    for name in module.__all__:
        value = getattr(module, name, None)
        if name.startswith("__") or value is None:
            continue
        if inspect.isclass(value):
            # A dataclass without a docstring gets its signature for one.
            if not value.__doc__ or value.__doc__.startswith(f"{value.__name__}("):
                yield f"{package}.{name}"
            for method, member in vars(value).items():
                # A function that is a field's default is a value, not a method.
                is_method = inspect.isfunction(member) and member.__qualname__ == f"{value.__qualname__}.{method}"
                is_method = is_method or isinstance(member, property | staticmethod | classmethod)
                if is_method and not method.startswith("_") and not described_somewhere(value, method):
                    yield f"{package}.{name}.{method}"
        elif inspect.isfunction(value) or isinstance(value, types.ModuleType):
            if not value.__doc__:
                yield f"{package}.{name}"
        else:
            home = home_file(package, name)
            if home is None or not attribute_docstring(parse(home), name):
                yield f"{package}.{name} (a string below the assignment describes a constant or an alias)"


def directives(text: str) -> set[str]:
    """Return the qualified names that a reference page documents or links to."""
    result: set[str] = set(re.findall(r"\]\[(hansa[\w.]*)\]", text))
    for block in re.split(r"^(?=::: )", text, flags=re.MULTILINE):
        if block.startswith("::: "):
            name = block[4:].split("\n", 1)[0].strip()
            result |= {name} | {f"{name}.{member}" for member in re.findall(r"^ {8}- (\w+)", block, re.MULTILINE)}
    return result


@pytest.mark.parametrize("package", PACKAGES)
def test_all_equals_what_is_visible(package: str) -> None:
    assert list(disagreements(importlib.import_module(package))) == []


@pytest.mark.parametrize("package", PACKAGES)
def test_every_public_name_has_docstring(package: str) -> None:
    assert list(undocumented(package, importlib.import_module(package))) == []


@cache
def reference() -> tuple[dict[str, str], set[str]]:
    """Return the reference pages and the names that they document."""
    rendered = pages()
    linked = re.findall(r"^## .* \{#([\w.]+)\}$", "\n".join(rendered.values()), re.MULTILINE)
    return rendered, set(linked).union(*(directives(text) for text in rendered.values()))


def test_reference_covers_every_public_name() -> None:
    rendered, reached = reference()
    assert {anchor(m, name, source) for m, names in public().items() for name, source in names.items()} <= reached
    for name in exports(SRC):
        assert re.search(
            rf"`{name}`\]\[|^::: hansa[\w.]*\.{name}$", rendered["reference/api/hansa.md"], re.MULTILINE
        ), name


def test_reference_omits_internals() -> None:
    _, reached = reference()
    internal = ("hansa.deployment.store", "hansa.deployment.worker", "hansa.config.toml", "hansa.cli.")
    assert not [name for name in reached if f"{name}.".startswith(internal)]
    assert "hansa.privacy.BLT" in reached


def test_every_package_declares_exports() -> None:
    """A top-level package with code declares ``__all__``, also for its subpackages, so nothing is public by accident."""
    undeclared = [
        str(path.parent.relative_to(SRC))
        for path in sorted(SRC.rglob("__init__.py"))
        if not exports(path.parent)
        and len(list(path.parent.glob("*.py"))) > 1
        and path.parent.parent == SRC
        and path.parent.name
        not in ("_compat", "artifacts", "config", "core", "fleet", "migrations", "presentation", "reporting")
    ]
    assert undeclared == []


def run_python(code: str) -> str:
    """Run ``code`` in a fresh interpreter and return its output."""
    environment = {**os.environ, "PYTHONPATH": str(SRC.parent)}
    process = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, env=environment, timeout=60, check=True
    )
    return process.stdout.strip()


def test_importing_hansa_loads_nothing_heavy() -> None:
    loaded = run_python(f"import sys, hansa; print(*sorted(set({HEAVY!r}) & set(sys.modules)))")
    assert loaded == ""


def test_import_is_silent_and_leaves_global_rngs_untouched() -> None:
    code = (
        "import random, numpy as np; before = random.getstate(), np.random.get_state()[1].tolist(); import hansa; "
        "after = random.getstate(), np.random.get_state()[1].tolist(); print(before == after)"
    )
    assert run_python(code) == "True"


@pytest.mark.skipif("SITE" not in os.environ, reason="needs the built documentation; run make check")
def test_built_docs_index_every_public_name() -> None:
    packed = (ROOT / os.environ["SITE"] / "objects.inv").read_bytes().split(b"\n", 4)[4]
    anchors = {line.split(" ")[0] for line in zlib.decompress(packed).decode().splitlines()}
    missing = {anchor(m, name, source) for m, names in public().items() for name, source in names.items()} - anchors
    assert not missing


# Tests of the checks above.


def module_of(text: str, name: str = "planted") -> types.ModuleType:
    module = types.ModuleType(name)
    exec(compile(text, name, "exec", dont_inherit=True), vars(module))
    return module


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("__all__ = ['a', 'b']\na = 1", "b is in __all__ and not there"),
        ("__all__ = ['a']\na = b = 1", "b is visible and not in __all__"),
        ("__all__ = ['a', 'a']\na = 1", "a is duplicated in __all__"),
        ("__all__ = ['a']\nfrom pathlib import Path\na = 1", "Path is visible and not in __all__"),
    ],
)
def test_export_mismatch_is_detected(text: str, expected: str) -> None:
    assert list(disagreements(module_of(text))) == [expected]


def test_matching_exports_pass() -> None:
    text = "from __future__ import annotations\nimport os\n__all__ = ['a', 'lazy']\na = _b = 1\ndef __getattr__(name): return 1"
    assert list(disagreements(module_of(text))) == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("def f(): ...", "planted.f"),
        ("class f: ...", "planted.f"),
        ("from dataclasses import dataclass\n@dataclass\nclass f:\n    x: int", "planted.f"),
        ("class f:\n    'Said.'\n    def g(self): ...", "planted.f.g"),
        ("class f:\n    'Said.'\n    @property\n    def g(self): ...", "planted.f.g"),
        ("class f:\n    'Said.'\n    @staticmethod\n    def g(): ...", "planted.f.g"),
    ],
)
def test_missing_docstring_is_detected(text: str, expected: str) -> None:
    assert list(undocumented("planted", module_of(f"{text}\n__all__ = ['f']"))) == [expected]


def test_overriding_method_inherits_docstring() -> None:
    text = "def _k(): ...\nclass A:\n    'A.'\n    def g(self): 'G.'\nclass f(A):\n    'F.'\n    k = _k\n    def g(self): ...\n    def _h(self): ...\n__all__ = ['f']"
    assert list(undocumented("planted", module_of(text))) == []


@pytest.mark.parametrize(
    ("text", "documented"),
    [
        ("x = 1\n'''What x is.'''", True),
        ("x: int = 1\n'''What x is.'''", True),
        ("x = 1\ny = 2\n'''y'''", False),
        ("x = 1", False),
    ],
)
def test_attribute_docstring_must_follow_assignment(text: str, documented: bool) -> None:
    assert attribute_docstring(ast.parse(text), "x") is documented
