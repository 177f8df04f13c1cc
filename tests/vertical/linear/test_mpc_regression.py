"""Regression on secret shares matches centralized training; parties and dealer see only what is declared."""

from __future__ import annotations

import math
import re
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Tensor
from hansa.errors import ConfigError, MessageError, QuorumNotReached
from hansa.simulation.engine.network import FaultPlan, NetworkPartition
from hansa.simulation.simulate import try_simulate
from hansa.testing import FakeParty, laws
from hansa.testing.interception import tampered
from hansa.vertical import MPCRegression
from hansa.vertical.engine import masked_scores
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.linear import mpc_descent
from hansa.vertical.linear.class_count import ClassCount
from hansa.vertical.linear.conclusion import FitReport, WeightSummary
from hansa.vertical.linear.mpc_messages import (
    ComparedWeights,
    ComparisonSums,
    DealerTask,
    DealtNumbers,
    EncryptedNumbers,
    FinalStatistics,
    FinalWeights,
    HiddenColumns,
    HiddenResiduals,
    HiddenScores,
    HiddenStep,
    HiddenWeights,
    OwnColumns,
    ProductNumbers,
)
from hansa.vertical.linear.ot_gates import GateTransfers
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from hansa.vertical.psi.repeated_rows import RowCounts
from hansa.vertical.psi.shared_split import SplitRows
from tests.vertical.linear.he_cases import COLUMNS, TARGETS, central, data, large_data, part_of
from tests.vertical.linear.mpc_cases import plan, two_party_data
from tests.vertical.row_parts import divide_rows


