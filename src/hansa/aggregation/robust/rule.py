"""Byzantine-robust aggregation: the base classes of rules that bound the influence of a minority of clients.

Clients send their updates in the clear, and the aggregator (:meth:`Rule.collect`) takes four steps:

1. The pipeline's *filters* exclude suspicious updates.
2. Its *mixing stages*, such as bucketing, replace the remaining updates by linear combinations of them.
3. The *rule* (:meth:`Rule.combine`, which each subclass implements) aggregates the resulting vectors.
4. Each contributor gets a *verdict*. It says whether the update entered the aggregate, and has an outlier score: the
   update's distance to the aggregate divided by the median such distance of the accepted updates.

If updates can be excluded by their distance, :mod:`~hansa.aggregation.robust.unequal_work` first makes those of large and
small parties comparable.

Filters and mixing stages precede the rule in the pipeline, but they need all updates at once. The rule therefore runs
them itself, and finds them among the stages that it is passed as ``before``. Throughout, n is the number of updates
and f the number of Byzantine clients to tolerate. An update is a flat vector: its first ``Vectors.trained`` coordinates
are trainable parameters, and the rest are running statistics.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from numbers import Real
from statistics import median
from typing import Any, ClassVar, Final, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt

from hansa.aggregation.contributions import Coded, Contribution, collect_contributions, send_contribution
from hansa.aggregation.robust import unequal_work
from hansa.aggregation.robust.byzantine_count import (
    AUTO,
    AssumesByzantine,
    Byzantine,
    check_byzantine,
    resolve_byzantine,
)
from hansa.aggregation.robust.filters import Filter
from hansa.aggregation.robust.mixing import Mixing
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, StageFacts, UpdateHandling, WeightHandling
from hansa.core.codes import Code
from hansa.core.introspection import implements
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.pipeline import Adaptive, Projection, Stage, get_stage_state, prefix_stage_state
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import (
    NOTHING,
    OWNER,
    Aggregation,
    Collected,
    CollectRequest,
    Release,
    RoundContext,
    StageState,
    Verdict,
    Withdraw,
)
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms, share_of
from hansa.core.update import Bounded, Encoded, Mean, Mixed, Randomized, Update
from hansa.errors import ConfigError, DeadlineExpired, QuorumNotReached

THREAT_MODEL: Final = ThreatModel(
    "The aggregator is trusted and sees each party's update, example count and scalars. Up to the rule's tolerance,"
    " contributors may be Byzantine: they may send arbitrary updates, collude, and know the plan, the rule and the"
    ' other updates. A rule cannot run behind secure aggregation, which hides individual updates. ``byzantine="auto"``'
    " merely assumes that at most a fifth of a round's contributors are Byzantine. The run's owner receives each"
    " contributor's score. Under a filter, or a rule that excludes updates by their distance, the aggregator chooses the"
    " number of local steps. A party cannot verify that it is the median, and an update of few steps reveals more."
)

U = TypeVar("U", Update, Bounded, Randomized, Encoded[Update], Encoded[Bounded], Encoded[Randomized], Mixed)

PLAINTEXT_NOTE: Final = "; the server sees every party's update in the clear"
"""The suffix of every rule's :attr:`~hansa.core.pipeline.Stage.effect`."""
_ASSUMED_KEY: Final = "assumed"
"""The key in the rule's state of the f that ``"auto"`` assumed in the previous round."""
_ACCEPTED: Final = ""
"""Stands in a list of reasons for exclusion for an update that no filter excludes."""
_MAX_SCORE: Final = 1e30
"""The cap on outlier scores, because the distance of an extreme update can overflow to infinity."""


@dataclass(frozen=True)
class Combined:
    """The output of a rule.

    Args:
        delta: the aggregate, shape (size,).
        weights: each vector's weight in the aggregate; None if all vectors contribute, as in coordinate-wise rules.
        exact: whether the aggregate equals the weighted sum of the vectors, apart from added noise.
        memory: the rule's state for the next round.
    """

    delta: Array
    weights: Floats | None = None
    exact: bool = True
    memory: StageState = field(default_factory=dict)


