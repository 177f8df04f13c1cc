"""PrivUnit's sampler: a random unit vector that favours a spherical cap around the input direction.

Reference: Bhowmick, Duchi, Freudiger, Kapoor and Rogers, "Protection Against Reconstruction and Its Applications in
Private Federated Learning", 2018.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from hansa.core.privacy.events import Floats
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import MissingExtra
from hansa.privacy.secure_sampling import normal


def sample_direction(direction: Floats, epsilon: float, cap_fraction: float, key: bytes) -> Floats:
    """Sample a unit vector, favouring the cap around ``direction``.

    *Guarantees*: the density is constant on the cap, and lower by a factor of ``exp(epsilon)`` outside it. In floating
    point this is approximate and has no proof: the normal samples of the orthogonal part end at 8.6, a tail that a cap
    reaches if epsilon is above about 30.

    Args:
        direction: a unit vector, shape (size,), with size >= 2.
        epsilon: the log of the ratio of the two densities.
        cap_fraction: the fraction of the sphere that the cap covers, in (0, 1/2].
        key: 32 secret bytes, not used for any other sample.
    """
    coin = _draw_uniform(subkey(key, "cap"))
    side = _draw_uniform(subkey(key, "hemisphere"))
    u = _draw_uniform(subkey(key, "height"))

    # This probability is computed directly, because 1 minus that of the cap would round to 0.
    outside_probability = (1 - cap_fraction) / (1 + cap_fraction * math.expm1(epsilon))
    outside = coin < outside_probability
    opposite = outside and side < 0.5 / (1 - cap_fraction)

    # The fraction of the sphere that is closer to the nearer pole than the sample is.
    if opposite:
        tail = u / 2
    elif outside:
        tail = cap_fraction + u * (0.5 - cap_fraction)
    else:
        tail = u * cap_fraction

    # height / radius * sqrt(size - 1) is Student's t, which gives both to full precision at the poles and the equator.
    slope = -float(_import_special().stdtrit(direction.size - 1, tail)) / math.sqrt(direction.size - 1)
    radius = 1 / math.hypot(1, slope)
    height = (-slope if opposite else slope) * radius
    orthogonal = normal(subkey(key, "across"), direction.size)
    orthogonal -= (orthogonal @ direction) * direction

    return height * direction + radius / float(np.linalg.norm(orthogonal)) * orthogonal


def _draw_uniform(key: bytes) -> float:
    """Draw a uniform float in (0, 1] that has all 53 significant bits down to 2^-203, so that the tails have no gaps."""
    return (int.from_bytes(keystream(key, 32), "little") + 1) / 2**256


def expected_alignment(size: int, epsilon: float, cap_fractions: Floats) -> Floats:
    """Return E[<v, direction>] for a sample v of :func:`sample_direction`, for each cap size.

    Args:
        size: the dimension, at least 2.
        epsilon: as for :func:`sample_direction`.
        cap_fractions: the fractions of the sphere that the caps cover, any shape.
    """
    half_dim = (size - 1) / 2
    # E[<v, direction>; v in cap] for uniform v: the inner product integrated from the cap's rim to its pole.
    log_constant = math.lgamma(half_dim + 0.5) - math.lgamma(half_dim + 1) - math.log(4 * math.pi) / 2
    heights = math.exp(log_constant) * _squared_rim_radius(size, cap_fractions) ** half_dim
    return heights * math.expm1(epsilon) / (1 + cap_fractions * math.expm1(epsilon))


def _squared_rim_radius(size: int, cap_fractions: Floats) -> Floats:
    """Return the squared rim radius of caps that cover the given fractions of the sphere, each at most 1/2."""
    radii: Floats = _import_special().betaincinv((size - 1) / 2, 0.5, 2 * cap_fractions)
    return radii


def _import_special() -> Any:
    try:
        from scipy import special
    except ModuleNotFoundError:
        raise MissingExtra("PrivUnit", "site") from None
    return special
