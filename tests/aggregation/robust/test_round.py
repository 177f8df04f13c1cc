"""Robust rules in full runs: formulas, protocol conformance, and rejection of cohorts that are too small."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Clip, Contribution, Gaussian, SecureSum, WeightedMean, compose
from hansa.aggregation.robust import NNM, Krum
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, QuorumNotReached
from hansa.horizontal import TrainTask
from hansa.testing import SmallData, laws, regression
from hansa.testing.small_data import Vector
from tests.aggregation.robust.rule_cases import DATA, LEARNER, ROUNDS, plan
from tests.aggregation.single_round import collect, update


def updates(w: Vector, round: int) -> list[Vector]:
    """Return each client's update from the model ``w``."""
    params = LEARNER.init(Key.root(0), DATA.example).replaced(w)
    fitted = [
        LEARNER.fit(params, Examples(x, y), LocalWork(round=round), Key.root(0).child(f"client-{i}/fit", round))
        for i, (x, y) in enumerate(DATA.arrays)
    ]
    return [update.delta.array for update in fitted]


def initial_model() -> Vector:
    return LEARNER.init(Key.root(0).child("server/init"), DATA.example).flat


def test_median_is_coordinate_wise() -> None:
    w = initial_model()
    for round in range(1, ROUNDS + 1):
        w = w + np.median(updates(w, round), axis=0)
    laws.equals_oracle(plan(hs.median()), DATA, w)


def test_worker_momentum_is_a_moving_average() -> None:
    w = initial_model()
    momenta = updates(w, 1)
    for round in range(1, ROUNDS + 1):
        momenta = [0.7 * before + 0.3 * new for before, new in zip(momenta, updates(w, round), strict=True)]
        w = w + np.median(momenta, axis=0)
    laws.equals_oracle(plan(hs.worker_momentum(0.7) | hs.median()), DATA, w)


class ByzantineLearner:
    """A learner with which two of five clients, those with 9 and 10 rows, send the same huge update."""

    init, evaluate = LEARNER.init, LEARNER.evaluate

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        honest = LEARNER.fit(params, data, work, rng)
        return Update(Tensor(np.full(5, 1e9)), 1.0, honest.scalars) if len(data) in (9, 10) else honest


def test_median_stays_in_honest_range_with_two_byzantine_of_five() -> None:
    honest = [
        delta for delta, (_, y) in zip(updates(initial_model(), 1), DATA.arrays, strict=True) if len(y) not in (9, 10)
    ]
    run = hs.simulate(plan(hs.median(), ByzantineLearner(), rounds=1), DATA)
    step = laws.outcome(run, "server") - initial_model()
    np.testing.assert_allclose(step, np.max(honest, axis=0), rtol=0, atol=laws.TOLERANCE)
    averaged = laws.outcome(hs.simulate(plan(hs.mean(), ByzantineLearner(), rounds=1), DATA), "server")
    assert averaged.min() > 1e7


@pytest.mark.slow
def test_protocol_conformance() -> None:
    laws.resumes_identically(plan(hs.median()), DATA)
    laws.survives_state_loss(plan(hs.median()), DATA)
    received: dict[str, set[Any]] = {"server": {Contribution}, "client": {TrainTask}}
    laws.discloses_only(plan(hs.median()), DATA, received, single_updates={"server"})


def test_records_and_report_show_outliers(tmp_path: Path) -> None:
    data = regression((9, 6, 7, 5, 6), features=5)
    run = hs.simulate(plan(hs.multi_krum(1), ByzantineLearner(), rounds=2), data, folder=tmp_path / "run")
    (attacker, verdict), *others = sorted(run.history[-1].verdicts.items(), key=lambda entry: -entry[1].score)
    assert attacker == "client-0" and not verdict.used and verdict.score > 1e6
    assert len(others) == 4 and all(entry.used and entry.score < 10 for _, entry in others)
    assert hs.read_run(tmp_path / "run").records[-1].verdicts == run.history[-1].verdicts
    page = (tmp_path / "run" / "report.html").read_text(encoding="utf-8")
    assert re.search(r"Outlying updates, [^:]*: client-0 \([\d,]+x\)\. Check", page)
    assert re.search(r">client-0</th><td>2</td><td>2</td>", page)


