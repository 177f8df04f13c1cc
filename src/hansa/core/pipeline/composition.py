"""A pipeline, which runs its stages in order and is itself an aggregation.

A contributor runs the client stages, and hands the result to the aggregation. The aggregator collects the contributions
through the aggregation, inverts the projections, runs the server stages, and finally updates the adaptive stage.

The vector that a contributor sends has up to three parts, in this order::

    trainable elements, shortened by each projection | the adaptive stage's scalars | running statistics

The stages' state is one flat mapping, in which each name has its stage's index as a prefix. The settings that the
aggregator broadcasts with a round, such as an adaptive clip norm, have the same form, and are ``context.told``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache, partial
from typing import Any, Final, NamedTuple, final

import numpy as np
from msgspec import structs

from hansa.core.capabilities import ClientWeights
from hansa.core.extra_tensors import WithExtras
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.pipeline.context import (
    Expected,
    StageContext,
    get_stage_state,
    make_stage_context,
    prefix_stage_state,
)
from hansa.core.pipeline.stage import Adaptive, ClientStage, Codec, Packing, Projection, ServerStage, Stage, quote_name
from hansa.core.pipeline.tracking import UpdateTracker
from hansa.core.privacy.events import LocalDPEvent, PoissonSampled, SampledWithoutReplacement, is_mechanism
from hansa.core.protocol import (
    NOTHING,
    OWNER,
    Aggregation,
    Collected,
    CollectRequest,
    Role,
    RoundContext,
    StageState,
    sent_by,
)
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.core.update import Bounded, Noised, get_mean, reclip_half, sanitize_update
from hansa.errors import ConfigError, MessageRefused

_MAX_BYTES_PER_ELEMENT: Final = 16
"""The maximum size of an encoded update, in bytes per element."""
_OVERHEAD_ELEMENTS: Final = 4096
"""Extra elements allowed in that limit for an encoding's names and scales."""


class Prepared(NamedTuple):
    """A party's value after the client stages, ready to be contributed.

    Args:
        value, context: the arguments of the aggregation's ``contribute``.
        stage_state: the client stages' state for the next round.
        core_state: the aggregation's own state from the previous round.
    """

    value: Any
    context: RoundContext
    stage_state: dict[str, Tensor]
    core_state: StageState


@final
@dataclass(frozen=True)
class _ClientStages(ClientStage[Any, Any]):
    """The result of ``|`` on client stages alone, which becomes a pipeline once an aggregation follows."""

    parts: tuple[ClientStage[Any, Any], ...]

    def on_client(self, value: Any, context: StageContext, state: StageState) -> tuple[Any, StageState]:
        raise ConfigError("stages run inside a pipeline: end with 'mean' or another aggregation")


