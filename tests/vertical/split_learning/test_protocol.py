"""Split learning matches centralized training; label leakage from gradients, and the defences against it."""

from __future__ import annotations

import math
from typing import Any, Literal

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.attacks import direction_attack, norm_attack, observed_gradients, unsigned_direction_attack
from hansa.core.examples import Examples
from hansa.core.message import Message
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError, DataError, QuorumNotReached
from hansa.learners import MLP, SGD
from hansa.learners.metrics import roc_auc
from hansa.simulation import inputs as run_inputs
from hansa.simulation.engine.network import Device, Devices, FaultPlan, NetworkPartition
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, laws
from hansa.testing.interception import tampered
from hansa.vertical import JointPrediction, NetworkPart, Predictions, SplitLearning
from hansa.vertical.engine import masked_scores
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.engine.randomized_response import randomize_labels
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from hansa.vertical.psi.repeated_rows import RowCounts
from hansa.vertical.psi.shared_split import SplitRows
from hansa.vertical.psi.shared_validation import ValidationMask
from hansa.vertical.split_learning.label_protection import max_norm
from hansa.vertical.split_learning.messages import EpochVerdict
from hansa.vertical.split_learning.protocol import Representation, Slopes, shuffle_batches
from hansa.vertical.split_learning.steps import bottom_gradient, protect_embeddings
from tests.vertical.row_parts import divide_rows
from tests.vertical.split_learning.cases import COLUMNS, data, plan, table


def part_of(run: hs.Run, name: str) -> NetworkPart:
    part = run.raise_if_failed().results[name]
    assert isinstance(part, NetworkPart)
    return part


@pytest.mark.parametrize(("depth", "secure_sum"), [(0, False), (2, True)])
def test_matches_centralized_training(depth: int, secure_sum: bool) -> None:
    torch = pytest.importorskip("torch")
    # The oracle is plain SGD, without a penalty, a compression of outliers or the average that early stopping keeps.
    plain = {"ridge": 0.0, "compress_outliers": False, "validation_fraction": 0.0, "secure_sum": secure_sum}
    first = hs.simulate(plan(epochs=1, optimizer=SGD(1e-30), **plain), data())
    run = hs.simulate(plan(optimizer=SGD(0.3, momentum=0.5), pipeline_depth=depth, **plain), data())
    x, y = table(40)
    part = part_of(run, "guest")
    order = data()["guest"].shard(0).train.ids[divide_rows(part.alignment).training]
    x, y = (x[order] - x[order].mean(0)) / x[order].std(0), torch.from_numpy(y[order])

    def network(weights: list[Any], x: Any) -> Any:
        return torch.relu(x @ weights[0].T + weights[1]) @ weights[2].T + weights[3]

    initial = [*(part_of(first, name).bottom for name in COLUMNS), part_of(first, "guest").top]
    models = [
        [torch.from_numpy(value.copy()) for value in params.tensors().values()]
        for params in initial
        if params is not None
    ]
    velocity = [[torch.zeros_like(weight) for weight in model] for model in models]
    for epoch in (1, 2):
        past = list[list[Any]]()
        for index, batch in enumerate(shuffle_batches(part.network, part.alignment, epoch).values()):
            past.append([[weight.clone() for weight in model] for model in models])
            # The hosts' networks are stale by the batches whose gradients are in flight; the guest's are current.
            stale = [
                past[max(index - (depth if name in ("shop", "phone") else 0), 0)][at]
                for at, name in enumerate([*COLUMNS, "top"])
            ]
            used = [[weight.clone().requires_grad_() for weight in model] for model in stale]
            guest, *hosts = (
                network(model, torch.from_numpy(x[batch, columns].astype(np.float32)))
                for model, columns in zip(used, COLUMNS.values(), strict=False)
            )
            joined = torch.cat([guest, sum(hosts)] if secure_sum else [guest, *hosts], 1)
            torch.nn.functional.cross_entropy(network(used[-1], joined), y[batch]).backward()
            for model, speeds, leaves in zip(models, velocity, used, strict=True):
                for weight, speed, leaf in zip(model, speeds, leaves, strict=True):
                    speed.mul_(0.5).add_(leaf.grad)
                    weight.sub_(0.3 * speed)
    ours = [*(part_of(run, name).bottom for name in COLUMNS), part.top]
    for params, other in zip(ours, models, strict=True):
        assert params is not None
        for value, weight in zip(params.tensors().values(), other, strict=True):
            np.testing.assert_allclose(value, weight.numpy(), atol=1e-4)


