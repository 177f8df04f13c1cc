"""Local differential privacy: each client randomizes its own update, which then needs no further protection.

This module has the base class and the local Gaussian mechanism, which sends delta + N(0, z^2 C^2 I) for clip norm C and
noise multiplier z.

Source: Duchi, Jordan and Wainwright, "Local Privacy and Statistical Minimax Rates", FOCS 2013.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.dp.gaussian import check_multiplier, require_bounded
from hansa.core.capabilities import StageFacts
from hansa.core.pipeline import ClientStage, StageContext
from hansa.core.privacy import events
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Bounded, Randomized, Update
from hansa.errors import ConfigError
from hansa.privacy.secure_sampling import add_gaussian_noise

THREAT_MODEL: Final = ThreatModel(
    "No party is trusted here, and client sampling gives no amplification.",
    extends="hansa.aggregation.dp.gaussian",
)


class LocalMechanism(ClientStage[Bounded, Randomized]):
    """Base class of the local randomizers.

    Attributes:
        called: the stage's name in errors.
    """

    ordering_hint: ClassVar[str] = "noise is calibrated to the clip norm, so clip first"
    called: ClassVar[str]

    @abstractmethod
    def randomized(self, values: Array, bound: float, key: bytes) -> Array:
        """Return a randomized, unbiased estimate of ``values``.

        Args:
            values: a vector with L2 norm at most ``bound``, shape (size,).
            bound: the clip norm.
            key: a secret 32-byte seed, used for this vector only.
        """

    def on_client(self, value: Bounded, context: StageContext, state: StageState) -> tuple[Randomized, StageState]:
        require_bounded(self.called, context.occasion)
        layout = context.occasion.params.layout

        values = value.update.delta.array
        n_statistics = layout.size - layout.trained
        if n_statistics:  # running statistics stay local; their delta is 0
            trainable = self.randomized(values[:-n_statistics], value.bound, context.draws.secret)
            delta = np.append(trainable, np.zeros(n_statistics, values.dtype))
        else:
            delta = self.randomized(values, value.bound, context.draws.secret)

        # Drop the example count and the loss: the noise does not cover them.
        return Randomized(Update(Tensor(delta), 1.0, {})), state


def check_epsilon(name: str, epsilon: float) -> None:
    """Validate the epsilon of the stage ``name``.

    Raises:
        ConfigError: it is not in (0, 100].
    """
    if not 0 < epsilon <= 100:
        raise ConfigError(f"{name}: epsilon must be above 0 and at most 100, not {epsilon}")


@final
@dataclass(frozen=True)
class LocalGaussian(LocalMechanism):
    """Local DP: Gaussian noise on each client's update. See :func:`local_gaussian`."""

    noise_multiplier: float

    effect: ClassVar[str] = "local DP: each client adds Gaussian noise of {noise_multiplier:g} times the clip norm"
    called: ClassVar[str] = "local_gaussian"

    def __post_init__(self) -> None:
        check_multiplier(self.called, self.noise_multiplier)

    def facts(self) -> StageFacts:
        return replace(super().facts(), compute_noise_variance=self.compute_noise_variance)

    def guarantee(self) -> events.LocalDPEvent:
        """Return the privacy event of one client's contribution."""
        return events.LocalDPEvent(events.GaussianEvent(self.noise_multiplier))

    def compute_noise_variance(self, size: int, parties: int, honest: int) -> float:
        """Return the variance of the noise on an element of the sum; see :class:`~hansa.core.privacy.events.Mechanism`."""
        return parties * self.noise_multiplier**2

    def randomized(self, values: Array, bound: float, key: bytes) -> Array:
        """Return an unbiased, locally differentially private estimate of the values."""
        return add_gaussian_noise(values, self.noise_multiplier * bound, key)


def local_gaussian(noise_multiplier: float) -> ClientStage[Bounded, Randomized]:
    """Add Gaussian noise to each client's update before it is sent (local differential privacy).

    *Guarantees*: each contribution is differentially private for the client's data against every other party, with the
    event ``Local(Gaussian(noise_multiplier))``. It carries no example count and no loss.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.local_gaussian(5.0) | hs.mean("uniform")

    Args:
        noise_multiplier: the standard deviation of the noise, divided by the clip norm.

    Raises:
        ConfigError: ``noise_multiplier`` is not positive and finite.
    """
    return LocalGaussian(noise_multiplier)
