"""A contingency table with a small cell is tested with the categories of its suppressed cells merged."""

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from hansa.analytics import Contingency
from tests.analytics.simulation import ask


def cross(counts):
    cells = np.repeat(np.argwhere(counts >= 0), counts.ravel(), axis=0)
    rows = pd.DataFrame(cells, columns=["a", "b"]).assign(hospital=np.arange(len(cells)) % 3).astype({"hospital": str})
    levels = [tuple(range(size)) for size in counts.shape]
    return ask(Contingency("a", "b", *levels), rows, secure=True, min_rows=5)


@pytest.mark.parametrize("orient", [np.array, np.transpose])
def test_small_cell_costs_two_lines(orient):
    answer = cross(orient([[2, 9], [20, 31], [25, 30]]))
    expected = orient([[25, 30], [22, 40]])

    np.testing.assert_array_equal(answer.tables["merged"].to_pandas(), expected)
    assert answer.notes["p_value"] == pytest.approx(stats.chi2_contingency(expected, correction=False).pvalue)


def test_two_by_two_table_has_nothing_to_merge():
    answer = cross(np.array([[2, 14], [40, 30]]))
    assert not answer.tables and np.isnan(answer.notes["p_value"])


@pytest.mark.slow
def test_patients_without_a_rare_outcome_do_not_count_those_with_it():
    rows = pd.DataFrame({"hospital": ["north", "south", "west"] * 40, "arm": ["a", "b"] * 60, "bleed": "no"})
    rows.loc[[0, 2, 4], "bleed"] = "yes"
    assert np.isnan(ask(Contingency("arm", "bleed"), rows, at_nodes=True).values).all()