class _Outcome(NamedTuple):
    """The aggregate of n updates, and how each of them relates to it.

    Args:
        combined: the rule's output.
        distances: each update's L2 distance to the aggregate, shape (n,).
        used: whether each update contributes to the aggregate, shape (n,).
    """

    combined: Combined
    distances: Floats
    used: npt.NDArray[np.bool_]


class Rule(Stage, Aggregation[U, Mean[Update]]):
    """Base class of robust rules: clients send their updates in the clear, and a pure function aggregates them.

    Clients are weighted uniformly, because example counts are self-reported and would give an attacker unbounded
    weight. Running statistics (BatchNorm) do not enter the distances; every rule aggregates them by the coordinate-wise
    median.

    :meth:`combine` must be pure, so that a run can be resumed. Return any state in the ``memory`` of :class:`Combined`, and
    read it from ``context.memory`` in the next round. Draw random numbers from ``context.key``.

    Attributes:
        excludes_by_distance: whether the rule drops whole updates for their distance to the others.
    """

    ordering_hint: ClassVar[str] = "a robust rule compares individual updates"
    noise_hint: ClassVar[str] = "one update can change a robust rule's result far more than it changes a mean"
    excludes_by_distance: ClassVar[bool] = False

    @abstractmethod
    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        """Aggregate one round's updates. Must be a pure function."""

    def count_byzantine(self, contributions: int) -> int:
        """Return f for a round with ``contributions`` updates, or 0 if the rule has no ``byzantine`` setting.

        A setting below 1 is a fraction of the updates. :class:`Tolerant` also validates the setting and the quorum.
        """
        byzantine: object = self.byzantine if implements(self, AssumesByzantine) else 0
        if isinstance(byzantine, Real):
            value = float(byzantine)
            return share_of(contributions, value) if 0 < value < 1 else int(value)
        return resolve_byzantine(AUTO, contributions) if byzantine == AUTO else 0

    def count_min_updates(self, n_byzantine: int) -> int:
        """Return the minimum number of vectors that the rule needs to tolerate ``n_byzantine`` Byzantine ones."""
        return 1

    def needs_equal_steps(self, before: Sequence[Any]) -> bool:
        """Return whether the rule, or one of the stages ``before``, would exclude an honest party for its size."""
        return self.excludes_by_distance or any(isinstance(stage, Filter) for stage in before)

    def get_broadcast_settings(self, state: StageState) -> StageState:
        return unequal_work.select_agreed_steps(state)

    @property
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes that the clients send to the aggregator."""
        return (Contribution, Withdraw)

    @property
    def coded(self) -> tuple[type[Message], ...]:
        """The message classes that carry compressed updates."""
        return (Coded, Withdraw)

    @property
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes that the aggregator sends to the clients."""
        return ()

    @property
    def uniform(self) -> bool:
        """Whether all clients have equal weight."""
        return True

    def requirements(self) -> Requirements:
        return Requirements(
            weight_handling=WeightHandling("uniform", reason="an attacker could report any number of examples"),
            update_handling=UpdateHandling("unknown", reason="discards or reweights updates"),
        )

    def facts(self) -> StageFacts:
        return replace(super().facts(), rejects_noise=self.noise_hint)

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        """Check that the rule can follow the stages ``before``, and that the plan's rounds are large enough for it."""
        if any(isinstance(stage, Adaptive) for stage in before):
            raise ConfigError(
                f"{type(self).__name__} cannot follow adaptive clipping, which needs the mean of the clients' clip"
                " indicators; use 'arc'"
            )

        _check_filter_positions(before)
        self._check_quorum(terms, _get_mixing_stages(before))

    def _check_quorum(self, terms: Terms, mixing: Sequence[Mixing[Any]]) -> None:
        """Check that the smallest round that the plan allows has enough updates, and else suggest a quorum."""
        # A plan either names its parties or sets the size of the cohort.
        cohort = terms.cohort if terms.named is None else len(terms.named)
        if cohort is None or terms.sampling in ("poisson", "any"):
            return  # the cohort size varies, so collect() checks it in every round
        quorum = share_of(cohort, terms.quorum)
        problem = self._explain_shortfall(quorum, mixing)
        if not problem:
            return

        for count in range(quorum, cohort + 1):
            if not self._explain_shortfall(count, mixing):
                sufficient_quorum = math.ceil(100 * count / cohort) / 100
                raise ConfigError(f"{problem}; set the protocol's quorum to {sufficient_quorum:g}")
        raise ConfigError(f"{self._explain_shortfall(cohort, mixing)}; increase the cohort or lower 'byzantine'")

    def _explain_shortfall(
        self, contributions: int, mixing: Sequence[Mixing[Any]], n_byzantine: int | None = None
    ) -> str:
        """Return an error message if ``contributions`` updates are too few for the rule, else an empty string.

        By default, ``n_byzantine`` is the f of a round with that many updates.
        """
        if n_byzantine is None:
            n_byzantine = self.count_byzantine(contributions)

        n_vectors = contributions
        for stage in mixing:
            n_vectors = stage.count(n_vectors)

        min_vectors = self.count_min_updates(n_byzantine)
        if n_vectors >= min_vectors:
            return ""

        after_mixing = f", of which mixing leaves {n_vectors}" if n_vectors < contributions else ""
        return (
            f"{type(self).__name__} needs {min_vectors} updates to tolerate {n_byzantine} Byzantine, but a round may have"
            f" {contributions}{after_mixing}"
        )

    async def contribute(self, me: Party, to: str, context: RoundContext, value: U, state: StageState) -> StageState:
        update = value.value if isinstance(value, Mixed) else value
        await send_contribution(me, to, context, update)
        return NOTHING

    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Mean[Update]]:
        """Receive one round's updates, aggregate them, and return the aggregate with a verdict on each contributor."""
        buffer = _UpdateBuffer()
        mixing = _get_mixing_stages(request.before)
        round = max(request.invited.values())
        arrived = await collect_contributions(me, request, "uniform", buffer)

        # The order of the invitations makes the result independent of the order of arrival.
        names = [name for name in request.invited if name in buffer.arrays]
        problem = self._explain_shortfall(len(names), mixing)
        if problem:
            remedy = "invite more parties, raise the deadline, or lower 'byzantine'"
            raise QuorumNotReached(problem, party=me.name, round=round, remedy=remedy)

        n_trainable = request.size - request.statistics
        vectors = Vectors([buffer.arrays[name] for name in names], n_trainable)
        reports = [buffer.scalars[name] for name in names]

        steps_state = NOTHING
        if self.needs_equal_steps(request.before):
            examples = [buffer.examples[name] for name in names]
            has_filter = any(isinstance(stage, Filter) for stage in request.before)
            vectors, steps_state = unequal_work.equalize(vectors, reports, examples, state, has_filter=has_filter)

        key = Key.of_secret(me.secret("robust", round))
        context = RuleContext(
            parties=names,
            n_byzantine=self.count_byzantine(len(names)),
            key=key,
            memory=state,
            round=round,
            released=await _receive_releases(me, request.before),
        )

        # A bound method runs in this process, so the updates are not copied to a worker.
        combined, verdicts, codes = await me.compute(self._filter_and_combine, vectors, context, request.before)
        scalars = medians(reports)
        mean: Mean[Update] = Mean(delta=combined.delta, weight=float(len(names)), count=len(names), scalars=scalars)

        verdict_by_party = dict(zip(names, verdicts, strict=True))
        notes = {
            name: f"excluded because {verdict.reason}" for name, verdict in verdict_by_party.items() if verdict.reason
        }
        assumption_notes, assumption_state = self._note_auto_assumption(state, request.before, len(names))
        notes |= assumption_notes

        return Collected(
            value=mean,
            contributors=arrived.parties,
            refused=arrived.refused,
            memory={**combined.memory, **assumption_state, **steps_state},
            verdicts=verdict_by_party,
            verdict_codes=codes,
            notes=notes,
        )

    def _note_auto_assumption(
        self, state: StageState, before: Sequence[Any], contributions: int
    ) -> tuple[dict[str, str], StageState]:
        """Return a note on the f that ``"auto"`` assumes, if it has changed, and the state that records it."""
        if not any(implements(stage, AssumesByzantine) and stage.byzantine == AUTO for stage in (*before, self)):
            return {}, NOTHING

        assumed = Tensor(np.array([resolve_byzantine(AUTO, contributions)], np.int64))
        if _ASSUMED_KEY in state and np.array_equal(state[_ASSUMED_KEY].array, assumed.array):
            return {}, {_ASSUMED_KEY: assumed}

        note = f"'auto' assumes that {assumed.array[0]} of {contributions} contributors may be Byzantine"
        return {"byzantine": note}, {_ASSUMED_KEY: assumed}

    def _filter_and_combine(
        self, vectors: Vectors, context: RuleContext, before: Sequence[Any]
    ) -> tuple[Combined, Sequence[Verdict], dict[str, Code]]:
        """Apply the filters, and aggregate the accepted updates.

        Returns:
            The result, a verdict on every update, and by party the codes of the reasons that have one.
        """
        filters = [stage for stage in before if isinstance(stage, Filter)]
        mixing = _get_mixing_stages(before)
        if not filters:
            combined, verdicts = self.judged(vectors, context, mixing)
            return combined, verdicts, {}

        # The state has one numbered part for each filter, and a last one for the rule.
        rule_number = len(filters)
        filter_contexts = [_with_stage_state(context, number) for number in range(len(filters))]
        rule_context = _with_stage_state(context, rule_number)

        reasons = _find_exclusions(filters, filter_contexts, vectors)
        n_accepted = reasons.count(_ACCEPTED)
        too_few_survive = bool(self._explain_shortfall(n_accepted, mixing, context.n_byzantine))
        if too_few_survive:
            # Byzantine clients can make honest ones look like outliers, so all f of them may be among the survivors.
            # The rule could not tolerate that, so filtering is skipped in this round.
            reasons = [_ACCEPTED] * len(reasons)

        combined, verdicts = self._combine_accepted(vectors, rule_context, mixing, reasons)

        # Each filter updates its state from the round's verdicts and aggregate.
        next_state = prefix_stage_state(rule_number, combined.memory)
        for number, stage in enumerate(filters):
            filter_state = stage.learn(filter_contexts[number], verdicts, combined.delta[: vectors.trained])
            next_state |= prefix_stage_state(number, filter_state)

        codes = {
            party: reason for party, reason in zip(context.parties, reasons, strict=True) if isinstance(reason, Code)
        }
        return replace(combined, memory=next_state), verdicts, codes

    def _combine_accepted(
        self, vectors: Vectors, context: RuleContext, mixing: Sequence[Mixing[Any]], reasons: Sequence[Code | str]
    ) -> tuple[Combined, Sequence[Verdict]]:
        """Aggregate the updates without a reason for exclusion, and return the result with a verdict on every update."""
        accepted = [index for index, reason in enumerate(reasons) if not reason]
        excluded = [index for index, reason in enumerate(reasons) if reason]
        accepted_context = replace(context, parties=[context.parties[index] for index in accepted])
        outcome = self._mix_and_combine(vectors.select(accepted), accepted_context, mixing)

        # The excluded updates are scored too, relative to the accepted ones.
        distances = np.empty(len(reasons))
        distances[accepted] = outcome.distances
        if excluded:
            distances[excluded] = vectors.select(excluded).distances_to(outcome.combined.delta)

        used = np.zeros(len(reasons), bool)
        used[accepted] = outcome.used

        median_distance = float(np.median(outcome.distances))
        return outcome.combined, _make_verdicts(distances, used, median_distance, reasons)

    def judged(
        self, vectors: Vectors, context: RuleContext, mixing: Sequence[Mixing[Any]]
    ) -> tuple[Combined, Sequence[Verdict]]:
        """Mix and aggregate updates that no filter has seen, and return the result with a verdict on each.

        This is a pure function.
        """
        combined, distances, used = self._mix_and_combine(vectors, context, mixing)
        no_reasons = [_ACCEPTED] * len(distances)
        return combined, _make_verdicts(distances, used, float(np.median(distances)), no_reasons)

    def _mix_and_combine(self, vectors: Vectors, context: RuleContext, mixing: Sequence[Mixing[Any]]) -> _Outcome:
        """Apply the mixing stages and the rule, and relate the aggregate to each update as it was before mixing."""
        for number, stage in enumerate(mixing):
            vectors = vectors.mix(stage.coefficients(vectors, context.key.child("mixing", number)))

        combined = self.combine(vectors, context)
        _check_output(type(self).__name__, combined, vectors)

        # The running statistics follow the trainable coordinates, and always get the coordinate-wise median.
        if vectors.trained < vectors.size:
            statistics = np.median([array[vectors.trained :] for array in vectors.origin.arrays], axis=0)
            delta = np.concatenate([combined.delta[: vectors.trained], statistics.astype(combined.delta.dtype)])
            combined = replace(combined, delta=delta)

        # The rule's weights refer to the mixed vectors, and `on_origin` maps them back to the clients' updates.
        weights = combined.weights
        if weights is None:
            used = np.ones(vectors.origin.count, bool)
        else:
            used = vectors.on_origin(weights) != 0

        # A cached Gram matrix gives the distances to a weighted sum without another pass over the updates.
        has_gram_matrix = vectors.compared
        if weights is not None and combined.exact and has_gram_matrix:
            distances = vectors.distances_from(weights)
        else:
            distances = vectors.distances_to(combined.delta)

        return _Outcome(combined, distances, used)


