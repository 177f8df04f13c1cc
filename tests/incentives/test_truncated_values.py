"""Without small coalitions, a free rider is paid too, and the payouts say so."""

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.credit import collect_scores, describe_credits, total_credits
from hansa.core.protocol.coalitions import Coalitions
from hansa.incentives import Attribution, payouts
from hansa.incentives.coalition_values import compute_leave_one_out, compute_values
from hansa.migrations.valuations import find_null_players, redistribute
from hansa.testing import LeastSquares, laws, regression

WORTH = {"a": 0.3, "b": 0.2, "c": 0.1, "d": 0.0}
SCORES = {training: sum(map(WORTH.get, training.members)) for training in Coalitions(3, 2).list_trainings(list(WORTH))}


def test_leave_one_out_differences_of_an_additive_game_are_the_worths():
    assert compute_leave_one_out(SCORES) == pytest.approx(WORTH)


def test_gain_of_the_smallest_coalitions_is_divided_equally():
    """Only a contributes. It comes last in a quarter of all orders; else the third to come gets the gain of the three."""
    scores = {training: float("a" in training.members) for training in SCORES}
    values = {player: credit.value for player, credit in compute_values(scores).items()}

    assert values == pytest.approx({"a": 1 / 2, "b": 1 / 6, "c": 1 / 6, "d": 1 / 6})


def test_a_payout_of_0_6_0_can_be_recomputed():
    null_players = find_null_players(SCORES, WORTH)
    values = redistribute({player: credit.value for player, credit in compute_values(SCORES).items()}, null_players)

    assert values["d"] == 0
    assert sum(values.values()) == pytest.approx(0.6)


@pytest.mark.slow
def test_a_site_with_random_labels_is_paid_and_has_the_lowest_difference():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(6, 400, 4))
    y = (x.sum(axis=2) + rng.normal(size=(6, 400)) > 0).astype(int)
    y[0] = rng.integers(2, size=400)
    data = hs.data.from_function(lambda site: (x[site], y[site]), parties=5, central_test=(x[5], y[5]), test=0.25)

    protocol = hs.FedAvg(rounds=2, attribution=Attribution(seeds=1, metric="loss"))
    plan = hs.Plan(protocol, hs.learners.Softmax(classes=2, optimizer=hs.SGD(0.3)), hs.clip(9.0) | hs.secure_sum())
    run = hs.simulate(plan, data)

    paid = payouts({total.party: total.value for total in total_credits(run.history)}, 100)
    differences = compute_leave_one_out(collect_scores(run.history))
    assert min(paid.values()) > 10
    assert min(differences, key=differences.get) == "client-0"
    assert "cannot detect a free rider" in describe_credits(run.history)


@pytest.mark.slow
def test_valuation_survives_an_interruption():
    protocol = hs.FedAvg(rounds=1, attribution=Attribution(seeds=1, min_coalition=2))
    run = laws.resumes_identically(hs.Plan(protocol, LeastSquares()), regression((6, 9, 8)))
    assert len(total_credits(run.history)) == 3
