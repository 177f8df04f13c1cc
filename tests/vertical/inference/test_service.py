"""The prediction service answers each request in one round trip, with the same results as batch inference."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import Withdraw
from hansa.core.tensor import Tensor
from hansa.errors import ConfigError, MessageError, QuorumNotReached
from hansa.simulation.engine.network import Device, Devices
from hansa.testing import FakeParty, laws
from hansa.vertical import (
    PSI,
    Aligned,
    Alignment,
    JointPrediction,
    PredictionAnswer,
    PredictionRequest,
    PredictionService,
    VerticalRegression,
)
from hansa.vertical.engine.aligned_rows import fingerprint_ids
from hansa.vertical.engine.receive import expect_from_each
from hansa.vertical.inference import service_state
from hansa.vertical.inference.service import ServedRows, ServiceClosed, ServiceQuestion, ServiceState
from hansa.vertical.inference.service_host import charge_quota
from tests.vertical.inference.cases import LATENCY, imputed_data, new_rows, predictions_by_row

SERVICE = hs.Plan(PredictionService(max_rows_per_day=20), inputs={"model": "run:model"})


def request(number: int, *rows: int) -> PredictionRequest:
    return PredictionRequest(number, [[f"Person {row}"] for row in rows])


def serve(model: hs.Run, *requests: PredictionRequest, plan: hs.Plan = SERVICE, **more: Any) -> hs.Run:
    more = {"inputs": {"model": model}, "asked": {"guest": requests}, **more}
    return hs.simulate(plan, new_rows(), **more)


def answers(run: hs.Run) -> Sequence[PredictionAnswer]:
    result = run.answers["guest"]
    assert all(isinstance(reply, PredictionAnswer) for reply in result)
    return result  # type: ignore[return-value]


def test_each_request_matches_batch_inference_in_one_round_trip(model: hs.Run) -> None:
    batch = predictions_by_row(
        hs.simulate(hs.Plan(JointPrediction(), inputs={"model": "run:model"}), new_rows(), inputs={"model": model})
    )
    slow = hs.Simulation(devices=Devices(kinds=((1.0, Device(latency=LATENCY / 2)),)))
    run = serve(model, request(7, 11, 4), request(8, 2, 5), request(9, 1), request(10), settings=slow)
    both, partial, unknown, empty = answers(run)
    assert both.values.array == pytest.approx([batch[11], batch[4]]) and not both.problem and both.round == 7
    assert np.isnan(partial.values.array[0]) and partial.values.array[1] == pytest.approx(batch[5])
    assert partial.problem == "1 of 2 ids has no row that all parties share: 'Person 2'"
    assert unknown.problem == "1 of 1 ids has no row that all parties share: 'Person 1'" and not unknown.values.shape[0]
    assert "1 to 4096 ids" in empty.problem
    times = {kind: [e.time for e in run.log.entries if e.kind == kind] for kind in ("ServiceQuestion", "ServedRows")}
    assert len(times["ServiceQuestion"]) == 4, "no host is asked for an id that it may lack"
    assert times["ServiceQuestion"][2] - times["ServiceQuestion"][0] == pytest.approx(2 * LATENCY, rel=0.1)


def test_discloses_only_declared_messages(model: hs.Run) -> None:
    run = serve(model, request(1, 4, 5), request(2, 4, 5), record=("guest", "shop"))
    first, again = (
        [reply.values.array for reply in run.view("guest").of(ServedRows) if reply.round == number]  # type: ignore[attr-defined]
        for number in (1, 2)
    )
    if isinstance(model.plan.protocol, VerticalRegression):
        # A host's plaintext scores have at most 35 bits; masked ones fill all 64. Every request gets a fresh mask.
        assert all(np.abs(reply.view(np.int64)).max() > 2**50 for reply in (*first, *again))
        assert not any((reply == other).any() for reply, other in zip(first, again, strict=True))
    kinds = {type(message) for _, message in run.view("shop").messages} & {
        ServiceQuestion,
        ServiceClosed,
        PredictionRequest,
    }
    assert kinds == {ServiceQuestion, ServiceClosed}


def test_an_approved_period_outlasts_quiet_hours(model: hs.Run) -> None:
    for_a_week = replace(SERVICE, protocol=PredictionService(days=7))
    assert serve(model, request(1, 4), plan=for_a_week).time == pytest.approx(7 * 86_400, rel=0.01)
    assert serve(model, request(1, 4)).time == pytest.approx(3600, rel=0.1)


def test_host_enforces_daily_quota(model: hs.Run) -> None:
    plan = replace(SERVICE, protocol=PredictionService(max_rows_per_day=3))
    run = serve(model, request(1, 4, 5), request(2, 4, 5), request(3, 6), request(4, 6), plan=plan, record=("guest",))
    first, rejected, last, none = answers(run)
    assert first.values.shape == (2,) and last.values.shape == (1,)
    assert "has 1 rows left, but the request has 2" in rejected.problem
    assert "has 0 rows left" in none.problem and not none.values.shape[0]
    assert sum(reply.values.shape[0] > 0 for reply in run.view("guest").of(ServedRows)) == 4  # type: ignore[attr-defined]
    served, left = charge_quota([], 0, 10, 10)
    for hour in range(1, 25):
        assert charge_quota(served, hour, 1, 10)[1] < 0 == left
    assert charge_quota(served, 25, 1, 10) == ([(25, 1)], 9)


def test_restart_reuses_no_mask_and_keeps_quota(
    model: hs.Run,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(service_state, "_CHECKPOINT_INTERVAL", 1)
    requests = [request(number, 4) for number in range(3)]
    plain, again = (serve(model, *requests, amnesia=amnesia, record=("guest",)) for amnesia in (False, True))
    assert [reply.values.array for reply in answers(again)] == [reply.values.array for reply in answers(plain)]
    for name in ("shop", "phone"):
        state = again.states[name]
        assert isinstance(state, ServiceState) and state.round == 3 and state.served == [(0, 3)]
        assert state.table()["rows"].tolist() == [3]


@pytest.mark.parametrize("model", ["trees"], indirect=True)
def test_host_checks_queries(model: hs.Run, monkeypatch: pytest.MonkeyPatch) -> None:
    shard = new_rows()["host"].shard(0)
    alignment = Alignment(3, Tensor(np.arange(3)), bytes(32), fingerprint_ids(shard.train.ids))

    async def common_rows(me: Party, config: PSI, before: Alignment | None = None, **_: bool) -> Aligned:
        assert before is None, "another attempt repeats the PSI"
        return Aligned(alignment, shard.train)

    saved = ServiceState(
        agreement=b"another attempt", alignment=alignment, round=9, served=[(0, 18)], aligned_ids=Tensor(np.zeros(0))
    )

    def run_host(*messages: Message) -> list[Message]:
        me = FakeParty(
            "shop", data=shard, roster={"guest": ["guest"], "host": ["shop", "phone"]}, inputs={"model": model.states["shop"]},
            saved=saved, received=[("guest", query) for query in messages],
        )  # fmt: skip
        me.run(SERVICE.protocol.roles(SERVICE.learner, SERVICE.aggregation)["host"].program)
        return [message for _, message in me.sent if isinstance(message, ServedRows)]

    monkeypatch.setattr("hansa.vertical.inference.new_rows.common_rows", common_rows)
    query, next_query = ServiceQuestion(1, Tensor(np.arange(1))), ServiceQuestion(2, Tensor(np.arange(2)))
    first, rejected = run_host(query, query, next_query)  # the host returns when no more queries arrive
    assert isinstance(first, ServedRows) and first.left == 1 and first.values.shape[0]
    assert isinstance(rejected, ServedRows) and rejected.left == 1 and not rejected.values.shape[0]
    for rows in (np.array([3]), np.array([-1]), np.zeros((1, 1), np.int64), np.zeros(1), np.zeros(4097, np.int64)):
        with pytest.raises(MessageError, match=r"malformed query: .* the 3 aligned rows"):
            run_host(ServiceQuestion(1, Tensor(rows)))


def test_invalid_settings_are_rejected(model: hs.Run) -> None:
    rejected: list[dict[str, Any]] = [
        {"max_rows_per_day": 0},
        {"max_scores_per_id": 0},
        {"deadline": 0.0},
        {"idle": 20.0},
        {"align": hs.vertical.PSI(output="guest")},
    ]
    for settings in rejected:
        with pytest.raises(ConfigError):
            PredictionService(**settings)
    with pytest.raises(ConfigError, match="no party is named 'gast'"):
        serve(model, asked={"gast": []})


@pytest.mark.slow
def test_runs_over_network() -> None:
    config = VerticalRegression(epochs=2, scheme="okamoto-uchiyama", security_level="toy")
    plan = replace(SERVICE, protocol=PredictionService(deadline=1.0, idle=2.5))
    asked = {"guest": [PredictionRequest(1, [["7"]]), PredictionRequest(2, [["58"], ["70"], ["95"]])]}
    laws.runs_over_a_network(plan, imputed_data(), earlier=hs.Plan(config, name="model"), asked=asked, atol=1e-3)


def test_stale_withdrawal_does_not_fail_next_request() -> None:
    """A node withholds an answer by withdrawing. If two do, the second arrives after the guest has replied."""

    def answers_after(round: int) -> dict[str, ServedRows]:
        answer = ServedRows(2, Tensor(np.ones(1)), 4, 1)
        me = FakeParty("bank", received=[("shop", Withdraw(round, "it has answered for 3 rows")), ("shop", answer)])
        return me.run(lambda me: expect_from_each(me, ServedRows, ["shop"], 1.0, 2))

    assert answers_after(1)["shop"].left == 4
    for round in (0, 2):  # the host has failed, or withholds this answer
        with pytest.raises(QuorumNotReached, match="answered for 3 rows"):
            answers_after(round)
