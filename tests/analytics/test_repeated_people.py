"""Comparisons and tables of a cohort in which a person has several rows."""

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Contingency, Correlation, GroupComparison, Performance, TableOne
from hansa.errors import HansaError
from tests.analytics.node_settings import TRUSTED
from tests.analytics.simulation import ask


def make_visits(visits=8):
    """Return the visits of 120 patients, of whom two in arm 0 and 30 in arm 1 have a bleed."""
    mrn = np.arange(120)
    patients = pd.DataFrame({"mrn": mrn, "hospital": np.resize(["north", "south", "west"], 120), "arm": mrn % 2})
    patients["pressure"] = np.random.default_rng(0).normal(130, 12, 120).round()
    patients["bleed"] = (mrn < np.where(patients.arm, 60, 4)).astype(int)
    return patients.loc[patients.index.repeat(visits)]


@pytest.mark.parametrize(
    ("unit", "at_nodes"), [(1, False), (1e-30, False), pytest.param(1e9, True, marks=pytest.mark.slow)]
)
def test_comparison_has_the_variance_of_the_patients_means(unit, at_nodes):
    arms = make_visits(1).groupby("arm").pressure
    expected = (arms.mean()[0] - arms.mean()[1]) / np.sqrt((arms.var(ddof=0) / arms.size()).sum())

    rows = make_visits().assign(pressure=lambda rows: unit * rows.pressure)
    answer = ask(GroupComparison("pressure", "arm", (0, 1)), rows, person="mrn", at_nodes=at_nodes)
    assert answer.notes["t"] == pytest.approx(expected)


def test_one_person_per_group_gives_no_test():
    rows = make_visits().query("mrn < 2").assign(pressure=np.sqrt(np.arange(16)))
    assert np.isnan(ask(GroupComparison("pressure", "arm", (0, 1)), rows, person="mrn").notes["p_value"])


@pytest.mark.parametrize("at_nodes", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_table_one_gives_people_and_prints_no_p_value(at_nodes):
    answer = ask(TableOne(("pressure",), "arm"), make_visits(), person="mrn", at_nodes=at_nodes)
    formatted = answer.tables["formatted"]

    assert answer.to_pandas().loc[["rows", "people"]].to_numpy().tolist() == [[960, 480, 480], [120, 60, 60]]
    assert formatted["arm=0"]["people"] == 60
    assert np.isnan(formatted.columns["p_value"]).all() and set(formatted.get_texts("p_value")) == {" ", "–"}


def test_contingency_table_has_no_exact_test():
    answer = ask(Contingency("arm", "bleed", (0, 1), (0, 1)), make_visits(2)[:16], person="mrn")
    assert "expected counts" in str(answer) and "fisher_p_value" not in answer.notes


@pytest.mark.slow
def test_the_only_patient_with_several_rows_is_not_singled_out():
    rows = make_visits([5] + [1] * 119)
    table = ask(TableOne(("pressure",), "arm"), rows, person="mrn", at_nodes=True)
    np.testing.assert_array_equal(table.to_pandas().loc["people"], [120, np.nan, np.nan])

    query = GroupComparison("pressure", "arm", (0, 1))
    comparison = ask(query, rows, person="mrn", at_nodes=True)
    assert comparison.notes == pytest.approx(ask(query, rows).notes) and "as independent" in str(comparison)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "column", "line"),
    [
        (Correlation(("arm", "bleed")), "arm", "bleed"),
        (GroupComparison("bleed", "arm", (0, 1)), "mean", "arm 0"),
        (Performance("risk", "bleed"), "auc", "risk"),
    ],
)
@pytest.mark.parametrize("min_rows", [2, 5])
def test_cells_of_flags_count_people(query, column, line, min_rows):
    rows = make_visits().assign(risk=lambda rows: 0.1 + 0.4 * rows.arm)

    node = None
    if isinstance(query, GroupComparison) and min_rows > 2:
        # A new node refuses the comparison, whereas a trusted one hides the group's mean.
        with pytest.raises(HansaError, match="'bleed within a group of arm' has the same value in all but fewer"):
            ask(query, rows, person="mrn", secure=True, min_rows=min_rows)
        node = TRUSTED

    answer = ask(query, rows, person="mrn", secure=True, min_rows=min_rows, node=node)
    assert np.isnan(answer[column][line]) == (min_rows > 2)
