"""Applies the marks that say in which set each case of a test runs. docs/internals/testing.md describes the sets.

The marks ``essential`` and ``grid`` choose among the cases of one test function, with two arguments:

- ``cover`` lists aspects of a case, and one case is chosen for each value of each aspect. An aspect is a parameter's
  name, comma-separated names whose combinations are covered, or a function whose arguments are named like
  parameters. A function returns None for a
  case that need not be covered.
- ``keep`` lists the IDs of further cases.

The slow cases that a ``grid`` does not choose get the mark ``explore``, unless they are essential.
``slow(except_for=[...])`` lists the IDs of the cases that stay in ``make test``.
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Callable, Generator, Hashable, Sequence

import pytest

Aspect = str | Callable[..., Hashable]


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    collected = yield
    if isinstance(collected, list) and collected:
        _unmark_quick_cases(collected)
        _unmark_inessential_cases(collected)
        _mark_exploring_cases(collected)
    return collected


def _unmark_quick_cases(cases: list[pytest.Function]) -> None:
    """Take the mark off the cases whose IDs ``slow(except_for=[...])`` lists."""
    marker = _find_marker(cases, "slow")
    if marker is None:
        return

    for case in _find_by_id(cases, marker.kwargs["except_for"]):
        case.own_markers.remove(marker)


def _unmark_inessential_cases(cases: list[pytest.Function]) -> None:
    """Leave the mark ``essential(cover=..., keep=...)`` only on the cases that it chooses."""
    marker = _find_marker(cases, "essential")
    if marker is None:
        return

    chosen = choose_cases(cases, **marker.kwargs)
    for case in cases:
        if case not in chosen:
            case.own_markers.remove(marker)


def _mark_exploring_cases(cases: list[pytest.Function]) -> None:
    """Give the mark ``explore`` to the slow cases that neither ``grid`` nor ``essential`` chooses."""
    marker = _find_marker(cases, "grid")
    if marker is None:
        return

    chosen = choose_cases(cases, **marker.kwargs)
    for case in cases:
        is_selected = case in chosen or case.get_closest_marker("essential") is not None
        if case.get_closest_marker("slow") and not is_selected:
            case.add_marker("explore")


def _find_marker(cases: list[pytest.Function], name: str) -> pytest.Mark | None:
    """Return the test function's mark of that name if it has arguments. A mark without any applies to all cases."""
    markers = (marker for case in cases for marker in case.iter_markers(name))
    return next((marker for marker in markers if marker.kwargs), None)


def choose_cases(
    cases: list[pytest.Function], *, cover: Sequence[Aspect] = (), keep: Sequence[str] = ()
) -> set[pytest.Function]:
    """Return one case for each value of each aspect in ``cover``, and the cases with the IDs in ``keep``.

    A value gets the case whose ID has the smallest hash. That varies the other parameters from value to value, and a
    new component leaves the cases of all other components as they were.
    """
    chosen = set(_find_by_id(cases, keep))
    ranked = sorted(cases, key=lambda case: hashlib.sha256(case.callspec.id.encode()).digest())

    for aspect in cover:
        first_cases: dict[Hashable, pytest.Function] = {}
        for case in ranked:
            first_cases.setdefault(_read_aspect(aspect, case), case)

        first_cases.pop(None, None)
        chosen.update(first_cases.values())

    return chosen


def _read_aspect(aspect: Aspect, case: pytest.Function) -> Hashable:
    parameters = case.callspec.params
    if isinstance(aspect, str):
        # A parameter may be a list or a table, which cannot be hashed.
        return tuple(repr(parameters[name.strip()]) for name in aspect.split(","))

    arguments = {name: parameters[name] for name in inspect.signature(aspect).parameters}
    return aspect(**arguments)


def _find_by_id(cases: list[pytest.Function], case_ids: Sequence[str]) -> list[pytest.Function]:
    by_id = {case.callspec.id: case for case in cases}
    for case_id in case_ids:
        if case_id not in by_id:
            pytest.fail(f"{cases[0].originalname} has no case {case_id!r}; correct its marks", pytrace=False)
    return [by_id[case_id] for case_id in case_ids]
