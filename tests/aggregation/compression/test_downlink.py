"""Downlink compression: all clients train from the same broadcast model, and reject one with a wrong digest."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.aggregation.compression.downlink import Broadcast, apply_changes, hash_model
from hansa.core.params import Params
from hansa.core.protocol import Withdraw
from hansa.errors import ConfigError, MessageRefused
from hansa.horizontal import TrainTask
from hansa.horizontal.engine.client import ChangeTask, PartyState
from hansa.testing import FakeParty, LeastSquares, laws, regression

DATA = regression((8, 9, 7, 10, 6), features=600)
LEARNER = LeastSquares()
CODEC: Any = hs.quantize(8)


def plan(aggregation: Any = None, **settings: Any) -> hs.Plan:
    quiet = hs.Evaluation(parties=0)
    protocol = hs.FedAvg(
        **{"rounds": 4, "cohort": 5, "quorum": 0.6, "evaluation": quiet, "broadcast": CODEC, **settings}
    )
    return hs.Plan(protocol, LEARNER, aggregation or hs.mean())


def make_broadcast(rounds: int = 6) -> tuple[Broadcast, list[Params]]:
    """Return the broadcast state after ``rounds`` rounds of a changing model, and the models sent."""
    me, rng = FakeParty("server"), np.random.default_rng(0)
    exact = Params.of({"w": rng.standard_normal(600)})
    broadcast, sent = Broadcast(exact), [exact]
    for round in range(1, rounds + 1):
        exact = exact + rng.standard_normal(600).astype(np.float32)
        broadcast = broadcast.advance(CODEC, me, exact, round)
        sent.append(broadcast.params)
        assert np.abs(broadcast.params.flat - exact.flat).max() < 0.05, "quantization errors accumulate across rounds"
    return broadcast, sent


def test_deltas_update_any_earlier_model_to_the_latest() -> None:
    broadcast, sent = make_broadcast()
    assert [change.round for change in broadcast.changes] == [4, 5, 6] and broadcast.since == 3
    for version in range(7):
        missed = replace(broadcast, held={"a": version}).get_missing_changes("a")
        assert [change.round for change in missed] == ([] if version < 3 else [*range(version + 1, 7)])
        if missed:
            assert apply_changes(CODEC, sent[version], version, missed, hash_model(broadcast.params)).equals(
                broadcast.params
            )
    # The server's record may lag behind the client's latest model.
    assert apply_changes(CODEC, sent[5], 5, broadcast.changes, hash_model(broadcast.params)).equals(broadcast.params)


def test_client_rejects_wrong_model() -> None:
    broadcast, sent = make_broadcast()
    digest, wrong = hash_model(broadcast.params), sent[4] + np.eye(1, 600, dtype=np.float32)[0] * 1e-3
    for model, round in ((wrong, 4), (sent[4], 3), (sent[4], 5), (None, 0)):
        with pytest.raises(MessageRefused, match="digest mismatch"):
            apply_changes(CODEC, model, round, broadcast.changes, digest)
    malformed = replace(broadcast.changes[0], parts={})
    with pytest.raises(MessageRefused, match="malformed model delta"):
        apply_changes(CODEC, sent[3], 3, [malformed], digest)


def test_client_without_model_withdraws_and_gets_full_model() -> None:
    broadcast, sent = make_broadcast()
    task = TrainTask(6, Params.of({}), seconds=9.0)
    invitation = ChangeTask(task, broadcast.changes, hash_model(broadcast.params))
    me = FakeParty(
        "client-0", received=[("server", invitation)], data=DATA.shard(0), saved=PartyState(3, {}, model=sent[2])
    )
    with pytest.raises(MessageRefused):
        me.run(plan().protocol.roles(LEARNER, hs.mean())["client"].program)
    assert [type(message) for _, message in me.sent] == [Withdraw]
    version = (
        replace(broadcast, held={"client-0": 3, "client-1": 3, "client-2": 4})
        .record_responses(["client-1"], ["client-0"], 6)
        .held
    )
    assert version == {"client-1": 6, "client-2": 4}


def test_full_model_is_sent_after_missed_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that lost its model may be the cause, and would otherwise withdraw from every round."""
    fit = LeastSquares.fit

    def fails(self: LeastSquares, params: Params, data: Any, work: Any, rng: Any) -> Any:
        if work.round == 2 and len(data) == len(DATA.shard(0).train):
            raise MessageRefused("no model")
        return fit(self, params, data, work, rng)

    monkeypatch.setattr(LeastSquares, "fit", fails)
    run = hs.simulate(plan(rounds=3, quorum=1.0, missed_quorum="skip"), DATA)
    assert [run.traffic[name].messages for name in ("TrainTask", "ChangeTask")] == [10, 5]


@pytest.mark.parametrize("aggregation", [hs.mean(), hs.clip(9.0) | hs.secure_sum()], ids=["mean", "secure_sum"])
def test_result_is_close_to_uncompressed_broadcast(aggregation: Any) -> None:
    uncompressed, compressed = (hs.simulate(plan(aggregation, broadcast=code), DATA) for code in (None, CODEC))
    exact, close = (laws.outcome(run, "server") for run in (uncompressed, compressed))
    assert 0 < np.abs(close - exact).max() < 0.02 * np.abs(exact).max()
    assert compressed.traffic["TrainTask"].messages == 5 and compressed.traffic["ChangeTask"].messages == 15
    sizes = [
        compressed.traffic[name].nbytes / compressed.traffic[name].messages for name in ("TrainTask", "ChangeTask")
    ]
    assert sizes[1] < sizes[0] / 2


@pytest.mark.slow
def test_protocol_conformance() -> None:
    laws.resumes_identically(plan(rounds=3), DATA)
    laws.survives_state_loss(plan(rounds=3), DATA)
    laws.never_deadlocks(plan(cohort=3, missed_quorum="skip"), DATA, examples=5)


@pytest.mark.slow
def test_runs_over_network() -> None:
    learner = hs.learners.Linear(optimizer=hs.SGD(0.01))
    laws.runs_over_a_network(hs.Plan(plan().protocol, learner), regression((8, 9, 7, 10, 6), features=5), atol=1e-5)


def test_broadcast_must_be_a_codec() -> None:
    with pytest.raises(ConfigError, match="broadcast must be a codec such as quantize, not WeightedMean"):
        plan(broadcast=hs.mean())
    read, _ = hs.plan.parse(hs.Plan(plan().protocol, hs.learners.Linear()).to_toml(), {})
    assert read.protocol == plan().protocol
