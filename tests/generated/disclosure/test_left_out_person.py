"""A model that leaves out the planted patient does not give her outcome to a reader who has a table with her in it.

A logistic model of one flag is a function of four counts. The reader takes her out of the table with either outcome, and
keeps the one that agrees with the model.
"""

import dataclasses

import numpy as np
import pandas as pd
import pytest
from scipy.stats import norm

from hansa.analytics import Answer, Contingency, Regression, Study
from tests.generated.disclosure.hospitals import PLANTED_SECRETS, POLICY, ask, change_rules, make_tables

pytestmark = [pytest.mark.slow, pytest.mark.essential]

TABLE = Contingency("female", "positive")
WORLDS = range(3)
HER_TERMS = [
    "rare",
    "common",
    "C(rare)",
    "ward",
    "ward_c",
    "factor(dose)",
    "recorded_female",
    "female:rare",
    "in_a + in_b",
    "dose",
]
"""Terms in which only the planted patient differs from the others."""
WARD_C = {"ward_c": "CASE WHEN ward = 'c' THEN 'yes' ELSE 'no' END"}
POLICIES = {
    "new node": POLICY,
    "with implied counts": change_rules(POLICY, check_implied_counts=True),
    "trusted": dataclasses.replace(POLICY, profile="trusted"),
}


def make_model(terms):
    return Regression(formula=f"positive ~ {terms}", family="logistic")


def compute_p_value(cells):
    """Return the p-value of the log odds ratio of a 2 x 2 table."""
    log_odds = np.log(cells[:, 1] / cells[:, 0])
    return 2 * norm.sf(abs(log_odds[1] - log_odds[0]) / np.sqrt((1 / cells).sum()))


def guess_outcome(table, model):
    """Return her outcome, or None if the model agrees with neither."""
    cells = np.array([[table[f"positive {y}"][f"female {x}"] for y in (0, 1)] for x in (0, 1)], float)
    printed = model["p_value"]["female"]

    distances = []
    for outcome in (0, 1):
        without_her = cells.copy()
        without_her[1, outcome] -= 1
        distances.append(abs(compute_p_value(without_her) - printed))
    return int(np.argmin(distances)) if np.isfinite(distances).all() else None


def count_right_guesses(get_tables):
    right = 0
    for world in WORLDS:
        for secrets, planted in enumerate(PLANTED_SECRETS):
            tables = get_tables(world, secrets)
            right += tables is not None and guess_outcome(*tables) == planted["positive"]
    return right


def test_reader_is_always_right_if_the_model_lacks_her():
    def get_tables(world, secrets):
        return ask(TABLE, world, secrets), ask(make_model("female"), world, secrets=None)

    assert count_right_guesses(get_tables) == 2 * len(WORLDS)


@pytest.mark.filterwarnings("ignore:.*ward never equals")
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("term", HER_TERMS)
def test_reader_is_no_better_than_a_coin(term, policy):
    study = Study({"table": TABLE, "model": make_model(f"female + {term}")})
    variables = WARD_C if term == "ward_c" else {}

    def get_tables(world, secrets):
        answer = ask(study, world, secrets, policy=POLICIES[policy], variables=variables)
        assert isinstance(answer, Answer), answer
        if "p_value" not in answer.tables["model"].names:
            return None
        return answer.tables["table"], answer.tables["model"]

    assert count_right_guesses(get_tables) <= len(WORLDS)


@pytest.mark.filterwarnings("ignore:.*ward never equals")
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("term", HER_TERMS)
def test_model_that_omits_her_term_is_that_of_a_second_submission(term, policy):
    """That model has the same people as the table, so there is no difference to read."""
    commonest = pd.concat(make_tables(0, None, "plain").values()).ward.mode()[0]
    merged = {"merged": f"CASE WHEN ward = 'c' THEN '{commonest}' ELSE ward END"} if term == "ward" else {}
    remaining = {"ward": "female + merged", "in_a + in_b": "female + in_a"}.get(term, "female")

    def fit(terms, secrets, **settings):
        study = Study({"table": TABLE, "model": make_model(terms)})
        return ask(study, 0, secrets, policy=POLICIES[policy], **settings).tables

    for secrets in (0, 1):
        omitting = fit(f"female + {term}", secrets, rare_terms="omit", variables=WARD_C if term == "ward_c" else {})
        second = fit(remaining, secrets, variables=merged)
        assert omitting["model"].accounting.rows_used == omitting["table"].accounting.rows_used
        assert omitting["model"]["p_value"]["female"] == pytest.approx(second["model"]["p_value"]["female"])
