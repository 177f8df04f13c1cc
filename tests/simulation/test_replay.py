"""Replaying a recorded party reproduces its messages, and detects different data or code."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.core.message import Message
from hansa.core.protocol import Protocol
from hansa.data import FederatedData
from hansa.errors import ConfigError, RunError
from hansa.horizontal import TrainTask
from hansa.simulation import replay


@pytest.fixture(scope="module")
def data() -> FederatedData:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(60, 3)).astype(np.float32)
    return hs.data.arrays(x, (x[:, 0] > 0).astype(np.int64)).partition(hs.data.IID(), parties=4, seed=0)


def record_run(data: FederatedData, protocol: Protocol, *parties: str) -> hs.Run:
    plan = hs.Plan(protocol, hs.learners.Softmax(optimizer=hs.SGD(0.1), batch_size=5), hs.mean())
    return hs.simulate(plan, data, seed=3, record=parties)


@pytest.mark.parametrize("protocol", [hs.FedAvg(rounds=3, cohort=3), hs.Scaffold(rounds=3, cohort=4)])
def test_replayed_client_sends_same_updates(data: FederatedData, protocol: Protocol) -> None:
    run = record_run(data, protocol, "server", "client-1")
    original = [m for sender, m in run.view("server").messages if sender == "client-1" and isinstance(m, Contribution)]
    replayed = [m for to, m in replay(run, data, "client-1") if isinstance(m, Contribution) and to == "server"]
    assert len(original) == len(replayed) > 0
    for first, second in zip(original, replayed, strict=True):
        assert (first.round, first.weight) == (second.round, second.weight)
        np.testing.assert_allclose(first.delta.array, second.delta.array, atol=1e-6)


def test_replayed_server_sends_same_tasks(data: FederatedData) -> None:
    run = record_run(data, hs.FedAvg(rounds=3, cohort=3), "server", "client-0", "client-1", "client-2", "client-3")
    tasks = [(to, m) for to, m in replay(run, data, "server") if isinstance(m, TrainTask)]
    for name in ("client-0", "client-1", "client-2", "client-3"):
        received = [m.round for _, m in run.view(name).messages if isinstance(m, TrainTask)]
        assert [m.round for to, m in tasks if to == name] == received


def test_replay_on_other_data_gives_other_updates(data: FederatedData) -> None:
    run = record_run(data, hs.FedAvg(rounds=1, cohort=4), "server", "client-1")
    x = np.ones((60, 3), np.float32)
    other = hs.data.arrays(x, np.arange(60) % 2).partition(hs.data.IID(), parties=4, seed=0)
    original = next(
        m for sender, m in run.view("server").messages if sender == "client-1" and isinstance(m, Contribution)
    )
    replayed: Message = next(m for _, m in replay(run, other, "client-1") if isinstance(m, Contribution))
    assert isinstance(replayed, Contribution)
    assert not np.allclose(original.delta.array, replayed.delta.array, atol=1e-4)


def test_divergent_replay_is_reported(data: FederatedData) -> None:
    run = record_run(data, hs.FedAvg(rounds=2, cohort=4), "server", "client-1")
    other = replace(run, plan=replace(run.plan, protocol=hs.FedAvg(rounds=2, cohort=2)))
    with pytest.raises(RunError, match=r"server: .*: it is done with \d+ steps and \d+ messages left"):
        replay(other, data, "server")


def test_replay_is_repeatable(data: FederatedData) -> None:
    run = record_run(data, hs.FedAvg(rounds=3, cohort=3), "server")
    first, replayed = replay(run, data, "server"), replay(run, data, "server")
    assert [(to, type(message)) for to, message in first] == [(to, type(message)) for to, message in replayed]
    assert len(first) > 9


def test_unrecorded_party_cannot_be_replayed(data: FederatedData) -> None:
    run = record_run(data, hs.FedAvg(rounds=1, cohort=4), "client-1")
    for name in ("client-2", "server", "nobody"):
        with pytest.raises(ConfigError, match="was not recorded"):
            replay(run, data, name)
