"""Standardized mean differences and the table of arms equal pandas on the pooled rows."""

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Balance
from hansa.errors import ConfigError, RunError
from tests.analytics.cohorts import COHORT, ask, ask_nodes, assert_same, make_cohort
from tests.analytics.node_settings import PER_SITE_OUTPUT


def compute_difference(values, treated, weights):
    arms = [values.notna() & (treated == arm) for arm in (True, False)]
    treated_mean, control_mean = (np.average(values[arm], weights=weights[arm]) for arm in arms)
    return (treated_mean - control_mean) / np.sqrt(np.mean([values[arm].var() for arm in arms]))


@pytest.mark.slow
@pytest.mark.parametrize(("weights", "secure"), [("survey", True), ("copies", False)])
def test_differences_and_arms_equal_pandas(weights, secure):
    frame = make_cohort(seed=9)
    frame["age"] += 1e9
    frame.loc[::9, "arm"] = None
    query = Balance(
        "stage", ("age", "bmi", "arm", "female", "site"), outcome="died", factors=("female",), weights=weights
    )
    answer = ask(query, frame, secure=secure, node=PER_SITE_OUTPUT)

    covariates = frame[["age", "bmi"]] - [1e9, 0]
    for name in ("arm", "female", "site"):
        indicators = pd.get_dummies(frame[name], prefix=name, prefix_sep="=", dtype=float)
        covariates = covariates.join(indicators[frame[name].notna()])

    assert answer.kind == "balance" and answer.rows == list(covariates)
    for name, weighting in (("before", frame.survey**0), ("after", frame[weights])):
        expected = covariates.apply(compute_difference, args=(frame.stage == "late", weighting))
        np.testing.assert_allclose(answer.columns[name], expected, atol=1e-7)

    arms = answer.tables["arms"]
    for stage, rows in frame.groupby("stage"):
        w = rows[weights]
        expected = [(w > 0).sum(), w.sum(), w.sum() ** 2 / (w**2).sum(), np.average(rows.died, weights=w)]
        assert [arms[name][f"stage={stage}"] for name in arms.names] == pytest.approx(expected)


def test_arms_choose_the_rows_and_the_sign():
    answer = ask(Balance("arm", ("age",), arms=("placebo", "drug")))
    rows = COHORT[COHORT.arm != "surgery"]
    assert answer["before"]["age"] == pytest.approx(compute_difference(rows.age, rows.arm == "drug", rows.age**0))
    assert answer["after"] == answer["before"] and "no weights" in str(answer)
    assert answer.accounting.rows_used == len(rows)


def test_treatment_needs_two_arms_with_rows():
    with pytest.raises(RunError, match="set arms"):
        ask(Balance("arm", ("age",)))
    with pytest.raises(RunError, match="arm=other has too few rows"):
        ask(Balance("arm", ("age",), arms=("drug", "other")))


def test_constant_and_empty_covariates_have_no_difference():
    frame = COHORT.assign(
        dose=2.5, unknown=COHORT.age.where(COHORT.female == 1), status=np.where(COHORT.died, "yes", "no")
    )
    answer = ask(Balance("female", ("dose", "unknown"), arms=(0, 1), outcome="status"), frame)
    assert np.isnan(answer.values).all()
    assert answer.tables["arms"].columns["outcome_mean"] == pytest.approx(COHORT.groupby("female").died.mean().tolist())


@pytest.mark.slow
def test_default_policy_answers_and_hides_small_cells():
    query = Balance("stage", ("age", "bmi", "arm"), outcome="died", weights="survey")
    assert_same(ask_nodes(query), ask(query))

    # Two rows of one arm have the flag and the level, beside many of the other arm.
    is_marked = (COHORT.stage == "late") & (COHORT.female == 1)
    is_marked[COHORT.index[COHORT.stage == "early"][:2]] = True
    frame = COHORT.assign(flag=is_marked.astype(int), ward=np.where(is_marked, "c", COHORT.arm))
    answer = ask_nodes(Balance("stage", ("age", "flag", "ward"), outcome="flag", weights="survey"), frame)

    hidden = {name for name, value in answer["after"].items() if np.isnan(value)}
    assert {"flag", "ward=c"} < hidden and "age" not in hidden
    assert np.isnan(answer.tables["arms"]["outcome_mean"]["stage=early"])


@pytest.mark.slow
def test_nodes_refuse_weights_that_differ_in_one_row():
    frame = COHORT.assign(survey=np.where(COHORT.index == 0, 2.0, 1.0))
    with pytest.raises(RunError, match="the weight"):
        ask_nodes(Balance("stage", ("age",), weights="survey"), frame)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"columns": ("arm",)}, "treatment"),
        ({"arms": ("drug",)}, "arms"),
        ({"factors": ("ward",)}, "ward"),
        ({"event_value": "yes"}, "outcome"),
    ],
)
def test_settings_are_validated(settings, message):
    with pytest.raises(ConfigError, match=message):
        Balance(**{"treatment": "arm", "columns": ("age",), **settings})