def test_a_stored_part_that_omits_its_defaults_keeps_its_network() -> None:
    protocol = SplitLearning(epochs=1, bottom=MLP(hidden=(16,), loss="mse"), embedding_dim=3, validation_fraction=0.0)
    trained = hs.simulate(hs.Plan(protocol), data())
    assert part_of(trained, "shop").network == trained.plan.protocol

    settings = '{"name": "split_network", "epochs": 1, "width": 3, "compress_outliers": true, "prefer_larger": true}'
    stored = {name: msgspec.structs.replace(part, settings=settings) for name, part in trained.results.items()}
    later = hs.Plan(JointPrediction(), inputs={"model": "run:network"})
    expected, actual = (
        hs.simulate(later, data(labelled=False), inputs={"model": model}).results["guest"]
        for model in (trained, run_inputs.SavedStates(stored))
    )
    np.testing.assert_array_equal(actual.values.array, expected.values.array)


def test_discloses_only_declared_messages() -> None:
    psi_messages: set[type[Message]] = {intersection.Blinded, intersection.Places, SavedStates, ValidationMask}
    to_hosts = {*psi_messages, intersection.Common, RowCounts, SplitRows, Slopes, EpochVerdict}
    declared: dict[str, set[type[Message]]] = {
        "guest": {*psi_messages, SameRows, Representation},
        "host": to_hosts,
    }
    laws.discloses_only(plan(), data(), declared)
    summed: dict[str, set[type[Message]]] = {
        "guest": {*psi_messages, SameRows, masked_scores.HostScores},
        "host": {*to_hosts, masked_scores.MaskKey},
    }
    laws.discloses_only(plan(secure_sum=True), data(), summed)


@pytest.mark.parametrize("secure_sum", [False, True])
def test_later_inference_matches_test_accuracy(secure_sum: bool) -> None:
    trained = hs.simulate(plan(evaluate_every=1, secure_sum=secure_sum), data())
    later = hs.Plan(JointPrediction(deadline=20.0), inputs={"model": "run:network"})
    run = hs.simulate(later, data(labelled=False), inputs={"model": trained})
    actual, part = run.results["guest"], part_of(trained, "guest")
    assert isinstance(actual, Predictions)
    held_out = np.isin(actual.rows.array, divide_rows(part.alignment).test)
    y = data()["guest"].shard(0).train.y[actual.rows.array]
    right = (actual.values.array > 0.5) == y
    assert right[held_out].mean() == pytest.approx(trained.metrics["test_accuracy"])
    reordered = hs.simulate(later, data(labelled=False, hosts=["phone", "shop"]), inputs={"model": trained}).results[
        "guest"
    ]
    assert isinstance(reordered, Predictions) and reordered.values.array.tobytes() == actual.values.array.tobytes()


@pytest.mark.slow
def test_restart_resume_network_and_failure_conformance() -> None:
    noisy = plan(
        label_defense="max_norm", label_epsilon=2.0, embedding_clip_norm=1.0, noise_multiplier=0.1, evaluate_every=1
    )
    other = plan(label_defense="marvell", label_auc=0.8, pipeline_depth=1, secure_sum=True, feature_dcor_weight=1.0)
    for variant in (noisy, other):
        laws.survives_state_loss(variant, data())
        laws.resumes_identically(variant, data())
    for variant in (plan(), plan(pipeline_depth=1, secure_sum=True)):
        laws.runs_over_a_network(variant, data())  # without noise, which would differ between runs
        expected = part_of(hs.simulate(variant, data()), "guest").top

        def right(run: hs.Run, expected: Any = expected) -> None:
            actual = part_of(run, "guest").top
            assert actual is not None and actual.flat.tobytes() == expected.flat.tobytes()

        laws.never_deadlocks(variant, data(), right=right, examples=15)


@pytest.mark.slow
@pytest.mark.parametrize(("depth", "secure_sum"), [(0, False), (2, False), (2, True)])
def test_message_reordering_changes_nothing(depth: int, secure_sum: bool) -> None:
    variant = plan(batch_size=5, pipeline_depth=depth, secure_sum=secure_sum)
    in_order = hs.simulate(variant, data())
    mixed = hs.simulate(variant, data(), faults=FaultPlan(delay=(0.0, 3.0)), amnesia=True)
    for name in COLUMNS:
        ours, theirs = part_of(in_order, name), part_of(mixed, name)
        assert ours.bottom.equals(theirs.bottom) and (ours.top is None or ours.top.equals(theirs.top))


