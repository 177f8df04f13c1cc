"""A setting that a later release adds with a default changes no digest and invalidates no checkpoint."""

import contextlib
import dataclasses
import json
import tarfile
import typing
from pathlib import Path

import pytest

import hansa as hs
from hansa.config import registry, schema, spellings
from hansa.config.settings import coerce_fields
from hansa.errors import MissingExtra
from hansa.plan import DataSpec
from hansa.simulation import Simulation

RELEASES = Path(__file__).parent.parent / "releases"
pytestmark = pytest.mark.slow  # imports every learner


def _collect(hint, found):
    if isinstance(hint, type) and dataclasses.is_dataclass(hint) and hint not in found:
        found.append(hint)
        hints = typing.get_type_hints(hint)
        for field in _settings(hint):
            _collect(hints[field.name], found)
    for argument in typing.get_args(hint):
        _collect(argument, found)


def _settings(kind):
    return [field for field in dataclasses.fields(kind) if field.init and not field.metadata.get(schema.ASIDE)]


@pytest.fixture(scope="module")
def classes():
    """Every dataclass that a plan or a simulation's settings can hold."""
    found = []
    for group, names in registry.BUILT_IN.items():
        for name in names:
            with contextlib.suppress(MissingExtra):
                _collect(registry.find(group, name), found)
    _collect(DataSpec, found)
    _collect(Simulation, found)
    assert {hs.FedAvg, hs.SGD, hs.Evaluation, hs.simulation.Crash, hs.simulation.Device} <= {*found}
    return found


def add_setting(classes, monkeypatch):
    """Give each class a further field with a default, in its ``repr`` too."""
    (added,) = dataclasses.fields(dataclasses.make_dataclass("Later", [("later", float, 0.5)]))

    def represent(self):
        shown = (f"{one.name}={getattr(self, one.name)!r}" for one in dataclasses.fields(self) if one.repr)
        return f"{type(self).__name__}({', '.join(shown)})"

    def construct_with(original):
        return lambda self, *args, later=0.5, **kwargs: original(self, *args, **kwargs)  # noqa: PLW0108 - it drops the keyword

    for kind in classes:
        monkeypatch.setattr(kind, "__dataclass_fields__", {"later": added, **kind.__dataclass_fields__})
        monkeypatch.setattr(kind, "__annotations__", {**kind.__annotations__, "later": float})
        monkeypatch.setattr(kind, "later", 0.5, raising=False)
        monkeypatch.setattr(kind, "__init__", construct_with(kind.__init__))
        monkeypatch.setattr(kind, "__repr__", represent)


@pytest.fixture(autouse=True)
def _forget_type_hints():
    """The caches of type hints must not keep the added field for other tests."""
    schema.resolve_hints.cache_clear()
    hs.config.settings._hints.cache_clear()
    yield
    schema.resolve_hints.cache_clear()
    hs.config.settings._hints.cache_clear()


def test_every_default_is_omitted_after_coercion(classes):
    """``rate: float = 1`` would become ``1.0``, differ from its default, and enter the digest of every plan."""
    written = []
    for kind in classes:
        part, defaults = object.__new__(kind), []
        for field in _settings(kind):
            value = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
            object.__setattr__(part, field.name, None if value is dataclasses.MISSING else value)
            defaults += [field.name] * (value is not dataclasses.MISSING)
        if defaults:
            coerce_fields(part, *defaults)
            renames = spellings.renames_of(kind)
            for field in _settings(kind):
                value = renames.former_value(field.name, getattr(part, field.name))
                if field.name in defaults and not schema._is_default(field, value, renames):
                    written.append((kind, field.name))
    assert not written


@pytest.mark.parametrize("commit", ["d7f8cfc", "386ca667"])
def test_released_digests_survive(classes, commit, tmp_path, monkeypatch):
    with tarfile.open(RELEASES / commit / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, [one for one in archive if "/" not in one.name], filter="data")
    add_setting(classes, monkeypatch)
    for name, run in json.loads((tmp_path / "expected.json").read_text())["runs"].items():
        assert run["digest"] in hs.Plan.load(tmp_path / f"{name}.toml").digests
