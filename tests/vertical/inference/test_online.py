"""Online inference matches batch inference and takes one round trip."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.errors import ConfigError
from hansa.simulation.engine.network import Device, Devices
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.vertical import JointPrediction, OnlinePrediction, VerticalRegression
from hansa.vertical.engine import masked_scores
from hansa.vertical.inference.online import Question, RowAnswers
from tests.vertical.inference.cases import LATENCY, imputed_data, new_rows, predictions_by_row

ONLINE = hs.Plan(OnlinePrediction(deadline=20.0), inputs={"model": "run:model"})


def test_matches_batch_inference_in_one_round_trip(model: hs.Run) -> None:
    slow = hs.Simulation(devices=Devices(kinds=((1.0, Device(latency=LATENCY / 2)),)))
    run = hs.simulate(ONLINE, new_rows(), inputs={"model": model}, settings=slow)
    joint = hs.simulate(hs.Plan(JointPrediction(), inputs={"model": "run:model"}), new_rows(), inputs={"model": model})
    assert predictions_by_row(run) == pytest.approx(predictions_by_row(joint)) and len(predictions_by_row(run)) == 8
    assert 2 * LATENCY <= run.log.entries[-1].time < 2.1 * LATENCY


def test_discloses_only_declared_messages(model: hs.Run) -> None:
    masks: set[type[Message]] = (
        {masked_scores.MaskKey} if isinstance(model.plan.protocol, VerticalRegression) else set()
    )
    received: dict[str, set[type[Message]]] = {"guest": {RowAnswers}, "host": {Question, *masks}}
    run = laws.discloses_only(ONLINE, new_rows(), received, inputs={"model": model}, record=("guest",))
    for answer in run.view("guest").of(RowAnswers):
        assert isinstance(answer, RowAnswers)
        # A host's plaintext scores have at most 35 bits; masked ones fill all 64.
        assert not masks or np.abs(answer.values.array.view(np.int64)).max() > 2**50


@pytest.mark.slow
@pytest.mark.parametrize("model", ["regression"], indirect=True)
def test_host_score_stays_masked_if_other_host_lacks_row(model: hs.Run) -> None:
    tables = new_rows()
    shop, phone = (tables["host"].shard(index).train for index in range(2))
    fewer = hs.data.arrays(phone.x[:-2], None, ids=phone.ids[:-2])  # without persons 4 and 5
    tables["host"] = hs.data.Columns({"shop": hs.data.arrays(shop.x, None, ids=shop.ids), "phone": fewer})
    run = hs.simulate(ONLINE, tables, inputs={"model": model}, record=("guest",))
    answers = [message.values.array for message in run.view("guest").of(RowAnswers) if isinstance(message, RowAnswers)]
    sums = np.abs(np.sum(answers, axis=0, dtype=np.uint64).view(np.int64))
    assert list(predictions_by_row(run)) == [*range(6, 12)]
    assert sums[6:].max() < 2**40 and sums[4:6].min() > 2**50


@pytest.mark.slow
def test_no_schedule_deadlocks(model: hs.Run) -> None:
    laws.never_deadlocks(ONLINE, new_rows(), examples=15, inputs={"model": model})


@pytest.mark.slow
def test_runs_over_network() -> None:
    config = VerticalRegression(epochs=2, scheme="okamoto-uchiyama", security_level="toy")
    laws.runs_over_a_network(ONLINE, imputed_data(), earlier=hs.Plan(config, name="model"), atol=1e-3)


def test_invalid_input_is_rejected(model: hs.Run) -> None:
    twice = new_rows() | {"guest": hs.data.arrays(np.zeros((2, 1)), None, ids=["person 5", "Person  5"])}
    assert "duplicate id in the rows of 'guest'" in str(try_simulate(ONLINE, twice, inputs={"model": model}).error)
    assert "has no part of a model" in str(try_simulate(hs.Plan(OnlinePrediction()), new_rows()).error)
    rejected: list[dict[str, Any]] = [{"key": ()}, {"key": ("sound",)}, {"deadline": 0.0}]
    for settings in rejected:
        with pytest.raises(ConfigError):
            OnlinePrediction(**settings)
