"""SecureBoost across three parties matches centralized training and discloses only what is declared."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError, MessageError, MissingExtra, QuorumNotReached
from hansa.learners.boosting.gradient_boosting import ValidationRows
from hansa.learners.boosting.grower import Growth
from hansa.simulation.engine.network import FaultPlan, NetworkPartition
from hansa.simulation.simulate import try_simulate
from hansa.testing import FakeParty, laws
from hansa.testing.interception import tampered
from hansa.vertical import SecureBoost
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from hansa.vertical.psi.repeated_rows import RowCounts
from hansa.vertical.psi.shared_split import SplitRows
from hansa.vertical.psi.shared_validation import ValidationMask
from hansa.vertical.secureboost import messages as tree_messages
from hansa.vertical.secureboost import protocol as secureboost
from hansa.vertical.secureboost.common import unpack_leaves
from hansa.vertical.secureboost.he_histograms import HistogramCipher
from hansa.vertical.secureboost.host import _grow_host_tree
from hansa.vertical.secureboost.ot_histograms import FilledBins
from tests.vertical.row_parts import divide_rows
from tests.vertical.secureboost.cases import (
    ROWS,
    SCORE,
    SMALL_TREES,
    TARGETS,
    X,
    data,
    joined,
    parts,
    plan,
)


@pytest.mark.slow(except_for=["two classes-settings0"])
@pytest.mark.parametrize(("target", "settings"), [
    ("two classes", {}),
    ("two classes", {"max_leaves": 4, "max_depth": 5, "scheme": None, "max_bins": 11}),
    ("two classes", {"max_leaves": 4, "max_depth": 5, "top_rate": 0.3, "other_rate": 0.4}),
    ("three classes", {"validation_fraction": 0.3, "patience": 1, "rounds": 5}),
    ("numbers", {"l2": 0.0}),
    ("three classes", {"scheme": "textbook-paillier"}),
    ("numbers", {"scheme": "textbook-paillier", "top_rate": 0.3, "other_rate": 0.4}),
])  # fmt: skip
def test_trees_match_centralized_training(
    target: str, settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    # With the default scheme, the phone then uses the OT backend and the shop homomorphic encryption.
    monkeypatch.setattr(secureboost, "_OT_MAX_FEATURES", 1)
    scheme = settings.pop("scheme", "okamoto-uchiyama")
    config = (
        replace(SMALL_TREES, **settings)
        if target != "numbers"
        else replace(SMALL_TREES, loss="squared_error", **settings)
    )
    run = hs.simulate(plan(config, scheme=scheme), data(target))
    (guest, hosts), (expected, x) = parts(run), joined(run, config, target)
    joined_arrays = {
        name: np.concatenate([getattr(tree, name) for tree in expected.trees]) for name in ("child", "value", "gain")
    }
    for name, actual in (("child", guest.children), ("value", guest.values), ("gain", guest.gains)):
        assert actual.array.tobytes() == joined_arrays[name].tobytes()
    assert {*guest.owners.array.tolist()} == {-1, 0, 1, 2} and guest.history == [*expected.history]
    indices = {("guest", 0): 0, ("shop", 0): 1, ("shop", 1): 2, ("phone", 0): 3}
    importance = np.zeros(4)
    for party, column, gain in zip(*(values.tolist() for values in guest.table().values()), strict=True):
        importance[indices[party, column]] = gain
    np.testing.assert_allclose(importance, expected.importance())
    for party, part in enumerate(hosts, 1):
        assert part.table()["splits"].sum() == (guest.owners.array == party).sum() > 0
    columns = np.split(x, [1, 3], axis=1)
    sides = [part.sides(features) for part, features in zip((guest.own, *hosts), columns, strict=True)]
    assert guest.predict(sides).tobytes() == expected.predict(x).tobytes()


def test_discloses_only_declared_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    zeros, encrypted = list[Array](), HistogramCipher.encrypt_gradients

    def recorded(self: HistogramCipher, secret: bytes, grads: Array, step: float, encrypted_zeros: Array) -> Any:
        zeros.append(encrypted_zeros)
        return encrypted(self, secret, grads, step, encrypted_zeros)

    monkeypatch.setattr(HistogramCipher, "encrypt_gradients", recorded)
    psi_messages: set[type[Message]] = {intersection.Blinded, intersection.Places, SavedStates, ValidationMask}
    requests: set[type[Message]] = {
        tree_messages.Derivatives,
        tree_messages.Trained,
        tree_messages.Leaves,
        tree_messages.HostSplits,
    }
    laws.discloses_only(plan(), data(), {
        "guest": {*psi_messages, tree_messages.HostColumns, tree_messages.BinSums, tree_messages.Sides, SameRows},
        "host": {*psi_messages, *requests, tree_messages.TreeDone, intersection.Common, RowCounts, SplitRows},
    })  # fmt: skip
    # If an encryption of 0 were reused, a host could divide two ciphertexts and detect equal gradients.
    used = {row.tobytes() for row in np.concatenate(zeros)}
    assert len(zeros) == SMALL_TREES.rounds and len(used) == sum(map(len, zeros))


@pytest.mark.slow
def test_histograms_of_many_trees_reveal_row_bins(monkeypatch: pytest.MonkeyPatch) -> None:
    """As the threat model warns, each sum is a linear equation in the bin's indicators, with known coefficients."""
    equations, sums, learn = list[Array](), list[Array](), Growth.find_splits

    def recorded(growth: Growth, histograms: Array) -> None:
        for rows, cells in zip(growth.pending(), histograms, strict=True):
            factors = np.zeros((3, len(growth.grad_hess)))
            factors[:, rows] = *growth.grad_hess[rows].T, np.ones(len(rows))
            equations.append(factors)
            sums.append(cells[-1].T)  # the phone's column
        learn(growth, histograms)

    monkeypatch.setattr(Growth, "find_splits", recorded)
    run = hs.simulate(plan(replace(SMALL_TREES, rounds=20)), data())
    phone, table = parts(run)[1][1], data()["host"].shard(1).train
    fitted = divide_rows(phone.alignment).fitted
    solution = np.linalg.lstsq(np.concatenate(equations), np.concatenate(sums), rcond=None)[0]
    assert (solution[: len(fitted)].argmax(axis=1) == phone.codes(table.x[fitted])[0]).mean() > 0.9


