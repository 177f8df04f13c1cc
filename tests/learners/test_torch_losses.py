"""Torch losses: serialization in plans, coverage by the plan digest, and agreement with plain PyTorch."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")

import torch
import torch.nn.functional as F
from torch import nn

from hansa import FedAvg, Plan
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError, PlanError
from hansa.learners import Torch
from hansa.learners.torch.losses.named import resolve_loss
from hansa.learners.torch.losses.serialization import digest_of, serialize_loss
from hansa.plan import parse

KEY = Key.root(5)
WEIGHTS = torch.tensor([0.1, 1.0, 50.0])


class Focal(nn.Module):
    """A custom loss with a tensor setting and a scalar setting."""

    alpha: torch.Tensor

    def __init__(self, gamma: float = 2.0, alpha: torch.Tensor | None = None) -> None:
        nn.Module.__init__(self)
        self.gamma = gamma
        self.register_buffer("alpha", torch.ones(3) if alpha is None else alpha)

    def forward(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        log_p = F.log_softmax(output, 1).gather(1, target[:, None])[:, 0]
        return (-self.alpha[target] * (1 - log_p.exp()) ** self.gamma * log_p).mean()


class OpaqueLoss(nn.Module):
    """A loss whose constructor argument cannot be recovered from its attributes."""

    def __init__(self, scale: float) -> None:
        nn.Module.__init__(self)
        self.factor = 2.0 * scale

    def forward(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return self.factor * F.cross_entropy(output, target)


def margin(output: torch.Tensor, target: torch.Tensor, p: int = 1) -> torch.Tensor:
    return F.multi_margin_loss(output, target, p=p)


def make_plan(loss: Any) -> Plan:
    return Plan(FedAvg(rounds=1, cohort=1), Torch(model="torch.nn:Identity", loss=loss))


def closure(scale: float) -> Callable[[Any, Any], Any]:
    return lambda output, target: scale * F.cross_entropy(output, target)


@pytest.mark.parametrize(
    ("loss", "written"),
    [
        (nn.CrossEntropyLoss(), "cross_entropy"),
        ({"name": "cross_entropy"}, "cross_entropy"),
        (nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.1), {"name": "cross_entropy", "weight": WEIGHTS.tolist(), "label_smoothing": 0.1}),
        (nn.BCEWithLogitsLoss(pos_weight=torch.tensor(3.0)), {"name": "bce_with_logits", "pos_weight": 3.0}),
        (nn.HuberLoss(reduction="sum", delta=0.5), {"name": "huber", "reduction": "sum", "delta": 0.5}),
        (nn.SmoothL1Loss(beta=0.25), {"name": "torch.nn:SmoothL1Loss", "beta": 0.25}),
        (nn.KLDivLoss(reduction="batchmean"), {"name": "torch.nn:KLDivLoss", "reduction": "batchmean"}),
        (F.soft_margin_loss, "torch.nn.functional:soft_margin_loss"),
        (margin, f"{__name__}:margin"),
        (Focal(), {"name": f"{__name__}:Focal", "alpha": [1.0, 1.0, 1.0]}),
        (Focal(gamma=0.5, alpha=WEIGHTS), {"name": f"{__name__}:Focal", "gamma": 0.5, "alpha": WEIGHTS.tolist()}),
    ],
)  # fmt: skip
def test_loss_round_trips_through_plan(loss: Any, written: Any) -> None:
    original = make_plan(loss)
    loaded, _ = parse(original.to_toml(), {})
    assert isinstance(loaded.learner, Torch) and loaded.learner.loss == written
    assert loaded == original and loaded.digest == original.digest


def test_different_losses_have_different_digests() -> None:
    losses = [
        "cross_entropy", nn.CrossEntropyLoss(WEIGHTS), nn.CrossEntropyLoss(2 * WEIGHTS), nn.CrossEntropyLoss(label_smoothing=0.1),
        nn.CrossEntropyLoss(reduction="sum"), nn.BCEWithLogitsLoss(pos_weight=WEIGHTS), margin, partial(margin, p=1), partial(margin, p=2),
        Focal(), Focal(1.0), Focal(alpha=WEIGHTS), OpaqueLoss(1.0), OpaqueLoss(2.0), closure(1.0), closure(2.0),
        lambda output, target: (output - target).abs().mean(), lambda output, target: (output + target).abs().mean(),
        lambda output, target: F.cross_entropy(output, target, WEIGHTS), lambda output, target: F.cross_entropy(output, target, -WEIGHTS),
    ]  # fmt: skip
    assert len({make_plan(loss).digest for loss in losses}) == len(losses)
    assert digest_of(closure(1.0)) == digest_of(closure(1.0)) and make_plan(OpaqueLoss(1.0)) == make_plan(
        OpaqueLoss(1.0)
    )


@pytest.mark.parametrize("loss", [closure(1.0), OpaqueLoss(1.0), partial(margin, p=2)])
def test_unnamed_loss_cannot_be_loaded_from_file(loss: Any) -> None:
    with pytest.raises(PlanError, match=r"no import path.*'package.module:name'"):
        parse(make_plan(loss).to_toml(), {})


@pytest.mark.slow(except_for=["loss3-auto", "loss3-sequential", "loss4-sequential"])
@pytest.mark.parametrize("engine", ["sequential", "auto"])
@pytest.mark.parametrize(
    "loss",
    [
        nn.CrossEntropyLoss(WEIGHTS),
        nn.CrossEntropyLoss(WEIGHTS, reduction="sum", label_smoothing=0.2),
        nn.CrossEntropyLoss(label_smoothing=0.2),
        Focal(alpha=WEIGHTS),
        partial(margin, p=2),
    ],
)
def test_training_matches_plain_torch(loss: Any, engine: Any) -> None:
    torch.manual_seed(0)
    module, rng = nn.Linear(4, 3).double(), np.random.default_rng(0)
    data = Examples(rng.normal(size=(10, 4)), rng.integers(0, 3, 10))
    learner = Torch(model=module, loss=loss, batch_size=10, epochs=3, engine=engine)
    start = learner.init(KEY, data)
    updates = learner.fit_many(start, [data] * 5, [LocalWork()] * 5, [KEY] * 5)
    x, y = torch.from_numpy(data.x), torch.from_numpy(data.y)
    function = loss.double() if isinstance(loss, nn.Module) else loss
    assert learner.evaluate(start, data)["loss"] == pytest.approx(function(module(x), y).detach().item())
    optimizer = torch.optim.SGD(module.parameters(), 0.05)
    for _ in range(3):
        optimizer.zero_grad()
        function(module(x), y).backward()
        optimizer.step()
    after = torch.cat([part.detach().reshape(-1) for part in module.parameters()]).numpy()
    for update in updates:
        np.testing.assert_allclose(start.flat + update.delta.array, after, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        ("cros_entropy", "did you mean 'cross_entropy'"),
        ({"weight": [1.0]}, "needs a name"),
        ({"name": "cross_entropy", "wieght": [1.0]}, "has no setting 'wieght'; did you mean 'weight'"),
        ({"name": "cross_entropy", "weight": "heavy"}, "invalid settings"),
        ({"name": "mse", "reduction": "none"}, "needs a scalar"),
        (nn.MSELoss(reduction="none"), "needs a scalar"),
        ({"name": "torch.nn:NoLoss"}, "has no loss 'NoLoss'"),
        ({"name": "no.such.module:Loss"}, "cannot be imported"),
        (nn.Linear(2, 2), "trainable parameters"),
        (nn.CrossEntropyLoss, r"write CrossEntropyLoss\(\)"),
        (3, "name or a callable"),
    ],
)
def test_invalid_loss_is_rejected(loss: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Torch(model=nn.Linear(2, 2), loss=loss)


def test_wrong_class_weight_count_is_rejected() -> None:
    data = Examples(np.zeros((4, 2), np.float32), np.array([0, 1, 1, 0]))
    with pytest.raises(ConfigError, match="has 3 class weights, but the model has 2 outputs"):
        Torch(model=nn.Linear(2, 2), loss=nn.CrossEntropyLoss(WEIGHTS)).init(KEY, data)
    assert resolve_loss(serialize_loss(nn.CrossEntropyLoss(WEIGHTS))).weights == 3


def test_class_weights_apply_to_single_class_parties() -> None:
    """The weighted mean of the parties' gradients must equal the pooled gradient."""
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(12, 4)), np.repeat([0, 1, 2], [7, 4, 1])
    learner = Torch(model=lambda: nn.Linear(4, 3).double(), loss=nn.CrossEntropyLoss(WEIGHTS))
    start, parts = learner.init(KEY, Examples(x, y)), [Examples(x, y, np.flatnonzero(y == label)) for label in range(3)]
    weights = [update.weight for update in learner.fit_many(start, parts, [LocalWork()] * 3, [KEY] * 3)]
    assert weights == pytest.approx([0.7, 4.0, 50.0])
    mean = np.average([learner.gradient(start, part) for part in parts], axis=0, weights=weights)
    np.testing.assert_allclose(mean, learner.gradient(start, Examples(x, y)), rtol=1e-6, atol=1e-9)
    for unsupported in (learner, Torch(model=nn.Linear(4, 3), metrics=("auc",))):
        with pytest.raises(ConfigError, match="sample weights need per-example values"):
            unsupported.check_weights()


@pytest.mark.parametrize("reduction", ["mean", "none"])
def test_sequence_cross_entropy_is_independent_of_memory_layout(reduction: str) -> None:
    scores, target = torch.randn(3, 5, 4, generator=torch.manual_seed(0)), torch.tensor([[0, 1, 2, -100, 4]] * 3)
    function: Any = resolve_loss("cross_entropy").mean
    actual = function(scores.movedim(-1, 1), target.clamp(max=3), reduction=reduction)
    plain = F.cross_entropy(scores.movedim(-1, 1).contiguous(), target.clamp(max=3), reduction=reduction)
    torch.testing.assert_close(actual, plain)
