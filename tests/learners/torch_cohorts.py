"""A cohort of unequal clients, and a check of its training against a ``torch.optim`` loop."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import pytest
import torch
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.learners.optimizers import SGD, Adam
from hansa.learners.torch import Torch
from tests.learners.engine_checks import forbid_fallbacks

FEATURES, CLASSES = 12, 4
SIZES = (1, 7, 10, 18, 18, 23, 5)
TOLERANCE = 1e-5


def deep() -> nn.Module:
    return nn.Sequential(
        nn.Flatten(), nn.Linear(FEATURES, 8), nn.GELU(), nn.Linear(8, 8), nn.Sigmoid(), nn.Linear(8, CLASSES)
    )


def make_cohort(seed: int = 0, sizes: Sequence[int] = SIZES, dtype: type = np.float32) -> list[Examples]:
    generator = np.random.default_rng(seed)
    x: Array = generator.normal(size=(sum(sizes), FEATURES)).astype(dtype)
    y = generator.integers(0, CLASSES, sum(sizes))
    order = generator.permutation(sum(sizes))
    ends = np.cumsum(sizes)
    return [Examples(x, y, order[end - size : end]) for size, end in zip(sizes, ends, strict=True)]


def make_keys(count: int) -> list[Key]:
    return [Key.root(5).child("party", index) for index in range(count)]


def reference_fit(
    learner: Torch, params: Params, data: Examples, work: LocalWork, rng: Key
) -> tuple[Array, float, int]:
    """Train one party with a plain ``torch.optim`` loop, adding the proximal and linear terms to the loss."""
    assert callable(learner.model)
    model = learner.model()
    named = dict(model.named_parameters()) | dict(model.named_buffers())
    with torch.no_grad():
        for name, value in params.tensors().items():
            named[name].copy_(torch.from_numpy(value.copy()))
    start = {name: p.detach().clone() for name, p in model.named_parameters()}
    kind = learner.optimizer
    if isinstance(kind, SGD):
        optimizer: torch.optim.Optimizer = torch.optim.SGD(
            model.parameters(),
            kind.learning_rate,
            kind.momentum,
            nesterov=kind.nesterov,
            weight_decay=kind.weight_decay,
        )
    else:
        optimizer_class = torch.optim.Adam if isinstance(kind, Adam) else torch.optim.AdamW
        optimizer = optimizer_class(
            model.parameters(), kind.learning_rate, betas=kind.betas, eps=kind.eps, weight_decay=kind.weight_decay
        )
    n = len(data)
    batch = n if work.full_batch else learner.batch_size
    step, total, epoch, examples_seen = 0, 0.0, 0, 0
    limit = work.steps if work.steps is not None else math.inf
    epochs = work.epochs or learner.epochs
    x = torch.from_numpy(data.x).to(next(model.parameters()).dtype)
    y = torch.from_numpy(data.y)
    while step < limit and (work.steps is not None or epoch < epochs):
        order = torch.from_numpy(rng.permutation(n, epoch))
        for first in range(0, n, batch):
            if step >= limit:
                break
            unit = {"rounds": max(work.round - 1, 0), "epochs": epoch, "steps": step}[kind.schedule.over]
            for group in optimizer.param_groups:
                group["lr"] = kind.learning_rate * kind.schedule.factor(unit) * work.lr_scale
            rows = order[first : first + batch]
            loss = nn.functional.cross_entropy(model(x[rows]), y[rows])
            total += float(loss.detach()) * len(rows)
            examples_seen += len(rows)
            offset = 0
            for name, p in model.named_parameters():
                drift = p - start[name]
                loss = loss + work.proximal / 2 * drift.square().sum()
                if work.gradient_correction is not None:
                    term = torch.from_numpy(work.gradient_correction[offset : offset + p.numel()]).view(p.shape)
                    loss = loss + (term * drift).sum()
                offset += p.numel()
            optimizer.zero_grad()
            torch.autograd.backward(loss)
            if learner.max_grad_norm is not None:
                nn.utils.clip_grad_norm_(model.parameters(), learner.max_grad_norm)
            optimizer.step()
            step += 1
        epoch += 1
    flat = np.concatenate([named[name].detach().numpy().ravel() for name in params.layout.names])
    return flat - params.flat, total / examples_seen, step


@forbid_fallbacks()
def check_against_reference(learner: Torch, work: LocalWork, datas: list[Examples] | None = None) -> list[Update]:
    """Compare ``fit_many`` and ``fit`` with the reference, for every party."""
    datas = make_cohort(sizes=(1, 10, 18, 18, 23)) if datas is None else datas
    params = learner.init(Key.root(3), datas[0])
    rngs = make_keys(len(datas))
    updates = learner.fit_many(params, datas, [work] * len(datas), rngs)
    for data, rng, update in zip(datas, rngs, updates, strict=True):
        delta, loss, steps = reference_fit(learner, params, data, work, rng)
        scale = max(np.abs(delta).max(), 1e-3)
        assert np.abs(update.delta.array - delta).max() <= TOLERANCE * scale + 2e-7
        assert update.scalars["loss"] == pytest.approx(loss, rel=1e-5)
        assert update.scalars["steps"] == steps
        assert update.weight == len(data)
        single = learner.fit(params, data, work, rng)
        assert np.abs(update.delta.array - single.delta.array).max() <= TOLERANCE * scale + 2e-7
    return updates
