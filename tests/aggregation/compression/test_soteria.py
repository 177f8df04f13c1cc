"""Soteria zeroes the largest columns of one layer and leaves the rest of the update unchanged."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.algorithms import Algorithm, Extra, Synchronous, fedavg_step
from hansa.attacks import invert_first_layer
from hansa.auditing import audit_leak
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, regression

LEARNER = hs.learners.MLP(hidden=(6,), classes=3)


def received_update(aggregation: Any) -> dict[str, Any]:
    """Return the tensors of the one update that the server receives."""
    rng = np.random.default_rng(0)
    data = hs.data.from_parties({"north": (rng.normal(size=(20, 10)), np.arange(20) % 3)})
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=1), LEARNER, aggregation), data, record=("server",))
    assert run.params is not None
    (update,) = [message for _, message in run.view("server").messages if isinstance(message, Contribution)]
    return dict(run.params.layout.views(update.delta.array))


@pytest.mark.parametrize("layer", ["layers.0.weight", "layers.1.weight"])
def test_only_largest_columns_are_zeroed(layer: str) -> None:
    full, pruned = received_update(hs.mean()), received_update(hs.soteria(0.5, layer) | hs.mean())
    norms = np.linalg.norm(full[layer], axis=0)
    zeroed = norms > np.median(norms)
    assert zeroed.sum() == len(zeroed) // 2
    for name, tensor in full.items():
        assert np.array_equal(pruned[name], np.where(zeroed, 0, tensor) if name == layer else tensor)


def test_small_fraction_prunes_at_least_one_column() -> None:
    assert (np.linalg.norm(received_update(hs.soteria(0.01) | hs.mean())["layers.0.weight"], axis=0) == 0).sum() == 1


def test_pruning_prevents_reconstruction() -> None:
    images = np.random.default_rng(0).uniform(size=(3, 1, 64))
    few = hs.data.from_parties({f"clinic-{i}": (x, [i]) for i, x in enumerate(images)}, test=0.0)
    inversions, plan = {"first dense layer": invert_first_layer}, hs.Plan(hs.FedSGD(rounds=1, cohort=3), LEARNER)
    undefended, defended = (
        audit_leak(hs.Plan(plan.protocol, LEARNER, stages), few, inversions=inversions).recovered
        for stages in (hs.mean(), hs.soteria() | hs.mean())
    )
    assert undefended == 3 and not defended


def test_invalid_settings_are_rejected() -> None:
    for fraction in (0.0, 1.0, float("nan")):
        with pytest.raises(ConfigError, match="between 0 and 1"):
            hs.soteria(fraction)
    with pytest.raises(ConfigError, match="before all other stages"):
        hs.Plan(hs.FedAvg(rounds=1, cohort=1), LEARNER, hs.clip(1.0) | hs.soteria() | hs.mean())  # type: ignore[operator]


def test_unknown_layer_is_named() -> None:
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), LeastSquares(), hs.soteria(layer="head.weight") | hs.mean())
    assert "soteria: the model has no layer 'head.weight'" in try_simulate(plan, regression((6,))).cause


@pytest.mark.parametrize("name", ["Scaffold", "MimeLite", "IFCA"])
def test_the_same_columns_are_zeroed_in_every_vector(name: str) -> None:
    rng = np.random.default_rng(0)
    data = hs.data.from_parties({f"p{i}": (rng.normal(size=(20, 10)), (np.arange(20) * i) % 3) for i in range(4)})
    protocol = getattr(hs.horizontal, name)(rounds=3, cohort=4)
    run = hs.simulate(hs.Plan(protocol, LEARNER, hs.soteria(0.5) | hs.mean()), data, record=("server",))
    layout = run.raise_if_failed().params.layout

    positions = set()
    for _, message in run.view("server").messages:
        if isinstance(message, Contribution):
            vectors = message.delta.array.reshape(-1, layout.size)
            is_sent = np.array([layout.views(vector)["layers.0.weight"].any(axis=0) for vector in vectors])
            assert is_sent.any(axis=0).sum() == 5
            positions |= set(np.flatnonzero(is_sent.any(axis=1)))

    assert len(positions) > 1


def test_extra_tensors_are_reported_as_not_pruned() -> None:
    @dataclass(frozen=True, kw_only=True)
    class SendsFisher(Synchronous):
        def algorithm(self, learner: Any) -> Algorithm:
            fisher = Extra(lambda layout: (layout.trained,), "the diagonal of the Fisher information")
            return Algorithm(fedavg_step, extras={"fisher": fisher}, compute_extras=lambda *_: {})

    with pytest.warns(UserWarning, match="'fisher'.*soteria does not prune"):
        SendsFisher(rounds=1, cohort=1).roles(LEARNER, hs.soteria() | hs.mean())
