"""Adaptive clipping: the clip norm tracks a quantile of the clients' update norms.

Each client reports the bit b_i = [|delta_i| <= C]. With target quantile gamma and learning rate eta, the server sets

    C <- C * exp(-eta * (mean_i b_i - gamma))

Source: Andrew, Thakkar, McMahan and Ramaswamy, "Differentially Private Learning with Adaptive Clipping", NeurIPS 2021.

The paper splits a total noise multiplier z between the updates (z_delta) and the count of unclipped updates (standard
deviation sigma_b), with z = (z_delta^-2 + (2 sigma_b)^-2)^(-1/2). Here each client instead appends +-0.1 C to its update
as one more coordinate, and all coordinates receive the same noise. This implies the split for every downstream DP
mechanism and secure aggregation protocol.

Tracking changes C by at most a tenth per round, so a short run needs a good start. With ``estimation_rounds``, C is first
estimated from a histogram of the norms (:mod:`~hansa.aggregation.norm_histogram`). If a share s of a round is spent on it,
and M is ``max_norm``, each client sends

    M * (sqrt(1 - s) * delta_i / |delta_i|,  sqrt(s) * vote_i)

This has the norm M, so the round's noise covers it as it would a clipped update, and its epsilon is the same. The server
reads C from the noisy votes, and only then moves the model, by C / M times the first part. A round that does not complete
the estimate leaves the model as it is.

A client can also zero an update whose norm far exceeds C, like TensorFlow Federated's adaptive zeroing. This guards
against faulty devices and honest errors, and also works under secure aggregation.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation import norm_histogram
from hansa.aggregation.clipping import MIN_CLIP_NORM, clip_update
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, StageFacts, UpdateHandling
from hansa.core.pipeline import Adaptive, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Bounded, Update
from hansa.errors import ConfigError, MessageError

THREAT_MODEL: Final = ThreatModel(
    "The server may announce any clip norm, but client-side noise scales with it. What the announced clip norms reveal"
    " about a client is bounded by the epsilon of the downstream DP mechanism; without one, it is unbounded.",
    extends="hansa.aggregation.clipping",
)

INDICATOR_SCALE: Final = 0.1
"""The magnitude of the appended indicator, relative to the clip norm. It adds 0.5% to the noise on the updates, and
gives the count a standard deviation of 5 times the noise multiplier.
"""
_BOUND: Final = "bound"
_REMAINING: Final = "remaining"
"""The key of the part of ``estimation_rounds`` that is still to come. It is absent once the estimate is complete."""
_HISTOGRAM: Final = "histogram"
"""The key of the noisy votes of the earlier rounds of the estimate."""


@final
@dataclass(frozen=True)
class AdaptiveClip(Adaptive[Update, Bounded]):
    """Clips each update to an L2 norm that tracks a quantile of the update norms. See :func:`adaptive_clip`."""

    quantile: float = 0.5
    initial_bound: float = 0.1
    learning_rate: float = 0.2
    zero_above: float | None = None
    max_norm: float | None = field(default=None, kw_only=True)
    estimation_rounds: float = field(default=0.0, kw_only=True)

    ordering_hint: ClassVar[str] = (
        "adaptive_clip bounds one client's influence, so it belongs before the updates are combined or noised"
    )
    effect: ClassVar[str] = (
        "clips each update's trainable parameters to an L2 norm that the server announces; it tracks the {quantile:g}"
        " quantile of the update norms, for which each client reports whether it was clipped{estimation}"
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 < self.quantile < 1:
            raise ConfigError(f"adaptive_clip: quantile must lie between 0 and 1, not {self.quantile}")
        if not MIN_CLIP_NORM <= self.initial_bound < math.inf:
            raise ConfigError(
                f"adaptive_clip: initial_bound must be at least {MIN_CLIP_NORM:g}, not {self.initial_bound}"
            )
        if not 0 < self.learning_rate < math.inf:
            raise ConfigError(f"adaptive_clip: learning_rate must be a positive number, not {self.learning_rate}")
        if self.zero_above is not None and not 1 <= self.zero_above < math.inf:
            raise ConfigError(f"adaptive_clip: zero_above must be at least 1, not {self.zero_above}")
        if self.max_norm is not None and not MIN_CLIP_NORM <= self.max_norm < math.inf:
            raise ConfigError(f"adaptive_clip: max_norm must be at least {MIN_CLIP_NORM:g}, not {self.max_norm}")
        if not 0 <= self.estimation_rounds < math.inf:
            raise ConfigError(f"adaptive_clip: estimation_rounds must be at least 0, not {self.estimation_rounds}")
        if self.estimation_rounds and self.max_norm is None:
            raise ConfigError("adaptive_clip: estimation_rounds needs max_norm, below which it searches")
        if self.estimation_rounds and self.initial_bound != AdaptiveClip.initial_bound:
            raise ConfigError("adaptive_clip: estimation_rounds replaces initial_bound; remove one of them")

    @property
    def n_scalars(self) -> int:
        return norm_histogram.BINS if self.estimation_rounds else 1

    def requirements(self) -> Requirements:
        if not self.estimation_rounds % 1:
            return super().requirements()
        reason = "lets the server scale an update, unless estimation_rounds is a whole number"
        return Requirements(update_handling=UpdateHandling("unknown", reason=reason))

    def facts(self) -> StageFacts:
        return replace(
            super().facts(),
            estimation_rounds=self.estimation_rounds,
            describe_estimation=self.describe_estimation,
            note_estimate=self.note_estimate,
        )

    def describe_estimation(self) -> str:
        """Return the end of :attr:`effect`."""
        if not self.estimation_rounds:
            return ""
        return (
            f". The first norm, at most {self.max_norm:g}, is estimated from a histogram of the clients' norms, which is"
            " summed and noised with their updates"
        )

    def note_estimate(self, told: StageState, state: StageState) -> dict[str, str]:
        """Return a note for the round with the settings ``told`` and the next ``state``, if it completed the estimate."""
        if _REMAINING not in told or _BOUND not in state or _REMAINING in state:
            return {}

        clip_norm = self._read_clip_norm(state)
        if clip_norm != self.max_norm:
            return {"clip norm": f"estimated as {clip_norm:.2g}"}
        return {
            "clip norm": f"limited to {clip_norm:g}, because more noise would harm parameters of order 1. The updates are"
            " longer, so if the model needs far larger parameters, standardize the features or set clip"
        }

    def get_broadcast_settings(self, state: StageState) -> StageState:
        """Return the state that the server broadcasts this round."""
        if state:
            return state

        settings = {_BOUND: Tensor(np.array([self._read_clip_norm(state)]))}
        if self.estimation_rounds:
            settings[_REMAINING] = Tensor(np.array([self.estimation_rounds]))
        return settings

    def bound_told(self, told: StageState) -> float:
        """Return the L2 bound on an update with its indicator, given the settings that the server has broadcast."""
        return self._read_clip_norm(told) * math.hypot(1.0, INDICATOR_SCALE)

    def on_client(self, value: Update, context: StageContext, state: StageState) -> tuple[Bounded, StageState]:
        bound = self._read_clip_norm(context.told)
        layout = context.occasion.params.layout
        n_statistics = layout.size - layout.trained
        n_trainable = value.delta.shape[0] - n_statistics
        norm = value.delta.norm(n_trainable)

        # A NaN norm fails both comparisons, so such an update counts as clipped and as too large.
        sign = 1 if norm <= bound else -1
        is_zeroed = self.zero_above is not None and not norm <= self.zero_above * bound
        if is_zeroed:
            delta = np.zeros_like(value.delta.array)
        else:
            delta = clip_update(value, bound, n_statistics).update.delta.array

        share = min(self._read_remaining(context.told), 1.0)
        if share:
            scalars = bound * math.sqrt(share) * norm_histogram.encode_norm(0.0 if is_zeroed else norm, bound)
            delta = _set_norm(delta, n_trainable, bound * math.sqrt(1 - share))
        else:
            scalars = np.zeros(self.n_scalars)
            scalars[0] = INDICATOR_SCALE * bound * sign

        # The scalars follow the trainable parameters, because the running statistics must stay last.
        extended = np.insert(delta, n_trainable, scalars.astype(delta.dtype))
        update = Update(Tensor(extended), value.weight, value.scalars)
        return Bounded(update, self.bound_told(context.told)), state

    def conclude(self, means: Array, told: StageState) -> tuple[float, StageState]:
        remaining = self._read_remaining(told)
        if not remaining:
            return super().conclude(means, told)

        # All rounds have the same noise, so each counts in proportion to the height of its votes.
        max_norm = self._read_clip_norm(told)
        histogram = math.sqrt(min(remaining, 1.0)) * means
        if _HISTOGRAM in told:
            histogram += told[_HISTOGRAM].array
        if remaining > 1:
            return 0.0, {**told, _REMAINING: Tensor(np.array([remaining - 1])), _HISTOGRAM: Tensor(histogram)}

        clip_norm = max(norm_histogram.estimate_norm(histogram, max_norm), MIN_CLIP_NORM)
        return clip_norm / max_norm, {_BOUND: Tensor(np.array([clip_norm]))}

    def learn(self, mean: float, told: StageState) -> StageState:
        """Return the aggregator's state for the next round, given the ``mean`` of the clients' indicators."""
        bound = self._read_clip_norm(told)
        estimate = 0.5 + mean / (2 * INDICATOR_SCALE * bound)

        # Noise can push the estimate outside [0, 1], which would move the clip norm too far in one round.
        unclipped_fraction = min(max(estimate, 0.0), 1.0)
        next_bound = bound * math.exp(-self.learning_rate * (unclipped_fraction - self.quantile))
        next_bound = min(max(next_bound, MIN_CLIP_NORM), self.max_norm or math.inf)
        return {_BOUND: Tensor(np.array([next_bound]))}

    def _read_remaining(self, told: StageState) -> float:
        """Return the rounds of the estimate that remain, including this one.

        Raises:
            MessageError: ``told`` has an invalid number of them.
        """
        if not told:
            return self.estimation_rounds
        if _REMAINING not in told:
            return 0.0

        announced = told[_REMAINING]
        is_number = announced.shape == (1,) and announced.dtype == np.float64
        if not is_number or not 0 < announced.array[0] <= self.estimation_rounds:
            raise MessageError("adaptive_clip: the server announced no valid number of estimation rounds")
        return float(announced.array[0])

    def _read_clip_norm(self, state: StageState) -> float:
        """Return the announced clip norm, which applies to the trainable parameters without the appended indicator.

        Raises:
            MessageError: ``state`` has no valid clip norm.
        """
        max_norm = self.max_norm or math.inf
        if not state:
            return max_norm if self.estimation_rounds else min(self.initial_bound, max_norm)

        announced = state.get(_BOUND)
        if announced is None or announced.shape != (1,) or announced.dtype != np.float64:
            raise MessageError("adaptive_clip: the server announced no valid clip norm")

        bound = float(announced.array[0])
        if not MIN_CLIP_NORM <= bound < math.inf or bound > max_norm:
            raise MessageError(f"adaptive_clip: the server announced an invalid clip norm: {bound}")
        return bound


def _set_norm(delta: Array, n_trainable: int, norm: float) -> Array:
    """Return a copy of ``delta`` whose trainable elements have the L2 norm ``norm``, unless they are all zero."""
    scaled = delta.astype(np.float64)
    current = float(np.linalg.norm(scaled[:n_trainable]))
    if current > MIN_CLIP_NORM:
        scaled[:n_trainable] *= norm / current
    else:  # the sum of the squares may have underflowed
        scaled[:n_trainable] = 0
    return scaled.astype(delta.dtype)


def adaptive_clip(
    quantile: float = 0.5,
    *,
    initial_bound: float = 0.1,
    learning_rate: float = 0.2,
    zero_above: float | None = None,
    max_norm: float | None = None,
    estimation_rounds: float = 0.0,
) -> Adaptive[Update, Bounded]:
    """Clip each client's update to an L2 norm that tracks a quantile of the update norms (Andrew et al., NeurIPS 2021).

    *Guarantees*: in each round, the norm of every client's trainable parameters is at most the clip norm that the server
    announced. A downstream DP mechanism covers both the updates and the count that determines the next clip norm, as one
    privacy event with its own noise multiplier.

    >>> import hansa as hs
    >>> pipeline = hs.adaptive_clip() | hs.mean("uniform") | hs.gaussian(1.1)

    Args:
        quantile: the target fraction of unclipped updates.
        initial_bound: the first round's clip norm. Too small a value costs a few rounds; too large a value adds noise.
        learning_rate: the geometric step size, which bounds the change in log(clip norm) per round.
        zero_above: zero an update that is not finite or whose norm exceeds this multiple of the clip norm; None
            disables zeroing. With it, start at a typical norm: too small a clip norm zeroes all updates until it grows.
        max_norm: the largest clip norm, which the clients enforce; None for no limit.
        estimation_rounds: the rounds that are spent on an estimate of the first clip norm, in place of ``initial_bound``.
            With a fraction, such as 0.2, the rest of the last one trains. A privacy budget sets this and ``max_norm``.

    Raises:
        ConfigError: a setting is out of range.
    """
    return AdaptiveClip(
        quantile, initial_bound, learning_rate, zero_above, max_norm=max_norm, estimation_rounds=estimation_rounds
    )
