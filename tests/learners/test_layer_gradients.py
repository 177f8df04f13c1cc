"""The rules for a layer's per-sample gradients, compared with one backward pass for each example."""

from functools import partial

import pytest
import torch
from torch import nn

from hansa.learners.torch.engines import layer_gradients
from hansa.learners.torch.engines.layer_gradients import compute_layer_gradients

LAYERS = {
    "linear": (partial(nn.Linear, 5, 4), (3, 2, 5)),
    "linear without bias": (partial(nn.Linear, 5, 4, bias=False), (3, 5)),
    "conv1d": (partial(nn.Conv1d, 2, 3, 3, stride=2, padding=2, dilation=2), (2, 9)),
    "conv2d": (partial(nn.Conv2d, 2, 3, (2, 3), stride=(2, 1), padding=(0, 1), dilation=(3, 1)), (2, 8, 5)),
    "conv3d": (partial(nn.Conv3d, 2, 3, (1, 2, 3), padding=(1, 0, 2), bias=False), (2, 2, 4, 3)),
}


@pytest.mark.parametrize("is_ghost", [False, True])
@pytest.mark.parametrize("name", LAYERS)
def test_norms_and_sums_equal_those_of_autograd(name, is_ghost, monkeypatch):
    monkeypatch.setattr(layer_gradients, "_suits_ghost", lambda layer, positions: is_ghost)
    make_layer, shape = LAYERS[name]
    generator = torch.Generator().manual_seed(0)
    draw = partial(torch.randn, generator=generator, dtype=torch.float64)

    layer = make_layer().double()
    x = draw((4, *shape))
    grad_output = draw(layer(x).shape)
    factors = draw(4)

    per_example = [torch.autograd.grad(layer(x[[row]]), layer.parameters(), grad_output[[row]]) for row in range(4)]
    expected = torch.stack([torch.cat([part.ravel() for part in parts]) for parts in per_example])

    gradients = compute_layer_gradients(layer, x, grad_output)
    torch.testing.assert_close(gradients.squared_norms, expected.square().sum(1))
    torch.testing.assert_close(
        torch.cat([part.ravel() for part in gradients.weighted_sums(factors)]), factors @ expected
    )


def test_huge_terms_that_cancel_do_not_escape_ghost_clipping():
    """A server can choose weights with which two positions of one example give opposite gradients of any size."""
    generator = torch.Generator().manual_seed(0)
    layer = nn.Linear(64, 64, bias=False)
    x = torch.randn((2, 2, 64), generator=generator)
    grad_output = torch.randn((2, 2, 64), generator=generator) / 1000
    x[1] = 1e6 * x[1, 0]
    grad_output[1] = 1e6 * torch.stack([grad_output[1, 0], -grad_output[1, 0]])

    def clip_and_sum(rows):
        gradients = compute_layer_gradients(layer, x[rows], grad_output[rows])
        (total,) = gradients.weighted_sums((1 / gradients.squared_norms.sqrt().clamp(min=1)).float())
        return total

    assert (clip_and_sum([0, 1]) - clip_and_sum([0])).norm() <= 1