def test_missing_library_error_names_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(name: str) -> None:
        raise ModuleNotFoundError(name, name="gmpy2")

    monkeypatch.setattr("hansa._lazy.import_module", missing)
    with pytest.raises(MissingExtra, match="SecureBoost needs the 'site' extra"):
        hs.vertical.__getattr__("SecureBoost")


@pytest.mark.slow
def test_goss_reveals_minority_class() -> None:
    """As the threat model warns, a row that GOSS omits from the first tree is in the majority class."""
    y = (np.quantile(SCORE, 0.9) < SCORE).astype(np.int64)
    guest_table = hs.data.arrays(X[:, :1], y, ids=np.arange(ROWS), missing="keep")
    tables = data() | {"guest": hs.data.Columns({"guest": guest_table})}
    run = hs.simulate(plan(replace(SMALL_TREES, top_rate=0.15, other_rate=0.1)), tables, record=("shop",))
    y = y[divide_rows(parts(run)[0].own.alignment).fitted]
    first = next(iter(run.view("shop").of(tree_messages.Derivatives)))
    assert isinstance(first, tree_messages.Derivatives) and len(first.rows.array) == round(0.15 * len(y)) + round(
        0.1 * len(y)
    )
    assert y.sum() == y[first.rows.array].sum() > 0


@pytest.mark.slow
def test_trees_depend_only_on_randomized_labels() -> None:
    run = hs.simulate(plan(label_epsilon=1.0), data())
    guest, _ = parts(run)
    rows = divide_rows(guest.own.alignment)
    order = data()["guest"].shard(0).train.ids[rows.training]
    kept_fraction = (guest.labels.array == TARGETS["two classes"][order]).mean()
    assert abs(kept_fraction - math.e / (math.e + 1)) < 0.12  # three standard deviations
    validation = ValidationRows(np.isin(rows.training, rows.validation), len(rows.validation))
    expected = replace(SMALL_TREES, categorical=(2,)).train(X[order], guest.labels.array, validation_rows=validation)
    assert guest.values.array.tobytes() == np.concatenate([tree.value for tree in expected.trees]).tobytes()


@pytest.mark.slow
def test_restart_resume_network_and_failure_conformance() -> None:
    laws.survives_state_loss(plan(), data())
    laws.resumes_identically(plan(replace(SMALL_TREES, rounds=3)), data())
    laws.runs_over_a_network(plan(), data())
    laws.never_deadlocks(plan(), data(), examples=15)
    laws.survives_state_loss(plan(scheme="oblivious_transfer"), data())
    laws.resumes_identically(plan(replace(SMALL_TREES, rounds=3), scheme="oblivious_transfer"), data())


def test_dropout_error_names_host() -> None:
    faults = FaultPlan(partitions=(NetworkPartition(("phone",), 0.0, math.inf),))
    error = try_simulate(plan(), data(), faults=faults).error
    assert isinstance(error, QuorumNotReached) and "phone" in str(error)


def wrong_counts(message: Message) -> Message:
    assert isinstance(message, tree_messages.BinSums)
    return msgspec.structs.replace(message, counts=Tensor(message.counts.array + 1))


def wrong_sums(message: Message) -> Message:
    assert isinstance(message, tree_messages.BinSums)
    return msgspec.structs.replace(message, values=Tensor(message.values.array[::-1].copy()))


def fewer_sums(message: Message) -> Message:
    assert isinstance(message, tree_messages.BinSums)
    return msgspec.structs.replace(message, values=Tensor(message.values.array[1:]))


