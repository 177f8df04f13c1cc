"""DP-SGD: Poisson-sampled batches and Gaussian noise for example-level DP, independent of the ML library.

With per-example gradients g_i, clip norm C, noise multiplier sigma and expected batch size L, each step uses

    (sum_{i in batch} g_i / max(1, |g_i| / C) + N(0, sigma^2 C^2 I)) / L

A learner's engine computes the clipped sum. This module supplies the sampling, the noise and the divisor. Unlike in the
paper, examples that name their persons are sampled by person: a batch has one random row of each sampled person.

Reference: Abadi, Chu, Goodfellow, McMahan, Mironov, Talwar and Zhang, "Deep Learning with Differential Privacy",
CCS 2016.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field, replace
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias, final

import numpy as np
import numpy.typing as npt

from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Feature
from hansa.core.examples import Examples
from hansa.core.introspection import implements
from hansa.core.learner import Learner, LocalWork
from hansa.core.learner.work import ShareStep
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.privacy.budget_shares import calibrate_share, check_share
from hansa.privacy.calibration import noise_multiplier

if TYPE_CHECKING:
    from hansa.privacy.persons import PersonRows

Ints: TypeAlias = npt.NDArray[np.int64]

_log = logging.getLogger(__name__)
_MIN_CLIP_NORM: Final = 1e-10
"""The minimum clip norm. float32 squares underflow below 1e-22, which could let a gradient escape clipping."""


@final
@dataclass(frozen=True, slots=True)
class ExampleBudget:
    """The example-level privacy budget for all of a party's local trainings in a run.

    Args:
        epsilon, delta: the budget.
        trainings: the number of local trainings that share it.
        reserved: the share of the budget that they leave to the run's further releases.
    """

    epsilon: float
    delta: float
    trainings: int
    reserved: float = field(default=0.0, kw_only=True, repr=False)

    def __post_init__(self) -> None:
        check_share("ExampleBudget.reserved", self.reserved)


@final
@dataclass(frozen=True, slots=True)
class DPSGDConfig:
    """Settings of DP-SGD, which clips per-example gradients and adds Gaussian noise at each local step.

    *Guarantees*: a party's updates satisfy example-level DP against every receiver, including the server. The event is
    :class:`~hansa.core.privacy.events.DPSGDEvent`. Batches are Poisson-sampled, and their sum is divided by the
    expected batch size. Sampling and noise derive from the party's own secret. If the source names a ``person``
    column, the guarantee holds for all rows of a person, and batches, epochs and the update's weight count people.

    *Not protected*: a party's number of examples, its inferred category and class names, and test metrics. The
    training loss is not sent. Because the number is public and fixes the sampling rate, the steps and the divisor, the
    adjacency is zero-out (Kairouz et al., ICML 2021): one example's gradient is replaced by zero. Preprocessing must
    treat each row by itself; see :mod:`hansa.data.neighbours`.

    >>> from hansa.learners import Softmax
    >>> learner = Softmax(batch_size=20, dp_sgd=DPSGDConfig(noise_multiplier=1.1))
    >>> print(learner.privacy_event(examples=200))
    10 DP-SGD steps with noise multiplier 1.1, on Poisson-sampled batches at rate 0.1

    Args:
        noise_multiplier: the standard deviation of the noise on a batch's gradient sum, divided by ``max_grad_norm``; positive.
        max_grad_norm: the L2 clip norm of each per-example gradient.
        budget: instead of ``noise_multiplier``, a budget to which each party calibrates its noise. A plan's
            ``[privacy]`` table sets it.

    Raises:
        ConfigError: a value is out of range.
    """

    noise_multiplier: float | None = None
    max_grad_norm: float = 1.0
    budget: ExampleBudget | None = None

    def __post_init__(self) -> None:
        coerce_fields(self)
        for name, value in (("noise_multiplier", self.noise_multiplier), ("max_grad_norm", self.max_grad_norm)):
            if value is not None and not 0 < value < math.inf:
                raise ConfigError(f"DPSGDConfig.{name} must be a positive number, not {value}")

        if self.max_grad_norm < _MIN_CLIP_NORM:
            raise ConfigError(
                f"DPSGDConfig.max_grad_norm must be at least {_MIN_CLIP_NORM:g}, not {self.max_grad_norm}"
            )
        if self.noise_multiplier is not None and self.budget is not None:
            raise ConfigError(
                "DPSGDConfig.noise_multiplier and a privacy budget both set the noise; remove noise_multiplier"
            )


class ForwardsDPSGD(Protocol):
    """A learner that stands in for another, among whose settings it keeps those of DP-SGD."""

    def with_dp_sgd(self, config: DPSGDConfig | None) -> Learner:
        """Return the learner with these settings; with None, without DP-SGD."""
        ...


def replace_dp_sgd(learner: Any, config: DPSGDConfig | None) -> Learner:
    """Return a :class:`~hansa.core.learner.SupportsDP` learner with other settings of DP-SGD."""
    if implements(learner, ForwardsDPSGD):
        return learner.with_dp_sgd(config)

    setting = "dp_sgd" if hasattr(learner, "dp_sgd") else "private"
    replaced: Learner = replace(learner, **{setting: config})
    return replaced


@final
@dataclass(frozen=True, slots=True)
class PrivateSteps:
    """The batches and the noise of one party's DP-SGD training.

    In each step, an engine takes the examples of :meth:`batch`, sums their clipped gradients, and passes that sum to
    :meth:`mean`. The ``key`` of these methods is the secret from :func:`training_key`.

    Args:
        privacy: the learner's DP-SGD settings.
        examples: the party's public number of examples; see :attr:`~hansa.core.examples.Examples.public_size`.
        batch_size: the expected batch size; a smaller dataset is used in full.
        steps: the number of steps.
        people: the rows of each person; None if each example is one person.
        share_step: that of the training's ``LocalWork``; None if the party adds all of the noise.
    """

    privacy: DPSGDConfig
    examples: int
    batch_size: int
    steps: int
    people: PersonRows | None = field(default=None, kw_only=True)
    share_step: ShareStep | None = field(default=None, kw_only=True)

    def for_data(self, data: Examples) -> PrivateSteps:
        """Return the steps that sample the people of ``data``, if it names them."""
        persons = data.persons
        if persons is None:
            return self

        from hansa.privacy.persons import PersonRows

        return replace(self, people=PersonRows(persons))

    @property
    def release(self) -> DPSGDEvent:
        """The DP event that the accountant composes for this local training.

        Raises:
            ConfigError: the learner's setting has no noise.
        """
        probability = min(1.0, self.batch_size / max(self.examples, 1))
        multiplier = self.privacy.noise_multiplier
        if self.privacy.budget is not None:
            rate = _round_up_evenly(probability) if self.privacy.budget.reserved else _round_up(probability)
            multiplier = calibrate_noise(self.privacy.budget, rate, max(self.steps, 1))

        require_noise(self.privacy)
        return DPSGDEvent(multiplier or 0.0, probability, self.steps)

    def batch(self, key: bytes, step: int, *, rows: int | None = None) -> Ints:
        """Return the indices of one step's Poisson-sampled batch, which may be empty.

        ``rows`` is the true number of examples, if that is not the public one. Each is taken at the public rate.
        """
        if self.people is None:
            return self._sample(key, step, self.examples if rows is None else rows)

        from hansa.crypto.primitives.prg import subkey

        sampled_people = self._sample(key, step, len(self.people))
        return self.people.draw(sampled_people, subkey(key, "rows", step))

    def _sample(self, key: bytes, step: int, units: int) -> Ints:
        """Return a Poisson sample of this many examples or people."""
        if self.batch_size >= self.examples:
            return np.arange(units)

        from hansa.crypto.primitives.prg import keystream, subkey

        # Each unit draws a uniform 64-bit integer, and is taken if that is below the rate's share of the range.
        draws = np.frombuffer(keystream(subkey(key, "batch", step), 8 * units), "<u8")
        threshold = np.uint64(self.batch_size / self.examples * 2.0**64)
        return np.flatnonzero(draws < threshold)

    def model_seed(self, key: bytes, step: int) -> int:
        """Return the secret seed of the model's own randomness in one step, such as dropout."""
        from hansa.crypto.primitives.prg import subkey

        return int.from_bytes(subkey(key, "model", step)[:7], "little")

    def augmentation_seed(self, key: bytes, step: int, row: int) -> int:
        """Return the secret seed of the random transforms of one example in one step."""
        from hansa.crypto.primitives.prg import subkey

        return int.from_bytes(subkey(subkey(key, "augmentation", step), "row", row)[:7], "little")

    @property
    def stddev(self) -> float:
        """The standard deviation of the noise on a sum of clipped gradients."""
        return self.release.multiplier * self.privacy.max_grad_norm

    @property
    def divisor(self) -> int:
        """The expected batch size, by which a noisy sum is divided."""
        return min(self.batch_size, self.examples)

    def noise_key(self, key: bytes, step: int) -> bytes:
        """Return the secret key of one step's noise."""
        from hansa.crypto.primitives.prg import subkey

        return subkey(key, "noise", step)

    def mean(self, total: Array, key: bytes, step: int) -> Array:
        """Add noise to a sum of clipped gradients, shape (size,), and divide by the expected batch size."""
        from hansa.privacy.secure_sampling import add_gaussian_noise

        if self.share_step is None:
            gradient = add_gaussian_noise(total, self.stddev, self.noise_key(key, step))
        else:
            noisy_sum, _ = self.share_step(step, total, self.examples)
            gradient = noisy_sum[: total.size].astype(total.dtype)

        gradient /= self.divisor
        return gradient


