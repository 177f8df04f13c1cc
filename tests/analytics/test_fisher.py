"""Fisher's exact test stands beside Pearson's where an expected count is small, and never for a suppressed cell."""

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from hansa.analytics import Contingency, TableOne
from hansa.analytics.descriptive import fisher
from tests.analytics.simulation import ask

RARE_EXPOSURE = [[10, 11], [30, 300]]


def make_rows(counts):
    counts = np.array(counts)
    cells = np.repeat(np.argwhere(counts >= 0), counts.ravel(), axis=0)
    return pd.DataFrame(cells, columns=["a", "b"]).assign(hospital=np.resize(["north", "south", "west"], len(cells)))


def ask_both(rows, **options):
    crossed = ask(Contingency("a", "b", (0, 1), (0, 1)), rows, **options)
    return crossed, ask(TableOne(("a",), "b", levels={"a": (0, 1)}, groups=(0, 1)), rows, **options)


@pytest.mark.parametrize(
    "counts", [[[1, 0], [0, 1]], [[2, 2], [2, 2]], [[60, 0], [0, 900]], [[1, 8], [10**6, 10**6 - 7]]]
)
def test_two_by_two_equals_scipy(counts):
    test = fisher.run_fisher_test(np.array(counts))
    assert test == pytest.approx((stats.fisher_exact(counts).pvalue, 0), rel=1e-7, abs=0)


def test_monte_carlo_estimate_is_repeatable_and_near_the_exact_value(monkeypatch):
    counts = np.array([[3, 1, 6], [1, 5, 2]])
    exact = fisher.run_fisher_test(counts)

    monkeypatch.setattr(fisher, "_MAX_LISTED_TOTALS", 0)
    estimate = fisher.run_fisher_test(counts)
    assert estimate == fisher.run_fisher_test(counts) == pytest.approx((exact.p_value, 100_000), abs=0.003)


@pytest.mark.slow
def test_large_table_says_that_its_p_value_is_an_estimate():
    rows = make_rows(np.random.default_rng(0).poisson(4, (7, 6)))
    assert "Monte Carlo" in str(ask(Contingency("a", "b"), rows))
    assert "Monte Carlo" in str(ask(TableOne((), "b", categorical=("a",)), rows).tables["formatted"])


@pytest.mark.parametrize("at_nodes", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_answers_have_both_tests_and_print_fishers(at_nodes):
    crossed, table = ask_both(make_rows(RARE_EXPOSURE), at_nodes=at_nodes)
    exact = stats.fisher_exact(RARE_EXPOSURE).pvalue
    pearson = stats.chi2_contingency(RARE_EXPOSURE, correction=False).pvalue

    for name, expected in (("p_value", pearson), ("fisher_p_value", exact)):
        assert crossed.notes[name] == table.tables["tests"][name]["a"] == pytest.approx(expected)
    assert table.tables["formatted"]["p_value"]["a=0, n (%)"] == pytest.approx(exact)
    assert "For a, Fisher's exact test" in str(table.tables["formatted"])


@pytest.mark.slow
def test_trials_that_differ_in_a_suppressed_cell_get_the_same_answers():
    """Of the tables with nine events and no empty cell, only one against eight has p < 0.05."""
    trials = [make_rows([[events, 9 - events], [100 - events, 91 + events]]) for events in (1, 2)]
    first, second = (list(map(str, ask_both(rows, secure=True, min_rows=5))) for rows in trials)
    assert first == second


@pytest.mark.parametrize(("weight", "has_test"), [(2, True), (1.5, False)])
def test_fractional_weights_give_no_exact_test_even_if_their_sums_are_integers(weight, has_test):
    crossed, table = ask_both(make_rows([[2, 2], [4, 20]]).assign(w=weight), weight="w")

    assert ("fisher_p_value" in crossed.notes) == ("fisher_p_value" in table.tables["tests"].names) == has_test
    if has_test:
        assert crossed.notes["fisher_p_value"] == pytest.approx(stats.fisher_exact([[4, 4], [8, 40]]).pvalue)