def empty_counts(message: Message) -> Message:
    assert isinstance(message, tree_messages.BinSums)
    return msgspec.structs.replace(message, counts=Tensor(message.counts.array[:, :0]))


def two_dimensional_flags(message: Message) -> Message:
    assert isinstance(message, tree_messages.HostColumns)
    return msgspec.structs.replace(message, categorical=Tensor(message.categorical.array[:, None]))


def no_filled_bins(message: Message) -> Message:
    assert isinstance(message, tree_messages.HostColumns)
    return msgspec.structs.replace(message, filled=Tensor(np.zeros_like(message.filled.array)))


def fewer_sides(message: Message) -> Message:
    assert isinstance(message, tree_messages.Sides)
    return msgspec.structs.replace(message, left=Tensor(message.left.array[1:]))


@pytest.mark.slow(except_for=["BinSums-wrong_counts-inconsistent histogram"])
@pytest.mark.parametrize(("kind", "change", "expected_error"), [
    (tree_messages.HostColumns, two_dimensional_flags, "'shop': expected one categorical flag"),
    (tree_messages.HostColumns, no_filled_bins, "invalid feature layout from 'shop'"),
    (tree_messages.BinSums, wrong_counts, "inconsistent histogram"),
    (tree_messages.BinSums, fewer_sums, "ciphertext count"),
    (tree_messages.BinSums, empty_counts, "malformed histograms from 'shop'"),
    (tree_messages.Sides, fewer_sides, "malformed split directions from 'shop'"),
])  # fmt: skip
def test_malformed_host_message_fails_run(kind: type[Message], change: Any, expected_error: str) -> None:
    def corrupt(sender: str, to: str, message: Message) -> Message:
        return change(message) if isinstance(message, kind) and sender == "shop" else message

    assert expected_error in str(try_simulate(hs.Plan(tampered(plan().protocol, corrupt)), data()).error)


@pytest.mark.parametrize("rows", [[3, 1], [1, 1], [-1, 2], [2, 9], [1.0, 2.0], [[1], [2]], [False, True]])
def test_host_rejects_invalid_row_indices(rows: list[Any]) -> None:
    """With unsorted indices the host would look up a leaf's rows at the wrong positions."""
    message = tree_messages.Derivatives(1, [], Tensor(np.array(rows)), Tensor(np.zeros((2, 1, 2), np.uint64)))
    me, codes = FakeParty("shop", roster={"guest": ["guest"], "host": ["shop"]}), np.zeros((1, 9), np.uint8)
    unused: Any = None
    with pytest.raises(MessageError, match="invalid row indices"):
        me.run(lambda party: _grow_host_tree(SecureBoost(), party, unused, unused, codes, message))


@pytest.mark.parametrize("ends", [[], [3], [5], [5, 4], [-1, 4], [[4]]])
def test_leaf_offsets_must_partition_rows(ends: list[Any]) -> None:
    order = tree_messages.Leaves(2, Tensor(np.arange(4, dtype=np.int32)), Tensor(np.array(ends, np.int32)))
    with pytest.raises(MessageError, match="invalid leaf offsets"):
        unpack_leaves(order, np.arange(9))


def test_ot_backend_is_default_for_small_hosts() -> None:
    """Mask memory is bounded over all hosts, and with few bins OT must not send more than ciphertexts would."""
    for bins, columns, rows, hosts, expected in (
        (64, 10, 1000, 1, True), (64, 11, 1000, 1, False), (4, 16, 1000, 1, True), (4, 17, 1000, 1, False),
        (255, 2, 100_000, 1, True), (64, 10, 100_000, 1, True), (64, 10, 100_000, 9, False),
    ):  # fmt: skip
        filled = FilledBins(np.ones((columns, bins), np.bool_))
        assert SecureBoost().transfers(filled, rows, hosts) == expected
    yes_or_no = FilledBins(np.arange(255) < np.full((16, 1), 2))
    assert SecureBoost().transfers(yes_or_no, 1000, 1)  # empty bins cost nothing


@pytest.mark.slow
def test_invalid_settings_are_rejected() -> None:
    cases: list[tuple[dict[str, Any], str]] = [
        ({"trees": replace(SMALL_TREES, categorical=(1,))}, "set SecureBoost.categorical"),
        (
            {"label_epsilon": 1.0, "trees": replace(SMALL_TREES, loss="squared_error")},
            "label_epsilon needs class labels",
        ),
        ({"align": hs.vertical.PSI(output="guest")}, "align.output"),
    ]
    for settings, expected_error in cases:
        with pytest.raises(ConfigError, match=expected_error):
            plan(**settings)
    expected_error = "names columns of bank, and the parties are guest, shop, phone"
    assert expected_error in str(try_simulate(plan(categorical={"bank": (0,)}), data()).error)
    assert "cannot fill two leaves" in str(try_simulate(plan(replace(SMALL_TREES, min_samples_leaf=61)), data()).error)
