"""The settings with which a language model's adapter trains without tuning, with DP-SGD and without.

The rate that suits one base and one number of people learns nothing with others, so the settings are derived in units that
do not depend on either. The adapter's matrix ``A`` is frozen, as in FFA-LoRA, so that a layer's output is linear in the
trained matrix ``B`` and in its noise. With ``alpha = rank``, entries of ``B`` of about the size

    U = w sqrt(3 d / rank)

change a layer's output by as much as that output itself. Here w is the root mean square of the base's weights, and d its
hidden size. A step of DP-SGD moves ``B`` by at most ``lr C``, where C is the clip norm, and adds the noise ``lr C z`` to each
entry, where z is the noise of the sites' averaged gradient in units of C. Over T steps, the settings are

    C = CLIP / U        lr C = U min(STEP, DRIFT / (z sqrt(T)))

so that steps are as long as the training tolerates, unless the noise that they add up would damage the base. The constants
were chosen on the tasks in ``bench/accuracy.md``.

Source: Sun et al., "Improving LoRA in Privacy-preserving Federated Learning", ICLR 2024, for the frozen matrix. The rule for
the rate is not from there.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from hansa.learners.optimizers import SGD, AdamW
from hansa.learners.schedules import Linear, Schedule
from hansa.learners.torch.learner import Torch
from hansa.privacy.dp_sgd import DPSGDConfig, ExampleBudget, PrivateSteps

RANK: Final = 16
ROUNDS: Final = 30
"""Sites' chats differ by topic, so their adapters are averaged often."""

_CLIP: Final = 0.5
_STEP: Final = 4.0
_DRIFT: Final = 0.4
_ADAM_RATE: Final = 0.002
"""The learning rate without DP, in units of U."""
FINAL_RATE: Final = 0.2
"""The share of the learning rate that is left in the last round."""
_EPOCHS: Final = 4
_MAX_PRIVATE_BATCH: Final = 256
_OPEN_BATCH: Final = 8
_MIN_ADAM_STEPS: Final = 2
"""Adam's state is reset in each round, and its first step sees only the signs of the gradient."""
_USEFUL_NOISE: Final = 0.025
"""About the largest z at which simple tasks have been seen to be learned."""


class AdapterSettings(NamedTuple):
    """A learner's settings for one round. ``clip_norm`` is that of DP-SGD, and None without it."""

    optimizer: SGD | AdamW
    batch_size: int
    steps: int
    clip_norm: float | None = None


def compute_unit(weight_scale: float, hidden_size: int) -> float:
    """Return U for a base whose weights have this root mean square."""
    return weight_scale * math.sqrt(3 * hidden_size / RANK)


def derive_private(unit: float, people: Sequence[int], epsilon: float, delta: float) -> AdapterSettings:
    """Return the settings of DP-SGD for sites that train on this many people each, and add their own noise."""
    batch_size, steps = _plan_batches(people)
    noise = _compute_noise(people, batch_size, steps, ExampleBudget(epsilon, delta, ROUNDS))

    clip_norm = _round(_CLIP / unit)
    step_length = unit * min(_STEP, _DRIFT / (noise * math.sqrt(ROUNDS * steps)))
    optimizer = SGD(_round(step_length / clip_norm), schedule=Linear(ROUNDS, FINAL_RATE))
    return AdapterSettings(optimizer, batch_size, steps, clip_norm)


def derive_open(unit: float, examples: Sequence[int]) -> AdapterSettings:
    """Return the settings without DP for sites that train on this many examples each."""
    batch_size, steps = _plan_batches(examples)
    return _spread_over_small_batches(unit, batch_size * steps, Linear(ROUNDS, FINAL_RATE))


def without_dp(learner: Torch) -> Torch:
    """Return a private learner as it would train without DP, on as many examples in a round.

    Its rate suits only clipped gradients, so it gets that of :func:`derive_open`, for the U that its clip norm implies.
    """
    assert learner.dp_sgd is not None
    if not isinstance(learner.optimizer, SGD) or learner.steps is None:  # the user's own settings
        return replace(learner, dp_sgd=None)

    unit = _CLIP / learner.dp_sgd.max_grad_norm
    settings = _spread_over_small_batches(unit, learner.batch_size * learner.steps, learner.optimizer.schedule)
    return replace(
        learner, dp_sgd=None, optimizer=settings.optimizer, batch_size=settings.batch_size, steps=settings.steps
    )


def estimate_people_needed(epsilon: float, delta: float, sites: int, shares_noise: bool) -> int:
    """Return about how many people all sites need to train on together, for a private adapter to learn a simple task."""
    # Batches are a fixed share of a site, so its noise multiplier is the same at any size, and z falls as 1 / people.
    size = 10 * ROUNDS
    batch_size, steps = _plan_batches([size])
    noise_of_one_site = _compute_noise([size], batch_size, steps, ExampleBudget(epsilon, delta, ROUNDS))

    # Shares are sized so that the sum has enough noise without those of the colluders, by default a fifth of the sites.
    honest_sites = max(1, sites - max(1, sites // 5))
    noises_in_sum = sites / honest_sites if shares_noise else sites
    people = size * noise_of_one_site * math.sqrt(noises_in_sum) / _USEFUL_NOISE
    return int(_round(people))


def _plan_batches(sizes: Sequence[int]) -> tuple[int, int]:
    """Return the batch size and the steps of a round: a few epochs of a small site, and at least one of a large site."""
    typical_size = sum(sizes) / len(sizes)
    batch_size = min(_MAX_PRIVATE_BATCH, math.ceil(_EPOCHS * typical_size / ROUNDS))
    return batch_size, math.ceil(typical_size / (ROUNDS * batch_size))


def _spread_over_small_batches(unit: float, examples: int, schedule: Schedule) -> AdapterSettings:
    """Return the settings that train on this many examples in a round. Only noise needs large batches."""
    optimizer = AdamW(_round(_ADAM_RATE * unit), schedule=schedule)
    return AdapterSettings(optimizer, _OPEN_BATCH, max(_MIN_ADAM_STEPS, math.ceil(examples / _OPEN_BATCH)))


def _compute_noise(people: Sequence[int], batch_size: int, steps: int, budget: ExampleBudget) -> float:
    """Return z: the standard deviation of the noise in the sites' weighted mean gradient, at the clip norm 1."""
    variance = 0.0
    for size in people:
        site = PrivateSteps(DPSGDConfig(budget=budget), size, batch_size, steps)
        variance += (size / sum(people) * site.stddev / site.divisor) ** 2
    return math.sqrt(variance)


def _round(value: float) -> float:
    """Round to two significant digits."""
    return float(f"{value:.2g}")
