"""One site's share of the noise on a sum over examples, in integers that a secure sum adds exactly.

One example changes the site's vector x of dimension d by an L2 norm of at most 1, in units of the clip norm. For the noise multiplier z, and with at
least h honest sites in the sum, the site sends

    floor(s x + u) + N_Z(0, sigma^2 / h),    where sigma^2 - 7 sigma = (z L)^2

Here s is the number of levels per clip norm, u is uniform on [0, 1)^d, N_Z is the discrete Gaussian, and L bounds what one example
changes after the rounding. Discrete noise of variance sigma^2 is as good as continuous noise of sigma^2 - 7 sigma. The total is then as private as a Gaussian mechanism with the multiplier z, also if the examples
are Poisson-sampled. ``specs/shared-noise.md`` has the argument.

Source: Kairouz, Liu and Steinke, "The Distributed Discrete Gaussian Mechanism for Federated Learning with Secure
Aggregation", ICML 2021. The paper protects whole clients, and repeats the rounding until a client's norm is bounded. Here the
bound is on the difference between two vectors, which a site cannot check, so it holds only with overwhelming probability.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, final

import numpy as np
import numpy.typing as npt

from hansa.aggregation.secure.fixed_point import bound_rounded_norm
from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.privacy.discrete_sampling import discrete_gaussian

MAX_CODE: Final = 2.0**42
"""A strict bound on the magnitude of a site's integers. The total over 2,000 sites is then exact in float64."""
_ROUNDING_TAIL: Final = 12.0
"""The tail parameter of the bound L, which fails with a probability below 10^-31."""
_LEVELS_PER_SQRT_DIM: Final = 8.0
"""With sqrt(d) times this many levels per clip norm, the rounding adds about 0.2% to the sensitivity."""
_MIN_NOISE_LEVELS: Final = 2.0**14
_MAX_NOISE_LEVELS: Final = 2.0**17
"""The range of z s, which is about the noise's standard deviation in levels. The sampler's table grows with it."""


@final
@dataclass(frozen=True)
class NoiseShare:
    """The public parameters of one noisy sum, from which all sites and the server derive the same encoding.

    >>> share = NoiseShare(multiplier=2.0, size=10_000, honest=8)
    >>> share.levels, round(share.sensitivity), round(math.sqrt(8 * share.variance) / share.levels, 3)
    (8192.0, 8198, 2.002)

    Args:
        multiplier: the noise multiplier z of the Gaussian mechanism whose guarantee the sum has.
        size: the dimension d.
        honest: the number h of sites whose shares must suffice.
        clip_norm: the most by which one example changes a site's vector.
    """

    multiplier: float
    size: int
    honest: int
    clip_norm: float = 1.0

    @property
    def levels(self) -> float:
        """The number s of quantization levels per clip norm."""
        wanted = self.multiplier * _LEVELS_PER_SQRT_DIM * math.sqrt(self.size)
        return min(max(wanted, _MIN_NOISE_LEVELS), _MAX_NOISE_LEVELS) / self.multiplier

    @property
    def sensitivity(self) -> float:
        """The bound L on the L2 norm by which one example changes a site's integers."""
        return bound_rounded_norm(self.levels, self.size, _ROUNDING_TAIL)

    @property
    def variance(self) -> float:
        """The variance of one site's share, in squared levels."""
        gaussian_std = self.multiplier * self.sensitivity
        total_std = 3.5 + math.hypot(3.5, gaussian_std)  # the positive root of sigma^2 - 7 sigma = (z L)^2
        return total_std**2 / self.honest

    def encode(self, vector: Array, key: bytes) -> npt.NDArray[np.int64]:
        """Return a site's rounded vector plus its share of the noise.

        Args:
            vector: the site's exact sum, shape (size,).
            key: 32 secret bytes, used for this vector only.
        """
        # Raising an error for a huge value would reveal it. Clipping each element instead does not increase the sensitivity.
        limit = MAX_CODE / 2
        scaled = np.nan_to_num(vector.astype(np.float64) / self._unit).clip(-limit, limit)

        uniforms = np.frombuffer(keystream(subkey(key, "rounding"), 4 * self.size), "<u4") * 2.0**-32
        codes = np.floor(scaled + uniforms).astype(np.int64)

        codes += discrete_gaussian(subkey(key, "noise"), self.size, self.variance)
        return codes

    def decode(self, total: Array) -> Array:
        """Return the noisy sum of the sites' vectors, given the sum of their integers."""
        decoded: Array = total * self._unit
        return decoded

    def compute_std(self, sites: int) -> float:
        """Return the standard deviation of the noise on an element of the decoded sum over this many sites."""
        return math.sqrt(sites * self.variance) * self._unit

    @property
    def _unit(self) -> float:
        return self.clip_norm / self.levels
