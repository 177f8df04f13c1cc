"""DP-FTRL: client-level differential privacy by correlated Gaussian noise, without amplification by sampling.

With clip norm C and noise multiplier z, the server adds z C n_t to the sum of round t. The noise n_t is a linear
combination of i.i.d. standard normal vectors from rounds 1 to t, chosen so that most of it cancels in the prefix sums
that make up the model.

Sources: Kairouz, McMahan, Song, Thakkar, Thakurta and Xu, "Practical and Private (Deep) Learning without Sampling or
Shuffling", ICML 2021 (DP-FTRL); Denisov, McMahan, Rush, Smith and Thakurta, "Improved Differential Privacy for SGD via
Optimal Private Linear Operators on Adaptive Streams", NeurIPS 2022 (the noise as a stage before any optimizer).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import count
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.dp.gaussian import check_multiplier, require_bounded
from hansa.core.pipeline import ServerStage, StageContext
from hansa.core.privacy import events
from hansa.core.privacy.events import Correlation
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.core.update import Bounded, Encoded, Mean, Noised
from hansa.crypto.primitives.prg import subkey
from hansa.errors import ConfigError
from hansa.privacy.secure_sampling import add_noise_on_grid, normal

THREAT_MODEL: Final = ThreatModel(
    "Like ``gaussian``, ``dp_ftrl`` trusts the server. The server's saved state contains the noise of"
    " earlier rounds: an attacker with that state and the models can recover the noiseless aggregates.",
    extends="hansa.aggregation.dp.gaussian",
)

_ROUND: Final = "round"


@final
@dataclass(frozen=True)
class DPFTRL(ServerStage[Mean[Bounded] | Mean[Encoded[Bounded]], Noised]):
    """DP-FTRL: Gaussian noise on the aggregates, correlated across rounds. See :func:`dp_ftrl`."""

    noise_multiplier: float
    correlation: Correlation

    called: ClassVar[str] = "dp_ftrl"
    ordering_hint: ClassVar[str] = "noise is calibrated to the clip norm, so clip before the aggregation"
    effect: ClassVar[str] = (
        "DP-FTRL: the server adds Gaussian noise of {noise_multiplier:g} times the clip norm to the sum; most of it"
        " cancels in later rounds, by {correlation}"
    )
    effect_on_fleet: ClassVar[str] = (
        "DP-FTRL: the helper adds Gaussian noise of {noise_multiplier:g} times a report's norm to the sum; most of it"
        " cancels in later rounds, by {correlation}"
    )

    def __post_init__(self) -> None:
        check_multiplier("dp_ftrl", self.noise_multiplier)

    def guarantee(self) -> events.Correlated:
        """Return the privacy event of one release, before the plan's participation schedule is applied."""
        return events.Correlated(self.noise_multiplier, self.correlation)

    def check(self, terms: Terms) -> None:
        if terms.sampling != "turns":
            raise ConfigError(
                "dp_ftrl: DP-FTRL needs a minimum separation between a client's participations;"
                " set sampling = 'round_robin' with over_selection = 1, or use 'gaussian'"
            )

    def on_server(
        self, value: Mean[Bounded] | Mean[Encoded[Bounded]], context: StageContext, state: StageState
    ) -> tuple[Noised, StageState]:
        require_bounded("dp_ftrl", context.occasion)
        if value.bound is None or value.share is None:
            raise ConfigError("dp_ftrl: this protocol does not declare its expected cohort size")

        # The stage's state is the correlation's own state, and the last round for which noise was drawn.
        noise_state = {name: tensor.array for name, tensor in state.items() if name != _ROUND}
        last_round = int(state[_ROUND].array[0]) if _ROUND in state else 0
        current_round = context.occasion.round

        noise = np.zeros(value.delta.size)
        secret = context.draws.secret
        normals = (normal(subkey(secret, "draw", index), noise.size) for index in count())

        # A round without an aggregate still advances the correlation; its noise is added to the next aggregate.
        for round in range(last_round + 1, current_round + 1):
            round_noise, noise_state = self.correlation.step(normals, round, noise_state)
            noise += round_noise

        # The state holds noise in units of the clip norm, so the clip norm may change between rounds. `share` is one
        # client's weight in the mean, so the mean's sensitivity is bound * share.
        std = self.noise_multiplier * value.bound * value.share
        delta = add_noise_on_grid(value.delta, std, noise)

        next_state = {name: Tensor(array) for name, array in noise_state.items()}
        next_state[_ROUND] = Tensor(np.array([current_round]))
        return Noised(replace(value, delta=delta, scalars={})), next_state


def dp_ftrl(
    noise_multiplier: float, correlation: Correlation
) -> ServerStage[Mean[Bounded] | Mean[Encoded[Bounded]], Noised]:
    """Add Gaussian noise that is correlated across rounds and mostly cancels over time (DP-FTRL).

    The model is a prefix sum of aggregates, so anti-correlated noise leaves it less noisy at the same epsilon. The
    guarantee does not rely on secret client sampling. It needs a minimum separation between a client's participations,
    which :class:`~hansa.horizontal.RoundRobin` enforces; a plan with any other sampler is rejected.

    *Guarantees*: all releases of a run jointly satisfy client-level DP with the event
    ``Correlated(noise_multiplier, correlation)``, against anyone who sees them. The server sees the noiseless aggregates.

    >>> import hansa as hs
    >>> from hansa.privacy import BLT
    >>> pipeline = hs.clip(1.0) | hs.mean("uniform") | hs.dp_ftrl(5.0, BLT(min_separation=20))

    Args:
        noise_multiplier: the standard deviation of each round's fresh noise on the sum, divided by the clip norm.
        correlation: the matrix factorization: :class:`~hansa.privacy.BLT`, :class:`~hansa.privacy.Banded` or
            :class:`~hansa.privacy.Tree`.

    Raises:
        ConfigError: ``noise_multiplier`` is not positive and finite.
    """
    return DPFTRL(noise_multiplier, correlation)
