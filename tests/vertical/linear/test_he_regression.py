"""Vertical regression under homomorphic encryption matches centralized training and discloses only what is declared."""

from __future__ import annotations

import math
from typing import Any

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Array, Tensor
from hansa.crypto.he.modular_arithmetic import FixedBaseTable
from hansa.errors import ConfigError, NonFinite, QuorumNotReached
from hansa.simulation.engine.network import FaultPlan, NetworkPartition
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import tampered
from hansa.vertical import MPCRegression, RegressionPart, VerticalRegression
from hansa.vertical.engine import masked_scores
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.linear import glm, he_regression
from hansa.vertical.linear.conclusion import FitReport, WeightSummary
from hansa.vertical.linear.glm import Family
from hansa.vertical.linear.he_gradients import EncryptedGLM, derive_public_key
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from hansa.vertical.psi.repeated_rows import RowCounts
from hansa.vertical.psi.shared_split import SplitRows
from tests.vertical.linear.he_cases import COLUMNS, ROWS, SCORE, TARGETS, X, central, data, large_data, part_of, plan
from tests.vertical.row_parts import divide_rows


@pytest.mark.slow(except_for=["poisson-14-0.0-0.1"])
@pytest.mark.parametrize(("family", "batch_size", "l1", "l2"), [
    ("linear", 9, 0.55, 0.0), ("logistic", 14, 0.0, 0.1), ("poisson", 14, 0.0, 0.1), ("exponential", None, 0.0, 0.0)
])  # fmt: skip
def test_matches_centralized_gradient_descent(
    family: Family, batch_size: int | None, l1: float, l2: float, target_noise: list[Array]
) -> None:
    settings: dict[str, Any] = {
        "batch_size": batch_size,
        "l1": l1,
        "l2": l2,
        "scheme": "paillier" if family in ("poisson", "exponential") else "okamoto-uchiyama",
    }
    run = hs.simulate(plan(family, 0.3, **settings), data(family))
    guest, shop, phone = (part_of(run, name) for name in COLUMNS)
    ids = data(family)["guest"].shard(0).train.ids
    train = ids[divide_rows(guest.alignment).training]
    batches = 1 if batch_size is None else len(train) // batch_size
    expected = central(family, train, batches, 0.3, l1, l2, noise=np.array(target_noise[-3:]))
    actual = np.concatenate([part.weights.array for part in (guest, shop, phone)])
    np.testing.assert_allclose(actual, expected[[0, 4, 1, 2, 3]], atol=2e-3)
    assert np.abs(actual).max() > 0.2 and (l1 == 0 or (actual == 0).any())


@pytest.mark.slow
@pytest.mark.parametrize("kind", [VerticalRegression, MPCRegression])
def test_multiclass_is_one_vs_rest(kind: Any, target_noise: list[Array]) -> None:
    y, config = np.digitize(SCORE, [-0.5, 0.7]), dict[str, Any](epochs=3, classes=3, l1=0.05, l2=0.1)
    if kind is VerticalRegression:
        config |= {"optimizer": hs.SGD(0.3), "scheme": "okamoto-uchiyama", "security_level": "toy"}
    else:
        config |= {"learning_rate": 0.3}
    run = hs.simulate(hs.Plan(kind(**config)), data(y=y))
    guest, shop, phone = (part_of(run, name) for name in COLUMNS)
    ids = data(y=y)["guest"].shard(0).train.ids
    rows = divide_rows(guest.alignment)
    train, test = ids[rows.training], ids[rows.test]
    expected = np.stack(
        [central("logistic", train, 1, 0.3, 0.05, 0.1, y == label, target_noise[0][:, label]) for label in range(3)]
    )
    actual = np.concatenate([part.weights.array for part in (guest, shop, phone)], axis=1)
    np.testing.assert_allclose(actual, expected[:, [0, 4, 1, 2, 3]], atol=2e-3)
    parts = zip(COLUMNS, (guest, shop, phone), strict=True)
    scores = np.sum([part.scores(X[test][:, COLUMNS[name]]) for name, part in parts], axis=0)
    assert run.metrics["test_accuracy"] == (scores.argmax(axis=1) == y[test]).mean()
    with pytest.raises(ConfigError, match="needs a classification family"):
        kind(family="linear", classes=3)


def test_weights_table_uses_feature_names() -> None:
    tables = data()
    host = tables["host"].table(0)
    named = hs.data.arrays(host.x, None, ids=host.ids, features=["bill", "reminders"])
    run = hs.simulate(plan(), tables | {"host": hs.data.Columns({"shop": named})})
    guest, shop = part_of(run, "guest"), part_of(run, "shop")
    assert shop.table()["column"].tolist() == ["bill", "reminders"]
    for part, x in ((guest, X[:, :1]), (shop, host.x)):
        table = part.table()
        columns = np.concatenate([x, np.ones((len(x), len(table["column"]) - x.shape[1]))], axis=1)
        np.testing.assert_allclose((columns - table["center"]) / table["scale"] @ table["weight"], part.scores(x))
    assert guest.table()["column"].tolist() == ["0", "(intercept)"]


