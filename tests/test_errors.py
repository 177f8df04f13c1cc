"""The exception hierarchy, and the content of error messages."""

from __future__ import annotations

import inspect
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa import errors
from hansa.errors import HansaError, MissingExtra, PartyFailed, PlanError, QuorumNotReached, RunError, nearest


def test_hierarchy_matches_module_docstring() -> None:
    documented: dict[str, str] = {}
    ancestors: list[tuple[int, str]] = []
    assert errors.__doc__ is not None
    for line in errors.__doc__.splitlines():
        match = re.match(r"^([ │├└─]*)([A-Z]\w+)(?: {2,}|$)", line)
        if match is None:
            continue
        depth, name = len(match[1]), match[2]
        while ancestors and ancestors[-1][0] >= depth:
            ancestors.pop()
        documented[name] = ancestors[-1][1] if ancestors else "Exception"
        ancestors.append((depth, name))
    real = {
        name: kind.__bases__[0].__name__
        for name, kind in inspect.getmembers(errors, inspect.isclass)
        if issubclass(kind, HansaError)
    }
    assert documented == real


def test_run_error_formats_party_round_and_hint() -> None:
    assert str(RunError("it broke", party="server", round=3, remedy="mend it")) == "server, round 3: it broke; mend it"
    assert str(RunError("it broke", round=0)) == "round 0: it broke"
    assert str(RunError("it broke", party="server")) == "server: it broke"
    assert str(RunError("it broke")) == "it broke"
    error = QuorumNotReached("too few", party="a", round=1, remedy="r")
    assert (error.what, error.party, error.round, error.remedy) == ("too few", "a", 1, "r")
    assert PartyFailed("x", party="p", traceback="T").traceback == "T"


def test_plan_error_lists_every_error() -> None:
    error = PlanError(["first", "second"], "p.toml")
    assert str(error).splitlines() == ["p.toml: first", "p.toml: second"] and error.mistakes == ("first", "second")


def test_missing_extra_shows_install_command() -> None:
    assert re.match(
        r"Torch needs the 'torch' extra, which this machine lacks: .*install .*torch",
        str(MissingExtra("Torch", "torch")),
    )


def test_every_error_is_documented() -> None:
    for name, kind in inspect.getmembers(errors, inspect.isclass):
        assert kind.__module__ != errors.__name__ or kind.__doc__, name


@pytest.mark.parametrize(
    ("name", "expected"),
    [("fedvag", "did you mean 'fedavg'?"), ("FedAvg", "fedavg"), ("", "known: fedavg, fedprox"), ("zzz", "known: ")],
)
def test_nearest_name_is_suggested(name: str, expected: str) -> None:
    assert expected in nearest(name, ["fedprox", "fedavg"])


@given(st.text(max_size=10), st.lists(st.text(max_size=10), max_size=5))
def test_suggestion_is_always_known_name(name: str, known: list[str]) -> None:
    text = nearest(name, known)
    assert any(f"'{candidate}'" in text for candidate in known) or text.startswith("known: ")
