"""New nodes show a zero between large totals, and no zero that tells nobody from one person."""

from dataclasses import replace
from itertools import product

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import (
    Analysis,
    Balance,
    Contingency,
    DataQuality,
    GroupComparison,
    Histogram,
    Statistics,
    Survival,
    TableOne,
)
from hansa.core.disclosure import Cells, Criteria
from hansa.errors import HansaError
from tests.generated.disclosure.hospitals import POLICY, SITES, simulate_at_nodes

CHECKED = replace(POLICY, min_rows=5, profile="checked")
TRUSTED = replace(CHECKED, profile="trusted")
HIDING = replace(CHECKED, disclosure=replace(CHECKED.disclosure, hide_empty_cells=True))
WITH_IMPLIED_COUNTS = replace(CHECKED, disclosure=replace(CHECKED.disclosure, check_implied_counts=True))

CURVES = Survival(time="days", event="flag", by="arm", grid=(0, 100, 200), horizon=200)


def ask(query, rashes, policy=CHECKED):
    """Return the answer for a trial in which only this many patients, all on the drug, have a rash; None if it fails."""
    index = np.arange(300)
    has_rash = index < rashes
    trial = pd.DataFrame(
        {
            "arm": np.where(index < 150, "drug", "placebo"),
            "rash": np.where(has_rash, "yes", "no"),
            "flag": 1 * has_rash,
            "days": np.where(has_rash, 100 + 100 * (index % 2), 200),
        }
    )
    data = hs.data.load({site: trial[offset::3] for offset, site in enumerate(SITES)})
    plan = hs.Plan(Analysis(query=query), aggregation=hs.clip(1.0) | hs.secure_sum())
    try:
        return simulate_at_nodes(plan, data, policy).raise_if_failed().results["server"]
    except HansaError:
        return None


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        TableOne(("rash",), "arm"),
        Contingency("rash", "arm"),
        GroupComparison("flag", by="arm"),
        Balance(treatment="arm", arms=("placebo", "drug"), columns=("rash",)),
        Balance(treatment="arm", arms=("placebo", "drug"), columns=("flag",)),
        CURVES,
    ],
)
def test_event_of_one_arm_is_shown_unless_an_owner_hides_empty_cells(query):
    trusted = ask(query, 20, TRUSTED)

    assert trusted is not None
    assert str(ask(query, 20)) == str(trusted)
    assert str(ask(query, 20, HIDING)) != str(trusted)


@pytest.mark.slow
def test_numeric_flag_of_one_arm_has_its_means():
    answer = ask(TableOne(("flag",), "arm"), 30)
    assert [answer[column]["flag mean"] for column in answer.names] == pytest.approx([0.1, 0.2, 0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        TableOne(("rash",), "arm", levels={"rash": ("no", "yes")}),
        TableOne(("flag",), "arm"),
        Contingency("rash", "arm", ("no", "yes"), ("drug", "placebo")),
        Histogram("flag", (0.5,)),
        Statistics(("flag",)),
        DataQuality(("flag",), low=(0,), high=(0.5,)),
        GroupComparison("flag", by="arm"),
    ],
)
def test_nobody_looks_like_one_person(query):
    assert str(ask(query, 0)) == str(ask(query, 1))
    assert str(ask(query, 0, TRUSTED)) != str(ask(query, 1, TRUSTED))


@pytest.mark.slow
def test_curve_is_not_shown_flat_where_no_arm_has_events():
    answer = ask(replace(CURVES, grid=(0, 50, 100, 150, 200)), 20)
    curves = answer.to_pandas().filter(like="survival").to_numpy().T
    np.testing.assert_allclose(curves, [[1, np.nan, 14 / 15, np.nan, 13 / 15], [1, np.nan, 1, np.nan, 1]])


def test_only_a_table_that_is_shown_whole_differs_from_hiding_all_zeros():
    cells = Cells("count", (2, 3), None, margins="both")
    criteria = CHECKED.output_checker.criteria
    strict_criteria = HIDING.output_checker.criteria

    for values in product((0, 1, 9), repeat=4):
        counts = np.reshape([*values, 9, 0], (2, 3))
        tally = np.array([counts, 0 * counts, 0 * counts], float)
        has_large_totals = min(*counts.sum(axis=0), *counts.sum(axis=1)) >= 5
        expected = False if has_large_totals and 1 not in values else cells.assess(tally, strict_criteria)
        np.testing.assert_array_equal(cells.assess(tally, criteria), expected)


@pytest.mark.parametrize(
    ("policies", "hides_outer", "hides_inner"),
    [
        ([CHECKED], True, False),
        ([WITH_IMPLIED_COUNTS], True, False),
        ([CHECKED, TRUSTED], True, False),
        ([CHECKED, HIDING], True, True),
        ([TRUSTED], False, False),
    ],
)
def test_strictest_site_decides(policies, hides_outer, hides_inner):
    flags = sum(policy.output_checker.criteria.to_flags() for policy in policies)
    pooled = Criteria(min_rows=5).with_flags(flags)

    assert pooled.hides_zeros(are_inner=False) == hides_outer
    assert pooled.hides_zeros(are_inner=True) == hides_inner