def test_discloses_only_declared_messages() -> None:
    psi_messages: set[type[Message]] = {intersection.Blinded, intersection.Places, SavedStates}
    answers: set[type[Message]] = {
        he_regression.CoordinatorKey,
        he_regression.OpenedGradient,
        he_regression.GateRandomness,
        he_regression.GateValues,
    }
    laws.discloses_only(plan(epochs=2), data(), {
        "guest": {*psi_messages, *answers, masked_scores.HostScores, he_regression.FeatureCount, WeightSummary, SameRows},
        "host": {*psi_messages, *answers, intersection.Common, he_regression.EncryptedResiduals, masked_scores.MaskKey, FitReport, RowCounts, SplitRows},
        "coordinator": {he_regression.Begin, he_regression.GateTask, he_regression.MaskedGradient},
    })  # fmt: skip


def test_coordinator_decrypts_only_masked_gradients() -> None:
    run = hs.simulate(plan(epochs=2), data(), record=("coordinator", *COLUMNS))
    key = EncryptedGLM(tuple(part_of(run, "shop").key), "okamoto-uchiyama", "toy", "logistic", 3, True)
    opened = [message for name in COLUMNS for message in run.view(name).of(he_regression.OpenedGradient)]
    assert len(opened) == 2 * len(COLUMNS)
    for message in opened:
        assert isinstance(message, he_regression.OpenedGradient)
        numbers = [int.from_bytes(row.tobytes(), "little", signed=True) for row in message.values.array]
        assert min(numbers) > 2 ** (8 * key.width - 40)  # an unmasked gradient is 100 bits shorter


@pytest.mark.parametrize("protocol", [
    VerticalRegression(epochs=1, optimizer=hs.SGD(1.0), test=0.0, scheme="okamoto-uchiyama", security_level="toy"),
    MPCRegression(epochs=1, test=0.0),
])  # fmt: skip
def test_differencing_attack_reveals_a_target(protocol: Any) -> None:
    """As both threat models warn, a host needs only its own features and weights for this attack."""
    rng = np.random.Generator(np.random.Philox(1))
    x, y = rng.normal(size=(62, 3)), rng.integers(0, 2, 62)
    y[60:62] = 0, 1
    host = hs.data.arrays(x[:, 1:], None, ids=np.arange(62))
    sums = []
    for rows in range(60, 63):
        guest = hs.data.arrays(x[:rows, :1], y[:rows], ids=np.arange(rows))
        part = part_of(hs.simulate(hs.Plan(protocol), {"guest": guest, "host": host}), "host")
        sums.append(rows * part.weights.array * part.scale.array)
    actual = [(sums[i + 1] - sums[i]) @ (x[60 + i, 1:] - x[: 60 + i, 1:].mean(0)) > 0 for i in range(2)]
    assert actual == [False, True]


@pytest.mark.parametrize("kind", [VerticalRegression, MPCRegression])
def test_host_views_depend_only_on_randomized_labels(kind: Any) -> None:
    config: dict[str, Any] = {"epochs": 1, "test": 0.0}
    if kind is VerticalRegression:
        config |= {"optimizer": hs.SGD(0.5), "scheme": "okamoto-uchiyama", "security_level": "toy"}
    ids, y = np.arange(ROWS), TARGETS["logistic"]

    def trained(labels: Array, **settings: Any) -> tuple[RegressionPart, RegressionPart]:
        bank, shop = hs.data.arrays(X[:, :1], labels, ids=ids), hs.data.arrays(X[:, 1:], None, ids=ids)
        run = hs.simulate(hs.Plan(kind(**config, **settings), seed=0), {"guest": bank, "host": shop})
        return part_of(run, "guest"), part_of(run, "host")

    guest, host = trained(y, label_epsilon=0.5)
    assert guest.labels is not None and host.labels is None
    randomized = np.empty_like(y)
    randomized[guest.alignment.sort_training_first()] = guest.labels.array
    assert 4 < (randomized != y).sum() < ROWS - 4
    np.testing.assert_allclose(host.weights.array, trained(randomized)[1].weights.array, atol=1e-4)
    assert np.abs(host.weights.array - trained(y)[1].weights.array).max() > 1e-2


def test_single_row_feature_leaks_its_target() -> None:
    """This leak is documented in the threat model."""
    y = np.arange(40) % 4 == 0
    shop = hs.data.arrays(np.eye(40)[:, :8], None, ids=np.arange(40))  # column i is 1 in row i only
    bank = hs.data.arrays(np.zeros((40, 1)), y.astype(int), ids=np.arange(40))
    protocol = VerticalRegression(
        epochs=1, optimizer=hs.SGD(1.0), test=0.0, scheme="okamoto-uchiyama", security_level="toy"
    )
    part = part_of(hs.simulate(hs.Plan(protocol), {"guest": bank, "host": shop}), "host")
    assert ((part.weights.array > 0) == y[:8]).all()


