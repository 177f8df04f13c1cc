"""DP-SGD audit: an empirical lower bound on a learner's example-level epsilon.

The adversary chooses the model and all of a party's examples, and must distinguish two datasets that differ in one
canary. This exercises the worst case of clipping, noise and batch sampling, in the same functions that a run calls.

Source: Nasr, Song, Thakurta, Papernot and Carlini, "Adversary Instantiation: Lower Bounds for Differentially Private
Machine Learning", IEEE S&P 2021.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import numpy as np

from hansa.aggregation.dp.noise_share import NoiseShare
from hansa.core.examples import Examples
from hansa.core.learner import BatchLearner, Learner, LocalWork, SupportsGradients, example_release, uses_dp_sgd
from hansa.core.learner.work import ShareStep
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners import SGD, DPSGDConfig
from hansa.privacy.accountant import account
from hansa.privacy.dp_sgd import replace_dp_sgd
from hansa.privacy.empirical_epsilon import (
    PREDICTABLE_NOISE,
    AuditResult,
    Floats,
    check_claim,
    compute_ceiling,
    two_sample_bound,
)

_DATASET_SIZE: Final = 4
"""The dataset size; the expected batch size is 1."""
_NOISE_MULTIPLIER: Final = 1.0
"""The noise multiplier under audit, chosen so that few trials say the most about the actual noise."""
_CANARY_NORM_RATIO: Final = 100.0
"""The canary's minimum gradient norm, as a multiple of the clip norm, so that clipping must take effect."""
_LEARNING_RATE: Final = 0.001
"""A small learning rate, so that the model barely moves and the canary's gradient keeps its direction."""
_MAX_RESCALINGS: Final = 8
"""The number of scales, each ten times the last, at which the canary is tried until its gradient is large enough."""
_TRIALS_PER_BATCH: Final = 250
_LIMITATIONS: Final = (
    "noise that is reused across rounds",
    "normalization by the actual batch size instead of the expected one",
    PREDICTABLE_NOISE,
    "metrics and messages other than the update",
)


def audit_examples(
    learner: Learner,
    example: Examples,
    *,
    draws: int = 1000,
    delta: float = 0.1,
    confidence: float = 0.99,
    seed: int = 0,
    honest_sites: int | None = None,
) -> AuditResult:
    """Estimate a lower bound on the epsilon of a learner's DP-SGD, and compare it with the accountant's claim.

    The learner trains on four examples with its own clip norm and a noise multiplier of 1: ``draws`` times with the
    canary, and as often with another example in its place. One trial takes about 1 ms with a built-in learner.

    *It finds* missing noise, noise at half the claimed scale, ineffective clipping and non-random batches.

    Args:
        learner: a learner with ``dp_sgd`` set.
        example: any examples that it can train on; only their shape and classes matter.
        draws: the number of trials per dataset.
        delta: the delta at which the claim and the bound are compared.
        confidence: the confidence level of the lower bound.
        seed: the seed of the trials; the same seed gives the same finding.
        honest_sites: with shared noise, the number of sites whose shares the adversary does not know.

    Raises:
        AuditError: the lower bound exceeds the claimed epsilon.
        ConfigError: the learner does not use DP-SGD or does not expose gradients.
        MissingExtra: the ``site`` extra is not installed.
    """
    if not uses_dp_sgd(learner) or not isinstance(learner, SupportsGradients):
        raise ConfigError(f"{type(learner).__name__} adds no noise to its training, so there is no claim to audit")

    settings: Any = learner
    privacy = DPSGDConfig(_NOISE_MULTIPLIER, settings.private.max_grad_norm)
    audited: Any = replace_dp_sgd(replace(settings, batch_size=1, epochs=1, optimizer=SGD(_LEARNING_RATE)), privacy)
    release = example_release(audited, _DATASET_SIZE)
    assert release is not None

    key = Key.of_secret(Key.root(seed).digest)
    start = learner.init(key, example)
    non_private: Any = replace_dp_sgd(learner, None)
    without_canary, with_canary = _build_adjacent_datasets(non_private, start, example, privacy.max_grad_norm, key)

    # The attack measures how far an update moves along the canary's negative gradient.
    direction = non_private.gradient(start, Examples(with_canary.x[-1:], with_canary.y[-1:]))
    direction /= -np.linalg.norm(direction)

    share = None
    if honest_sites is not None:
        share = NoiseShare(_NOISE_MULTIPLIER, start.layout.trained, honest_sites, privacy.max_grad_norm)

    scores_in = _run_trials(audited, start, with_canary, direction, key.child("with"), draws, share)
    scores_out = _run_trials(audited, start, without_canary, direction, key.child("without"), draws, share)

    claim = account(release, delta)
    finding = check_claim(two_sample_bound(scores_in, scores_out, delta, confidence), claim, confidence, _LIMITATIONS)
    return replace(finding, ceiling=compute_ceiling(draws, delta, confidence), remedy="increase draws")


def _build_adjacent_datasets(
    learner: Any, start: Params, example: Examples, bound: float, key: Key
) -> tuple[Examples, Examples]:
    """Return adjacent datasets: one with small gradients, and a copy whose last example is a large-gradient canary."""
    x = np.zeros((_DATASET_SIZE, *example.shape), np.float32)
    y = np.zeros((_DATASET_SIZE, *example.y.shape[1:]), example.y.dtype)
    canary_x = x.copy()
    canary_y = y.copy()
    canary_x[-1] = key.child("example").generator().normal(size=example.shape)

    for _ in range(_MAX_RESCALINGS):
        for label in (1, 0):  # the model may already fit one of the labels, giving a small gradient
            canary_y[-1] = label
            gradient = learner.gradient(start, Examples(canary_x[-1:], canary_y[-1:]))
            if np.linalg.norm(gradient) > _CANARY_NORM_RATIO * bound:
                return Examples(x, y), Examples(canary_x, canary_y)
        canary_x[-1] *= 10.0

    raise ConfigError(
        f"cannot audit clipping: no canary's gradient norm exceeds {_CANARY_NORM_RATIO:g} times the clip norm"
        f" {bound:g}; lower 'max_grad_norm'"
    )


def _run_trials(
    learner: BatchLearner,
    start: Params,
    data: Examples,
    direction: Array,
    key: Key,
    draws: int,
    share: NoiseShare | None,
) -> Floats:
    """Return the projection of each trial's update onto ``direction``, shape (draws,)."""
    scores: list[float] = []
    for first in range(0, draws, _TRIALS_PER_BATCH):
        keys = [key.child("draw", draw) for draw in range(first, min(first + _TRIALS_PER_BATCH, draws))]
        works = [LocalWork(share_step=None if share is None else _make_honest_sum(share, trial)) for trial in keys]
        updates = learner.fit_many(start, [data] * len(keys), works, keys)
        scores += [float(update.delta.array @ direction) for update in updates]

    return np.array(scores)


def _make_honest_sum(share: NoiseShare, key: Key) -> ShareStep:
    """Return the sum of a step as the adversary sees it, who has subtracted all gradients but the audited site's."""

    def share_step(step: int, gradients: Array, examples: int) -> tuple[Array, float]:
        vectors = np.zeros((share.honest, share.size))
        vectors[0, : gradients.size] = gradients
        codes = [share.encode(vector, key.child("share", step, site).digest) for site, vector in enumerate(vectors)]
        return share.decode(np.sum(codes, axis=0)), examples

    return share_step
