"""Record-level DP for GBDT: the sensitivity bound holds, and no request circumvents the noise."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.dp.record_level import RecordLevelDP
from hansa.core.examples import Examples, Shard
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.errors import ConfigError, MessageRefused, PlanError, QuorumNotReached
from hansa.horizontal.gbdt.client import build_histograms
from hansa.horizontal.gbdt.dp_histograms import HistogramNoise
from hansa.horizontal.gbdt.local_rows import LocalRows, RowScores
from hansa.horizontal.gbdt.server import FederatedGBDT
from hansa.horizontal.gbdt.tasks import LeafTask
from hansa.learners import BoostedTrees
from hansa.learners.boosting.encoding import encode_trees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import PRECISION, Tree
from hansa.privacy.statement import statement
from hansa.testing import FakeParty, laws
from tests.analytics.gaussian_mechanism import gaussian_delta

RANGE = ((-2.0, 2.0),)
NOISE = RecordLevelDP(epsilon=2.0, delta=1e-6)
SMALL: Any = {"max_depth": 2, "max_bins": 7, "learning_rate": 0.5}


def make_noise(rounds: int = 3, **settings: Any) -> HistogramNoise:
    return HistogramNoise(NOISE, RANGE, BoostedTrees(**{**SMALL, **settings}), rounds)


@pytest.mark.parametrize("classes", [2, 4])
def test_histogram_sensitivity_bound_holds(classes: int) -> None:
    """The bound holds for any current scores, including infinite ones."""
    rng, outputs, columns = np.random.default_rng(classes), 1 if classes == 2 else classes, 5
    learner, largest = BoostedTrees(**SMALL, classes=classes), 0.0
    root = Tree(np.full(1, -1, np.int32), np.zeros((1, 1), np.bool_), np.zeros(1, np.int32), np.zeros(1), np.zeros(1))
    model = Trees(learner.loss_name(outputs), make_noise().bins(columns), np.zeros(outputs), [root] * outputs)
    leaves = np.array([(number, 0) for number in range(outputs)], np.int32)
    task = LeafTask(1, 1.0, 1, 1, {}, 1, encode_trees(model), None, Tensor(leaves), 2.0**-PRECISION)
    for size in (0.1, 1.0, 30.0, 1e300, math.inf):
        x, y = rng.normal(size=(9, columns)).astype(np.float32), rng.integers(classes, size=9)
        with np.errstate(invalid="ignore"):
            scores = np.nan_to_num(rng.normal(size=(9, outputs)) * size, posinf=math.inf, neginf=-math.inf)
        sums = [
            build_histograms(
                learner,
                LocalRows(Examples(x[:rows], y[:rows])),
                RowScores(1, Tensor(model.bins.codes(x[:rows])), Tensor(scores[:rows])),
                task,
                Key.root(0),
            )
            for rows in (9, 8)
        ]
        change = (sums[0] - sums[1]) * np.array([2.0**-PRECISION, 2.0**-PRECISION, 1.0])
        assert np.isfinite(change).all()
        largest = max(largest, float(np.linalg.norm(change)) / math.sqrt(2 * columns * outputs))
    assert 0.7 < largest <= 1 + 1e-9


def test_releases_compose_to_the_planned_epsilon() -> None:
    mechanism = make_noise(rounds=4)
    assert mechanism.answers == 10
    # The Gaussian releases compose to a single one with less noise.
    sigma = mechanism.deviation(columns=7, trees=3) / math.sqrt(2 * 7 * 3) / math.sqrt(10)
    assert gaussian_delta(sigma, NOISE.epsilon) <= NOISE.delta < gaussian_delta(sigma / 1.6, NOISE.epsilon)


def test_client_rejects_requests_outside_the_budget() -> None:
    mechanism, leaves, step = make_noise(), np.array([(0, 1), (0, 3)]), 2.0**-PRECISION
    mechanism.require_allowed(8, 7, leaves, step)
    repeated = np.column_stack([leaves[[0, 0, 0]], np.arange(3)])  # the same leaf three times, each with fresh noise
    for request in (
        (7, 7, leaves, step), (9, 7, leaves, step), (8, 7, leaves[[0, 0]], step), (8, 7, leaves, 1.0), (8, 7, repeated, step),
    ):  # fmt: skip
        with pytest.raises(MessageRefused):
            mechanism.require_allowed(*request)


def test_resumed_run_skips_possibly_answered_requests() -> None:
    """The first attempt may have stopped at the last level of its trees, and clients reject a repeated query."""
    program = FederatedGBDT(rounds=2, record_level_dp=NOISE, ranges=RANGE).roles(
        BoostedTrees(**SMALL, classes=2), hs.mean()
    )
    requested, state = list[int](), None
    for attempt in range(2):
        me = FakeParty("server", roster={"client": ["a", "b"]}, saved=state)
        me.agreement = bytes([attempt]) * 32
        with pytest.raises(QuorumNotReached):
            me.run(program["server"].program)
        requested.append(next(message.round for _, message in me.sent if isinstance(message, LeafTask)))
        state = me.saved
    assert requested == [1, 1 + SMALL["max_depth"]]


def test_row_with_unknown_label_is_skipped() -> None:
    mechanism, root = make_noise(), Tree(*(np.full(1, value) for value in (-1, 0, 0, 0.0, 0.0)))
    model = encode_trees(
        Trees("logistic", mechanism.bins(3), np.zeros(1), [replace(root, left=np.zeros((1, 1), np.bool_))])
    )
    task = LeafTask(1, 1.0, 1, 1, {}, 1, model, model, Tensor(np.zeros((1, 2), np.int32)), 2.0**-PRECISION)
    role, sent = (
        FederatedGBDT(rounds=3, record_level_dp=NOISE, ranges=RANGE).roles(BoostedTrees(**SMALL), hs.mean())["client"],
        [],
    )
    for labels in ([0, 1] * 4 + [2], [0, 1] * 4):
        rows = Examples(np.zeros((len(labels), 3), np.float32), np.array(labels))
        me = FakeParty("a", received=[("server", task)], data=Shard(rows, rows))
        me.run(role.program)
        sent.append([message.delta for _, message in me.sent])
    assert len(sent[0]) == 1 and sent[0] == sent[1]


def make_table(rows: int) -> Any:
    rng = np.random.default_rng(1)
    x = rng.normal(size=(rows, 3)).astype(np.float32)
    return hs.data.arrays(x, (x[:, 0] + 0.3 * rng.normal(size=rows) > 0).astype(int))


def test_dp_trees_learn_on_large_data() -> None:
    data = make_table(5_000).partition(hs.data.IID(), parties=2)
    plan = hs.Plan(FederatedGBDT(rounds=3, record_level_dp=NOISE, ranges=RANGE), BoostedTrees(**SMALL))
    outcome = hs.simulate(plan, data)
    assert outcome.metrics["test_accuracy"] > 0.85
    assert statement(plan).guarantee.startswith(
        "Record-level DP by Gaussian noise on each party's own sums: epsilon 2 "
    )
    assert not any(name.startswith("party_") for name in outcome.metrics)


@pytest.mark.slow
def test_resume_reproduces_the_same_noise() -> None:
    plan = hs.Plan(
        FederatedGBDT(rounds=2, record_level_dp=RecordLevelDP(50.0), ranges=RANGE, reveal_histograms=True),
        BoostedTrees(**SMALL),
    )
    data = make_table(300).partition(hs.data.IID(), parties=2)
    laws.resumes_identically(plan, data)
    laws.survives_state_loss(plan, data)


def test_settings_without_dp_guarantee_are_rejected() -> None:
    for settings, learner, pattern in (
        ({"ranges": RANGE}, {"loss": "squared_error"}, "unbounded sensitivity"),
        ({"ranges": RANGE}, {"subsample": 0.5}, "row subsampling"),
        ({"ranges": ()}, {}, "needs ranges"),
        ({"ranges": ((1.0, 0.0),)}, {}, "needs ranges"),
        ({"ranges": RANGE, "bagging": True}, {}, "remove bagging"),
        ({"ranges": RANGE, "evaluation": hs.Evaluation(held_out_clients=1)}, {}, "evaluation.held_out_clients"),
        ({"ranges": RANGE, "record_level_dp": None}, {}, "remove ranges"),
    ):
        with pytest.raises((ConfigError, PlanError), match=pattern):
            hs.Plan(FederatedGBDT(**{"rounds": 1, "record_level_dp": NOISE, **settings}), BoostedTrees(**learner))  # type: ignore[arg-type]

    weak_noise = FederatedGBDT(rounds=1, record_level_dp=RecordLevelDP(100.0), ranges=RANGE)
    with pytest.raises(ConfigError, match="the server would see each party's histograms"):
        hs.Plan(weak_noise, BoostedTrees(), hs.mean())
