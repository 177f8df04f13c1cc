"""Information values across three parties match the joined table."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError
from hansa.learners.boosting.binning import Bins
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import tampered
from hansa.vertical import InformationValue
from hansa.vertical.feature_selection import information_value
from hansa.vertical.feature_selection.information_value import AllEvidence, Evidence
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from hansa.vertical.psi.repeated_rows import RowCounts
from tests.vertical.secureboost.cases import COLUMNS, TARGETS, X, data

BINS = 6


def plan(**settings: Any) -> hs.Plan:
    return hs.Plan(
        InformationValue(
            **{"bins": BINS, "security_level": "toy", "deadline": 20.0, "categorical": {"shop": (1,)}, **settings}
        )
    )


def reference_iv(column: Array, y: Array) -> float:
    """Return the information value of a binned column, computed from its definition."""
    bins = [(y[column == b].sum() + 0.5, (1 - y[column == b]).sum() + 0.5) for b in np.unique(column)]
    n_pos, n_neg = y.sum(), (1 - y).sum()
    return float(sum((a / n_pos - b / n_neg) * np.log((a / n_pos) / (b / n_neg)) for a, b in bins))


def test_information_values_match_joined_table() -> None:
    run = hs.simulate(plan(), data())
    result = run.results["guest"]
    assert isinstance(result, AllEvidence) and set(result.parties) == set(COLUMNS)
    expected = [reference_iv(column, TARGETS["two classes"]) for column in Bins.of(X, BINS, (2,)).codes(X)]
    values = np.concatenate([result.parties[name].values.array for name in COLUMNS])
    np.testing.assert_allclose(values, expected, rtol=1e-9)
    assert result.table()["party"].tolist() == ["guest", "phone", "shop", "shop"]
    for name in ("shop", "phone"):
        host_result = run.results[name]
        assert isinstance(host_result, Evidence) and host_result.weights.array.size == 0
        assert host_result.values.array.tolist() == result.parties[name].values.array.tolist()


def test_discloses_only_declared_messages() -> None:
    psi_messages: set[type[Message]] = {intersection.Blinded, intersection.Places, SameRows}
    laws.discloses_only(plan(), data(), {
        "guest": {*psi_messages, information_value.LabelSums},
        "host": {*psi_messages, intersection.Common, RowCounts, information_value.EncryptedLabels, Evidence},
    })  # fmt: skip


@pytest.mark.slow
def test_network_and_failure_conformance() -> None:
    laws.runs_over_a_network(plan(), data())
    laws.never_deadlocks(plan(), data(), examples=15)


@pytest.mark.slow
def test_invalid_input_is_rejected() -> None:
    assert "needs binary labels" in str(try_simulate(plan(), data("three classes")).error)
    for settings, pattern in (
        ({"bins": 2}, "between 3 and 256"),
        ({"woe_encode": True}, "set min_bin_share"),
        ({"min_bin_share": 0.6}, "at most 0.5"),
    ):
        with pytest.raises(ConfigError, match=pattern):
            plan(**settings)

    def corrupt(sender: str, to: str, message: Message) -> Message:
        if not isinstance(message, information_value.LabelSums):
            return message
        return msgspec.structs.replace(message, counts=Tensor(message.counts.array[:, :, :-1]))

    assert "malformed label histograms" in str(try_simulate(hs.Plan(tampered(plan().protocol, corrupt)), data()).error)


def test_single_row_feature_leaks_its_label_unless_bins_are_merged() -> None:
    """As the threat model warns, a host can compare the information value with those for either label."""
    y = np.arange(40) % 4 == 0
    single = np.eye(40)[:, :8]  # column i is 1 in row i only
    shop = hs.data.arrays(single, None, ids=np.arange(40))
    bank = hs.data.arrays(np.zeros((40, 1)), y.astype(int), ids=np.arange(40))
    run = hs.simulate(hs.Plan(InformationValue(security_level="toy")), {"guest": bank, "host": shop})
    result = run.results["host"]
    assert isinstance(result, Evidence)
    assert ((result.values.array > result.values.array.mean()) == y[:8]).all()
    safe = InformationValue(security_level="toy", min_bin_share=0.1, woe_encode=True)
    host_result = hs.simulate(hs.Plan(safe), {"guest": bank, "host": shop}).results["host"]
    assert isinstance(host_result, Evidence)
    assert len(np.unique(host_result.values.array)) == 1 and len(np.unique(host_result.weights.array[:, :-1])) == 1


@pytest.mark.parametrize("unit", [1.0, 1e-9, 1e9])
def test_sample_weights_weight_the_class_counts(unit: float) -> None:
    rng, ids = np.random.default_rng(0), np.arange(120)
    x, weights = rng.integers(0, 3, 120), rng.integers(0, 9, 120).astype(float)
    y = (rng.random(120) < 0.2 + 0.3 * x).astype(int)
    data = {
        "guest": hs.data.arrays(1.0 * x[:, None], y, ids=ids, weights=unit * weights),
        "host": hs.data.arrays(1.0 * x[:, None], None, ids=ids),
    }
    run = hs.simulate(hs.Plan(hs.vertical.InformationValue(security_level="toy")), data)
    counts = np.array([np.bincount(x, weights * (y == label)) for label in (1, 0)]) / weights.mean()
    p, q = (counts + 0.5) / counts.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(run.results["guest"].table()["value"], (p - q) @ np.log(p / q), rtol=1e-6)
