"""The clipping that a client-level budget adds to a plan that has none.

The noise is proportional to the clip norm, so a norm far above the updates' drowns them, and one far below slows training.
The right one depends on the learning rate, the model and the data. The run therefore estimates it, with
:func:`~hansa.aggregation.adaptive_clip`, whose two further settings follow here from the noise:

- ``estimation_rounds``: a run with few clients per round needs whole rounds for the estimate, in which the model stays as
  it is. They are at most a fifth of a run of three rounds or more.
- ``max_norm``: the norm at which the whole run adds noise of 0.16 to each parameter.

The norm is 1 instead if a stage needs a fixed one, as ``powersgd`` does, or if a driver's plan states no number of clients.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

from hansa.config import registry
from hansa.core.capabilities import get_stage_facts, list_requirements
from hansa.core.params import Params
from hansa.core.pipeline import Pipeline, Projection
from hansa.core.pipeline_typing import compose
from hansa.core.privacy.events import Correlated, is_mechanism
from hansa.core.protocol import Protocol, RoundContext
from hansa.core.terms import share_of
from hansa.errors import ConfigError

_FIXED_CLIP_NORM: Final = 1.0
"""The clip norm where none can be estimated."""
_PEAK_TO_NOISE: Final = 8.0
"""The height of the histogram's peak if all norms are equal, in standard deviations of the noise. It leaves room for
dropouts and for norms that differ."""
_MAX_SHARE_OF_ROUNDS: Final = 0.2
"""The share of a run that the estimate may take, however large the noise is."""
_MAX_PARAMETER_NOISE: Final = 0.16
"""The largest standard deviation of the noise that a whole run may add to one parameter.

With a high learning rate, noise at the scale of the updates would destroy the model, and clipping must act as a lower rate.
The best fixed norms then give 0.1 to 0.3 for linear models and MLPs whose features are of order 1.
"""
_NOMINAL_SIZE: Final = 10**6


def add_clipping(parts: Sequence[Any], protocol: Protocol, population: int) -> list[Any]:
    """Return the stages, which include the noise, with an estimated clip norm if they and the protocol allow it.

    ``population`` is the number of parties that the budget counts on; 1 if a driver's plan does not say.
    """
    terms = protocol.terms()
    fixed = add_fixed_clipping(parts)

    # Devices and queries know only a fixed norm. Without the size of the cohort, the noise on the mean is unknown.
    is_size_unknown = not terms.cohort and not terms.named and population == 1
    if terms.has_devices or protocol.sums or is_size_unknown:
        return fixed

    stage = _make_estimating_stage(parts, protocol, cohort=terms.cohort or len(terms.named or ()) or population)
    if stage.estimation_rounds >= (terms.rounds or 1):
        return fixed

    # The norm that counts is that of the vector to which the noise is added.
    place = max((index + 1 for index, part in enumerate(parts) if isinstance(part, Projection)), default=0)
    estimated = [*parts[:place], stage, *parts[place:]]
    try:
        compose(estimated).check(terms)
    except ConfigError:  # a stage needs a fixed bound, or the shapes of the model's tensors
        return fixed
    return estimated


def add_fixed_clipping(parts: Sequence[Any]) -> list[Any]:
    """Return the stages behind a clipping stage with a fixed norm."""
    return [registry.find("stages", "clip")(_FIXED_CLIP_NORM), *parts]


def _make_estimating_stage(parts: Sequence[Any], protocol: Protocol, cohort: int) -> Any:
    terms = protocol.terms()
    rounds = terms.rounds or 1
    noise = next(part for part in parts if is_mechanism(part))
    round_noise = _compute_noise_on_mean(noise, Pipeline(tuple(parts)), cohort, terms.quorum)

    # A share s of one round's squared norm gives the histogram a peak of sqrt(s).
    needed_rounds = (_PEAK_TO_NOISE * round_noise) ** 2
    estimation_rounds = min(max(needed_rounds, 0.01), max(_MAX_SHARE_OF_ROUNDS * rounds, 0.5))
    if any(required.update_tracking for required in list_requirements(protocol)):
        estimation_rounds = math.ceil(estimation_rounds)  # its clients must know what the server takes from them

    # Correlated noise mostly cancels over the rounds, and a sparsifier's noise reaches only the coordinates that it sends.
    noisy_rounds = 2.0 if isinstance(noise.guarantee(), Correlated) else float(rounds)
    for part in parts:
        if isinstance(part, Projection) and part.linear:
            noisy_rounds *= part.length(_NOMINAL_SIZE) / _NOMINAL_SIZE
    max_norm = _MAX_PARAMETER_NOISE / (round_noise * math.sqrt(noisy_rounds))

    # Two digits are enough, and every machine must arrive at the same plan.
    make_stage = registry.find("stages", "adaptive_clip")
    return make_stage(max_norm=float(f"{max_norm:.2g}"), estimation_rounds=float(f"{estimation_rounds:.2g}"))


def _compute_noise_on_mean(noise: Any, pipeline: Pipeline, cohort: int, quorum: float) -> float:
    """Return the standard deviation of one round's noise on an element of a full cohort's mean, for the clip norm 1."""
    compute_variance = get_stage_facts(noise).compute_noise_variance
    if compute_variance is None:
        return float(noise.noise_multiplier / cohort)

    context = RoundContext(1, b"", Params.of({}), 0.0, share_of(cohort, quorum), cohort=cohort)
    variance = compute_variance(1, cohort, max(1, pipeline.count_honest(context)))
    return math.sqrt(variance) / cohort
