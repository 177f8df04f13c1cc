"""Distributed differential privacy: the Skellam and discrete Gaussian mechanisms under secure aggregation.

Each client adds a share of the noise, so the sum carries the full noise before anyone sees it. With clip norm C, noise
multiplier z and at least h honest clients in the sum, a client

1. scales its clipped update by s / C, where s is the number of quantization levels per clip norm;
2. rounds it stochastically, resampling until the L2 norm is at most a public bound L (conditional rounding);
3. adds integer noise of variance (z L)^2 / h to each coordinate.

Sources: Agarwal, Kairouz and Liu, "The Skellam Mechanism for Differentially Private Federated Learning", NeurIPS 2021;
Kairouz, Liu and Steinke, "The Distributed Discrete Gaussian Mechanism for Federated Learning with Secure Aggregation",
ICML 2021 (conditional rounding). Unlike in the papers, this stage applies no random rotation before rounding.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import count
from typing import ClassVar, Final, final

import numpy as np
import numpy.typing as npt

from hansa.aggregation.dp.gaussian import check_multiplier, require_bounded
from hansa.aggregation.secure.fixed_point import bound_rounded_norm
from hansa.core.capabilities import StageFacts
from hansa.core.pipeline import Codec, Expected, StageContext
from hansa.core.privacy import events
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Bounded, Discretized
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import ConfigError, NonFinite
from hansa.privacy import discrete_sampling

THREAT_MODEL: Final = ThreatModel(
    "The server is not trusted with the noise, but the other clients are: they must be real, and no more may collude"
    " than secure aggregation tolerates. Against a hub that invents clients, only a client's own noise share is left.",
    extends="hansa.aggregation.dp.gaussian",
)

_MIN_LEVELS: Final = 4096
"""The minimum number of quantization levels between 0 and the larger of the clip norm and the noise's std."""
_LEVELS_PER_SQRT_DIM: Final = 4.0
"""The minimum number of levels per clip norm, divided by sqrt(size); rounding then adds under 1% to the sensitivity."""
_MAX_STD: Final = 2.0**17
"""The maximum std of one client's noise: the sampler's table has 3 million rows, and all shares fit in a 32-bit sum."""


@dataclass(frozen=True)
class DistributedNoise(Codec[Bounded, Discretized]):
    """Base class of the distributed DP mechanisms, in which each client adds a share of the noise.

    Args:
        noise_multiplier: the standard deviation of the noise on the sum, divided by the clip norm.
    """

    noise_multiplier: float

    ordering_hint: ClassVar[str] = "noise is calibrated to the clip norm, so clip first"
    effect: ClassVar[str] = (
        "distributed DP: each client adds a share of noise of {noise_multiplier:g} times the clip norm, so the sum"
        " carries the full noise before it is unmasked"
    )
    called: ClassVar[str]

    def __post_init__(self) -> None:
        check_multiplier(self.called, self.noise_multiplier)

    def facts(self) -> StageFacts:
        return replace(super().facts(), compute_noise_variance=self.compute_noise_variance)

    @abstractmethod
    def share(self, key: bytes, size: int, variance: float) -> npt.NDArray[np.int64]:
        """Sample one client's share of the noise, with the given variance per coordinate.

        Raises:
            ConfigError: the variance is too small for the sum of the shares to have a known distribution.
        """

    def bound_after(self, before: float | None) -> float | None:
        """Return the L2 bound on the output, given that on the input."""
        return before

    def compute_noise_variance(self, size: int, parties: int, honest: int) -> float:
        """Return the variance of the noise on an element of the sum; see :class:`~hansa.core.privacy.events.Mechanism`."""
        # Every party adds a share that is sized for the honest ones alone. Rounding adds under 2 % to the variance.
        return parties / honest * self.noise_multiplier**2

    def on_client(self, value: Bounded, context: StageContext, state: StageState) -> tuple[Discretized, StageState]:
        require_bounded(self.called, context.occasion)
        delta = value.update.delta.array
        secret = context.draws.secret
        if not np.isfinite(delta).all():
            raise NonFinite("the update contains NaN or infinity", remedy="lower the learning rate or check the data")

        levels = self._count_levels(delta.size)
        scaled = delta.astype(np.float64) * (levels / value.bound)
        codes, sensitivity = round_conditionally(scaled, levels, subkey(secret, "rounding"))

        # The shares of the honest clients alone must add up to the full variance.
        std = self.noise_multiplier * sensitivity / math.sqrt(context.honest)
        if std > _MAX_STD:
            raise ConfigError(
                f"{self.called}: noise_multiplier = {self.noise_multiplier:g} makes each client's noise share too large"
                " for a 32-bit sum; lower it"
            )

        codes += self.share(subkey(secret, "noise"), delta.size, std**2)
        return Discretized(Tensor(codes.astype(np.int32))), state

    def decode(self, parts: Mapping[str, Tensor], expected: Expected) -> Tensor:
        return Tensor(parts["sum"].array / np.float64(self._count_levels(expected.size)))

    def _count_levels(self, size: int) -> float:
        """Return the quantization levels per clip norm in dimension ``size``; all parties compute the same value."""
        return max(float(self._min_levels), math.ceil(_LEVELS_PER_SQRT_DIM * math.sqrt(size)))

    @property
    def _min_levels(self) -> int:
        """The levels per clip norm in any dimension. Noise above the clip norm needs proportionally fewer."""
        return math.ceil(_MIN_LEVELS / max(self.noise_multiplier, 1.0))


