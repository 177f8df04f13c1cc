"""The round structure shared by all decentralized methods: neighbourhoods, message exchange, evaluation and reporting.

Each method's module adds its messages and its update rule. A peer that exchanges models in rounds starts with
:func:`rejoin`, and then calls these functions in each round:

1. :func:`get_neighbourhood`, for the peers to send to and to receive from;
2. :func:`train_locally`, whose result the method sends in a message of its own;
3. :func:`receive`, whose messages the method averages, usually with :meth:`Neighbourhood.mix`;
4. :func:`finish_round`, which evaluates, reports and checkpoints.

No server keeps the peers in step, so a neighbour can be rounds ahead or behind. Messages that arrive early are buffered
in the :class:`PeerState`, which is why these functions return a new state. The *first peer* of the roster has one extra
duty: it gathers all peers' metrics, and reports each round to the run's observer.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, TypeVar

import msgspec
import numpy as np

from hansa.aggregation.statistics.agreed_scaling import SiteMoments
from hansa.aggregation.statistics.moments import describe_hidden
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import (
    TRAINING_OPTIONS,
    Feature,
    OptimizerConstraint,
    Requirements,
    check_components,
    list_run_notes,
)
from hansa.core.frozen_tensors import FrozenTensors
from hansa.core.learner import Learner, LocalWork, get_learner_note, has_local_statistics, uses_dp_sgd
from hansa.core.message import Message, decode, encode
from hansa.core.metric_names import get_split
from hansa.core.params import Params
from hansa.core.party import Party, broadcast, fit_key
from hansa.core.patterns.progress import add_notes
from hansa.core.protocol import MAX_LISTED_PARTIES, OBSERVER, Numbered, Progress, Protocol, Role, Withdraw, sent_by
from hansa.core.rng import Key
from hansa.core.round_notes import RoundNote, make_note, make_notes
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.core.update import Update
from hansa.decentralized.buffered_scores import BufferedScores
from hansa.decentralized.latency import PeerLinks, PeerPlaces, PeerProbe, place_by_latency
from hansa.decentralized.mixing import RoundGraph, describe_consensus_rate, get_meeting
from hansa.decentralized.scaling import make_scaled_model
from hansa.decentralized.topology import Ring, Topology
from hansa.errors import ConfigError, DeadlineExpired, NonFinite
from hansa.learners.evaluation.metric_checks import NO_METRICS, check_metrics, check_training_metrics, note_withheld
from hansa.learners.evaluation.metric_distribution import add_total_weight
from hansa.learners.evaluation.site_evaluation import SiteEvaluation, make_empty_evaluation, make_evaluation
from hansa.learners.evaluation.site_metrics import (
    add_site_facts,
    describe_site_facts,
    hides_own_metrics,
    select_reports,
    summarize_sites,
)
from hansa.learners.evaluation.site_totals import add_open_totals, measure_totals
from hansa.learners.metrics import own_metrics, split_count

RESUMED: Final = "resumed"
"""The reason of a :class:`~hansa.core.protocol.Withdraw` from its round and all earlier ones; see :func:`rejoin`."""

LINEAR_STEPS: Final = OptimizerConstraint(
    reason="it removes the bias of non-IID data only if a peer's step is linear in its gradients",
    allows_momentum=True,
    allows_kept_momentum=True,
    allows_layer_rates=True,
    schedule_units=("rounds", "epochs", "steps"),
    is_advisory=True,
)
"""The optimizers for which the peers' gradients sum to zero whenever their steps do."""


