"""The settings of DP-SGD in the user's own training code, where Opacus computes and clips the per-example gradients.

A node does not see a script's data, so it cannot derive a sampling rate from a batch size. The plan therefore states the
rate and the number of steps. Epsilon is then the same for every party, and known before the run.
:mod:`hansa.client.torch.private_round` carries the steps out.
"""

from __future__ import annotations

import copy
import math
from dataclasses import dataclass, replace
from typing import Self, final

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Capabilities
from hansa.core.privacy.events import DPSGDEvent
from hansa.errors import ConfigError
from hansa.privacy.dp_sgd import DP_SGD_FEATURES, DPSGDConfig, ExampleBudget, calibrate_noise, require_noise


@final
@dataclass(frozen=True, kw_only=True)
class OpacusConfig:
    """Settings of DP-SGD (Abadi et al., CCS 2016) for a script or a ``TorchLoop`` that calls ``make_private``.

    *Guarantees*: those of :class:`~hansa.learners.DPSGDConfig`, provided that the training code uses its examples only
    through the loader and the optimizer of ``make_private``, and that no example's loss depends on another example. Hansa
    detects common mistakes, but code that reads the data can always leak it. The claim thus relies on the approved code.

    >>> print(OpacusConfig(sample_rate=0.1, noise_multiplier=1.1).make_event())
    10 DP-SGD steps with noise multiplier 1.1, on Poisson-sampled batches at rate 0.1

    Args:
        sample_rate: the probability with which each example joins a batch: the expected batch size divided by the number of
            examples.
        steps: the number of steps in a round; by default ``1 / sample_rate`` rounded up, which is one epoch on average.
        noise_multiplier: the standard deviation of the noise on a batch's gradient sum, divided by ``max_grad_norm``.
        max_grad_norm: the L2 clip norm of each per-example gradient.
        budget: instead of ``noise_multiplier``, a budget to which the noise is calibrated. A plan's ``[privacy]`` table
            sets it.

    Raises:
        ConfigError: a value is out of range.
    """

    sample_rate: float
    steps: int | None = None
    noise_multiplier: float | None = None
    max_grad_norm: float = 1.0
    budget: ExampleBudget | None = None

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 < self.sample_rate <= 1:
            raise ConfigError(f"OpacusConfig.sample_rate must be above 0 and at most 1, not {self.sample_rate}")
        if self.steps is not None:
            validation.count("OpacusConfig.steps", self.steps)

        self.to_noise_settings()  # validates the remaining settings

    def to_noise_settings(self) -> DPSGDConfig:
        """Return the settings that all implementations of DP-SGD share."""
        return DPSGDConfig(self.noise_multiplier, self.max_grad_norm, self.budget)

    @property
    def steps_per_round(self) -> int:
        """The number of steps that a party takes in each round."""
        return self.steps or math.ceil(1 / self.sample_rate)

    def make_event(self) -> DPSGDEvent:
        """Return the privacy event of one round at one party.

        Raises:
            ConfigError: neither a noise multiplier nor a budget is set.
        """
        require_noise(self.to_noise_settings())
        steps = self.steps_per_round

        multiplier = self.noise_multiplier
        if multiplier is None:
            assert self.budget is not None
            multiplier = calibrate_noise(self.budget, self.sample_rate, steps)

        return DPSGDEvent(multiplier, self.sample_rate, steps)


class TrainsWithOpacus:
    """Implements :class:`~hansa.core.learner.SupportsDP` for a learner whose setting ``dp_sgd`` is an :class:`OpacusConfig`."""

    dp_sgd: OpacusConfig | None

    @property
    def private(self) -> DPSGDConfig | None:
        """The noise and the clip norm of DP-SGD; None if it is off."""
        return None if self.dp_sgd is None else self.dp_sgd.to_noise_settings()

    def privacy_event(self, examples: int) -> DPSGDEvent | None:
        """Return the privacy event of one local training, which is the same for any number of examples."""
        return None if self.dp_sgd is None else self.dp_sgd.make_event()

    def with_example_budget(self, budget: ExampleBudget) -> Self:
        """Return the learner with its noise calibrated to ``budget``.

        Raises:
            ConfigError: it has no sampling rate, or already has a noise multiplier.
        """
        if self.dp_sgd is None:
            raise ConfigError(
                f"privacy: example-level DP (DP-SGD) with {type(self).__name__} needs a sampling rate; set dp_sgd ="
                " { sample_rate = 0.05 } in the learner and call make_private in the training code, or use unit = 'client'"
            )

        learner = copy.copy(self)  # dataclasses.replace would drop a script's code bundle
        object.__setattr__(learner, "dp_sgd", replace(self.dp_sgd, budget=budget))
        return learner

    def restrict_to_dp_sgd(self, capabilities: Capabilities) -> Capabilities:
        """Return what remains of the learner's capabilities with its setting ``dp_sgd``."""
        if self.dp_sgd is None:
            return capabilities

        features = frozenset(capabilities.features) & DP_SGD_FEATURES
        return replace(capabilities, features=features, uses_dp_sgd=True, limited_by="dp_sgd")
