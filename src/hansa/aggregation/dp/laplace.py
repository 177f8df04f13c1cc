"""The Laplace mechanism on each client's update: epsilon-local differential privacy.

Two d-dimensional updates with clip norm C differ by at most 2 C sqrt(d) in L1 norm, so each coordinate receives discrete
Laplace noise of scale 2 C sqrt(d) / epsilon.

Source: Dwork, McSherry, Nissim and Smith, "Calibrating Noise to Sensitivity in Private Data Analysis", TCC 2006.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

from hansa.aggregation.dp.local import LocalMechanism, check_epsilon
from hansa.core.capabilities import StageFacts
from hansa.core.pipeline import ClientStage
from hansa.core.privacy import events
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.core.update import Bounded, Randomized
from hansa.privacy.secure_sampling import add_laplace_noise

THREAT_MODEL: Final = ThreatModel(extends="hansa.aggregation.dp.local")


@final
@dataclass(frozen=True)
class LocalLaplace(LocalMechanism):
    """Local DP: Laplace noise on each client's update. See :func:`local_laplace`."""

    epsilon: float

    effect: ClassVar[str] = "local DP: each client adds Laplace noise, with an epsilon of {epsilon:g} per round"
    called: ClassVar[str] = "local_laplace"

    def __post_init__(self) -> None:
        check_epsilon(self.called, self.epsilon)

    def facts(self) -> StageFacts:
        return replace(super().facts(), compute_noise_variance=self.compute_noise_variance)

    def guarantee(self) -> events.LocalDPEvent:
        """Return the privacy event of one client's contribution."""
        return events.LocalDPEvent(events.Laplace(2 / self.epsilon))

    def compute_noise_variance(self, size: int, parties: int, honest: int) -> float:
        """Return the variance of the noise on an element of the sum; see :class:`~hansa.core.privacy.events.Mechanism`."""
        scale = 2 * math.sqrt(size) / self.epsilon
        return parties * 2 * scale**2

    def randomized(self, values: Array, bound: float, key: bytes) -> Array:
        """Return an unbiased, locally differentially private estimate of the values."""
        # L1 sensitivity: |x|_1 <= sqrt(d) |x|_2, and two updates differ by up to twice the clip norm.
        scale = 2 * bound * math.sqrt(values.size) / self.epsilon
        return add_laplace_noise(values, scale, key)


def local_laplace(epsilon: float) -> ClientStage[Bounded, Randomized]:
    """Add Laplace noise to each client's update before it is sent (local differential privacy).

    The noise per coordinate grows with the square root of the dimension, so this suits low-dimensional vectors. For a
    model, use :func:`priv_unit`.

    *Guarantees*: each contribution is (epsilon, 0)-DP for the client's data against every other party. It carries no
    example count and no loss.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.local_laplace(2.0) | hs.mean()

    Args:
        epsilon: the privacy loss per contribution, at most 100.

    Raises:
        ConfigError: ``epsilon`` is out of range.
    """
    return LocalLaplace(epsilon)
