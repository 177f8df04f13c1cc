"""Inverting Gradients: gradient inversion with a cosine loss and a total variation (TV) image prior.

With g* the observed gradient, signed Adam optimizes the dummy inputs x to minimize

    1 - cos(g(x, y), g*) + alpha TV(x)

The learning rate drops tenfold after 3/8, 5/8 and 7/8 of the steps. Unlike in the paper, x has no box constraint.

Source: Geiping, Bauermeister, Dröge and Moeller, "Inverting Gradients - How easy is it to break privacy in federated
learning?", NeurIPS 2020.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from hansa.attacks.observed_updates import Knowledge, ObservedUpdate
from hansa.attacks.reconstruction.gradient_matching import MatchingProblem, init_matching, limit_torch_threads
from hansa.core.rng import Key
from hansa.core.tensor import Array

if TYPE_CHECKING:
    import torch

_TV_WEIGHT: Final = 1e-4
"""alpha, the weight of the total variation prior."""


def invert_gradient(seen: ObservedUpdate, known: Knowledge, key: Key, steps: int = 300) -> Array:
    """Reconstruct the examples behind an update by maximizing gradient cosine similarity, shape (examples, \\*shape).

    Images, of shape (..., height, width), are regularized by their total variation.

    Args:
        seen: the observed update.
        known: the attacker's knowledge.
        key: the randomness of the initialization.
        steps: Adam iterations; the paper uses up to 24,000.

    Raises:
        ConfigError: the learner does not support gradient matching.
        MissingExtra: the ``torch`` extra is not installed.
    """
    with limit_torch_threads():
        problem = init_matching(seen, known, key)
        _run_signed_adam(problem, steps)
    return problem.get_inputs()


def _run_signed_adam(problem: MatchingProblem, steps: int) -> None:
    """Optimize the dummy examples in place with signed Adam."""
    import torch

    optimizer = torch.optim.Adam(problem.variables, lr=0.1)
    milestones = [steps * eighths // 8 for eighths in (3, 5, 7)]
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, milestones, gamma=0.1)

    for _ in range(steps):
        loss = 1 - problem.direction() @ problem.target + _TV_WEIGHT * _compute_total_variation(problem.x)
        gradients = torch.autograd.grad(loss, problem.variables)
        for variable, gradient in zip(problem.variables, gradients, strict=True):
            variable.grad = gradient.sign()
        optimizer.step()
        scheduler.step()


def _compute_total_variation(x: torch.Tensor) -> torch.Tensor | float:
    """Return the anisotropic total variation of a batch of images, or 0 for flat inputs."""
    if x.ndim < 3:
        return 0.0
    return x.diff(dim=-1).abs().mean() + x.diff(dim=-2).abs().mean()
