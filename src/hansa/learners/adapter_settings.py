"""The settings with which a language model's adapter trains without tuning."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from hansa.learners.optimizers import AdamW

if TYPE_CHECKING:
    from hansa.learners.torch.learner import Torch


def without_dp(learner: Torch) -> Torch:
    """Return the learner with the optimizer and the steps with which the starter trains without DP."""
    return replace(learner, dp_sgd=None, optimizer=AdamW(0.003))


def estimate_people_needed(epsilon: float, delta: float, sites: int, shares_noise: bool) -> int:
    """Return about how many people all sites need together for a private adapter to learn."""
    return 200 * sites