@pytest.mark.slow
def test_runs_over_network_with_one_host() -> None:
    laws.runs_over_a_network(
        plan(epochs=1), large_data(hosts=("shop",)), atol=1e-4
    )  # the sigmoid rounds stochastically


@pytest.mark.slow
def test_restart_resume_network_and_failure_conformance() -> None:
    laws.survives_state_loss(plan(epochs=2, evaluate_every=1), data())
    laws.resumes_identically(plan(epochs=3, evaluate_every=2), data())
    laws.runs_over_a_network(plan(epochs=2), large_data(), atol=1e-4)
    laws.never_deadlocks(plan(epochs=2), data(), examples=8)


def test_dropout_error_names_host() -> None:
    faults = FaultPlan(partitions=(NetworkPartition(("phone",), 0.0, math.inf),))
    error = try_simulate(plan(), data(), faults=faults).error
    assert isinstance(error, QuorumNotReached) and "phone" in str(error)


def test_malformed_message_aborts_the_run() -> None:
    def truncate(sender: str, to: str, message: Message) -> Message:
        if isinstance(message, he_regression.EncryptedParts) and sender == "phone":
            return msgspec.structs.replace(message, values=Tensor(message.values.array[1:]))
        return message

    protocol = tampered(plan("linear").protocol, truncate)
    assert "expected 29 ciphertexts from 'phone', got 28" in str(try_simulate(hs.Plan(protocol), data("linear")).error)


@pytest.mark.parametrize(("family", "settings", "error"), [
    ("logistic", {"batch_size": 2}, "raise batch_size"),
    ("logistic", {"classes": 3}, "with classes = 3 the targets must be 0 to 2"),
    ("linear", {"rate": 1e9, "epochs": 9}, "lower the learning rate"),
])  # fmt: skip
def test_invalid_training_is_rejected(family: Family, settings: dict[str, Any], error: str) -> None:
    assert error in str(try_simulate(plan(family, **settings), data(family)).error)


def test_large_partial_score_is_not_divergence() -> None:
    assert np.isfinite(glm.residual_term("exponential", np.array([40.0, -40.0]))).all()
    with pytest.raises(NonFinite, match="lower the learning rate"):
        glm.residual_term("exponential", np.array([1000.0]))


def test_table_that_does_not_fit_its_role_is_rejected() -> None:
    tables, unlabelled = data(), hs.data.arrays(X[:, :1], None, ids=np.arange(ROWS))
    other = hs.data.Columns({"shop": hs.data.arrays(X[:, 1:3], TARGETS["logistic"], ids=np.arange(ROWS))})
    assert "'shop' has labels" in str(try_simulate(plan(), tables | {"host": other}).error)
    empty = hs.data.arrays(np.zeros((9, 0)), None, ids=np.arange(9))
    error = "'shop' has ids but no features"
    assert error in str(try_simulate(plan(), tables | {"host": hs.data.Columns({"shop": empty})}).error)
    outcome = try_simulate(plan(), tables | {"guest": hs.data.Columns({"guest": unlabelled})})
    assert "the guest 'guest' has no labels" in str(outcome.error)


def test_invalid_settings_are_rejected() -> None:
    rejected: list[tuple[dict[str, Any], str]] = [
        ({"l1": 0.1, "optimizer": hs.Adam(0.1)}, "l1 needs SGD without momentum"),
        ({"optimizer": hs.SGD(0.1, weight_decay=0.1)}, "set l2"),
        ({"label_epsilon": 1.0, "family": "linear"}, "label_epsilon needs a classification family"),
        ({"align": hs.vertical.PSI(output="guest")}, "align.output"),
    ]
    for settings, error in rejected:
        with pytest.raises(ConfigError, match=error):
            plan(**settings)


@pytest.mark.parametrize("scheme", ["paillier", "okamoto-uchiyama"])
def test_gradient_is_rerandomized_with_a_full_length_exponent(scheme: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    encryption = EncryptedGLM(tuple(derive_public_key(bytes(32), scheme, "toy")), scheme, "toy", "logistic", 2)
    residuals, lengths, draw = encryption.key.encrypt([1, 2, 3], bytes(32)), [], FixedBaseTable.random

    def record(table: FixedBaseTable, count: int, bits: int, coins: bytes) -> Any:
        lengths.append(bits)
        return draw(table, count, bits, coins)

    monkeypatch.setattr(FixedBaseTable, "random", record)
    encryption.masked_gradient(np.ones((3, 2), np.int64), residuals, bytes([1] * 32), bytes([2] * 32))
    assert max(lengths) >= encryption.key.order_bits + 64