@dataclass(frozen=True)
class Tolerant(Rule[U]):
    """Base class of rules parameterized by f, the number of Byzantine clients. By default they need n >= 2 f + 1.

    Attributes:
        byzantine: f as a count, as a fraction of a round's updates (rounded up), or ``"auto"`` for a fifth.
            :meth:`~Rule.combine` finds the count in ``context.n_byzantine``.
        called: the rule's name in errors; by default that of its class.
    """

    byzantine: Byzantine

    called: ClassVar[str]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if not cls.called:
            cls.called = cls.__name__

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_byzantine(self.called, self.byzantine)

    def count_byzantine(self, contributions: int) -> int:
        return resolve_byzantine(self.byzantine, contributions)

    def count_min_updates(self, n_byzantine: int) -> int:
        """Return the minimum number of updates that the rule needs."""
        return 2 * n_byzantine + 1


def _check_output(rule_name: str, combined: object, vectors: Vectors) -> None:
    """Check what a rule's ``combine`` has returned, because NumPy would broadcast a wrong shape or fail far from its cause."""
    method = f"{rule_name}.combine"
    if not isinstance(combined, Combined):
        raise ConfigError(f"{method} must return Combined(aggregate), not a value of type {type(combined).__name__}")

    # A rule may leave out the running statistics, which it does not aggregate.
    shape = np.shape(combined.delta)
    if shape not in ((vectors.size,), (vectors.trained,)):
        raise ConfigError(
            f"{method} must return an aggregate of shape ({vectors.size},), like each update, not {shape};"
            " reduce the stacked updates along axis 0"
        )

    if combined.weights is not None and np.shape(combined.weights) != (vectors.count,):
        raise ConfigError(
            f"{method} must return one weight for each of the {vectors.count} updates, not weights of shape"
            f" {np.shape(combined.weights)}; give an excluded update the weight 0"
        )