@final
@dataclass(frozen=True)
class Pipeline(Aggregation[Any, Any]):
    """A sequence of client stages, one aggregation and server stages, built by the associative operator ``|``.

    A stage's index namespaces its randomness and its state.

    Args:
        parts: the stages.
        terms: the protocol's terms, which parties enforce on the server under secure aggregation; None outside a plan.
    """

    parts: tuple[Any, ...]
    terms: Terms | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        assert sum(isinstance(part, Aggregation) for part in self.parts) == 1

    @cached_property
    def place(self) -> int:
        """The index of the aggregation."""
        return next(index for index, part in enumerate(self.parts) if isinstance(part, Aggregation))

    @cached_property
    def core(self) -> Aggregation[Any, Any]:
        """The aggregation itself."""
        return self.parts[self.place]

    @cached_property
    def without_stages(self) -> Pipeline:
        """The aggregation alone, under the same terms."""
        return replace(self, parts=(self.core,))

    @cached_property
    def _client_stages(self) -> tuple[ClientStage[Any, Any], ...]:
        return self.parts[: self.place]

    @cached_property
    def _server_stages(self) -> tuple[ServerStage[Any, Any], ...]:
        return self.parts[self.place + 1 :]

    @cached_property
    def _injected_before(self) -> tuple[int, ...]:
        """For each stage, the number of stages before it that the simulator inserted."""
        is_injected = [isinstance(part, Stage) and part.is_injected for part in self.parts]
        return tuple(sum(is_injected[:index]) for index in range(len(self.parts)))

    @cached_property
    def _has_mechanism(self) -> bool:
        return any(map(is_mechanism, self.parts))

    @cached_property
    def reported_scalars(self) -> tuple[str, ...]:
        """The names of the scalars that the client stages add to an update. DP noise would not cover them."""
        if self._has_mechanism:
            return ()
        names = (name for stage in self._client_stages for name in stage.reported_scalars)
        return tuple(dict.fromkeys(names))

    @cached_property
    def _packings(self) -> tuple[Packing[Any], ...]:
        return tuple(stage for stage in self._client_stages if isinstance(stage, Packing))

    @property
    def bound(self) -> float | None:
        """The L2 bound that the client stages set on every contribution in the first round."""
        return self.bound_told(NOTHING)

    def bound_told(self, told: StageState) -> float | None:
        """Return the L2 bound on every contribution in a round with the broadcast settings ``told``."""
        bound: float | None = None
        for index, stage in enumerate(self._client_stages):
            if isinstance(stage, Adaptive):
                bound = stage.bound_told(get_stage_state(told, index))
            else:
                bound = stage.bound_after(bound)
        return bound

    @property
    def adaptive(self) -> int | None:
        """The index of the :class:`Adaptive` stage, or None."""
        for index, stage in enumerate(self._client_stages):
            if isinstance(stage, Adaptive):
                return index
        return None

    @cached_property
    def _n_scalars(self) -> int:
        """The number of scalars that the adaptive stage appends."""
        return 0 if self.adaptive is None else int(self.parts[self.adaptive].n_scalars)

    @cached_property
    def codec(self) -> Codec[Any, Any] | None:
        """The stage that encodes and decodes contributions, or None."""
        for stage in self._client_stages:
            if isinstance(stage, Codec):
                return stage
        return None

    @property
    def projections(self) -> tuple[Projection[Any], ...]:
        """The projection stages, in order."""
        return tuple(stage for stage in self._client_stages if isinstance(stage, Projection))

    @property
    def messages(self) -> tuple[type[Message], ...]:
        return self.core.messages if self.codec is None else self.core.coded

    @property
    def answers(self) -> tuple[type[Message], ...]:
        return self.core.answers

    @property
    def is_stateful(self) -> bool:
        return self.core.is_stateful or any(stage.is_stateful for stage in self._client_stages)

    @property
    def is_secure(self) -> bool:
        return self.core.is_secure

    @property
    def uniform(self) -> bool:
        return self.core.uniform

    @property
    def carries_extras(self) -> bool:
        return self.core.carries_extras

    @property
    def needs_synchronous_rounds(self) -> bool:
        # Server stages, projections and adaptive stages all need contributions from a single round.
        if self._server_stages or self.projections or self.adaptive is not None:
            return True
        return self.core.needs_synchronous_rounds

    @property
    def signed(self) -> bool:
        return self.core.signed

    def honest(self, contributions: int) -> int:
        return self.core.honest(contributions)

    def count_honest(self, context: RoundContext) -> int:
        return self.core.count_honest(context)

    @property
    def group_size(self) -> int | None:
        return self.core.group_size

    def adapt_to_weights(self, weights: ClientWeights | None) -> Pipeline:
        if self._has_mechanism:  # DP needs equal weights
            weights = None
        core = self.core.adapt_to_weights(weights)
        return replace(self, parts=(*self._client_stages, core, *self._server_stages))

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        self.core.check(terms, before=self._client_stages)
        for stage in self._server_stages:
            stage.check(terms)

    def roles(self, protocol: Mapping[str, Role], contributor: str, collector: str) -> Mapping[str, Role]:
        """Return the aggregation's roles, in which the aggregator also accepts the client stages' commands."""
        roles = self.core.roles(protocol, contributor, collector)
        orders = [kind for stage in self._client_stages for kind in stage.orders]
        if not orders:
            return roles

        # The aggregator must also accept the commands with which its owner controls a stage.
        receives = {**roles[collector].receives, **sent_by(OWNER, kinds=orders)}
        return {**roles, collector: replace(roles[collector], receives=receives)}

    def admit(self, parties: Sequence[str]) -> None:
        for stage in self._client_stages:
            stage.admit(parties)
        self.core.admit(parties)

    def get_broadcast_settings(self, state: StageState) -> StageState:
        """Return the settings that the aggregator broadcasts with the next round, given its ``state``."""
        broadcast: dict[str, Tensor] = {}
        for index, stage in enumerate(self.parts):
            has_aggregator_side = index >= self.place or isinstance(stage, Adaptive)
            if has_aggregator_side:
                settings = stage.get_broadcast_settings(get_stage_state(state, index))
                broadcast |= prefix_stage_state(index, settings)
        return broadcast

    async def contribute(self, me: Party, to: str, context: RoundContext, value: Any, state: StageState) -> StageState:
        """Run the client stages on ``value``, contribute the result, and return this party's next state."""
        return await self.send(me, to, self.prepare(me, context, value, state))

    def prepare(
        self, me: Party, context: RoundContext, value: Any, state: StageState, tracker: UpdateTracker | None = None
    ) -> Prepared:
        """Run the client stages on ``value``, through ``tracker`` if there is one. Nothing leaves the party yet."""
        self._check_quorum(me, context)
        context = self._complete_context(me, me.name, context)

        # Extra tensors bypass the stages.
        with_extras = value if isinstance(value, WithExtras) else None
        if with_extras is not None:
            value = with_extras.value

        # DP noise covers only the delta, so nothing else in the update may depend on the party's data.
        if self._has_mechanism:
            value = sanitize_update(value, context.scalars)

        # Rounding to 16 bits can push a clipped update over its bound, which DP noise and norm proofs rely on. It is
        # therefore clipped again before a mechanism, and before a secure aggregation.
        layout = context.params.layout
        n_statistics = layout.size - layout.trained
        new_state: dict[str, Tensor] = {}
        for index, stage in enumerate(self._client_stages):
            n_honest = self.core.count_honest(context)
            stage_context = make_stage_context(me, context, index, n_honest, n_injected=self._injected_before[index])
            if isinstance(value, Bounded) and is_mechanism(stage):
                value = reclip_half(value, n_statistics)
            run_stage = stage.on_client if tracker is None else partial(tracker.run_stage, stage)
            value, stage_state = run_stage(value, stage_context, get_stage_state(state, index))
            if stage_state:
                new_state |= prefix_stage_state(index, stage_state)

        if isinstance(value, Bounded) and self.is_secure:
            value = reclip_half(value, n_statistics)
        if with_extras is not None:
            value = with_extras._replace(value=value)

        return Prepared(value, context, new_state, get_stage_state(state, self.place))

    async def send(self, me: Party, to: str, prepared: Prepared) -> StageState:
        """Contribute the result of :meth:`prepare`, and return this party's next state."""
        core_state = await self.core.contribute(me, to, prepared.context, prepared.value, prepared.core_state)
        if not core_state:
            return prepared.stage_state
        return prepared.stage_state | prefix_stage_state(self.place, core_state)

    def _complete_context(self, me: Party, contributor: str, context: RoundContext) -> RoundContext:
        """Return ``context`` with the stages' scalars, and the cohort size that the plan sets for the role of ``contributor``."""
        if self.reported_scalars:
            context = structs.replace(context, scalars=(*context.scalars, *self.reported_scalars))
        if self.terms is None or not self.is_secure:
            return context

        cohort = self.terms.target_contributions(_get_parties_of_role(me, contributor))
        return structs.replace(context, cohort=cohort)

    def _check_quorum(self, me: Party, context: RoundContext) -> None:
        """Check that the server's quorum for secure aggregation is at least the plan's.

        Raises:
            MessageRefused: it is lower, so the server could sum this update with only those of colluding parties.
        """
        if self.terms is None or not self.is_secure:
            return

        min_quorum = self.terms.min_contributions(_get_parties_of_role(me, me.name))
        if context.quorum < min_quorum:
            raise MessageRefused(
                f"the server asks for a sum of {context.quorum} parties or more, and the plan for {min_quorum}"
            )

    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Any]:
        """Collect a round's contributions, and return the aggregate after all stages, with the aggregator's next state."""
        sizes = self._list_sizes(request)
        request = self._complete_request(me, request, projected_size=sizes[-1])
        context = request.occasion

        collected = await self.core.collect(me, request, get_stage_state(state, self.place))
        collected = self._turn_scalars_into_notes(collected)
        new_state = prefix_stage_state(self.place, collected.memory)

        value, projection_state = self._unproject(collected.value, sizes, request, state)
        new_state |= projection_state

        for index, stage in enumerate(self._server_stages, start=self.place + 1):
            if context is None:
                raise ConfigError(f"{quote_name(stage)} works on rounds, and this protocol has none")
            stage_context = make_stage_context(me, context, index, n_injected=self._injected_before[index])
            value, stage_state = stage.on_server(value, stage_context, get_stage_state(state, index))
            new_state |= prefix_stage_state(index, stage_state)

        # The scalars are split off after the server stages, so that they are noised together with the update.
        adaptive = self.adaptive
        if adaptive is not None and context is not None:
            value, means = _split_scalars(value, self._n_scalars, request.statistics)
            factor, stage_state = self.parts[adaptive].conclude(means, get_stage_state(context.told, adaptive))
            if factor != 1:
                delta = get_mean(value).delta
                delta[: delta.size - request.statistics] *= factor
            new_state |= prefix_stage_state(adaptive, stage_state)

        # Running statistics that are constant or local must stay 0, although DP noise was added to them too.
        if context is not None and context.still:
            delta = get_mean(value).delta
            delta[delta.size - request.statistics :] = 0

        return replace(collected, value=value, memory=new_state)

    def _turn_scalars_into_notes(self, collected: Collected[Any]) -> Collected[Any]:
        """Replace the client stages' scalars by their notes, so that the protocol does not take them for metrics."""
        if not self.reported_scalars:
            return collected

        scalars = dict(collected.value.scalars)
        means = {name: scalars.pop(name) for name in self.reported_scalars if name in scalars}
        notes = dict(collected.notes)
        for stage in self._client_stages:
            notes |= stage.note_reported_scalars(means)

        return replace(collected, value=replace(collected.value, scalars=scalars), notes=notes)

    def _complete_request(self, me: Party, request: CollectRequest, projected_size: int) -> CollectRequest:
        """Return the protocol's request, with what the client stages imply for the contributions that will arrive."""
        context = request.occasion
        if context is not None and request.invited:
            any_contributor = next(iter(request.invited))
            context = self._complete_context(me, any_contributor, context)

        size = projected_size + self._n_scalars
        settings = NOTHING if context is None else context.told
        return replace(
            request,
            occasion=context,
            size=size,
            bound=self.bound_told(settings),
            read=self._make_decoder(size, request),
            before=self._client_stages,
            # The noise covers one party's contribution to the sum, but not the number of contributors.
            fixed=adds_aggregate_noise(self) and request.cohort > 0,
        )

    def _list_sizes(self, request: CollectRequest) -> list[int]:
        """Return the length of a party's vector before any projection, and after each."""
        sizes = [request.size]
        for projection in self.projections:
            n_trainable = sizes[-1] - request.statistics
            sizes.append(projection.length(n_trainable) + request.statistics)
        return sizes

    def _make_decoder(self, size: int, request: CollectRequest) -> Callable[[Mapping[str, Tensor], int], Tensor] | None:
        """Return a function that decodes a contribution of a given round, or None without a codec."""
        if self.codec is None:
            return None

        dtype = request.dtype or "float32"
        n_statistics = request.statistics
        layout = None if request.occasion is None else request.occasion.params.layout

        @lru_cache(maxsize=1)
        def expect(round: int) -> Expected:
            return Expected(size, dtype, n_statistics, round, layout)

        def decode(parts: Mapping[str, Tensor], round: int) -> Tensor:
            return self.decoded(parts, expect(round))

        return decode

    def decoded(self, parts: Mapping[str, Tensor], expected: Expected) -> Tensor:
        """Decode an encoded contribution. This needs only the plan, so any receiver can do it.

        Raises:
            ValueError: the parts are not a valid encoding of the expected vector.
        """
        codec = self.codec
        assert codec is not None

        max_bytes = _MAX_BYTES_PER_ELEMENT * (expected.size + _OVERHEAD_ELEMENTS)
        for stage in reversed(self._packings):
            parts = stage.unpack(parts, max_bytes)

        return codec.decode(parts, expected)

    def _unproject(
        self, value: Any, sizes: Sequence[int], request: CollectRequest, state: StageState
    ) -> tuple[Any, dict[str, Tensor]]:
        """Invert the projections, and return the full-length aggregate with those stages' new state."""
        new_state: dict[str, Tensor] = {}
        if not self.projections:
            return value, new_state

        (round,) = set(request.invited.values())  # projections need synchronous rounds
        indices = [index for index, stage in enumerate(self.parts) if isinstance(stage, Projection)]
        sizes_before = sizes[:-1]  # the length of each projection's input

        # The vector ends with the elements that were not projected: the adaptive stage's scalars and the running statistics.
        n_unprojected = self._n_scalars + request.statistics

        delta = value.delta
        for index, size_before in zip(reversed(indices), reversed(sizes_before), strict=True):
            n_projected = delta.size - n_unprojected
            n_trainable = size_before - request.statistics
            restored, stage_state = self.parts[index].restore(
                delta[:n_projected], n_trainable, round, get_stage_state(state, index)
            )
            delta = np.concatenate([restored, delta[n_projected:]])
            new_state |= prefix_stage_state(index, stage_state)

        return replace(value, delta=delta, is_partial=True), new_state