def test_restarts_repeat_the_label_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = list[bytes]()

    def counted(labels: Array, epsilon: float, key: bytes, classes: int) -> Array:
        keys.append(key)
        return randomize_labels(labels, epsilon, key, classes=classes)

    monkeypatch.setattr("hansa.vertical.engine.aligned_labels.randomize_labels", counted)
    run = hs.simulate(plan(epochs=3, label_epsilon=1.0), data(), amnesia=True)
    assert part_of(run, "guest").epoch == 3 and len(set(keys)) == 1


def test_result_is_independent_of_host_speed() -> None:
    x, y = table(40)
    tables = {name: hs.data.arrays(x[:, index : index + 1], None, ids=range(40)) for index, name in enumerate("abc", 1)}
    hosts = {
        "guest": hs.data.Columns({"guest": hs.data.arrays(x[:, :1], y, ids=range(40))}),
        "host": hs.data.Columns(tables),
    }
    slow = Devices(named={"b": Device(latency=1.0), "c": Device(latency=3.0)})
    # A fast host sends an epoch's first batch while the guest is still waiting for the previous evaluation.
    runs = [hs.simulate(plan(evaluate_every=1), hosts, devices=devices) for devices in (Devices(), slow)]
    even, uneven = (part_of(run, "guest").top for run in runs)
    assert even is not None and uneven is not None and even.flat.tobytes() == uneven.flat.tobytes()


def test_dropout_error_names_host() -> None:
    faults = FaultPlan(partitions=(NetworkPartition(("phone",), 0.0, math.inf),))
    error = try_simulate(plan(), data(), faults=faults).error
    assert isinstance(error, QuorumNotReached) and "phone" in str(error)


@pytest.mark.parametrize(("kind", "value"), [(Representation, np.nan), (Slopes, np.inf)])
def test_malformed_message_aborts_the_run(kind: type[Message], value: float) -> None:
    def broken(sender: str, to: str, message: Message) -> Message:
        if isinstance(message, kind):
            return msgspec.structs.replace(message, values=Tensor(np.full((10, 3), value, np.float32)))
        return message

    assert "malformed cut-layer tensor" in str(try_simulate(hs.Plan(tampered(plan().protocol, broken)), data()).error)


EPOCHS = 4


def leak_auc(activation: Literal["relu", "tanh"] = "tanh", **settings: Any) -> tuple[float, float]:
    """Return the last epoch's leak AUC of the norm and direction attacks: 1 is perfect, 0.5 is random guessing."""
    run = hs.simulate(plan(activation, epochs=EPOCHS, batch_size=100, **settings), data(1000), record=("shop",))
    part, aucs = part_of(run, "guest"), []
    y = data(1000)["guest"].shard(0).train.y[divide_rows(part.alignment).fitted]
    for batch, grads in observed_gradients(run.view("shop"), part_of(run, "shop")):
        positive = int(np.flatnonzero(y[batch])[0])
        others = np.delete(np.arange(len(batch)), positive)
        scores = norm_attack(grads), direction_attack(grads, positive)
        aucs.append([float(roc_auc(y[batch][others], score[others])) for score in scores])
    norm, direction = np.mean(aucs, axis=0)
    return max(norm, 1 - norm), max(direction, 1 - direction)


@pytest.mark.slow
def test_gradients_leak_labels_unless_protected() -> None:
    assert min(leak_auc()) > 0.9
    assert max(leak_auc(label_defense="max_norm")) < 0.7
    # With ReLU, the gradients of an entire class can be 0.
    assert max(leak_auc("relu")) > 0.75 > 0.6 > max(leak_auc("relu", label_defense="max_norm"))
    assert max(leak_auc(label_epsilon=0.5)) < 0.7


@pytest.mark.slow
def test_default_defence_resists_the_unsigned_direction_attack() -> None:
    digits = hs.data.load("sklearn:digits")
    ids, labels = np.arange(len(digits.y)), np.isin(digits.y, (3, 8)).astype(np.int64)
    noise = np.random.default_rng(0).normal(size=(len(ids), 8))  # so the host learns only from the gradients
    tables = {"guest": hs.data.arrays(digits.x, labels, ids=ids), "host": hs.data.arrays(noise, None, ids=ids)}

    def attack(protocol: SplitLearning) -> float:
        run = hs.simulate(hs.Plan(protocol), tables, record=("host",))
        host = part_of(run, "host")
        y = labels[divide_rows(host.alignment).fitted]
        scores = np.zeros(len(y))
        for epoch in range(1, host.epoch + 1):
            rows, grads = map(
                np.concatenate, zip(*observed_gradients(run.view("host"), host, epoch=epoch), strict=True)
            )
            scores += unsigned_direction_attack(grads[np.argsort(rows)], np.arange(100), y[:100])
        return float(roc_auc(y[100:], scores[100:]))

    assert attack(SplitLearning(epochs=10)) < 0.65 < 0.85 < attack(SplitLearning(epochs=10, label_defense="none"))


