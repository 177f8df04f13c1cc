"""Sample weights and class weights: an integer weight is equivalent to repeating the example."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples, Shard
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError, DataError
from hansa.learners import MLP, Linear, Softmax
from hansa.testing import LeastSquares

KEY = Key.root(3)
COUNTS = np.array([1, 3, 0, 2, 1, 1, 4, 2])
X = np.random.default_rng(0).normal(size=(8, 3)).astype(np.float32)
LABELS, VALUES = np.array([0, 1, 2, 1, 0, 0, 2, 1]), X @ np.array([1.0, -2.0, 0.5], np.float32)
FULL = LocalWork(full_batch=True, epochs=3)


def learner_cases() -> list[Any]:
    cases: list[Any] = [
        pytest.param(Linear(dtype="float64"), VALUES, id="linear"),
        pytest.param(Softmax(dtype="float64", l2=0.1), LABELS, id="softmax"),
        pytest.param(Softmax(dtype="float64", engine="book", class_weights=(1.0, 0.5, 7.0)), LABELS, id="book"),
        pytest.param(MLP((5,), dtype="float64", class_weights=(1.0, 0.5, 7.0)), LABELS, id="mlp"),
    ]
    if importlib.util.find_spec("torch"):
        from torch import nn

        def net() -> nn.Module:
            return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 3)).double()

        engines: Any = ("sequential", "batched", "layerwise")
        cases += [pytest.param(hs.learners.Torch(model=net, engine=name), LABELS, id=name) for name in engines]
    return cases


@pytest.mark.parametrize(("learner", "y"), learner_cases())
def test_integer_weight_equals_repetition(learner: Any, y: Any) -> None:
    weighted = Examples(X, y, weights=250.0 * COUNTS)
    repeated = Examples(np.repeat(X, COUNTS, axis=0), np.repeat(y, COUNTS, axis=0))
    start = learner.init(KEY, repeated)
    weighted_update, repeated_update = (learner.fit(start, data, FULL, KEY) for data in (weighted, repeated))
    np.testing.assert_allclose(weighted_update.delta.array, repeated_update.delta.array, rtol=1e-9)
    assert weighted_update.weight == 250.0 * repeated_update.weight and weighted_update.scalars[
        "loss"
    ] == pytest.approx(repeated_update.scalars["loss"])
    assert learner.evaluate(start, weighted) == pytest.approx(learner.evaluate(start, repeated))
    np.testing.assert_allclose(learner.gradient(start, weighted), learner.gradient(start, repeated), rtol=1e-9)


@pytest.mark.parametrize(("learner", "y"), learner_cases())
def test_fit_many_uses_each_partys_weights(learner: Any, y: Any) -> None:
    rows = [np.array([0, 1, 3, 4, 6]), np.arange(8), np.array([7, 6])]
    datas = [Examples(X, y, r, weights=1.0 + COUNTS) for r in rows] + [Examples(X, y)]
    start, works, keys = (
        learner.init(KEY, datas[1]),
        [LocalWork(epochs=2)] * 4,
        [KEY.child("party", i) for i in range(4)],
    )
    for update, data, key in zip(learner.fit_many(start, datas, works, keys), datas, keys, strict=True):
        single = learner.fit(start, data, works[0], key)
        np.testing.assert_allclose(update.delta.array, single.delta.array, rtol=1e-9)
        assert update.weight == single.weight == data.total


@pytest.mark.parametrize(("learner", "y"), learner_cases())
def test_weighted_mean_of_gradients_equals_pooled_gradient(learner: Any, y: Any) -> None:
    """This must hold under extreme label skew too."""
    order = np.argsort(y)
    pooled = Examples(X, y, weights=0.5 + COUNTS)
    parts = [Examples(X, y, rows, weights=0.5 + COUNTS) for rows in np.split(order, [3, 6])]
    start = learner.init(KEY, pooled)
    mean = np.average([learner.gradient(start, part) for part in parts], axis=0, weights=[part.total for part in parts])
    np.testing.assert_allclose(mean, learner.gradient(start, pooled), rtol=1e-9, atol=1e-12)


def test_party_with_all_zero_weights_is_reported_and_skipped() -> None:
    weights = {"north": 1.0 + COUNTS, "south": 1.0 * COUNTS, "void": 0.0 * COUNTS}
    data = hs.data.from_parties(
        {
            name: Shard(Examples(X, LABELS, weights=party_weights), Examples(X, LABELS))
            for name, party_weights in weights.items()
        }
    )
    evaluation = hs.Evaluation(pool_scores=False)  # eight rows are too few for a site's own AUC
    protocol = hs.FedAvg(rounds=2, cohort=3, quorum=0.5, evaluation=evaluation)
    run = hs.simulate(hs.Plan(protocol, Softmax(3), hs.mean()), data)
    assert "all 8 examples have the weight 0" in str(run.failures[0].error) and run.failures[0].party == "void"
    assert np.isfinite([value for record in run.history for value in record.metrics.values()]).all()


def test_balanced_class_weights_use_inverse_frequency() -> None:
    data, absent = Examples(X, np.array([0, 0, 0, 0, 0, 0, 1, 1])), Examples(X, np.zeros(8, int))
    balanced, explicit = (Softmax(3, class_weights=weights) for weights in ("balanced", (8 / 12, 8 / 4, 1.0)))
    start = balanced.init(KEY, data)
    for examples in (data, absent):
        update = balanced.fit(start, examples, LocalWork(), KEY)
        assert update.weight == 8.0 and update.delta.array.any()
    np.testing.assert_allclose(balanced.gradient(start, data), explicit.gradient(start, data), rtol=1e-5)


@pytest.mark.slow
def test_weights_load_from_arrays_and_csv(tmp_path: Path) -> None:
    file = tmp_path / "survey.csv"
    lines = [f"{i},{i / 4 + 0.5},{i % 2},{'north' if i < 10 else 'south'}" for i in range(30)]
    file.write_text("\n".join(["age,counts,sick,town", *lines]))
    table = hs.data.load(f"csv:{file}?target=sick&weight=counts&party=town")
    assert table.features == ("age",) and table.weights is not None
    from_arrays = hs.data.arrays(table.x, table.y, weights=table.weights, columns=table.columns)
    for data in (table, from_arrays):
        for parties in (
            data.partition(hs.data.ByColumn("town")),
            data.partition(hs.data.IID(), parties=3),
            hs.data.from_parties({"one": data, "other": data}),
        ):
            for examples in (parties.central_test, *(parties.shard(index).train for index in range(len(parties)))):
                assert examples.weights is not None
                np.testing.assert_allclose(examples.weights, examples.x[:, 0] / 4 + 0.5)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2), Softmax(2))
    parties = table.partition(hs.data.ByColumn("town"))
    parallel = hs.simulate(plan, parties, workers=2, baselines=True)
    assert parallel.metrics == hs.simulate(plan, parties).metrics


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        ([1.0, 2.0], "must be 8 numbers"), ([["a"] * 8], "must be 8 numbers"), ([1.0] * 7 + [-1.0], "row 7 is -1"),
        ([1.0, np.nan] * 4, "row 1 is nan"), ([0] * 8, "all weights are 0"),
    ],
)  # fmt: skip
def test_invalid_weights_are_rejected(weights: Any, message: str) -> None:
    with pytest.raises(DataError, match=message):
        hs.data.arrays(X, LABELS, weights=weights)


def test_unsupported_weights_are_rejected_before_run() -> None:
    protocol = hs.FedAvg(rounds=1, cohort=1)
    data = hs.data.arrays(X, VALUES, weights=1.0 + COUNTS).partition(hs.data.IID(), parties=2)
    for learner, message in (
        (LeastSquares(), "LeastSquares does not support sample weights"),
        (Linear(metrics=("r2",)), "Linear.metrics do not support sample weights"),
    ):
        with pytest.raises(ConfigError, match=message):
            hs.simulate(hs.Plan(protocol, learner), data)
    for class_weights, message in (
        ((1.0, 2.0), "2 entries, but the model has 3"),
        ((1.0, -1.0, 1.0), "class_weights.1."),
        ("even", "balanced"),
    ):
        with pytest.raises(ConfigError, match=message):
            Softmax(3, class_weights=class_weights).init(KEY, Examples(X, LABELS))  # type: ignore[arg-type]
