"""A plain PyTorch training loop and its data, as the oracle for the training engines."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import nn

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners.torch import Torch
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.model.loading import build
from hansa.learners.torch.model.module import get_frozen_seed

WIDTH, CLASSES, BATCH = 6, 3, 4


def make_parties(sizes: Sequence[int]) -> list[Examples]:
    rng = np.random.default_rng(len(sizes))
    x, y = rng.normal(size=(sum(sizes), WIDTH)), rng.integers(0, CLASSES, sum(sizes))
    ends = np.cumsum(sizes)
    return [Examples(x, y, np.arange(end - size, end)) for size, end in zip(sizes, ends, strict=True)]


def reference_fit(learner: Torch, params: Params, data: Examples, rng: Key) -> Array:
    """Return the update of a plain ``torch.optim`` loop."""
    module = build(learner.model, data.shape, get_frozen_seed(params.layout))
    with torch.no_grad():
        for name, tensor in {**dict(module.named_parameters()), **dict(module.named_buffers())}.items():
            if name in params.layout.names:
                tensor.copy_(torch.from_numpy(params[name].copy()))
    trained = [p for p in module.parameters() if p.requires_grad]
    x, y = torch.from_numpy(data.x).to(trained[0].dtype), torch.from_numpy(data.y)
    optimizer = torch.optim.SGD(trained, learner.optimizer.learning_rate)
    with forked(torch.device("cpu"), user_code=True) as seed:
        seed(seed_from(rng.child("torch")))
        for rows in torch.split(torch.from_numpy(rng.permutation(len(data))), BATCH):
            optimizer.zero_grad()
            torch.autograd.backward(nn.functional.cross_entropy(module(x[rows]), y[rows]))
            optimizer.step()
    tensors = {**dict(module.named_parameters()), **dict(module.named_buffers())}
    return np.concatenate([tensors[name].detach().numpy().ravel() for name in params.layout.names]) - params.flat