@pytest.mark.slow
def test_max_norm_equalizes_expected_norms() -> None:
    grads = np.array([[3.0, 4.0], [0.3, 0.4], [0.0, 0.0]])
    squares = np.mean(
        [np.square(max_norm(grads, bytes([seed % 256, seed // 256, *[0] * 30]))).sum(1) for seed in range(1500)], 0
    )
    np.testing.assert_allclose(squares, 25.0, rtol=0.1)


def test_randomized_response_matches_epsilon() -> None:
    actual = randomize_labels(np.full(60_000, 2), 1.5, bytes(32))
    frequencies = np.bincount(actual, minlength=3) / len(actual)
    np.testing.assert_allclose(frequencies[2] / frequencies[:2], math.exp(1.5), rtol=0.05)
    for labels in (np.array([0.5]), np.array([-1]), np.zeros((2, 2), int)):
        with pytest.raises(DataError, match="integer class label"):
            randomize_labels(labels, 1.0, bytes(32))


def test_host_clips_embeddings_and_backpropagates_through_clipping() -> None:
    protocol = SplitLearning(
        bottom=MLP(hidden=(4,), loss="mse", dtype="float64"), embedding_dim=3, embedding_clip_norm=0.5
    )
    x, key = np.random.default_rng(0).normal(size=(6, 2)), Key.root(0)
    bottom = protocol.bottom.init(key, Examples(x, np.zeros((6, 3))))
    sent, grads = protect_embeddings(protocol, bottom, x, key, bytes(32)), np.random.default_rng(1).normal(size=(6, 3))
    norms = np.linalg.norm(sent, axis=1)
    assert norms.max() <= 0.5 + 1e-9 and 0 < (norms < 0.499).sum() < 6
    gradient, step = bottom_gradient(protocol, bottom, x, grads, key), 1e-6 * np.eye(bottom.size)
    for index in range(0, bottom.size, 5):
        plus, minus = (protect_embeddings(protocol, bottom + sign * step[index], x, key, bytes(32)) for sign in (1, -1))
        assert gradient[index] == pytest.approx(((plus - minus) * grads).sum() / 2e-6, abs=1e-5)


def test_host_failure_is_reported_without_waiting_for_other_hosts() -> None:
    def fails(sender: str, to: str, message: Message) -> Message:
        if sender == "phone" and isinstance(message, masked_scores.MaskKey):
            raise DataError("its key is lost")  # 'shop' waits for this key
        return message

    run = try_simulate(hs.Plan(tampered(plan(secure_sum=True).protocol, fails)), data())
    assert "phone withdrew (DataError)" in str(run.error) and run.time == 0.0


def test_secure_sum_with_one_host_is_rejected() -> None:
    error = try_simulate(plan(secure_sum=True), data(hosts=["shop"])).error
    assert "secure_sum needs at least two hosts" in str(error)


def test_invalid_settings_are_rejected() -> None:
    rejected: list[tuple[dict[str, Any], str]] = [
        ({"noise_multiplier": 1.0}, "needs embedding_clip_norm"),
        ({"align": hs.vertical.PSI(output="guest")}, "align.output"),
        ({"label_epsilon": 0.0}, "above 0"),
        ({"label_defense": "marvell"}, "set both or neither"),
        ({"label_auc": 0.7}, "set both or neither"),
        ({"label_defense": "marvell", "label_auc": 0.5}, "above 0.5"),
        ({"label_dcor_weight": 1.0}, "also set label_defense"),
        ({"label_dcor_weight": 1.0, "label_defense": "max_norm", "secure_sum": True}, "which secure_sum hides"),
        ({"pipeline_depth": -1}, "SplitLearning.pipeline_depth"),
    ]
    for settings, pattern in rejected:
        with pytest.raises(ConfigError, match=pattern):
            plan(**settings)
    with pytest.raises(ConfigError, match="must support split learning"):
        SplitLearning(bottom=LeastSquares())
