"""Adaptive clipping: the clip norm tracks a quantile of the clients' update norms.

Each client reports the bit b_i = [|delta_i| <= C]. With target quantile gamma and learning rate eta, the server sets

    C <- C * exp(-eta * (mean_i b_i - gamma))

Source: Andrew, Thakkar, McMahan and Ramaswamy, "Differentially Private Learning with Adaptive Clipping", NeurIPS 2021.

The paper splits a total noise multiplier z between the updates (z_delta) and the count of unclipped updates (standard
deviation sigma_b), with z = (z_delta^-2 + (2 sigma_b)^-2)^(-1/2). Here each client instead appends +-0.1 C to its update
as one more coordinate, and all coordinates receive the same noise. This implies the split for every downstream DP
mechanism and secure aggregation protocol.

A client can also zero an update whose norm far exceeds C, like TensorFlow Federated's adaptive zeroing. This guards
against faulty devices and honest errors, and also works under secure aggregation.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.clipping import MIN_CLIP_NORM, clip_update
from hansa.config.settings import coerce_fields
from hansa.core.pipeline import Adaptive, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Tensor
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


@final
@dataclass(frozen=True)
class AdaptiveClip(Adaptive[Update, Bounded]):
    """Clips each update to an L2 norm that tracks a quantile of the update norms. See :func:`adaptive_clip`."""

    quantile: float = 0.5
    initial_bound: float = 0.1
    learning_rate: float = 0.2
    zero_above: float | None = None

    ordering_hint: ClassVar[str] = (
        "adaptive_clip bounds one client's influence, so it belongs before the updates are combined or noised"
    )
    effect: ClassVar[str] = (
        "clips each update's trainable parameters to an L2 norm that the server announces; it tracks the {quantile:g}"
        " quantile of the update norms, for which each client reports whether it was clipped"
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

    def get_broadcast_settings(self, state: StageState) -> StageState:
        """Return the state that the server broadcasts this round."""
        return state or {_BOUND: Tensor(np.array([self.initial_bound]))}

    def bound_told(self, told: StageState) -> float:
        """Return the L2 bound on an update with its indicator, given the settings that the server has broadcast."""
        return self._read_clip_norm(told) * math.hypot(1.0, INDICATOR_SCALE)

    def on_client(self, value: Update, context: StageContext, state: StageState) -> tuple[Bounded, StageState]:
        bound = self._read_clip_norm(context.told)
        layout = context.occasion.params.layout
        n_statistics = layout.size - layout.trained
        norm = value.delta.norm(value.delta.shape[0] - n_statistics)

        # A NaN norm fails both comparisons, so such an update counts as clipped and as too large.
        sign = 1 if norm <= bound else -1
        if self.zero_above is not None and not norm <= self.zero_above * bound:
            delta = np.zeros_like(value.delta.array)
        else:
            delta = clip_update(value, bound, n_statistics).update.delta.array

        # The indicator follows the trainable parameters, because the running statistics must stay last.
        indicator = delta.dtype.type(INDICATOR_SCALE * bound * sign)
        extended = np.insert(delta, delta.size - n_statistics, indicator)
        update = Update(Tensor(extended), value.weight, value.scalars)
        return Bounded(update, self.bound_told(context.told)), state

    def learn(self, mean: float, told: StageState) -> StageState:
        """Return the aggregator's state for the next round, given the ``mean`` of the clients' indicators."""
        bound = self._read_clip_norm(told)
        estimate = 0.5 + mean / (2 * INDICATOR_SCALE * bound)

        # Noise can push the estimate outside [0, 1], which would move the clip norm too far in one round.
        unclipped_fraction = min(max(estimate, 0.0), 1.0)
        next_bound = bound * math.exp(-self.learning_rate * (unclipped_fraction - self.quantile))
        return {_BOUND: Tensor(np.array([max(next_bound, MIN_CLIP_NORM)]))}

    def _read_clip_norm(self, state: StageState) -> float:
        """Return the announced clip norm, which applies to the trainable parameters without the appended indicator.

        Raises:
            MessageError: ``state`` has no valid clip norm.
        """
        if not state:
            return self.initial_bound

        announced = state.get(_BOUND)
        if announced is None or announced.shape != (1,) or announced.dtype != np.float64:
            raise MessageError("adaptive_clip: the server announced no valid clip norm")

        bound = float(announced.array[0])
        if not MIN_CLIP_NORM <= bound < math.inf:
            raise MessageError(f"adaptive_clip: the server announced an invalid clip norm: {bound}")
        return bound


def adaptive_clip(
    quantile: float = 0.5,
    *,
    initial_bound: float = 0.1,
    learning_rate: float = 0.2,
    zero_above: float | None = None,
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

    Raises:
        ConfigError: a setting is out of range.
    """
    return AdaptiveClip(quantile, initial_bound, learning_rate, zero_above)
