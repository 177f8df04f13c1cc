"""The built-in horizontal algorithms are templates: they use only public names, and a copy outside Hansa trains the same model."""

from __future__ import annotations

import ast
import importlib.util
import inspect
import re
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from docs.tools.reference import SRC, list_entries, parse
from hansa.config import registry

HORIZONTAL = SRC / "horizontal"
FAMILIES = ("optimization", "personalization", "fairness", "lora")
TEMPLATES = [HORIZONTAL / "federaser.py"]
TEMPLATES += [path for family in FAMILIES for path in sorted((HORIZONTAL / family).glob("[!_]*.py"))]

NEED_OTHER_MODELS = {"fedbn", "fedex_lora", "flora", "hetlora", "rolora"}
"""These need batch normalization or adapters, which a NumPy model lacks."""
ALGORITHMS = [
    name
    for name, target in registry.BUILT_IN["protocols"].items()
    if target.partition(":")[0].rpartition(".")[2] in {path.stem for path in TEMPLATES} - NEED_OTHER_MODELS
]
REQUIRED_SETTINGS = {
    "fedprox": {"mu": 0.1},
    "fedadagrad": {"server_learning_rate": 0.1},
    "fedadam": {"server_learning_rate": 0.1},
    "fedyogi": {"server_learning_rate": 0.1},
}


def list_internal_imports(tree: ast.Module, family: str) -> list[str]:
    """Return what a module imports from Hansa that is neither public nor part of its own family."""
    imported = []
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            imported += [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Import):
            imported += [alias.name for alias in node.names]

    own_family = f"hansa.horizontal.{family}."
    from_hansa = [name for name in imported if name.startswith("hansa.") and not name.startswith(own_family)]

    # An entry may be a module, such as hansa.learners.metrics, whose names are then public too.
    documented = tuple(f"{entry.path}." for entry in list_entries())
    return [name for name in from_hansa if not f"{name}.".startswith(documented)]


@pytest.mark.parametrize("path", TEMPLATES, ids=lambda path: path.stem)
def test_every_imported_name_is_in_the_api_reference(path: Path) -> None:
    assert list_internal_imports(parse(path), family=path.parent.name) == []


def test_internal_imports_are_detected() -> None:
    source = """
from hansa.algorithms import Algorithm
from hansa.core.params import Params
from hansa.horizontal.engine.server import Synchronous
from hansa.horizontal.fairness.tilted_average import make_tilted_average
from hansa.horizontal.lora.adapters import find_adapters
"""
    assert list_internal_imports(ast.parse(source), family="lora") == [
        "hansa.core.params.Params",
        "hansa.horizontal.engine.server.Synchronous",
        "hansa.horizontal.fairness.tilted_average.make_tilted_average",
    ]


def copy_algorithm(original: type, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Copy the file of an algorithm into ``folder``, rename its class as a user would, and import that class."""
    new_name = f"My{original.__name__}"
    source = Path(inspect.getfile(original)).read_text(encoding="utf-8")
    path = folder / "my_algorithm.py"
    path.write_text(re.sub(rf"\b{original.__name__}\b", new_name, source), encoding="utf-8")

    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, path.stem, module)
    spec.loader.exec_module(module)
    return getattr(module, new_name)


@pytest.mark.slow(except_for=["adabest", "federaser", "fedper"])
@pytest.mark.parametrize("name", ALGORITHMS)
def test_copy_trains_the_same_model(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    generator = np.random.default_rng(0)
    parties = {f"size-{size}": (generator.normal(size=(size, 4)), np.arange(size) % 3) for size in (9, 30)}
    data = hs.data.from_parties(parties, test=0.0)
    learner = hs.learners.MLP((5,), optimizer=hs.SGD(0.02))

    def train(kind: Any) -> Any:
        protocol = kind(rounds=2, cohort=2, **REQUIRED_SETTINGS.get(name, {}))
        return hs.simulate(hs.Plan(protocol, learner), data, workers=1).params.flat

    original = registry.find("protocols", name)
    np.testing.assert_array_equal(train(copy_algorithm(original, tmp_path, monkeypatch)), train(original))