def _check_filter_positions(before: Sequence[Any]) -> None:
    """Check that each filter precedes all mixing stages, and that none compares projected updates across rounds."""
    has_projection = any(isinstance(stage, Projection) for stage in before)
    for index, stage in enumerate(before):
        if not isinstance(stage, Filter):
            continue

        name = type(stage).__name__
        if _get_mixing_stages(before[:index]):
            raise ConfigError(f"{name} inspects individual updates; move it before the mixing stages")
        if stage.spans_rounds and has_projection:
            raise ConfigError(
                f"{name} compares updates across rounds, so it cannot be used with a projection"
                " such as random_k; remove one of them"
            )


def _with_stage_state(context: RuleContext, number: int) -> RuleContext:
    """Return the context with only the part of its state that belongs to the stage ``number``."""
    return replace(context, memory=get_stage_state(context.memory, number))


def _find_exclusions(
    filters: Sequence[Filter[Any]], contexts: Sequence[RuleContext], vectors: Vectors
) -> list[Code | str]:
    """Return for each update the reason of the first filter that excludes it, or :data:`_ACCEPTED`."""
    by_filter = [stage.find_exclusions(vectors, context) for stage, context in zip(filters, contexts, strict=True)]

    first_reasons: list[Code | str] = []
    for candidates in zip(*by_filter, strict=True):
        reasons = [reason for reason in candidates if reason]
        first_reasons.append(reasons[0] if reasons else _ACCEPTED)
    return first_reasons


