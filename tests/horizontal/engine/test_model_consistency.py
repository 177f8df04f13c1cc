"""The consistency check rejects unreachable models and accepts every honest one."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.params import Params
from hansa.errors import ConfigError, MessageRefused, PlanError
from hansa.horizontal import TrainTask
from hansa.horizontal.engine.model_consistency import Origin, make_origin
from hansa.testing import FakeParty

LEARNER = hs.learners.MLP(hidden=(6,), classes=3, optimizer=hs.SGD(1.0))
ROUNDS = hs.FedAvg(rounds=6, cohort=4, quorum=1.0, init_seed=7)
PLAN = hs.Plan(ROUNDS, LEARNER, hs.clip(0.3) | hs.mean())


def parties() -> Any:
    rng = np.random.default_rng(0)
    return hs.data.from_parties({f"clinic-{i}": (rng.normal(size=(9, 5)), np.arange(9) % 3) for i in range(4)})


def send_model(model: Params, round: int, plan: hs.Plan = PLAN) -> None:
    """Deliver a round's model to a client."""
    client = plan.protocol.roles(plan.learner, plan.aggregation)["client"]
    FakeParty("clinic-0", received=[("server", TrainTask(round, model))], data=parties().shard(0)).run(client.program)


@pytest.mark.parametrize("broadcast", [None, hs.quantize(16)])
def test_honest_rounds_pass_the_check(broadcast: Any) -> None:
    run = hs.simulate(replace(PLAN, protocol=replace(ROUNDS, broadcast=broadcast)), parties())
    assert [record.metrics["contributors"] for record in run.history if record.round] == [4] * 6


def test_too_distant_model_is_rejected_in_every_round() -> None:
    first = LEARNER.init(Origin(7, 6, None).key, parties().example)
    step = np.zeros(first.size, np.float32)
    step[0] = 0.3
    send_model(first, 1)
    send_model(first + 2 * step, 3)
    for model, round in ((first + 0.1 * step, 1), (first + 2.1 * step, 3), (first + np.nan * step, 3)):
        with pytest.raises(MessageRefused, match="away from the first one"):
            send_model(model, round)


def test_different_architecture_is_rejected_in_every_round() -> None:
    wider = replace(LEARNER, hidden=(60,)).init(Origin(7, 6, None).key, parties().example)
    for round in (1, 5):
        with pytest.raises(MessageRefused, match="other tensors than the plan's learner"):
            send_model(wider, round)


def test_input_model_conflicts_with_init_seed() -> None:
    """Clients would reject the input model in round 1."""
    for name in ("model", "layers"):
        with pytest.raises(PlanError, match="remove init_seed"):
            replace(PLAN, inputs={name: "run:first"})
    assert replace(PLAN, inputs={"history": "run:first"}).inputs
    earlier = hs.simulate(PLAN, parties())
    with pytest.raises(ConfigError, match="remove init_seed"):
        hs.simulate(PLAN, parties(), inputs={"model": earlier})


def test_round_outside_plan_is_rejected() -> None:
    """Otherwise the server could claim a late round, whose distance bound admits any model."""
    first = LEARNER.init(Origin(7, 6, None).key, parties().example)
    near = first + np.full(first.size, 0.1, np.float32)
    send_model(near, 6)
    for round in (0, 7, 10**9):
        with pytest.raises(MessageRefused, match=f"asks for round {round}, and the plan has 6"):
            send_model(near, round)


def test_initial_running_statistics_are_checked() -> None:
    class Normed:
        """A learner whose model has running statistics."""

        def init(self, rng: Any, example: Any) -> Params:
            return Params.of({"weight": np.ones(3), "mean": np.zeros(3)}, buffers=["mean"])

    origin, first = Origin(7, 6, 0.3), Normed().init(None, None)
    altered = first.replaced(first.flat + np.array([0, 0, 0, 9, 0, 0], np.float32))
    origin.check(Normed(), parties().example, 2, altered)  # type: ignore[arg-type]
    with pytest.raises(MessageRefused, match="9 away from the first one"):
        origin.check(Normed(), parties().example, 1, altered)  # type: ignore[arg-type]


def test_distance_bound_exists_only_if_clipping_bounds_the_step() -> None:
    algorithm = ROUNDS.algorithm(LEARNER)
    fast = hs.FedAvg(rounds=1, cohort=1, server_learning_rate=2.0).algorithm(LEARNER)
    clipping = hs.clip(0.3)
    for step, aggregation, reach in (
        (algorithm, clipping | hs.mean(), 0.3),
        (algorithm, clipping | hs.secure_sum(), 0.3),
        (fast, clipping | hs.mean(), None),
        (algorithm, clipping | hs.mean("uniform") | hs.gaussian(1.0), None),
        (algorithm, clipping | hs.flame(), None),
        (algorithm, clipping | hs.secure_groups(hs.trimmed_mean(1), groups=3), None),
        (algorithm, clipping | hs.secure_sum(bits=16), None),
    ):
        origin = make_origin(7, 6, step, aggregation)
        assert origin is not None and origin.reach == reach
    assert make_origin(None, 6, algorithm, PLAN.aggregation) is None


@pytest.mark.parametrize(
    ("aggregation", "broadcast"), [(hs.clip(0.3) | hs.flame(0.2), None), (PLAN.aggregation, hs.quantize(2))]
)
def test_honest_steps_beyond_clip_norm_are_accepted(aggregation: Any, broadcast: Any) -> None:
    identical = hs.data.from_parties({f"clinic-{i}": (np.eye(9, 300), np.arange(9) % 3) for i in range(4)})
    protocol = replace(ROUNDS, broadcast=broadcast)
    hs.simulate(replace(PLAN, protocol=protocol, aggregation=aggregation), identical)
