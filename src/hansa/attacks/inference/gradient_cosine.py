"""Passive membership inference by gradient cosine similarity.

In an overparameterized model, per-example gradients are nearly orthogonal. An update therefore correlates with the
gradients of its own training examples: score(x, y) = cos(-delta, grad loss(x, y)).

Source: Li, Li and Ribeiro, "Effective Passive Membership Inference Attacks in Federated Learning Against
Overparameterized Models", ICLR 2023.
"""

from __future__ import annotations

import numpy as np

from hansa.attacks.observed_updates import ObservedUpdate
from hansa.core.examples import Examples
from hansa.core.learner import SupportsGradients
from hansa.core.tensor import Array


def gradient_cosine(seen: ObservedUpdate, learner: SupportsGradients, examples: Examples) -> Array:
    """Return each candidate's membership score, shape (examples,): the cosine of its gradient with ``-seen.delta``.

    Args:
        seen: the observed update.
        learner: the plan's learner.
        examples: the candidate examples.
    """
    observed = -seen.delta.astype(np.float64)
    scores = np.zeros(len(examples))
    for index in range(len(examples)):
        example = examples.subset(np.array([index]))
        gradient = learner.gradient(seen.params, example)[: observed.size].astype(np.float64)
        scores[index] = gradient @ observed / (np.linalg.norm(gradient) * np.linalg.norm(observed) + 1e-30)

    return scores