def _make_verdicts(
    distances: Floats, used: npt.NDArray[np.bool_], median_distance: float, reasons: Sequence[Code | str]
) -> Sequence[Verdict]:
    """Return a verdict on each update. Its score is its distance divided by ``median_distance``, unless that is 0."""
    scores = np.minimum(distances / (median_distance or 1.0), _MAX_SCORE)
    return [
        Verdict(score, is_used, str(reason))
        for score, is_used, reason in zip(scores.tolist(), used.tolist(), reasons, strict=True)
    ]


async def _receive_releases(me: Party, before: Sequence[Any]) -> list[str]:
    """Return the parties that the aggregator's operator has released from quarantine since the previous round."""
    if not any(Release in stage.orders for stage in before):
        return []

    # Take the releases that have already arrived, without waiting for more.
    parties: list[str] = []
    while True:
        try:
            _, release = await me.recv(Release, within=0.0, sender=OWNER)
        except DeadlineExpired:
            return parties
        parties.append(release.party)


def _get_mixing_stages(before: Sequence[Any]) -> list[Mixing[Any]]:
    return [stage for stage in before if isinstance(stage, Mixing)]


class _UpdateBuffer:
    """A :class:`~hansa.aggregation.contributions.ContributionSink` that keeps a round's updates and scalars by party."""

    def __init__(self) -> None:
        self.arrays: dict[str, Array] = {}
        self.scalars: dict[str, Mapping[str, float]] = {}
        self.examples: dict[str, float] = {}

    def add(self, sender: str, message: Contribution, weight: float, factor: float) -> None:
        """Store one contribution, scaled by ``factor``."""
        array = message.delta.array
        self.arrays[sender] = array if factor == 1 else array * array.dtype.type(factor)
        self.scalars[sender] = message.scalars
        self.examples[sender] = message.weight

    def settled(self, sender: str, used: bool) -> None:
        """Do nothing: the array must outlive its message."""


def medians(reports: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the median of each scalar that at least half of the parties report.

    >>> medians([{"loss": 0.5}, {"loss": 0.7}, {"loss": 1e200, "false": 1.0}])
    {'loss': 0.7}
    """
    names = dict.fromkeys(name for report in reports for name in report)
    values_by_name = {name: [report[name] for report in reports if name in report] for name in names}
    return {name: float(median(values)) for name, values in values_by_name.items() if 2 * len(values) >= len(reports)}