class Ahead(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A neighbour's message that arrived before its round, buffered as an encoded frame.

    An empty frame records that the sender has resumed after this round, and sends nothing for it or for earlier ones.
    """

    sender: str
    round: int
    frame: Tensor


class PeerState(Message, frozen=True):
    """A peer's checkpoint after a round.

    Args:
        round, params: the round that it has completed, and its model after that round.
        ahead: the neighbours' messages for later rounds.
        silent: the neighbours that timed out in that round.
        scores: at the first peer, the evaluations that have not been reported yet, keyed by ``ROUND/PEER``.
        agreement: the runtime's ``me.agreement`` when the state was saved. On resuming, it shows whether messages may have
            been lost since.
        places: with latency-aware placement, the roster index of the peer at each vertex of the topology.
    """

    tag = "hansa.peer-state/2"
    discloses = "nothing: it stays with the peer"

    round: int
    params: Params
    ahead: list[Ahead] = []
    silent: list[str] = []
    scores: dict[str, BufferedScores] = {}
    agreement: bytes = b""
    places: list[int] = []


S = TypeVar("S", bound=PeerState)


@dataclass(frozen=True, kw_only=True)
class Gossip(Protocol):
    """The settings shared by all decentralized methods.

    Args:
        rounds: the number of rounds.
        topology: the communication graph.
        steps: local steps per round; ``"epochs"`` or None trains for the learner's own number of epochs. On tables,
            a plan sets 10, except in gradient tracking. With one step, momentum and Adam need the learner's
            ``keep_optimizer``, because their state would otherwise be reset before every step.
        deadline: the timeout in seconds for the neighbours' messages in a round.
        evaluate_every: rounds between evaluations of all peers on their local test data; 0 for the last round only.
        init_seed: the public seed from which every peer initializes the same model.
        placement: how peers are assigned to the topology's vertices. ``"order"`` uses the roster order. ``"links"``
            measures the latency between all pairs before the first round, and assigns peers so that edges use fast
            links; the run's first record lists the assignment. The graph and its consensus rate are unchanged. A
            peer's probes share one timeout of ``deadline`` seconds. A peer that misreports its latencies can choose its
            neighbours, so ``"links"`` is rejected with D-PSGD's ``byzantine`` or ``clip_radius``.
    """

    uses = frozenset({"learner"})

    rounds: int = 30
    topology: Topology = field(default_factory=Ring)
    steps: int | Literal["epochs"] | None = 1
    deadline: float = 600.0
    evaluate_every: int = 0
    init_seed: int = 0
    placement: Literal["order", "links"] = "order"

    def __post_init__(self) -> None:
        coerce_fields(self)
        name = type(self).__name__
        validation.count(f"{name}.rounds", self.rounds)
        if self.steps is not None and self.steps != "epochs":
            validation.count(f"{name}.steps", self.steps)

        validation.positive(f"{name}.deadline", self.deadline)
        validation.count(f"{name}.evaluate_every", self.evaluate_every, least=0)
        if not isinstance(self.topology, Topology):
            raise ConfigError(f"{name}.topology must be a topology, such as Ring(), not {self.topology!r}")

        validation.choice(f"{name}.placement", self.placement, ("order", "links"))

    def shared_requirements(self) -> Sequence[Requirements]:
        if not isinstance(self.steps, int):
            return [Requirements(data_options=TRAINING_OPTIONS)]

        requirements = Requirements(
            features={Feature.STEPS},
            overrides={"steps": self.steps},
            data_options=TRAINING_OPTIONS,
            remedy="set steps = 'epochs', so that it trains for its own number of epochs",
        )
        return [requirements]

    def check_learner(self, learner: Learner) -> None:
        """Check that a learner can train for :attr:`steps`.

        Raises:
            PlanError: it cannot.
        """
        check_components(self, learner)

    @property
    def agrees_on_scaling(self) -> bool:
        return True

    def terms(self) -> Terms:
        # A neighbour receives the message of a single peer, which counts as an aggregate of one.
        return Terms(self.rounds, self.deadline, cohort=1)

    def forecast(self, parties: int) -> str:
        """Describe how fast this many peers reach consensus; empty if unknown."""
        return describe_consensus_rate(self.topology, parties)


def make_peer_role(
    protocol: Gossip, program: Callable[[Party], Any], saves: type[PeerState], *kinds: type[Message]
) -> Mapping[str, Role]:
    """Return a method's single role, whose peers send each other messages of ``kinds`` and their metrics."""
    probe_kinds = (PeerProbe, PeerLinks, PeerPlaces) if protocol.placement == "links" else ()
    scaling_kinds = (SiteMoments,) if protocol.scaling_request.reads_rows else ()
    receives = sent_by("peer", kinds=(*kinds, SiteEvaluation, Withdraw, *probe_kinds, *scaling_kinds))
    return {
        "peer": Role(
            program,
            receives,
            starts=True,
            multi_party=True,
            owns_data=True,
            peers=True,
            saves=saves,
            result=Params,
            row_dependence="none",
            saves_model=True,
        )
    }


@dataclass(frozen=True)
class Neighbourhood:
    """A peer's neighbourhood in one round: its vertex, the peer at each vertex, and the round's graph."""

    vertex: int
    names: Sequence[str]
    meeting: RoundGraph

    @property
    def targets(self) -> list[str]:
        """The out-neighbours."""
        return [self.names[j] for j in self.meeting.targets[self.vertex]]

    @property
    def sources(self) -> list[str]:
        """The in-neighbours; the same as :attr:`targets` in an undirected graph."""
        return [self.names[j] for j in self.meeting.sources[self.vertex]]

    def mix(self, local: Array, neighbours: Mapping[str, Array]) -> Array:
        """Return the average under the round's mixing weights, substituting ``local`` for missing neighbours."""
        weights = self.meeting.weights(self.vertex)
        self_weight = weights[self.vertex]
        total = np.zeros_like(local)

        # Sum in vertex order, so that rounding does not depend on arrival order.
        for j in self.meeting.sources[self.vertex]:
            model = neighbours.get(self.names[j])
            if model is None:
                self_weight += weights[j]
            else:
                total += model.dtype.type(weights[j]) * model

        total += total.dtype.type(self_weight) * local
        return total


async def assign_vertices(protocol: Gossip, me: Party) -> list[int]:
    """Return the roster index of the peer at each vertex, or an empty list for the roster order."""
    if protocol.placement == "order":
        return []
    return await place_by_latency(me, protocol.topology, protocol.deadline)


def get_neighbourhood(protocol: Gossip, me: Party, round: int, places: Sequence[int]) -> Neighbourhood:
    """Return this peer's neighbourhood in a round; ``places`` is the assignment from its checkpoint."""
    names = me.roster["peer"]
    if places:
        names = [names[number] for number in places]
    return Neighbourhood(names.index(me.name), names, get_meeting(protocol.topology, len(names), round))


async def init_model(protocol: Gossip, learner: Learner, me: Party) -> Params:
    """Initialize the model from which all peers start."""
    return await make_scaled_model(protocol, learner, me, Key.root(protocol.init_seed).child("init"))


async def init_shared_model(protocol: Gossip, learner: Learner, me: Party) -> Params:
    """Initialize the model for a method that sends all parameters, including running statistics.

    Raises:
        ConfigError: the learner keeps its running statistics local.
    """
    params = await init_model(protocol, learner, me)
    if has_local_statistics(learner, params):
        raise ConfigError(
            f"{type(protocol).__name__} sends running statistics, but this learner keeps them local with buffers = 'local'; use DecentralizedSGD"
        )

    return params


async def rejoin[S: PeerState](protocol: Gossip, me: Party, state: S) -> S:
    """Return the state to continue from. In a resumed run, first tell the other peers which rounds this one has passed.

    Messages in flight are lost when a run stops, so a peer that is behind would wait for them until its timeout.
    """
    is_resumed = bool(state.agreement) and me.has_lost_messages_since(state.agreement)
    state = msgspec.structs.replace(state, agreement=me.agreement)
    if is_resumed:
        names = me.roster["peer"]
        # Without timeouts, no peer lags by more rounds than there are peers.
        recent = range(max(0, state.round - len(names)) + 1, state.round + 1)
        targets: set[str] = set()
        for round in recent:
            targets.update(get_neighbourhood(protocol, me, round, state.places).targets)
        await broadcast(me, sorted({names[0], *targets} - {me.name}), Withdraw(state.round, RESUMED))
        await me.save(state)

    return state


def skip_released_round[S: PeerState](learner: Learner, me: Party, state: S) -> S:
    """Return the state to resume from, for a method that sends a round's update before checkpointing the round.

    An interrupted attempt may already have released the next round's update. DP-SGD accounts for one release per round,
    so with DP-SGD that round is skipped.
    """
    if me.has_lost_messages_since(state.agreement) and uses_dp_sgd(learner):
        return msgspec.structs.replace(state, round=state.round + 1)
    return state


async def resume[S: PeerState](learner: Learner, me: Party, state: S) -> S:
    """Apply :func:`skip_released_round` and checkpoint the result, for a method whose peers share no rounds."""
    if me.has_lost_messages_since(state.agreement):
        state = msgspec.structs.replace(skip_released_round(learner, me, state), agreement=me.agreement)
        await me.save(state)
    return state


def _is_first_peer(me: Party) -> bool:
    """Return whether this is the peer that gathers the metrics and reports to the observer."""
    return me.name == me.roster["peer"][0]


def _mark_passed(sender: str, round: int) -> Ahead:
    """Return the buffer entry, with an empty frame, for a peer that has resumed after ``round``."""
    return Ahead(sender, round, Tensor(np.zeros(0, np.uint8)))


async def train_locally(protocol: Gossip, learner: Learner, me: Party, params: Params, round: int) -> Update | None:
    """Run a round's local training and return the update, or None for a peer without training data."""
    if not len(me.data.train):
        return None
    steps = protocol.steps if isinstance(protocol.steps, int) else None
    work = LocalWork(round=round, steps=steps, statistics=has_local_statistics(learner, params))
    update = await me.compute(learner.fit, params, me.data.train, work, fit_key(me, learner, round))
    return check_training_metrics(me.data.output_checker, update, me.data.train, update.weight)


@dataclass(frozen=True)
class Received[L: Numbered]:
    """The messages received in one round.

    Args:
        messages: the neighbours' valid messages for this round, in peer order.
        late: each peer's newest message for an earlier round that only arrived now.
        notes: the notes on missing or invalid messages.
    """

    messages: Mapping[str, L]
    late: Mapping[str, L]
    notes: tuple[RoundNote, ...]


async def receive[S: PeerState, L: Numbered](
    protocol: Gossip, me: Party, neighbourhood: Neighbourhood, state: S, kind: type[L], like: Mapping[str, Tensor]
) -> tuple[Received[L], S]:
    """Receive the neighbours' messages for the round after ``state``; buffer early messages in the returned state.

    *Guarantees*: a neighbour's message counts once, and only in its own round. No wait exceeds ``protocol.deadline``. A
    neighbour that timed out is not waited for again until one of its messages arrives, or all others have timed out too.
    Nor is one that the runtime reports as absent, unless all are, or one that has resumed after this round.

    Args:
        protocol, me, neighbourhood, state: the peer and its round.
        kind: the message class.
        like: a template tensor for each message field. Messages with other shapes or dtypes are ignored.
    """
    inbox = _Inbox(protocol, me, neighbourhood, state, kind, like)
    kinds: Any = (kind, SiteEvaluation, Withdraw)
    deadline = me.now() + protocol.deadline
    while True:
        # Once no neighbour is missing, only drain the messages that have already arrived.
        within = deadline - me.now() if inbox.is_waiting() else 0.0
        try:
            sender, message = await me.recv(kinds, within=within)
        except DeadlineExpired:
            break

        if isinstance(message, Withdraw):
            inbox.add_withdrawal(sender, message)
        elif isinstance(message, SiteEvaluation):
            inbox.add_scores(sender, BufferedScores.of(message))
        elif isinstance(message, kind):
            inbox.add_model(sender, message)

    return inbox.get_received(), inbox.update_state(state)


class _Inbox[L: Numbered]:
    """Sorts the messages that a peer receives in the round after ``state``; the arguments are those of :func:`receive`."""

    def __init__(
        self,
        protocol: Gossip,
        me: Party,
        neighbourhood: Neighbourhood,
        state: PeerState,
        kind: type[L],
        like: Mapping[str, Tensor],
    ) -> None:
        self._protocol = protocol
        self._me = me
        self._neighbourhood = neighbourhood
        self._like = like
        self._round = state.round + 1
        self._expected = set(neighbourhood.sources)
        self._scores = dict(state.scores)

        # The messages for this round, for later ones by sender and round, and each sender's newest for an earlier one.
        self._current: dict[str, L] = {}
        self._ahead: dict[tuple[str, int], Ahead] = {}
        self._late: dict[str, L] = {}

        # The peers that have resumed after this round, and those that the runtime reports as absent.
        self._passed: set[str] = set()
        self._absent: set[str] = set()

        for entry in state.ahead:
            is_message = entry.frame.array.size > 0
            if is_message and entry.round == self._round and entry.sender in self._expected:
                self._current[entry.sender] = _decode_buffered(entry, kind)
            if not is_message and entry.round >= self._round:
                self._passed.add(entry.sender)
            if entry.round > self._round:
                self._ahead.setdefault((entry.sender, entry.round), entry)

        # The neighbours that timed out before and have not been heard from since.
        self._silent = set(state.silent) - {sender for sender, _ in self._ahead}
        if self._expected <= self._silent:
            self._silent = set()  # wait again, or an isolated peer would race through all remaining rounds alone

    def is_waiting(self) -> bool:
        """Return whether a neighbour's message is missing and worth waiting for."""
        missing = self._expected - self._current.keys() - self._silent - self._passed
        are_all_absent = self._expected <= self._absent
        if not are_all_absent:
            missing -= self._absent
        return bool(missing)

    def add_withdrawal(self, sender: str, message: Withdraw) -> None:
        """Record that a peer sends nothing in this round; a withdrawal from an earlier round is ignored."""
        if message.round < self._round:
            return

        if message.reason == RESUMED:
            self._passed.add(sender)
            self._ahead.setdefault((sender, message.round), _mark_passed(sender, message.round))
        else:
            self._absent.add(sender)
            self._scores = waive_scores(self._protocol, self._me, self._scores, sender, self._round)

    def add_scores(self, sender: str, message: BufferedScores) -> None:
        """Keep a peer's metrics for the report of their round, if this is the first peer."""
        if self._round <= message.round <= self._protocol.rounds and _is_first_peer(self._me):
            self._scores[f"{message.round}/{sender}"] = message

    def add_model(self, sender: str, message: L) -> None:
        """File one of the method's own messages under this round, a later one or an earlier one."""
        self._silent.discard(sender)
        if not _matches_template(message, self._like):
            return

        if message.round == self._round and sender in self._expected:
            self._current.setdefault(sender, message)
        elif self._round < message.round <= self._protocol.rounds and sender in self._neighbourhood.names:
            frame = Tensor(np.frombuffer(encode(message), np.uint8))
            self._ahead.setdefault((sender, message.round), Ahead(sender, message.round, frame))
        elif message.round < self._round and sender in self._neighbourhood.names:
            newest = self._late.get(sender)
            if newest is None or message.round >= newest.round:
                self._late[sender] = message

    def get_received(self) -> Received[L]:
        """Return the finite messages in peer order, with a note on the neighbours that have none."""
        late = {}
        if self._late:  # This spares a pass over all peers in the usual case.
            for name in self._neighbourhood.names:
                if name in self._late and _is_finite(self._late[name]):
                    late[name] = self._late[name]

        valid = {}
        missing = []
        invalid = []
        for name in self._neighbourhood.sources:
            if name not in self._current:
                missing.append(name)
            elif _is_finite(self._current[name]):
                valid[name] = self._current[name]
            else:
                invalid.append(name)

        notes = []
        if missing:
            notes.append(f"no model from {', '.join(missing)}")
        if invalid:
            notes.append(f"a model with NaN, infinity or enormous values from {', '.join(invalid)}")
        return Received(valid, late, tuple(RoundNote("", text) for text in notes))

    def update_state(self, state: S) -> S:
        """Return ``state`` with what later rounds need: early messages, metrics, and the neighbours that timed out."""
        scores = self._scores
        for name in sorted(self._passed):
            scores = waive_scores(self._protocol, self._me, scores, name, self._round)

        sources = self._neighbourhood.sources
        timed_out = [name for name in sources if name not in self._current and name not in self._passed]
        return msgspec.structs.replace(state, ahead=list(self._ahead.values()), scores=scores, silent=timed_out)


def waive_scores(
    protocol: Gossip, me: Party, scores: Mapping[str, BufferedScores], peer: str, round: int
) -> dict[str, BufferedScores]:
    """Return the buffered metrics with an empty entry for an absent peer, so that the round's report does not wait for it."""
    is_awaited = _is_first_peer(me) and _is_evaluated(protocol, round)
    if is_awaited:
        return {f"{round}/{peer}": BufferedScores(round, NO_METRICS, 0), **scores}
    return dict(scores)


def _is_evaluated(protocol: Gossip, round: int) -> bool:
    return round == protocol.rounds or (protocol.evaluate_every > 0 and round % protocol.evaluate_every == 0)


def is_usable(message: Message, like: Mapping[str, Tensor]) -> bool:
    """Return whether a message's tensors have the shapes and dtypes of ``like``, and finite values."""
    return _matches_template(message, like) and _is_finite(message)


def _matches_template(message: Message, like: Mapping[str, Tensor]) -> bool:
    for name, template in like.items():
        tensor = getattr(message, name)
        if tensor.shape != template.shape or tensor.dtype != template.dtype:
            return False
    return True


def _decode_buffered[L: Numbered](ahead: Ahead, kind: type[L]) -> L:
    return decode(ahead.frame.array.tobytes(), kind)


def _is_finite(message: Message) -> bool:
    fields = (getattr(message, name) for name in message.__struct_fields__)
    return all(value.finite() for value in fields if isinstance(value, Tensor))


def mean_distance(local: Array, neighbours: Mapping[str, Array]) -> float:
    """Return the mean L2 distance from the local model to the neighbours' models; 0 without neighbours."""
    if not neighbours:
        return 0.0
    distances = [float(np.linalg.norm(model - local)) for model in neighbours.values()]
    return float(np.mean(distances))


async def finish_round[S: PeerState](
    protocol: Gossip,
    learner: Learner,
    me: Party,
    state: S,
    update: Update | None,
    received: Received[Any],
    disagreement: float | None,
) -> S:
    """Report the round that ``state`` completes, checkpoint the state and return it.

    Args:
        protocol, learner, me, state: the peer after its round.
        update: the round's local update.
        received: the neighbours' messages.
        disagreement: the mean distance to the neighbours' models; None if the round had no exchange.

    Raises:
        NonFinite: the model contains NaN or infinity.
    """
    if not np.isfinite(state.params.flat).all():
        raise NonFinite(
            "this peer's model holds NaN or infinity",
            party=me.name,
            round=state.round,
            remedy="lower the learning rate",
        )

    # Compression, and the rounding in a weighted average, would move frozen tensors.
    frozen = FrozenTensors.of(learner)
    if frozen.declared is not None and isinstance(me.saved, PeerState):
        state = msgspec.structs.replace(state, params=frozen.restore(state.params, me.saved.params, state.round))

    metrics = {} if update is None else {f"train_{name}": value for name, value in update.scalars.items()}
    if disagreement is not None:
        metrics |= {"disagreement": disagreement, "neighbours": float(len(received.messages))}

    notes = list(received.notes)
    if state.round == 1 and _is_first_peer(me):
        notes.append(make_note("", get_learner_note(learner, state.params, me.data.train)))
        by_topic = {**describe_hidden(state.params, me.data.features), **list_run_notes(protocol, learner)}
        notes += make_notes(by_topic)
        if 0 < len(state.places) <= MAX_LISTED_PARTIES:
            notes.append(RoundNote("places by measured links", ", ".join(me.roster["peer"][i] for i in state.places)))

    state = await _report(protocol, learner, me, state, metrics, notes)
    await me.save(state)
    return state


async def _score_local_model(learner: Learner, me: Party, state: PeerState) -> SiteEvaluation:
    """Evaluate the state's model on this peer's test data, which must not be empty."""
    result = await me.compute(learner.evaluate, state.params, me.data.test.after_round(state.round))
    test_metrics, examples = split_count(add_total_weight(result, me.data.test), me.data.test)
    released, examples = check_metrics(
        me.data.output_checker, test_metrics, me.data.test, examples, declared=own_metrics(learner)
    )
    totals = await measure_totals(me, learner, state.params, test_metrics)
    evaluation = add_site_facts(make_evaluation(state.round, released, examples), me.data)
    return add_open_totals(evaluation, totals)


async def _report[S: PeerState](
    protocol: Gossip, learner: Learner, me: Party, state: S, metrics: dict[str, float], notes: list[RoundNote]
) -> S:
    """Evaluate the model if that is due; the first peer gathers all metrics and reports to the observer.

    Returns:
        The state, with the buffers that gathering has changed.
    """
    round = state.round
    names = me.roster["peer"]
    due = _is_evaluated(protocol, round)
    local_scores = make_empty_evaluation(round)
    if due and me.data.test.total:
        local_scores = await _score_local_model(learner, me, state)

    if not _is_first_peer(me):
        if due:
            await me.send(names[0], local_scores)
        return state

    parties: dict[str, SiteEvaluation] = {}
    if due:
        state, peer_scores = await _gather_scores(protocol, me, names, state)
        parties = select_reports({me.name: local_scores, **peer_scores})

    summary = summarize_sites(parties, len(names), own_metrics(learner))
    if hides_own_metrics(me.data):  # the training metrics are this peer's alone
        metrics = {name: value for name, value in metrics.items() if get_split(name) != "train"}

    notes = [*notes, *make_notes(describe_site_facts(parties.values()))]
    progress = add_notes(Progress(round, metrics | summary.metrics, summary.by_site), notes)
    progress = note_withheld(progress, summary.covered_by_scores)
    await me.send(OBSERVER, summary.attach(progress, is_last=round == protocol.rounds))
    return state


async def _gather_scores[S: PeerState](
    protocol: Gossip, me: Party, names: Sequence[str], state: S
) -> tuple[S, dict[str, SiteEvaluation]]:
    """Gather the other peers' metrics for this round; return them with a state that buffers only later ones."""
    # Some metrics have arrived already, during the exchange of models or an earlier round.
    gathered = {}
    later: dict[str, BufferedScores] = {}
    for key, scores in state.scores.items():
        if scores.round == state.round:
            _, _, peer = key.partition("/")
            gathered[peer] = scores.to_evaluation()
        elif scores.round > state.round:
            later[key] = scores

    waiting = set(names) - gathered.keys() - {me.name}
    deadline = me.now() + protocol.deadline
    ahead = list(state.ahead)
    while waiting:
        try:
            sender, message = await me.recv((SiteEvaluation, Withdraw), within=deadline - me.now())
        except DeadlineExpired:
            break

        if isinstance(message, Withdraw):
            if message.round >= state.round:
                waiting.discard(sender)
            if message.reason == RESUMED:  # The message is consumed here, but later rounds must know of it.
                ahead.append(_mark_passed(sender, message.round))
        elif state.round < message.round <= protocol.rounds:
            later[f"{message.round}/{sender}"] = BufferedScores.of(message)
        elif message.round == state.round and sender in waiting:
            waiting.discard(sender)
            gathered[sender] = message

    state = msgspec.structs.replace(state, scores=later, ahead=ahead)
    return state, {name: gathered[name] for name in names if name in gathered}
