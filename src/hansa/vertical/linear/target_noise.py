"""Gaussian noise on the training targets, against lattice attacks on a host's exact gradients or weights.

A host's first gradient is X^T y up to known terms. For discrete targets that is a subset sum, and each feature gives
some 15 bits about them; lattice reduction solves it unless the rows far outnumber the features [1, 2]. The guest
therefore trains on y + e, with e ~ N(0, sigma^2). By the capacity of the Gaussian channel, d linear equations in y + e
carry at most

    d / 2 * log2(1 + Var(y) / sigma^2)

bits about independent targets, and sigma is the smallest for which this is half of their entropy, n H(y) / 2. It falls
exponentially in n / d: for balanced binary labels it is 0.09 at 5 rows per feature, 5e-4 at 20 and 5e-7 at 40. The
noise is the same in every epoch, so it cannot be averaged away.

The exponential loss weights the rows differently in every epoch, so T epochs give d T equations, from which least
squares recovers fixed noise along with the targets. Its noise is therefore drawn afresh in each epoch, and calibrated
for d T equations. That calibration is a heuristic, because a row's weight depends on its target too.

This keeps a host without other knowledge of the targets from solving these equations for all of them. It is not
differential privacy: a single target may still leak, and features that predict the targets leave less entropy to hide.

References:
    [1] Lagarias and Odlyzko, "Solving low-density subset sum problems", Journal of the ACM 32(1), 1985.
    [2] Coster, Joux, LaMacchia, Odlyzko, Schnorr and Stern, "Improved low-density subset sum algorithms",
        Computational Complexity 2, 1992.
"""

from __future__ import annotations

import math

import numpy as np

from hansa.core.party import Party
from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import subkey
from hansa.privacy.secure_sampling import normal
from hansa.vertical.engine.aligned_labels import derive_noise_key


def calibrate_noise(targets: Array, rows: int, features: int) -> Array:
    """Return sigma for each target column.

    >>> [float(f"{calibrate_noise(np.arange(400) % 2, 400, features):.0e}") for features in (80, 20, 10)]
    [0.09, 0.0005, 5e-07]

    Args:
        targets: the encoded targets, shape (n,), or one-hot of shape (n, classes).
        rows: the number of rows behind one gradient or weight.
        features: the number of features of all hosts together, since they may collude.
    """
    _, counts = np.unique(targets, axis=0, return_counts=True)
    frequencies = counts / len(targets)
    entropy = float(-frequencies @ np.log2(frequencies))
    equations = features * targets[0].size

    # Var(y) / sigma^2 = 2^(n H / d) - 1, in a form that cannot overflow.
    exponent = math.log(2) * rows * entropy / equations if equations else math.inf
    ratio = math.exp(-exponent) / -math.expm1(-exponent) if exponent else 0.0
    sigma: Array = targets.std(axis=0) * math.sqrt(ratio)
    return sigma


async def draw_target_noise(me: Party, targets: Array, rows: int, features: int, *, epoch: int = 0) -> Array:
    """Return the guest's noise, of the shape of ``targets``; see :func:`calibrate_noise` for the arguments.

    Every attempt at a run that trains on the same rows gets the same noise for the same ``epoch``.
    """
    label = f"target noise/{epoch}" if epoch else "target noise"
    key = subkey(await derive_noise_key(me, targets), label)
    noise: Array = normal(key, targets.size).reshape(targets.shape) * calibrate_noise(targets, rows, features)

    # Hosts' features are centered, so a mean would hide nothing and only shift the intercept.
    centered: Array = noise - noise.mean(axis=0)
    return centered


def measure_noise(targets: Array, noise: Array) -> float:
    """Return the noise's standard deviation relative to the targets'."""
    return float(noise.std() / (targets.std() or 1.0))
