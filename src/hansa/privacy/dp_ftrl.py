"""DP-FTRL: noise that is correlated across rounds, so that most of it cancels in the prefix sums.

The models are the prefix sums ``A x`` of the per-round aggregates ``x``. For a factorization ``A = B C``, the matrix
mechanism privatizes ``C x`` with i.i.d. Gaussian noise ``z``, which amounts to releasing ``x + inverse(C) z``. Every
``C`` here is non-negative with a unit diagonal. Sensitivities assume a minimum separation between a party's rounds.

References:
    Kairouz, McMahan, Song, Thakkar, Thakurta and Xu, "Practical and Private (Deep) Learning without Sampling or
    Shuffling", ICML 2021 (tree aggregation with restarts).
    Honaker, "Efficient Use of Differentially Private Binary Trees", TPDP 2015 (variance reduction).
    Denisov, McMahan, Rush, Smith and Thakurta, "Improved Differential Privacy for SGD via Optimal Private Linear
    Operators on Adaptive Streams", NeurIPS 2022 (adaptive streams).
    Choquette-Choo et al., "(Amplified) Banded Matrix Factorization", NeurIPS 2023.
    Kalinin and Lampert, "Banded Square Root Matrix Factorization for Differentially Private Model Training",
    NeurIPS 2024 (band coefficients and sensitivity).
    Dvijotham, McMahan, Pillutla, Steinke and Thakurta, "Efficient and Near-Optimal Noise Generation for Streaming
    Differential Privacy", FOCS 2024 (BLTs).
    McMahan, Xu and Zhang, "A Hassle-free Algorithm for Private Learning in Practice: Don't Use Tree Aggregation, Use
    BLTs", 2024.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.core.privacy.events import Correlation, Floats
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class Tree(Correlation):
    """Tree aggregation: noise on the nodes of binary trees whose leaves are the rounds.

    A prefix sum carries the noise of O(log ``restart``) nodes per tree.

    Args:
        restart: the number of rounds per tree.
    """

    restart: int

    def __post_init__(self) -> None:
        _require_positive("tree", "restart", self.restart)

    def __str__(self) -> str:
        return f"trees of {self.restart} rounds"

    def sensitivity(self, rounds: int, separation: int) -> float:
        full_trees, last_leaves = divmod(rounds, self.restart)
        trees = [self.restart] * full_trees + [last_leaves]

        # A party touches at most one tree per participation, and in the worst case the most sensitive ones.
        participations = math.ceil(rounds / separation)
        squares = sorted((_bound_squared_sensitivity(leaves, separation) for leaves in trees), reverse=True)
        return math.sqrt(sum(squares[:participations]))

    def step(
        self, fresh: Iterator[Floats], round: int, state: Mapping[str, Floats]
    ) -> tuple[Floats, dict[str, Floats]]:
        # The state is a binary counter: the noise of each maximal complete subtree, keyed by its height.
        heights = {} if (round - 1) % self.restart == 0 else dict(state)
        previous = list(heights.values())

        noise = next(fresh)
        height = 0
        variance = 1.0
        while str(height) in heights:
            children = heights.pop(str(height)) + noise
            # Honaker's estimator: combine the node with the sum of its children by inverse-variance weighting.
            weight = 2 * variance / (2 * variance + 1)
            noise = weight * next(fresh) + (1 - weight) * children
            height += 1
            variance = weight

        heights[str(height)] = noise

        # The round's noise is the change in the noise of the prefix sum.
        return sum(heights.values()) - sum(previous, np.zeros_like(noise)), heights


def _bound_squared_sensitivity(leaves: int, separation: int) -> int:
    """Bound one tree's squared sensitivity: the sum over complete subtrees of (the party's leaves in it)^2."""
    participations = math.ceil(leaves / separation)
    size = 1
    squared_sensitivity = 0
    while size <= leaves:
        # At each height, the worst case fills as many subtrees as it can.
        per_subtree = math.ceil(size / separation)
        in_complete_subtrees = min(participations, leaves // size * per_subtree)
        full, rest = divmod(in_complete_subtrees, per_subtree)
        squared_sensitivity += full * per_subtree**2 + rest**2
        size *= 2

    return squared_sensitivity


class Toeplitz(Correlation):
    """A lower-triangular Toeplitz matrix ``C`` with non-increasing coefficients."""

    @abstractmethod
    def weights(self, rounds: int) -> Floats:
        """Return the first column of ``C``, shape (rounds,)."""

    def sensitivity(self, rounds: int, separation: int) -> float:
        # The worst case participates in round 1 and then as often as allowed; its columns of C add up.
        padded = np.zeros(math.ceil(rounds / separation) * separation)
        padded[:rounds] = self.weights(rounds)
        columns: Floats = padded.reshape(-1, separation).cumsum(axis=0).ravel()[:rounds]
        return math.sqrt(float(columns @ columns))


@final
@dataclass(frozen=True)
class Banded(Toeplitz):
    """The banded square root (BSR) of the prefix-sum matrix.

    Args:
        bands: the number of non-zero diagonals.
    """

    bands: int

    def __post_init__(self) -> None:
        _require_positive("banded", "bands", self.bands)

    def __str__(self) -> str:
        return f"{self.bands} bands"

    def weights(self, rounds: int) -> Floats:
        steps = np.arange(1, min(self.bands, rounds))
        coefficients = np.zeros(rounds)
        coefficients[: steps.size + 1] = np.cumprod(np.append(1.0, (2 * steps - 1) / (2 * steps)))
        return coefficients

    def step(
        self, fresh: Iterator[Floats], round: int, state: Mapping[str, Floats]
    ) -> tuple[Floats, dict[str, Floats]]:
        # This solves C n = z for the round's noise n. The state holds the noise of the latest rounds, newest first.
        noise = next(fresh)
        past = state.get("past", np.zeros((0, noise.size)))
        noise -= self.weights(self.bands)[1 : len(past) + 1] @ past
        return noise, {"past": np.vstack([noise, past])[: self.bands - 1]}


@final
@dataclass(frozen=True)
class BLT(Toeplitz):
    """A buffered linear Toeplitz (BLT) matrix: four geometric series that approximate the prefix-sum matrix's square root.

    The state is four model-sized buffers, however many rounds are correlated. The parameters are in closed form. If
    ``min_separation`` equals the run's minimum separation, the prefix-sum error is within 7 % of a BLT optimized for the run.

    Args:
        min_separation: the number of rounds over which noise cancels; ideally the minimum separation.
    """

    min_separation: int

    def __post_init__(self) -> None:
        _require_positive("blt", "min_separation", self.min_separation)

    def __str__(self) -> str:
        return f"a BLT matrix over {self.min_separation} rounds"

    def weights(self, rounds: int) -> Floats:
        decays, scales = self._buffer_parameters()
        coefficients = np.ones(rounds)
        coefficients[1:] = scales @ decays[:, None] ** np.arange(rounds - 1)
        return coefficients

    def step(
        self, fresh: Iterator[Floats], round: int, state: Mapping[str, Floats]
    ) -> tuple[Floats, dict[str, Floats]]:
        # This solves C n = z for the round's noise n. Each buffer is a geometrically decaying sum of the earlier noise.
        decays, scales = self._buffer_parameters()
        noise = next(fresh)
        buffers = state.get("sums", np.zeros((_BUFFERS, noise.size)))
        noise -= scales @ buffers
        return noise, {"sums": decays[:, None] * buffers + noise}

    def _buffer_parameters(self) -> tuple[Floats, Floats]:
        """Return the decay and the output scale of each buffer.

        The coefficients of the square root are the moments of the arcsine distribution. Each buffer takes the
        probability mass around its decay.
        """
        logits = np.linspace(math.log(self.min_separation) + _MAX_LOGIT_OFFSET, 0.0, _BUFFERS)
        decays = 1 / (1 + np.exp(-logits))
        edges = 1 / (1 + np.exp(-(logits[1:] + logits[:-1]) / 2))
        cdf = np.concatenate([[1.0], 2 / math.pi * np.arcsin(np.sqrt(edges)), [0.0]])
        return decays, -np.diff(cdf) * decays


_BUFFERS: Final = 4
_MAX_LOGIT_OFFSET: Final = 0.5
"""The logit of the largest decay, minus log(min_separation)."""


def _require_positive(name: str, setting: str, value: int) -> None:
    if value < 1:
        raise ConfigError(f"{name}: {setting} must be at least 1, not {value}")