@lru_cache(maxsize=4096)
def calibrate_noise(budget: ExampleBudget, probability: float, steps: int) -> float:
    """Return the smallest noise multiplier that keeps ``budget.trainings`` trainings within the budget."""

    def make_event(multiplier: float) -> DPSGDEvent:
        return DPSGDEvent(multiplier, probability, steps)

    terms = Terms(rounds=budget.trainings, timeout=None)
    further = calibrate_share(budget.epsilon, budget.delta, budget.reserved) if budget.reserved else None
    return noise_multiplier(budget.epsilon, make_event, terms, population=1, delta=budget.delta, further=further)


def _round_up(probability: float) -> float:
    """Round a sampling rate up to two significant digits, so that parties of similar size share a calibration."""
    unit = 10.0 ** (math.floor(math.log10(probability)) - 1)
    return min(1.0, math.ceil(probability / unit) * unit)


def _round_up_evenly(probability: float) -> float:
    """Round a sampling rate up by at most 1%, where two digits can add 10% and leave as much of the budget unused.

    A budget without a reserved share keeps the two digits, because stored runs calibrate with them.
    """
    ratio = 1.01
    return max(probability, ratio ** math.ceil(math.log(probability, ratio)))


def require_noise(privacy: DPSGDConfig | None) -> None:
    """Check that DP-SGD settings, if any, specify the noise.

    Raises:
        ConfigError: only the clip norm is set.
    """
    if privacy is None:
        return
    if privacy.noise_multiplier is None and privacy.budget is None:
        raise ConfigError(
            "dp_sgd has no noise; set its noise_multiplier, or give the plan a [privacy] table with unit = 'example'"
        )


