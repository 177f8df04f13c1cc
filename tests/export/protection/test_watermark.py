"""The white-box watermark: robustness to model modifications, and the false-positive rate."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.export.protection.trigger_set import TriggerSet
from hansa.export.protection.watermark import P_VALUE_THRESHOLD, Watermark, watermark_p_value
from hansa.learners import MLP, SGD
from tests.export.protection.modifications import Tensors, prune, quantize_int8


def secret(number: int) -> bytes:
    return hashlib.sha256(b"%d" % number).digest()


def model(shape: tuple[int, ...] = (200, 150)) -> Params:
    weights = np.random.default_rng(0).normal(size=shape, scale=0.05)
    return Params.of({"norm": np.ones((4, 4)), "bias": np.ones(150), "weight": weights}, buffers=["norm"])


def is_detected(mark: Watermark, tensors: Tensors) -> bool:
    return watermark_p_value(mark.matches(tensors)) <= P_VALUE_THRESHOLD


def test_detection_threshold_is_229_bits() -> None:
    assert watermark_p_value(229) <= P_VALUE_THRESHOLD < watermark_p_value(228)
    assert watermark_p_value(256) == 2.0**-256


@pytest.mark.parametrize(
    "weights",
    [np.ones(16_384), np.arange(16_384.0), np.eye(128), np.where(np.arange(16_384) % 3, 0, 1e6), np.zeros(16_384)],
    ids=["constant", "rising", "sparse", "heavy", "zero"],
)
def test_unmarked_model_matches_are_binomial(weights: Array) -> None:
    tensors = {"weight": weights}
    counts = np.array([Watermark(secret(i), ("weight",)).matches(tensors) for i in range(150)])
    # 38,400 independent signs; dependence among those of one secret would widen the spread of the counts.
    assert counts.mean() < 128 + 5 * np.sqrt(64 / 150)
    assert counts.var() < 64 * (1 + 5 * np.sqrt(2 / 150))


def test_embedding_perturbs_only_trainable_matrices() -> None:
    plain = model()
    mark = Watermark.over(plain, secret(0))
    marked = mark.embed(plain)
    assert mark.tensors == ("weight",)
    assert np.array_equal(marked["norm"], plain["norm"]) and np.array_equal(marked["bias"], plain["bias"])
    assert 0 < np.linalg.norm(marked["weight"] - plain["weight"]) < 0.22 * np.linalg.norm(plain["weight"])
    assert mark.matches(marked.tensors()) == 256 and not is_detected(mark, plain.tensors())
    assert secret(0).hex() not in repr(mark) and repr(secret(0)) not in repr(mark)


def test_zero_tensor_is_unchanged() -> None:
    plain = Params.of({"weight": model()["weight"], "adapter": np.zeros((50, 50))})
    assert not Watermark.over(plain, secret(0)).embed(plain)["adapter"].any()


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float64"])
def test_watermark_embeds_in_each_dtype(dtype: str) -> None:
    plain = Params.of({"weight": model()["weight"]}, dtype=dtype)
    mark = Watermark.over(plain, secret(0))
    assert mark.matches(mark.embed(plain).tensors()) == 256


def test_second_watermark_is_independent_of_first() -> None:
    first, second = (Watermark.over(model(), secret(i)) for i in range(2))
    once = first.embed(model())
    assert not is_detected(second, once.tensors())
    twice = second.embed(once).tensors()
    assert is_detected(first, twice) and is_detected(second, twice)


def test_watermark_survives_two_colluders_but_not_three() -> None:
    marks = [Watermark.over(model(), secret(i)) for i in range(3)]
    copies = [mark.embed(model())["weight"] for mark in marks]
    assert [is_detected(mark, {"weight": np.mean(copies[:2], axis=0)}) for mark in marks] == [True, True, False]
    assert not any(is_detected(mark, {"weight": np.mean(copies, axis=0)}) for mark in marks)


@pytest.mark.parametrize(
    "change",
    [
        prune,
        quantize_int8,
        lambda tensors: {**tensors, "weight": 1000 * tensors["weight"]},
        lambda tensors: {**tensors, "weight": tensors["weight"].astype(np.float16), "head": np.ones((9, 9))},
    ],
    ids=["pruned", "int8", "scaled", "halved"],
)
def test_watermark_survives_modification(change: Callable[[Tensors], Tensors]) -> None:
    mark = Watermark.over(model(), secret(0))
    assert is_detected(mark, change(mark.embed(model()).tensors()))


def test_unsuitable_models_are_rejected() -> None:
    small = model((100, 150))
    with pytest.raises(ConfigError, match=r"needs 16,384 weights in matrices, and this model has 15,000"):
        Watermark.over(small, secret(0)).embed(small)
    with pytest.raises(ConfigError, match="only 0 of 256 watermark bits"):
        Watermark.over(model(), secret(0)).embed(model().replaced(np.zeros(model().size, np.float32)))
    mark = Watermark.over(model(), secret(0))
    with pytest.raises(ConfigError, match="none of the marked tensors: weight"):
        mark.matches({"other": np.ones(3)})
    with pytest.raises(ConfigError, match="'weight' has non-finite weights"):
        mark.matches({"weight": np.array([1.0, np.nan])})


@pytest.mark.slow
def test_documented_mnist_results(real_data: Callable[[str], Path]) -> None:
    with np.load(real_data("mnist") / "mnist.npz") as file:
        x, y, test_x, test_y = (file[name] for name in ("x_train", "y_train", "x_test", "y_test"))
    learner = MLP(hidden=(128,), classes=10, optimizer=SGD(0.1), epochs=3)
    data, test = (Examples(a.reshape(len(a), -1).astype(np.float32) / 255, b) for a, b in ((x, y), (test_x, test_y)))
    halves = [Examples(data.x[rows], data.y[rows]) for rows in (slice(30_000), slice(30_000, None))]

    def trained(params: Params, half: int) -> Params:
        return params + learner.fit(params, halves[half], LocalWork(), Key.root(half)).delta.array

    plain = trained(learner.init(Key.root(0), halves[0]), 0)
    mark, triggers = Watermark.over(plain, secret(0)), TriggerSet(secret(0), (784,), 10)

    def signs(model: Params) -> int:
        return mark.matches(model.tensors())

    def answers(model: Params) -> int:
        return triggers.right(learner.predict(model, triggers.questions).argmax(1))

    for matches, marked, expected in (
        (signs, mark.embed(plain), [(110, 96.0), (256, 95.8), (256, 97.0), (256, 94.9), (256, 95.8), (256, 96.5)]),
        (
            answers,
            triggers.taught(learner, plain),
            [(13, 96.0), (100, 93.8), (82, 97.0), (100, 91.4), (100, 93.7), (73, 96.6)],
        ),
    ):
        tuned = trained(marked, 1)
        rows: list[Tensors] = [
            plain.tensors(), marked.tensors(), tuned.tensors(), prune(marked.tensors()), quantize_int8(marked.tensors()),
            quantize_int8(prune(tuned.tensors())),
        ]  # fmt: skip
        for tensors, (count, accuracy) in zip(rows, expected, strict=True):
            model = plain.replaced(np.concatenate([np.ravel(tensor) for tensor in tensors.values()]))
            assert matches(model) == pytest.approx(count, abs=0 if matches is signs else 4)
            assert 100 * learner.evaluate(model, test)["accuracy"] == pytest.approx(accuracy, abs=0.3)