def test_matches_centralized_gradient_descent(target_noise: list[Any]) -> None:
    run = hs.simulate(plan("linear", 0.3, batch_size=9, l1=0.55, l2=0.1), data("linear"))
    parts = [part_of(run, name) for name in COLUMNS]
    ids = data("linear")["guest"].shard(0).train.ids
    train = ids[divide_rows(parts[0].alignment).training]
    expected = central("linear", train, len(train) // 9, 0.3, 0.55, 0.1, noise=target_noise[0])[[0, 4, 1, 2, 3]]
    actual = np.concatenate([part.weights.array for part in parts])
    np.testing.assert_allclose(actual, expected, atol=2e-3)
    assert [*np.flatnonzero(actual == 0)] == [*np.flatnonzero(expected == 0)] != []
    assert np.abs(actual).max() > 0.2 and all(part.slots == [] for part in parts)


def test_poisson_loss_is_divided_by_the_mean_count(target_noise: list[Any]) -> None:
    run = hs.simulate(plan("poisson", 0.4, batch_size=14, l1=0.05, l2=0.1), data("poisson"))
    parts = [part_of(run, name) for name in COLUMNS]
    train = data("poisson")["guest"].shard(0).train.ids[divide_rows(parts[0].alignment).training]
    mean = TARGETS["poisson"][train].mean()
    batches = len(train) // 14
    expected = central("poisson", train, batches, 0.4 / mean, 0.05 * mean, 0.1 * mean, noise=target_noise[0])[
        [0, 4, 1, 2, 3]
    ]
    np.testing.assert_allclose(np.concatenate([part.weights.array for part in parts]), expected, atol=2e-3)


def test_discloses_only_declared_messages() -> None:
    """A dealer that received any masked value could unmask it."""
    peer_messages: set[type[Message]] = {
        SavedStates,
        OwnColumns,
        HiddenColumns,
        HiddenWeights,
        HiddenScores,
        HiddenResiduals,
        HiddenStep,
        ComparedWeights,
        ComparisonSums,
        FinalWeights,
        FinalStatistics,
    }
    psi_messages: set[type[Message]] = {intersection.Blinded, intersection.Places}
    received: dict[str, set[type[Message]]] = {
        "guest": {*peer_messages, *psi_messages, DealtNumbers, masked_scores.HostScores, WeightSummary, SameRows},
        "host": {
            *peer_messages,
            *psi_messages,
            DealtNumbers,
            intersection.Common,
            RowCounts,
            SplitRows,
            masked_scores.MaskKey,
            FitReport,
        },
        "dealer": {DealerTask},
    }
    run = laws.discloses_only(plan("poisson", epochs=2, l1=0.1), data("poisson"), received, record=("guest",))
    # Weight shares are sent only after the last step.
    order = [type(message) for _, message in run.view("guest").messages]
    assert order.index(FinalWeights) > max(index for index, kind in enumerate(order) if kind is HiddenStep)


@pytest.mark.slow
def test_restart_resume_network_and_failure_conformance() -> None:
    counts, tables = plan("poisson", l1=0.05), data("poisson")  # this plan uses every message type
    laws.survives_state_loss(counts, tables)
    laws.resumes_identically(counts, tables)
    laws.runs_over_a_network(counts, large_data("poisson"), atol=1e-2)  # truncation rounds stochastically

    # The dealer answers a duplicated request with fresh randomness, and parties that then hold different deals abort.
    laws.never_deadlocks(plan(epochs=2), data(), errors=(*laws.MISSED, MessageError), examples=8)


@pytest.mark.parametrize("name", ["phone", "dealer"])
def test_dropout_error_names_party(name: str) -> None:
    faults = FaultPlan(partitions=(NetworkPartition((name,), 0.0, math.inf),))
    error = try_simulate(plan(), data(), faults=faults).error
    assert isinstance(error, QuorumNotReached) and name in str(error)


def test_malformed_message_aborts_the_run() -> None:
    def truncate(sender: str, to: str, message: Message) -> Message:
        if isinstance(message, HiddenResiduals) and sender == "phone":
            return msgspec.structs.replace(message, values=Tensor(message.values.array[1:]))
        return message

    error = try_simulate(hs.Plan(tampered(plan().protocol, truncate)), data()).error
    assert "HiddenResiduals from 'phone': expected shape (29,), got (28,)" in str(error)


@pytest.mark.parametrize(("count", "steepness"), [(1, math.nan), (1, -1.0), (-1, 1.0)])
def test_invalid_feature_summary_is_rejected(count: int, steepness: float) -> None:
    roster = {"guest": ["guest"], "host": ["phone"]}
    me, unused = (
        FakeParty("guest", received=[("phone", OwnColumns(count, steepness))], roster=roster),
        cast("Any", SimpleNamespace(basis=None)),
    )
    with pytest.raises(MessageError, match=f"'phone': {count} features, top eigenvalue {steepness:g}"):
        me.run(
            lambda party: mpc_descent.init_shares(
                party, MPCRegression(), unused, np.ones((9, 1), np.int64), ["guest", "phone"]
            )
        )


def test_mismatched_dealer_randomness_is_rejected() -> None:
    """A dealer that is asked twice samples again, so two parties may hold triples from different deals."""

    def corrupt(sender: str, to: str, message: Message) -> Message:
        is_target = isinstance(message, DealtNumbers) and to == "phone"
        return msgspec.structs.replace(message, deal=bytes(32)) if is_target else message

    error = try_simulate(hs.Plan(tampered(plan().protocol, corrupt)), data()).error
    assert "correlated randomness mismatch" in str(error)


def test_too_many_features_are_rejected() -> None:
    """After one step the weights are proportional to X'y, which a host with as many features as rows solves for y."""
    x, ids = np.random.default_rng(0).normal(size=(24, 23)), np.arange(24)
    bank, shop = hs.data.arrays(x[:, :1], (x[:, 0] > 0).astype(int), ids=ids), hs.data.arrays(x[:, 1:], None, ids=ids)
    message = "too many features: with 24 features and 24 aligned training rows"
    assert message in str(try_simulate(plan("logistic", None, epochs=1, test=0.0), {"guest": bank, "host": shop}).error)


@pytest.mark.slow
def test_divergent_learning_rate_is_rejected() -> None:
    error = try_simulate(plan("linear", 4.0), data("linear")).error
    assert isinstance(error, ConfigError)
    (max_rate,) = re.findall(r"lower it to ([0-9.]+),", str(error))
    assert 0.1 < float(max_rate) < 2
    run = hs.simulate(plan("linear", None, epochs=9), data("linear"))
    assert run.metrics["test_r2"] > 0.9


def test_invalid_settings_are_rejected() -> None:
    assert "remove encryption=" in str(try_simulate(plan(encryption="toy"), data()).error)
    with pytest.raises(ConfigError, match="l1 needs a dealer"):
        plan(encryption="toy", l1=0.1)
    with pytest.raises(ConfigError, match='family "poisson" needs a dealer'):
        plan("poisson", encryption="toy")
    with pytest.raises(ConfigError, match="known: linear, logistic, poisson"):
        plan("exponential")
    with pytest.raises(ConfigError, match=r"align\.output"):
        plan(align=hs.vertical.PSI(output="guest"))


@pytest.mark.slow
def test_two_parties_without_dealer_find_same_weights() -> None:
    peer_messages: set[type[Message]] = {
        OwnColumns, HiddenColumns, HiddenWeights, HiddenResiduals, HiddenStep, FinalWeights, EncryptedNumbers,
        ProductNumbers, FinalStatistics, SavedStates, GateTransfers, intersection.ListSize, intersection.Blinded, intersection.Places,
    }  # fmt: skip
    received: dict[str, set[type[Message]]] = {
        "guest": {*peer_messages, SameRows, masked_scores.HostScores, WeightSummary},
        "host": {*peer_messages, intersection.Common, RowCounts, SplitRows, ClassCount, FitReport},
    }
    settings: dict[str, Any] = {"epochs": 2, "l2": 0.1, "batch_size": 12}
    runs = (
        hs.simulate(plan(**settings), two_party_data()),
        laws.discloses_only(plan(encryption="toy", **settings), two_party_data(), received),
    )
    with_dealer, without_dealer = (
        np.concatenate([part_of(run, name).weights.array for name in ("guest", "shop")]) for run in runs
    )
    np.testing.assert_allclose(without_dealer, with_dealer, atol=1e-4)  # truncation rounds stochastically
    assert np.abs(with_dealer).max() > 0.1


@pytest.mark.slow
def test_conformance_without_a_dealer() -> None:
    laws.survives_state_loss(plan(epochs=2, encryption="toy"), two_party_data())
    laws.resumes_identically(plan(epochs=2, encryption="toy"), two_party_data())
    laws.runs_over_a_network(plan("linear", encryption="toy"), large_data("linear", ("shop",)), atol=5e-3)
    laws.never_deadlocks(plan(epochs=2, encryption="toy"), two_party_data(), examples=4)
