"""Which of the slow tests a CI run takes."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable
from pathlib import Path

from tests.ci.families import FAMILIES
from tests.ci.seed import rank

CASE_SHARE = 1 / 8
"""The share of a parametrized test's cases that run, rounded up."""
EXTENDED_PERIOD = 12
"""On average, a test marked ``extended`` runs with one seed in this many."""
COSTLY = frozenset(Path(__file__).with_name("costly.txt").read_text(encoding="utf-8").split())
"""Test functions that take over ten seconds, and matter too much to be ``extended``."""
COSTLY_PERIOD = 3
"""On average, each of them runs with one seed in this many."""
ALL_CASES = (
    "tests/docs/test_examples.py::test_tutorial_prints_what_it_shows",
    "tests/generated/protocols/test_over_network.py",
    "tests/releases/test_releases.py",
)
"""The tests whose cases all run. There, each case stands for a tutorial, a family of protocols or a release."""
GUARD = (
    "tests/core/disclosure/",
    "tests/core/test_message.py",
    "tests/deployment/audit_log/test_writer.py",
    "tests/deployment/bundles/test_runs.py",
    "tests/deployment/bundles/test_sandbox.py",
    "tests/deployment/guard/",
    "tests/deployment/hub/test_result_holds.py",
    "tests/deployment/identity/",
    "tests/deployment/test_catalogue.py",
    "tests/deployment/wire/test_plan_summary.py",
    "tests/deployment/wire/test_sealing.py",
)
"""The tests of the code that decides what leaves a node. They all run, even if they are ``extended`` or in a family."""


def select_sample(node_ids: Iterable[str], extended: Collection[str], seed: str) -> set[str]:
    """Return the sample of the given tests.

    Whether a case is chosen does not depend on which other test functions are given, so a run of one file takes the same
    cases as a run of all files.

    Args:
        node_ids: pytest's IDs of the tests, with one for each case of a parametrized test.
        extended: those among them that are marked ``extended``.
        seed: chooses the sample.
    """
    left_out = _find_unchosen_family_members(seed)
    left_out |= {function for function in COSTLY if rank(function, seed) % COSTLY_PERIOD}

    sample = set()
    cases_by_function = defaultdict(list)
    for node_id in node_ids:
        if node_id.startswith(GUARD):
            sample.add(node_id)
            continue

        function = node_id.partition("[")[0]
        if function in left_out:
            continue
        is_due = rank(function, seed) % EXTENDED_PERIOD == 0
        if is_due or node_id not in extended:
            cases_by_function[function].append(node_id)

    for function, cases in cases_by_function.items():
        if function.startswith(ALL_CASES):
            sample.update(cases)
        else:
            cases.sort(key=lambda node_id: rank(node_id, seed))
            sample.update(cases[: math.ceil(len(cases) * CASE_SHARE)])
    return sample


def _find_unchosen_family_members(seed: str) -> set[str]:
    """Return all members of each family but the one that the seed chooses."""
    unchosen = set()
    for members in FAMILIES.values():
        chosen = min(members, key=lambda function: rank(function, seed))
        unchosen |= set(members) - {chosen}
    return unchosen
