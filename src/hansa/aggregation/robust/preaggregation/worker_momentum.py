"""Worker momentum: each client sends an exponential moving average of its updates x_t.

    m_t = beta m_{t-1} + (1 - beta) x_t,    m_1 = x_1

Source: Karimireddy, He and Jaggi, "Learning from History for Byzantine Robust Optimization", ICML 2021.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.compression.error_feedback import split_update
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, UpdateHandling
from hansa.core.pipeline import ClientStage, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "The stage gives no protection by itself. Each message also depends on the party's earlier updates."
)

_MOMENTUM: Final = "momentum"


@final
@dataclass(frozen=True)
class WorkerMomentum(ClientStage[Update, Update]):
    """Worker momentum: a moving average of a party's updates. See :func:`worker_momentum`."""

    beta: float = 0.9

    called: ClassVar[str] = "worker_momentum"
    ordering_hint: ClassVar[str] = "it averages a party's raw updates over rounds, so it must be the first stage"
    effect: ClassVar[str] = "each party sends an exponential moving average of its updates (beta = {beta:g})"

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 < self.beta < 1:
            raise ConfigError(f"worker_momentum: beta must lie between 0 and 1, not {self.beta}")

    @property
    def is_stateful(self) -> bool:
        """Whether clients keep state between rounds."""
        return True

    def requirements(self) -> Requirements:
        # The client knows the average, but state that follows it reacts too late, and oscillates.
        return Requirements(update_handling=UpdateHandling("unknown", reason="spreads each update over many rounds"))

    def on_client(self, value: Update, context: StageContext, state: StageState) -> tuple[Update, StageState]:
        trainable, statistics = split_update(value, context, {})
        previous = state[_MOMENTUM].array if _MOMENTUM in state else None
        momentum = self.mean(previous, trainable)
        delta = Tensor(np.concatenate([momentum, statistics])).cast(value.delta.dtype)
        return Update(delta, value.weight, value.scalars), {_MOMENTUM: Tensor(momentum)}

    def mean(self, before: Array | None, changed: Array) -> Array:
        """Return the momentum after the update ``changed``.

        The first update initializes it, so that early rounds are not biased towards zero.
        """
        if before is None:
            return changed
        beta = changed.dtype.type(self.beta)
        return beta * before + (1 - beta) * changed

    def apply_momentum(self, previous: Array | None, delta: Array) -> Array:
        """Implement :class:`~hansa.core.pipeline_typing.SupportsMomentum` with :meth:`mean`."""
        return self.mean(previous, delta)


def worker_momentum(beta: float = 0.9) -> ClientStage[Update, Update]:
    """Send an exponential moving average of a party's updates instead of each update.

    A time-coupled attack hides within the variance of honest updates: it shifts the aggregate slightly in the same
    direction every round. Momentum reduces that variance, so a robust rule can detect the shift.

    The momentum of a rarely sampled party is stale. Use the stage when most parties take part in every round.

    Args:
        beta: the momentum coefficient, in (0, 1).

    Raises:
        ConfigError: ``beta`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.worker_momentum(0.9) | hs.nnm(2) | hs.trimmed_mean(2)
    """
    return WorkerMomentum(beta)
