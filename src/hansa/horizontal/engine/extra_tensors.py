"""Extra tensors in a synchronous round: the checks before round 1, and their computation at a client."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np

from hansa.aggregation.clipping import Clip
from hansa.aggregation.contributions import Coded, Contribution, ContributionWithExtras
from hansa.aggregation.extra_tensors import encode_extra
from hansa.core.capabilities import Feature, require_features
from hansa.core.extra_tensors import Extra, SentExtra, SizedExtra
from hansa.core.learner import Learner, uses_dp_sgd
from hansa.core.message import Message
from hansa.core.params import Layout, Params
from hansa.core.party import Party
from hansa.core.pipeline import Codec, Draws, stages
from hansa.core.pipeline.stage import quote_name
from hansa.core.privacy.events import is_mechanism
from hansa.core.protocol import Aggregation
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound

_FIRST_CODEC_INDEX: Final = 1000
"""The stage index for the randomness of the first extra's codec. It lies beyond the stages of any pipeline."""


def check_extras(name: str, algorithm: Algorithm, learner: Learner, aggregation: Aggregation[Any, Any]) -> None:
    """Check that the extras of the algorithm ``name`` can be sent with this learner and aggregation.

    Raises:
        ConfigError: the extras would void a DP guarantee, or a stage cannot handle them.
    """
    listed = ", ".join(map(repr, algorithm.extras))
    problem = f"{name} sends extra tensors ({listed})"
    parts = stages(aggregation)

    if uses_dp_sgd(learner):
        raise ConfigError(
            f"{problem}, which the noise of DP-SGD does not cover; remove 'dp_sgd', or use an algorithm without extras"
        )

    for stage in parts:
        if is_mechanism(stage):
            raise ConfigError(
                f"{problem}, which the noise of {quote_name(stage)} does not cover;"
                " remove that stage, or use an algorithm without extras"
            )

    from hansa.aggregation.compression.soteria import Soteria  # most plans have no extras, and need not load it

    if any(isinstance(stage, Soteria) for stage in parts):
        warnings.warn(
            f"{problem}, which soteria does not prune; if they derive from gradients or representations, they may reveal"
            " the pruned columns",
            stacklevel=1,
        )

    (aggregator,) = [stage for stage in parts if isinstance(stage, Aggregation)]
    if not aggregator.carries_extras:
        raise ConfigError(
            f"{problem}, which {quote_name(aggregator)} cannot aggregate; end with 'mean' or 'secure_sum'"
        )

    for extra_name, extra in algorithm.extras.items():
        _check_codec(f"{name}: the codec of the extra {extra_name!r}", extra, aggregator)

    if not algorithm.sends_model:
        require_features(learner, {Feature.INITIAL_PARAMS}, name)  # each client continues from its own model
        for stage in parts:
            # A clip stage is accepted, because a plan cannot have secure aggregation without one.
            if stage is not aggregator and not isinstance(stage, Clip):
                raise ConfigError(f"{name} sends no model update, on which {quote_name(stage)} works; remove it")


def _check_codec(subject: str, extra: Extra, aggregator: Aggregation[Any, Any]) -> None:
    codec = extra.codec
    if codec is None:
        return

    if not isinstance(codec, Codec) or is_mechanism(codec):
        raise ConfigError(f"{subject} must be a compressor such as quantize, not {quote_name(codec)}")
    if codec.is_stateful:
        raise ConfigError(
            f"{subject}, {quote_name(codec)}, would add one round's compression error to the next round's value; use quantize"
        )
    if aggregator.is_secure:
        raise ConfigError(
            f"{subject}, {quote_name(codec)}, gives an encoding that {quote_name(aggregator)} cannot sum;"
            " remove the codec, or end with 'mean'"
        )


def size_extras(algorithm: Algorithm, layout: Layout) -> list[SizedExtra]:
    """Return the algorithm's extras with their shapes for a model, sorted by name so that all parties agree on the order.

    Raises:
        ConfigError: a shape is invalid.
    """
    sized = []
    for name, extra in sorted(algorithm.extras.items()):
        shape = extra.shape(layout) if callable(extra.shape) else extra.shape
        is_valid = isinstance(shape, Sequence) and all(isinstance(n, int | np.integer) and n > 0 for n in shape)
        if not is_valid:
            raise ConfigError(f"the shape of the extra {name!r} must be a tuple of positive integers, not {shape!r}")
        sized.append(SizedExtra(name, tuple(map(int, shape)), extra))

    return sized


def list_contribution_kinds(algorithm: Algorithm, aggregation: Aggregation[Any, Any]) -> list[type[Message]]:
    """Return the message classes with which a client contributes."""
    if not algorithm.extras:
        return list(aggregation.messages)
    return [ContributionWithExtras if kind in (Contribution, Coded) else kind for kind in aggregation.messages]


async def prepare_extras(
    algorithm: Algorithm, me: Party, local: ClientRound, model: Params, update: Update
) -> tuple[SentExtra, ...]:
    """Compute a client's extras from its trained ``model`` and the learner's ``update``, and clip and encode them.

    Raises:
        ConfigError: the algorithm computes other tensors than it declares.
        NonFinite: one of them contains NaN or infinity.
    """
    computed = await me.compute(_ExtrasCall(algorithm, local).run, model, update)
    tensors = computed.tensors()
    if tensors.keys() != algorithm.extras.keys():
        raise ConfigError(f"compute_extras returns {sorted(tensors)}, but the extras are {sorted(algorithm.extras)}")

    sent = []
    for index, extra in enumerate(size_extras(algorithm, model.layout), start=_FIRST_CODEC_INDEX):
        sent.append(encode_extra(extra, tensors[extra.name], update.weight, Draws(me, local.round, index)))
    return tuple(sent)


@final
@dataclass(frozen=True)
class _ExtrasCall:
    """A call of ``compute_extras`` as a bound method, which stays in this process, so the hook need not be picklable."""

    algorithm: Algorithm
    local: ClientRound

    def run(self, model: Params, update: Update) -> Params:
        """Return the tensors as ``Params``, which a runtime journals, so that a restarted client sends the same values."""
        assert self.algorithm.compute_extras is not None
        tensors = self.algorithm.compute_extras(self.local, model, update)
        return Params.of({name: np.asarray(tensor) for name, tensor in tensors.items()}, dtype="float64")