@final
@dataclass(frozen=True)
class Skellam(DistributedNoise):
    """Distributed DP by the Skellam mechanism. See :func:`skellam`."""

    rdp_only: bool = field(default=False, kw_only=True)

    called: ClassVar[str] = "skellam"

    def guarantee(self) -> events.SkellamEvent:
        """Return the privacy event of one release, before amplification by sampling."""
        return events.SkellamEvent(self.noise_multiplier, self._min_levels, rdp_only=self.rdp_only)

    def share(self, key: bytes, size: int, variance: float) -> npt.NDArray[np.int64]:
        return discrete_sampling.skellam(key, size, variance)


@final
@dataclass(frozen=True)
class DiscreteGaussian(DistributedNoise):
    """Distributed DP by the discrete Gaussian mechanism. See :func:`discrete_gaussian`."""

    called: ClassVar[str] = "discrete_gaussian"

    def guarantee(self) -> events.DiscreteGaussianEvent:
        """Return the privacy event of one release, before amplification by sampling."""
        return events.DiscreteGaussianEvent(self.noise_multiplier, self._min_levels)

    def share(self, key: bytes, size: int, variance: float) -> npt.NDArray[np.int64]:
        if variance < discrete_sampling.MIN_SUMMABLE_VARIANCE:
            raise ConfigError(
                f"discrete_gaussian: noise_multiplier = {self.noise_multiplier:g} makes each client's noise share"
                " too small; use 'skellam'"
            )
        return discrete_sampling.discrete_gaussian(key, size, variance)


def skellam(noise_multiplier: float, *, rdp_only: bool = False) -> Codec[Bounded, Discretized]:
    """Apply the distributed Skellam mechanism: each client adds a share of the noise, under secure aggregation.

    *Guarantees*: the unmasked sum satisfies client-level DP with the event ``Skellam(noise_multiplier)``, against the
    server and all other clients, up to the collusion threshold of secure aggregation. The shares are calibrated to the
    smallest sum that the plan allows, so with more survivors the sum has more noise than necessary. Set ``quorum`` close
    to the expected fraction of survivors.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.skellam(1.1) | hs.secure_sum()

    Args:
        noise_multiplier: the standard deviation of the noise on the sum, divided by the clip norm.
        rdp_only: compute epsilon from the published RDP bound (Agarwal et al., NeurIPS 2021) instead of Hansa's own
            reduction to the Gaussian mechanism. The noise is the same, and epsilon is larger.

    Raises:
        ConfigError: ``noise_multiplier`` is not positive and finite.
    """
    return Skellam(noise_multiplier, rdp_only=rdp_only)


def discrete_gaussian(noise_multiplier: float) -> Codec[Bounded, Discretized]:
    """Apply the distributed discrete Gaussian mechanism, an alternative to :func:`skellam`.

    *Guarantees*: those of :func:`skellam`, with the event ``DiscreteGaussian(noise_multiplier)``. The noise has lighter
    tails than Skellam noise. A sum of discrete Gaussians is only approximately a discrete Gaussian, so each share needs
    a standard deviation of at least three quantization levels.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.discrete_gaussian(1.1) | hs.secure_sum()

    Args:
        noise_multiplier: the standard deviation of the noise on the sum, divided by the clip norm.

    Raises:
        ConfigError: ``noise_multiplier`` is not positive and finite.
    """
    return DiscreteGaussian(noise_multiplier)


def round_conditionally(values: Array, norm: float, seed: bytes) -> tuple[Array, float]:
    """Round ``values`` stochastically until the norm bound holds; return the integers and that data-independent bound.

    Args:
        values: a vector with L2 norm at most ``norm``, shape (size,).
        norm: the L2 bound before rounding.
        seed: a secret 32-byte seed, used for this vector only.
    """
    size = values.size
    max_norm = bound_rounded_norm(norm, size, 1.0)
    for attempt in count():
        uniforms = np.frombuffer(keystream(subkey(seed, "attempt", attempt), 4 * size), "<u4") * 2.0**-32
        rounded = np.floor(values + uniforms)
        if float(rounded @ rounded) <= max_norm**2:
            return rounded.astype(np.int64), max_norm

    raise AssertionError  # unreachable: each attempt succeeds with probability at least 0.39