@pytest.mark.parametrize(
    ("rule", "settings", "reason"),
    [
        (hs.krum(1), {}, "Krum needs 5 updates .* 1 Byzantine.* may have 4; set the protocol's quorum to 1"),
        (hs.krum(2), {"quorum": 1.0}, "Krum needs 7 .* may have 5; increase the cohort or lower 'byzantine'"),
        (hs.trimmed_mean(0.4), {"quorum": 0.2}, "TrimmedMean needs 3 .* may have 1; .*quorum to 1"),
        (
            hs.bucketing(2) | hs.trimmed_mean(1),
            {"quorum": 0.8},
            "needs 3 .* 4, of which mixing leaves 2; .*quorum to 1",
        ),
    ],
)
def test_plan_with_too_small_quorum_is_rejected(rule: Any, settings: Any, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        hs.Plan(hs.FedAvg(rounds=1, cohort=5, **settings), LEARNER, rule)


def test_too_few_updates_raise_quorum_not_reached() -> None:
    with pytest.raises(QuorumNotReached, match=r"MultiKrum needs 5 .* may have 4"):
        collect({k: [update(np.ones(4))] for k in range(4)}, hs.multi_krum(1), clients=4)


@pytest.mark.parametrize("byzantine", [0, -1, 0.5, 1.5, float("nan"), True, "all"])
def test_invalid_byzantine_setting_is_rejected(byzantine: Any) -> None:
    for rule in (hs.krum, hs.multi_krum, hs.trimmed_mean):
        with pytest.raises(ConfigError, match="byzantine"):
            rule(byzantine)


@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        ([Clip(1.0), SecureSum(), Krum(1)], "'krum' cannot follow 'securesum'.*compares individual updates"),
        ([NNM(1), WeightedMean()], "'weightedmean' cannot follow 'nnm'.* mixes with others"),
        ([Clip(1.0), NNM(1), SecureSum()], "'securesum' cannot follow 'nnm'"),
        ([NNM(1), Clip(1.0), Krum(1)], "'clip' cannot follow 'nnm'"),
        ([Krum(1), NNM(1)], "'nnm' cannot follow 'krum'.*just before a robust rule"),
        ([Clip(1.0), Krum(1), Gaussian(1.0)], "'krum' does not support client-level DP"),
    ],
)
def test_invalid_stage_order_is_rejected(parts: Any, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        compose(parts)


@pytest.mark.parametrize(
    ("pipeline", "reason"),
    [
        (hs.adaptive_clip() | hs.median(), "Median cannot follow adaptive clipping"),
        (hs.random_k(0.5) | hs.centered_clip(1.0), "centered_clip .* projection"),
        (hs.nnm(1) | hs.fltrust("client-1"), "fltrust .* mixing"),
        (hs.random_k(0.5) | hs.foolsgold(), "foolsgold .* projection"),
    ],
)
def test_rule_rejects_incompatible_stages(pipeline: Any, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        plan(pipeline)


def test_fltrust_requires_the_trusted_party() -> None:
    with pytest.raises(ConfigError, match="no party is named 'client-7'"):
        hs.simulate(plan(hs.fltrust("client-7")), DATA)
    with pytest.raises(QuorumNotReached, match="client-2 did not contribute"):
        collect({k: [update(np.ones(4))] for k in range(2)}, hs.fltrust("client-2"), clients=2)


@pytest.mark.slow
def test_stateful_and_mixing_stage_conformance() -> None:
    pipeline = hs.worker_momentum(0.5) | hs.quantize(8) | hs.arc(1) | hs.bucketing(2) | hs.centered_clip(0.1)
    laws.resumes_identically(plan(pipeline), DATA)
    laws.survives_state_loss(plan(pipeline), DATA)
    laws.survives_state_loss(plan(hs.foolsgold()), DATA)


def test_attacker_cannot_inflate_weight_or_reported_loss() -> None:
    rows = {k: [update([k] * 4, 2.0**50 if k == 4 else 1.0, loss=1e200 if k == 4 else k)] for k in range(5)}
    result = collect(rows, hs.median(), clients=5).value
    assert result.delta.tolist() == [2.0] * 4 and result.scalars == {"loss": 2.0}


@pytest.mark.parametrize(
    "rule", [hs.median(), hs.multi_krum(1), hs.geometric_median(), hs.nnm(1) | hs.caf(1), hs.norm_bound()]
)
def test_running_statistics_cannot_be_poisoned(rule: Any) -> None:
    """The last two coordinates are running statistics. The attacker copies the honest values of the rest."""
    rows = {k: [update([1, 2, 0.1 * k, 0.1 * k])] for k in range(5)} | {5: [update([1, 2, 1e12, -1e12])]}
    result = collect(rows, rule, clients=6, statistics=2).value.delta
    np.testing.assert_allclose(result, [1, 2, 0.25, 0.15], atol=1e-6)


@pytest.mark.slow
def test_runs_over_network() -> None:
    data = SmallData([(x.astype(np.float32), y.astype(np.float32)) for x, y in DATA.arrays])
    learner = hs.learners.Linear(optimizer=hs.SGD(0.1))
    run = laws.runs_over_a_network(plan(hs.median(), learner, rounds=1), data, atol=1e-6)
    start = learner.init(Key.root(0).child("server/init"), data.example)
    assert np.abs(laws.outcome(run, "server") - start.flat).max() > 1e-5
