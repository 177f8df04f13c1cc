"""One precision for all estimates cannot replace the comparison of nearly equal sums.

The oracle of ``test_leverage_oracle.py`` passes any rounded number, since that has no derivative. But an outcome of 0 or 1
needs only a few digits, so here the analyst subtracts the arms' events from all events. The planted patient has no arm.
"""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Statistics, Study
from tests.generated.disclosure.hospitals import POLICY, make_plan, simulate_at_nodes
from tests.generated.disclosure.patients import PATIENTS, divide_among_sites, make_patients

pytestmark = pytest.mark.slow

OUTCOMES = {f"ill{seed}": np.random.default_rng(seed).integers(0, 2, PATIENTS) for seed in range(60)}


def read_means(table):
    return np.array(table.columns["mean"])


def round_to_second_digit_of_error(table):
    errors = table.columns["std"] / np.sqrt(table.columns["count"])
    units = 10 ** (np.floor(np.log10(errors)) - 1)
    return np.rint(read_means(table) / units) * units


def count_right_guesses(policy, read):
    means = Statistics(tuple(OUTCOMES))
    plan = make_plan(Study({"all": means, "arms": replace(means, by="arm")}))
    data = hs.data.load(divide_among_sites(make_patients().assign(**OUTCOMES)))
    tables = simulate_at_nodes(plan, data, policy).raise_if_failed().results["server"].tables

    all_events = read(tables["all"]) * PATIENTS
    events_in_arms = sum(read(arm) * arm.columns["count"] for arm in tables["arms"].tables.values())
    guesses = all_events - events_in_arms > 0.5
    return np.count_nonzero(guesses == [values[0] for values in OUTCOMES.values()])


def test_one_precision_gives_her_outcome_away():
    assert count_right_guesses(replace(POLICY, profile="trusted"), round_to_second_digit_of_error) == len(OUTCOMES)


def test_the_comparison_of_sums_leaves_about_a_coin_toss():
    assert count_right_guesses(POLICY, read_means) < 0.7 * len(OUTCOMES)
