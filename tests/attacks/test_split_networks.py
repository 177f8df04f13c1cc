"""Label and feature leakage in unprotected split learning."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest

import hansa as hs
from hansa.attacks import (
    fit_few_shot_scores,
    model_completion_attack,
    model_inversion_attack,
    observed_gradients,
    observed_representations,
)
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners import MLP, SGD
from hansa.learners.metrics import roc_auc
from hansa.vertical import NetworkPart, SplitLearning
from hansa.vertical.engine.masked_scores import HostScores
from tests.vertical.row_parts import divide_rows

ROWS = 600
X = np.random.Generator(np.random.Philox(1)).normal(size=(ROWS, 5)).astype(np.float32)
Y = (X[:, 1] * X[:, 2] + 0.3 * X[:, 0] > 0).astype(np.int64)
"""The host holds the informative features, and the classes are not linearly separable in them."""


def train(protocol: SplitLearning, rows: int = ROWS) -> tuple[hs.Run, NetworkPart, Array, Array]:
    """Train; return the run, the host's model part, and the host's features and the labels, training rows first."""
    ids = np.arange(rows)
    data = {
        "guest": hs.data.arrays(X[:rows, :1], Y[:rows], ids=ids),
        "host": hs.data.arrays(X[:rows, 1:], None, ids=ids),
    }
    run = hs.simulate(hs.Plan(protocol), data, record=("guest", "host"))
    part = run.results["host"]
    assert isinstance(part, NetworkPart)
    order = part.alignment.sort_training_first()
    return run, part, X[order, 1:], Y[order]


def guest_part(run: hs.Run) -> NetworkPart:
    part = run.results["guest"]
    assert isinstance(part, NetworkPart)
    return part


def test_view_gives_cut_layer_messages_per_row() -> None:
    frozen = SplitLearning(epochs=2, batch_size=7, embedding_dim=3, optimizer=SGD(1e-30), label_defense="none")
    run, part, x, _ = train(frozen, 40)
    assert isinstance(frozen.bottom, MLP)
    n_fitted = len(divide_rows(part.alignment).fitted)
    sent = frozen.bottom.predict(part.bottom, part.standardized(x[:n_fitted]))
    np.testing.assert_allclose(
        observed_representations(run.view("guest"), guest_part(run)), np.tile(sent, 2), atol=1e-5
    )
    batches = observed_gradients(run.view("host"), part)
    assert len(batches) == n_fitted // 7 and all(gradients.shape == (len(rows), 3) for rows, gradients in batches)
    assert sorted(np.concatenate([rows for rows, _ in batches])) == [*range(n_fitted)]


def test_secure_sum_reveals_only_the_sum() -> None:
    ids = np.arange(40)
    hosts = {name: hs.data.arrays(X[:40, columns], None, ids=ids) for name, columns in (("a", [1, 2]), ("b", [3, 4]))}
    guest = hs.data.arrays(X[:40, :1], Y[:40], ids=ids)
    data = {"guest": hs.data.Columns({"guest": guest}), "host": hs.data.Columns(hosts)}
    frozen = SplitLearning(epochs=2, batch_size=32, embedding_dim=3, optimizer=SGD(1e-30), secure_sum=True)
    run = hs.simulate(hs.Plan(frozen), data, record=("guest",))
    sent = 0.0
    for name, table in hosts.items():
        part = run.results[name]
        assert isinstance(part, NetworkPart) and isinstance(frozen.bottom, MLP)
        sent += frozen.bottom.predict(part.bottom, part.standardized(table.x[divide_rows(part.alignment).fitted]))
    np.testing.assert_allclose(
        observed_representations(run.view("guest"), guest_part(run)), np.tile(sent, 2), atol=1e-5
    )
    single = [message.scores.array for message in run.view("guest").of(HostScores) if isinstance(message, HostScores)]
    bits = np.unpackbits(np.concatenate(single).view(np.uint8).reshape(-1, 8), axis=1).mean(axis=0)
    # Without masks, the high bits of fixed-point values would be far from uniform.
    # Each of two hosts sends one batch and the validation rows in each of two epochs, and then the test rows.
    assert len(single) == 2 * (2 * 2 + 1) and bits.min() > 0.35 and bits.max() < 0.65


@cache
def trained() -> tuple[hs.Run, NetworkPart, Array, Array]:
    return train(SplitLearning(epochs=15, batch_size=50, label_defense="none"))


@pytest.mark.slow
def test_model_completion_with_forty_labels() -> None:
    _, part, x, y = trained()
    auxiliary = np.concatenate([np.flatnonzero(y == label)[:20] for label in (0, 1)])
    others = np.setdiff1d(np.arange(ROWS), auxiliary)
    result, baseline = (
        float(roc_auc(y[others], (scores[:, 1] - scores[:, 0])[others]))
        for scores in (
            model_completion_attack(part, x, auxiliary, y[auxiliary], Key.root(0)),
            fit_few_shot_scores(x, auxiliary, y[auxiliary], Key.root(0)),
        )
    )
    assert result > 0.8 > 0.6 > baseline


@pytest.mark.slow
def test_model_inversion_with_a_hundred_known_rows() -> None:
    run, _, x, _ = trained()
    activations, auxiliary = observed_representations(run.view("guest"), guest_part(run)), np.arange(100)
    result = model_inversion_attack(activations, auxiliary, x[auxiliary], Key.root(0))[100:]
    relative_error = np.square(result - x[100 : len(activations)]).mean() / x.var()
    assert relative_error < 0.1