def _get_parties_of_role(me: Party, member: str) -> Sequence[str]:
    """Return all parties of the role that ``member`` has."""
    return next(parties for parties in me.roster.values() if member in parties)


def _split_scalars(aggregate: Any, n_scalars: int, n_statistics: int) -> tuple[Any, Array]:
    """Split an aggregate into a copy of the update, and the scalars that an adaptive stage appended."""
    mean = get_mean(aggregate)
    end = mean.delta.size - n_statistics
    places = slice(end - n_scalars, end)
    scalars = mean.delta[places].astype(np.float64)

    update = replace(mean, delta=np.delete(mean.delta, places))
    if isinstance(aggregate, Noised):
        return Noised(update), scalars
    return update, scalars


def _concatenate(left: Any, right: Any) -> Any:
    """Implement ``left | right``."""
    parts = (*stages(left), *stages(right))
    if any(isinstance(part, Aggregation) for part in parts):
        return Pipeline(parts)
    return _ClientStages(parts)


def stages(pipeline: Any) -> list[Any]:
    """Return the single stages of a pipeline, in order; ``compose(stages(p)) == p``."""
    if isinstance(pipeline, Pipeline | _ClientStages):
        return list(pipeline.parts)
    return [pipeline]


def adds_aggregate_noise(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether a stage adds central or distributed DP noise, as opposed to local noise or none."""
    releases = [stage.guarantee() for stage in stages(aggregation) if is_mechanism(stage)]
    return any(not isinstance(release, LocalDPEvent) for release in releases)


def needs_secret_cohorts(terms: Terms, aggregation: Aggregation[Any, Any], population: int) -> bool:
    """Return whether the server must keep cohorts secret, because epsilon relies on amplification by sampling."""
    if aggregation.is_secure:  # the participants of secure aggregation know each other
        return False

    round_terms = structs.replace(terms, rounds=None)
    mechanisms = [stage for stage in stages(aggregation) if is_mechanism(stage)]
    events = [round_terms.event(stage.guarantee(), population) for stage in mechanisms]
    return any(isinstance(event, PoissonSampled | SampledWithoutReplacement) for event in events)


# The stage classes implement ``|`` with these functions, but cannot import this module, which imports them.
Stage._concatenate = _concatenate
Stage._list_stages = stages
