"""The registry: lookup by name, reverse lookup, suggestions, and broken entries."""

from __future__ import annotations

import contextlib
import dataclasses
from importlib.metadata import EntryPoint

import pytest

from hansa.cli import main
from hansa.config import registry, schema
from hansa.errors import ConfigError, MissingExtra

ALL = [(group, name) for group in registry.GROUPS for name in registry.BUILT_IN[group]]


def find_or_skip(group: str, name: str) -> object:
    try:
        return registry.find(group, name)
    except MissingExtra as error:
        pytest.skip(str(error))


@pytest.mark.parametrize(("group", "name"), ALL)
def test_every_built_in_name_resolves(group: str, name: str) -> None:
    kind = find_or_skip(group, name)
    assert callable(kind)
    assert find_or_skip(group, name.upper()) is kind
    assert find_or_skip(group, name.replace("_", "-")) is kind


@pytest.mark.parametrize(("group", "name"), [pair for pair in ALL if pair[0] not in ("sources", "metrics")])
def test_every_built_in_class_maps_back_to_its_name(group: str, name: str) -> None:
    kind = find_or_skip(group, name)
    assert isinstance(kind, type)
    assert dataclasses.is_dataclass(kind)
    assert registry.name_of(group, kind) == name
    assert schema.type_name(kind) == name


def test_unknown_name_suggests_nearest() -> None:
    with pytest.raises(ConfigError, match=r"no protocol is named 'fedvag'; did you mean 'fedavg'\?"):
        registry.find("protocols", "fedvag")
    with pytest.raises(
        ConfigError,
        match=r"'mine:Cooled'; register your own class with an entry point in the group 'hansa.protocols'",
    ):
        registry.find("protocols", "mine:Cooled")
    with pytest.raises(ConfigError, match="no topology is named 'rign'; did you mean 'ring'"):
        registry.find("topologies", "rign")
    with pytest.raises(ConfigError, match="no group is named 'protocol'; did you mean 'protocols'"):
        registry.names("protocol")


@pytest.mark.parametrize("name", ["hansa.plan:Plan", "os:system", "../x", "", ":", "fedavg:FedAvg", "__init__"])
def test_import_path_is_not_accepted_as_name(name: str) -> None:
    with pytest.raises(ConfigError):
        registry.find("protocols", name)


def test_unregistered_class_has_no_name() -> None:
    class FedAvg:
        pass

    assert registry.name_of("protocols", FedAvg) is None


def test_unimportable_entry_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    broken = {**registry.BUILT_IN, "stages": {"gone": "hansa.nowhere:Gone", "empty": "hansa.plan:Nothing"}}
    monkeypatch.setattr(registry, "BUILT_IN", broken)
    with pytest.raises(ConfigError, match=r"'gone' at hansa\.nowhere:Gone cannot be imported"):
        registry.find("stages", "gone")
    with pytest.raises(ConfigError, match=r"'empty' is declared at hansa\.plan:Nothing"):
        registry.find("stages", "empty")


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("from hansa.errors import Removed", "cannot import name 'Removed'"),
        ("def (", "SyntaxError"),
        ("raise RuntimeError('no licence')", "RuntimeError: no licence"),
    ],
)
def test_broken_entry_point_is_reported_without_a_traceback(source, cause, tmp_path, monkeypatch, capsys):
    (tmp_path / "broken_plugin.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    point = EntryPoint("broken", "broken_plugin:Part", "hansa.samplings")
    monkeypatch.setattr(registry, "_entry_points", lambda group: (point,) if group == "samplings" else ())
    with pytest.raises(ConfigError, match=f"'broken' at broken_plugin:Part cannot be imported: {cause}"):
        registry.find("samplings", "broken")
    with contextlib.suppress(SystemExit):
        main(["list", "samplings", "--json"])
    listed = capsys.readouterr().out
    assert "uniform" in listed and cause in listed


def test_unknown_query_is_called_a_query():
    with pytest.raises(ConfigError, match="no query is named 'kaplan_meier'"):
        registry.find("queries", "kaplan_meier")
