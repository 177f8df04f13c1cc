"""Duchi's mechanism for the L2 ball: epsilon-local DP by reporting a random point of a hemisphere.

For an update x with clip norm C, let u = x / |x| with probability (1 + |x| / C) / 2, and u = -x / |x| otherwise. The
client draws v uniformly from the unit hemisphere around u with probability e^eps / (1 + e^eps), and from the opposite
one otherwise. It sends C v / E[<v, u>], an unbiased estimate of x.

Source: Duchi, Jordan and Wainwright, "Minimax Optimal Procedures for Locally Private Estimation", JASA 2018.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.dp.local import LocalMechanism, check_epsilon
from hansa.core.capabilities import StageFacts
from hansa.core.pipeline import ClientStage
from hansa.core.privacy import events
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.core.update import Bounded, Randomized
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import ConfigError
from hansa.privacy.secure_sampling import add_noise_on_grid
from hansa.privacy.sphere_sampling import expected_alignment, sample_direction

THREAT_MODEL: Final = ThreatModel(extends="hansa.aggregation.dp.local")


@final
@dataclass(frozen=True)
class Duchi(LocalMechanism):
    """Local DP by Duchi's hemisphere mechanism. See :func:`duchi`."""

    epsilon: float

    effect: ClassVar[str] = (
        "local DP: each client replaces its update with a random vector, biased towards the update's hemisphere, with"
        " an epsilon of {epsilon:g} per round"
    )
    called: ClassVar[str] = "duchi"

    def __post_init__(self) -> None:
        check_epsilon(self.called, self.epsilon)

    def facts(self) -> StageFacts:
        return replace(super().facts(), compute_noise_variance=self.compute_noise_variance)

    def guarantee(self) -> events.LocalDPEvent:
        """Return the privacy event of one client's contribution."""
        return events.LocalDPEvent(events.PureDPEvent(self.epsilon))

    def compute_noise_variance(self, size: int, parties: int, honest: int) -> float:
        """Return the variance of the noise on an element of the sum; see :class:`~hansa.core.privacy.events.Mechanism`."""
        return parties * compute_report_variance(size, self.epsilon, cap_fraction=0.5)

    def randomized(self, values: Array, bound: float, key: bytes) -> Array:
        """Return an unbiased, locally differentially private estimate of the values."""
        return randomize_direction(
            name=self.called, values=values, bound=bound, epsilon=self.epsilon, cap_fraction=0.5, key=key
        )


def duchi(epsilon: float) -> ClientStage[Bounded, Randomized]:
    """Randomize each client's update with Duchi's mechanism for the L2 ball (local differential privacy).

    It is order-optimal for epsilon up to 1. Above that, :func:`priv_unit` has lower variance.

    *Guarantees*: each contribution is (epsilon, 0)-DP for the client's data against every other party, and is an
    unbiased estimate of the update. It carries no example count and no loss. Delta is 0 in exact arithmetic; see
    :func:`~hansa.privacy.sphere_sampling.sample_direction` for the limits of floating point.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.duchi(1.0) | hs.mean()

    Args:
        epsilon: the privacy loss per contribution, at most 100.

    Raises:
        ConfigError: ``epsilon`` is out of range.
    """
    return Duchi(epsilon)


def compute_report_variance(size: int, epsilon: float, cap_fraction: float) -> float:
    """Return the mean square of an element of a report, for the clip norm 1. It bounds the elements' mean variance."""
    output_norm = 1 / float(expected_alignment(size, epsilon, np.array(cap_fraction)))
    return output_norm**2 / size


def randomize_direction(
    name: str, values: Array, bound: float, epsilon: float, cap_fraction: float, key: bytes
) -> Array:
    """Return an unbiased, fixed-norm estimate of ``values``, sampled from a spherical cap or its complement.

    Args:
        name: the mechanism's name, for errors.
        values: a vector with L2 norm at most ``bound``, shape (size,).
        bound: the clip norm.
        epsilon: the privacy loss.
        cap_fraction: the cap's fraction of the sphere; see :func:`~hansa.privacy.sphere_sampling.sample_direction`.
        key: a secret 32-byte seed, used for this vector only.

    Raises:
        ConfigError: the vector has only one element.
    """
    size = values.size
    if size < 2:
        raise ConfigError(f"{name}: a model of one element has no direction; use 'local_laplace'")

    # Rescale first: if the squares underflowed, the direction would not be a unit vector, and the output's norm would
    # reveal a tiny input.
    largest = float(np.abs(values).max())
    if largest > 0:
        x = values.astype(np.float64) / largest
    else:
        x = np.eye(1, size)[0]  # A zero vector has no direction, so any unit vector serves.
    direction = x / np.linalg.norm(x)
    norm = largest * float(np.linalg.norm(x))

    # A vector inside the ball is a convex combination of two antipodal points on the sphere.
    uniforms = np.frombuffer(keystream(subkey(key, "side"), 8), "<u8") * 2.0**-64
    (coin,) = uniforms.tolist()
    sign = 1 if coin < (1 + norm / bound) / 2 else -1

    sample = sample_direction(sign * direction, epsilon, cap_fraction, subkey(key, "vector"))
    output_norm = bound / float(expected_alignment(size, epsilon, np.array(cap_fraction)))

    # The output is output_norm * sample. It is written as noise with coordinates of unit size, to round it to the grid.
    std = output_norm / math.sqrt(size)
    return add_noise_on_grid(np.zeros(size, values.dtype), std, sample * math.sqrt(size))
