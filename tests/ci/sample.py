"""Which of the slow tests a CI run takes."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable

from tests.ci.seed import rank

CASE_SHARE = 1 / 4
"""The share of a parametrized test's cases that run, rounded up."""
EXTENDED_PERIOD = 8
"""On average, a test marked ``extended`` runs with one seed in this many."""
ALL_CASES = ("tests/releases/", "tests/generated/protocols/test_over_network.py")
"""The tests whose cases all run. There, each case stands for a release or for a family of protocols."""


def select_sample(node_ids: Iterable[str], extended: Collection[str], seed: str) -> set[str]:
    """Return the sample of the given tests.

    Whether a case is chosen does not depend on other test functions, so a run of one file takes the same cases as a run
    of all files.

    Args:
        node_ids: pytest's IDs of the tests, with one for each case of a parametrized test.
        extended: those among them that are marked ``extended``.
        seed: chooses the sample.
    """
    cases_by_function = defaultdict(list)
    for node_id in node_ids:
        function = node_id.partition("[")[0]
        is_due = rank(function, seed) % EXTENDED_PERIOD == 0
        if is_due or node_id not in extended:
            cases_by_function[function].append(node_id)

    sample = set()
    for function, cases in cases_by_function.items():
        if function.startswith(ALL_CASES):
            sample.update(cases)
        else:
            cases.sort(key=lambda node_id: rank(node_id, seed))
            sample.update(cases[: math.ceil(len(cases) * CASE_SHARE)])
    return sample
