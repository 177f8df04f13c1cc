"""The Gaussian mechanism on the aggregate: client-level central differential privacy, as in DP-FedAvg.

With clip norm C, noise multiplier z and the plan's expected cohort size m, the server releases

    (sum_i delta_i + N(0, z^2 C^2 I)) / m

Source: McMahan, Ramage, Talwar and Zhang, "Learning Differentially Private Recurrent Language Models", ICLR 2018.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

from hansa.core.capabilities import StageFacts
from hansa.core.pipeline import ServerStage, StageContext
from hansa.core.privacy import events
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import NOTHING, RoundContext, StageState
from hansa.core.update import Bounded, Encoded, Mean, Noised
from hansa.errors import ConfigError
from hansa.privacy.secure_sampling import add_gaussian_noise

THREAT_MODEL: Final = ThreatModel(
    "The attacker sees every model and the run's records. An add/remove epsilon compares a client's update with a zero"
    " update; the records of a known member have the larger replace-one epsilon. An epsilon that is amplified by"
    " sampling holds only while the cohorts stay secret, and the network and the hub can see them. A server that adds"
    " the noise is trusted with the noiseless aggregate. Clients reject further rounds only if the plan has a privacy"
    " budget, and no client can verify the sampling. A client whose training fails or diverges sends a zero update,"
    " because a missing response would reveal its data. Response times, and evaluation metrics that clients report on"
    " their local test data, are not noised."
)


@final
@dataclass(frozen=True)
class Gaussian(ServerStage[Mean[Bounded] | Mean[Encoded[Bounded]], Noised]):
    """Central DP: Gaussian noise on the aggregate. See :func:`gaussian`."""

    noise_multiplier: float

    called: ClassVar[str] = "gaussian"
    ordering_hint: ClassVar[str] = "noise is calibrated to the clip norm, so clip before the aggregation"
    effect: ClassVar[str] = "the server adds Gaussian noise of {noise_multiplier:g} times the clip norm to the sum"
    effect_on_fleet: ClassVar[str] = (
        "the helper adds Gaussian noise of {noise_multiplier:g} times a report's norm to the sum"
    )

    def __post_init__(self) -> None:
        check_multiplier("gaussian", self.noise_multiplier)

    def facts(self) -> StageFacts:
        return replace(super().facts(), compute_noise_variance=self.compute_noise_variance)

    def guarantee(self) -> events.GaussianEvent:
        """Return the privacy event of one release, before amplification by sampling."""
        return events.GaussianEvent(self.noise_multiplier)

    def compute_noise_variance(self, size: int, parties: int, honest: int) -> float:
        """Return the variance of the noise on an element of the sum; see :class:`~hansa.core.privacy.events.Mechanism`."""
        return self.noise_multiplier**2

    def on_server(
        self, value: Mean[Bounded] | Mean[Encoded[Bounded]], context: StageContext, state: StageState
    ) -> tuple[Noised, StageState]:
        require_bounded("gaussian", context.occasion)
        if value.bound is None or value.share is None:
            raise ConfigError("gaussian: this protocol does not declare its expected cohort size")

        # `share` is one client's weight in the mean, 1 / m, so the mean's sensitivity is bound * share.
        std = self.noise_multiplier * value.bound * value.share
        delta = add_gaussian_noise(value.delta, std, context.draws.secret)
        return Noised(replace(value, delta=delta, scalars={})), NOTHING


def gaussian(noise_multiplier: float) -> ServerStage[Mean[Bounded] | Mean[Encoded[Bounded]], Noised]:
    """Add Gaussian noise to the aggregate at the server (DP-FedAvg; McMahan et al., ICLR 2018).

    *Guarantees*: each release satisfies client-level DP with the event ``Gaussian(noise_multiplier)``, against anyone
    who sees it; the server sees the noiseless aggregate. The sum is divided by the plan's expected cohort size, not by
    the number of responses. The noise comes from a CSPRNG, and the result's low-order bits reveal nothing about the
    noiseless value.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.1)

    Args:
        noise_multiplier: the standard deviation of the noise on the sum, divided by the clip norm.

    Raises:
        ConfigError: ``noise_multiplier`` is not positive and finite.
    """
    return Gaussian(noise_multiplier)


def check_multiplier(name: str, noise_multiplier: float) -> None:
    """Validate the noise multiplier of the stage ``name``.

    Raises:
        ConfigError: it is not positive and finite.
    """
    if not 0 < noise_multiplier < math.inf:
        raise ConfigError(f"{name}: noise_multiplier must be a positive number, not {noise_multiplier}")


def require_bounded(name: str, context: RoundContext) -> None:
    """Check that clipping bounds the sensitivity of every coordinate of an update.

    Raises:
        ConfigError: the update includes running statistics, which are not clipped.
    """
    layout = context.params.layout
    if layout.trained < layout.size and not context.still:
        raise ConfigError(
            f"{name}: clipping does not bound the model's running statistics, so noise cannot protect them; use layers"
            " without them, such as GroupNorm, or keep them local, as FedBN does"
        )