DP_SGD_FEATURES = frozenset(
    {
        Feature.SPLIT_TRAINING,
        Feature.PROXIMAL_TERM,
        Feature.GRADIENT_CORRECTION,
        Feature.LR_SCALE,
        Feature.TRAINING_LOSS,
    }
)
"""What a learner can offer under DP-SGD. The accountant assumes its own epochs and batches, and one gradient per step.

Split training remains for public examples; a protocol that would use it on private ones rejects DP-SGD.
"""


def training_key(name: str, start: Array, data: Examples, work: LocalWork, rng: Key) -> bytes:
    """Derive the key for the batches and the noise of one training.

    The key is bound to the received model and the requested work. Otherwise a server could send two models in one
    round, get the same noise twice, and cancel it by subtracting the updates.

    Args:
        name: the learner's name, for errors.
        start: the received model, shape (size,).
        data, work, rng: the arguments of the training.

    Raises:
        ConfigError: the training would not match the learner's privacy event: the algorithm overrides the steps,
            changes the loss or trains part of the model, the examples are weighted, or ``rng`` is public.
    """
    if work.trainable is not None:
        raise ConfigError(
            f"{name}.dp_sgd clips the gradient of the whole model, but this algorithm trains some tensors only"
        )
    if work.has_callables or work.logit_offsets is not None:
        raise ConfigError(
            f"{name}.dp_sgd bounds the gradient of the learner's own loss, but this algorithm changes the loss or the step;"
            " use FedAvg"
        )

    step_settings = (work.steps, work.epochs, work.batch_size, work.batches_per_step)
    if work.full_batch or any(setting is not None for setting in step_settings):
        raise ConfigError(
            f"{name}.dp_sgd counts the learner's own steps, but this algorithm sets others; use FedAvg, with the learner's epochs"
            " and batch_size"
        )
    if data.weights is not None:
        raise ConfigError(f"{name}.dp_sgd does not support example weights; remove the weights")
    if not rng.secret:
        raise ConfigError(
            f"{name}.dp_sgd needs a secret key, because the holder of a public one can subtract the noise; take it from hansa.core.party.fit_key"
        )

    hasher = blake2b(f"{work.round}/{work.proximal!r}/{work.lr_scale!r}".encode(), digest_size=32, key=rng.digest)
    for array in (start, work.gradient_correction):
        hasher.update(b"" if array is None else np.ascontiguousarray(array).data)

    return hasher.digest()


def log_invalid_examples(valid: npt.NDArray[np.bool_]) -> None:
    """Tell the party's owner, and nobody else, which training examples DP-SGD skips."""
    _log.warning(
        "DP-SGD skips %d of %d training examples with an invalid label or feature (first: example %d)",
        np.count_nonzero(~valid),
        len(valid),
        np.argmin(valid),
    )


def refuse_private(name: str, privacy: DPSGDConfig | None) -> None:
    """Reject a request for raw gradients from a learner that is configured for DP-SGD.

    Raises:
        ConfigError: ``privacy`` is set.
    """
    if privacy is not None:
        raise ConfigError(
            f"{name}.dp_sgd adds noise only during local training, but this algorithm needs gradients; use FedAvg"
        )
