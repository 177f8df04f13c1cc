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
from functools import reduce

import pytest

import hansa
from docs.tools.reference import MODULES, SRC, find_definition, find_file, list_entries, pages, parse, read_exports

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
    packages = [".".join(path.parent.relative_to(SRC.parent).parts) for path in SRC.rglob("__init__.py")]
    return sorted(filter(read_exports, packages), key=lambda name: (name.count("."), name))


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
            home = find_file(find_definition(package, name))
            if home is None or not attribute_docstring(parse(home), name):
                yield f"{package}.{name} (a string below the assignment describes a constant or an alias)"


@pytest.mark.parametrize("package", PACKAGES)
def test_all_equals_what_is_visible(package: str) -> None:
    assert list(disagreements(importlib.import_module(package))) == []


@pytest.mark.parametrize("package", PACKAGES)
def test_every_public_name_has_docstring(package: str) -> None:
    assert list(undocumented(package, importlib.import_module(package))) == []


@pytest.mark.parametrize("module", MODULES)
def test_reference_reads_the_same_exports_as_python(module: str) -> None:
    assert list(read_exports(module)) == [name for name in importlib.import_module(module).__all__ if name[0] != "_"]


def test_reference_describes_each_object_once() -> None:
    described = re.findall(r"^::: (\S+)", "\n".join(pages().values()), re.MULTILINE)
    objects = [resolve(path) for path in described]
    definitions = [value for value in objects if inspect.isclass(value) or inspect.isfunction(value)]
    assert len(definitions) == len(set(definitions)) > 500

    described_ids = set(map(id, objects))
    exported = [f"{module}.{name}" for module in MODULES for name in read_exports(module)]
    assert [path for path in exported if id(resolve(path)) not in described_ids] == []


def resolve(path: str) -> object:
    """Return the object at a dotted path, in which a function may be named like its own module."""
    parts = path.split(".")
    if parts[-1:] == parts[-2:-1] and not inspect.ismodule(resolve(".".join(parts[:-1]))):
        parts.pop()
    return reduce(get_member, parts[1:], hansa)


def get_member(owner: object, name: str) -> object:
    """Return an attribute, or a submodule that no earlier test has happened to import."""
    if inspect.ismodule(owner) and not hasattr(owner, name):
        return importlib.import_module(f"{owner.__name__}.{name}")
    return getattr(owner, name)


@pytest.mark.parametrize(
    ("name", "path", "page"),
    [
        ("FedAvg", "hansa.FedAvg", "hansa.horizontal"),
        ("Torch", "hansa.learners.Torch", "hansa.learners.torch"),
        ("ClientStage", "hansa.algorithms.ClientStage", "Stages and robust rules"),
        ("read_run", "hansa.read_run", "hansa"),
    ],
)
def test_documented_path_and_page(name: str, path: str, page: str) -> None:
    assert [(entry.path, entry.page) for entry in list_entries() if entry.name == name] == [(path, page)]


def list_undocumented_paths(text: str) -> list[str]:
    """Return the paths in a page's code that are neither a documented module nor lead through a documented name."""
    used = {f"hansa{rest}" for rest in re.findall(r"\bhs((?:\.[A-Za-z]\w*)+)", text)}
    for module, names in re.findall(r"^ *from (hansa[\w.]*) import (\([^)]*\)|[\w, ]+)", text, re.MULTILINE):
        used |= {f"{module}.{name}" for name in re.findall(r"\w+", names)}

    prefixes = tuple(f"{entry.path}." for entry in list_entries())
    return sorted(path for path in used if path not in MODULES and not f"{path}.".startswith(prefixes))


def test_manual_uses_only_documented_paths() -> None:
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/third_party/hansa_extras/*.py")]
    found = {file.name: list_undocumented_paths(file.read_text(encoding="utf-8")) for file in files}
    assert {name: paths for name, paths in found.items() if paths} == {}


def test_undocumented_paths_are_detected() -> None:
    text = "from hansa.core.params import Params\nhs.horizontal.FedAvg(), hs.FedAvg(), hs.Plan.load()"
    assert list_undocumented_paths(text) == ["hansa.core.params.Params", "hansa.horizontal.FedAvg"]


def test_every_package_declares_exports() -> None:
    """A top-level package with code declares ``__all__``, also for its subpackages, so nothing is public by accident."""
    undeclared = [
        str(path.parent.relative_to(SRC))
        for path in sorted(SRC.rglob("__init__.py"))
        if not read_exports(f"hansa.{path.parent.name}")
        and len(list(path.parent.glob("*.py"))) > 1
        and path.parent.parent == SRC
        and path.parent.name not in ("artifacts", "config", "core", "fleet", "migrations", "presentation", "reporting")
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
    missing = {entry.anchor for entry in list_entries()} - anchors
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
