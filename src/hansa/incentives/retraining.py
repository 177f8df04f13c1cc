"""Values each party's contribution by retraining the model on coalitions of the parties.

A single run trains the plan on each coalition, and then on all parties.

Every role runs its usual program once for each training, through a :class:`NestedParty`. A :class:`Game` says how a family
of protocols leaves out those who are not members. The *judge*, which is the server or the guest, reports each score and at
last the values, all in round 0. The run's own model is trained afterwards, as it would be without the valuation, so that
its rounds, checkpoints and results are the usual ones.

The trainings must not mix, so each *step* has its own range of round numbers on the wire, its own secrets and its own
saved state. Step 0 is the final training. Coalition k, counted from 0, trains in step 2k + 1 and is scored in the next one.
Public randomness depends only on the seed, so that the coalitions of one seed differ in nothing but their members.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar, Final, TypeAlias, final

import numpy as np
from msgspec import structs

from hansa.core.examples import attach_site
from hansa.core.message import Message, decode, encode
from hansa.core.metric_names import select_split
from hansa.core.party import Party, broadcast
from hansa.core.patterns.nested_party import NestedParty
from hansa.core.patterns.progress import add_notes, describe_coalition
from hansa.core.protocol import OBSERVER, Progress, Role
from hansa.core.protocol.coalitions import MAX_EXHAUSTIVE, Coalitions, Training
from hansa.core.round_notes import RoundNote, Topic
from hansa.core.tensor import Tensor
from hansa.errors import ConfigError, MessageError, RunError, nearest
from hansa.incentives.coalition_values import compute_values
from hansa.learners.metrics import Metric, describe_guess, direction, select_ranked

Program: TypeAlias = Callable[[Party], Coroutine[Any, Any, Any]]

_FINAL_STEP: Final = 0


class ValuationState(Message, frozen=True):
    """A party's saved state until the final training has saved its own.

    Args:
        index: the number of coalitions that are finished.
        players: the clients or hosts that are valued.
        attempt: the agreement of the attempt that saved it.
        inner: the encoded state of the current training, if it has saved one.
        shared: the encoded result of :meth:`Game.extract_shared`.
        metrics: at the judge, the latest metrics of the current training.
        metric, scores: at the judge, the metric that scores a model, and its value for each finished coalition.
    """

    tag = "hansa.valuation-state/1"
    discloses = "nothing: it stays with the party"

    index: int
    players: list[str]
    attempt: bytes
    inner: Tensor | None = None
    shared: Tensor | None = None
    metrics: dict[str, float] = {}
    metric: str = ""
    scores: list[float] = []


class NextCoalition(Message, frozen=True):
    """The index of the coalition with which an attempt at the run begins. A crash may have left a party one behind."""

    tag = "hansa.next-coalition/1"
    discloses = "how many coalitions have been trained"

    index: int


class Game(ABC):
    """How a family of protocols trains a coalition and scores its model.

    Attributes:
        judge: the role that learns the scores.
        players: the role whose parties are valued.
        rounds_per_step: a bound on the round numbers in the messages of one training.
        caveat: a clause for the run's note, if the game does not count every score as it is.
    """

    judge: ClassVar[str]
    players: ClassVar[str]
    rounds_per_step: ClassVar[int]
    caveat: ClassVar[str] = ""

    @property
    @abstractmethod
    def shared_kind(self) -> type[Message]:
        """The class of what :meth:`extract_shared` returns."""

    @abstractmethod
    async def train(self, me: NestedParty, role: str, members: Sequence[str], shared: Any) -> None:
        """Run a role's part in the training of a coalition, which may be empty."""

    @abstractmethod
    def extract_shared(self, state: Any) -> Message | None:
        """Return what later trainings need of a state that was saved in a training of all players; None for nothing."""

    async def score(self, me: NestedParty, role: str, state: Any) -> None:  # noqa: B027 - a training may do it itself
        """Run a role's part in reporting the metrics of the model in the judge's ``state``, or of the shared one."""

    def limit_score(self, score: float, earlier: Sequence[float]) -> float:
        """Return the score that the valuation uses for a coalition, given its measured ``score``.

        ``earlier`` has this seed's scores so far: first that of all players, then that of the empty coalition, and then
        the others.
        """
        return score

    def prepare_final(self, me: NestedParty, shared: Any) -> None:  # noqa: B027 - most need nothing
        """Adapt the view through which a self-starting program runs the final training."""


@final
@dataclass(frozen=True)
class Retraining:
    """The programs of a protocol that values its parties.

    Args:
        game: trains and scores a coalition.
        coalitions: the schedule.
        max_players: the number of players for which the plan has accounted.
        metric: the score of a model; empty for a default.
        known_metrics: the learner's custom metrics.
        timeout: the seconds for which a party waits for the judge to begin.
        roles: the protocol's roles without the valuation.
    """

    game: Game
    coalitions: Coalitions
    max_players: int
    metric: str
    known_metrics: Mapping[str, Metric]
    timeout: float
    roles: Mapping[str, Role]

    def wrap_roles(self) -> dict[str, Role]:
        """Return the roles with the valuation."""
        wrapped = {}
        for name, role in self.roles.items():
            program = self._run_all_steps if role.starts else self._answer_invitation
            role = replace(role, program=partial(program, name), also_saves=(ValuationState,))
            role = replace(role, row_dependence="state")  # coalitions are comparable only on the same rows
            if role.starts and name != self.game.judge:
                role = replace(role, receives={**role.receives, NextCoalition: (self.game.judge,)})
            if not role.starts and self.game.players not in role.verifies_signatures_of:
                # A deployment names only the parties that a role deals with, and the schedule follows from all players' names.
                role = replace(role, verifies_signatures_of=(*role.verifies_signatures_of, self.game.players))
            if role.best is not None:
                role = replace(role, best=partial(_find_best_model, role.best))
            wrapped[name] = role
        return wrapped

    async def _run_all_steps(self, role: str, me: Party) -> Any:
        """Run a self-starting program: each coalition's training, and then the final one."""
        players = sorted(me.roster[self.game.players])
        trainings = self.coalitions.list_trainings(players)

        state = me.saved or ValuationState(0, players, attempt=b"")
        if isinstance(state, ValuationState):
            self._check_players(state, players)
        state = await self._agree_on_start(role, me, state, len(trainings))

        while isinstance(state, ValuationState) and state.index < len(trainings):
            state = await self._value_coalition(role, me, state, trainings)
            await me.save(state)

        if isinstance(state, ValuationState):
            shared = _unpack(state.shared, self.game.shared_kind)
        else:
            shared = self.game.extract_shared(state)

        view = self._view_final_step(me)
        self.game.prepare_final(view, shared)
        return await self.roles[role].program(view)

    def _check_players(self, state: ValuationState, players: list[str]) -> None:
        """Check that the run has as many players as the plan allows, and the same ones as before an interruption."""
        min_players = self.coalitions.min_size + 1 if self.coalitions.min_size > 1 else 1
        if not min_players <= len(players) <= self.max_players:
            raise ConfigError(
                f"attribution: this plan values {min_players} to {self.max_players} parties, and the run has {len(players)}"
            )
        if state.players != players:
            raise RunError(
                "the parties have changed since the valuation began",
                remedy=f"resume with {', '.join(state.players)}, or submit the plan again",
            )

    async def _agree_on_start(self, role: str, me: Party, state: Message, n_trainings: int) -> Message:
        """Return the state from which the program continues. In a new attempt, all follow the judge to its coalition."""
        attempt = getattr(state, "attempt", me.agreement)
        if attempt and not me.has_lost_messages_since(attempt):
            return state

        if role == self.game.judge:
            others = [name for name, other in self.roles.items() if other.starts and name != role]
            index = state.index if isinstance(state, ValuationState) else n_trainings
            await broadcast(me, [party for name in others for party in me.roster[name]], NextCoalition(index))
        else:
            _, message = await me.recv(NextCoalition, within=self.timeout)
            index = message.index

        if not isinstance(state, ValuationState):
            return state
        if not 0 <= index <= n_trainings:
            raise MessageError(f"the run is to begin with coalition {index}, but it has {n_trainings}")
        if index != state.index:
            state = structs.replace(state, index=index, inner=None)
        return structs.replace(state, attempt=me.agreement)

    async def _value_coalition(
        self, role: str, me: Party, state: ValuationState, trainings: Sequence[Training]
    ) -> ValuationState:
        """Train and score the next coalition, and return the state after it."""
        training = trainings[state.index]
        has_all_players = len(training.members) == len(state.players)

        async def keep_metrics(report: Progress) -> None:
            nonlocal state
            state = structs.replace(state, metrics={**state.metrics, **report.metrics})

        async def save(inner: Message) -> None:
            nonlocal state
            shared = self.game.extract_shared(inner) if has_all_players else None
            state = structs.replace(state, inner=_pack(inner), shared=state.shared if shared is None else _pack(shared))
            await me.save(state)

        # What the first training shares comes from its own state, which is not settled until it has ended.
        shared = _unpack(state.shared, self.game.shared_kind) if state.index else None
        saved = _unpack(state.inner, self.roles[role].saves)
        view = self._view_step(me, 2 * state.index + 1, training, saved=saved, on_save=save, on_report=keep_metrics)
        await self.game.train(view, role, training.members, shared)

        scoring_view = self._view_step(me, 2 * state.index + 2, training, on_report=keep_metrics)
        await self.game.score(scoring_view, role, view.saved or shared)

        if role == self.game.judge:
            state = self._add_score(state, training)
            await me.send(OBSERVER, self._make_report(state, trainings))
        return structs.replace(state, index=state.index + 1, inner=None, metrics={})

    def _add_score(self, state: ValuationState, training: Training) -> ValuationState:
        """Return the state with the score of the training that has ended, signed so that larger is better."""
        measured = _select_common_metrics(state.metrics)
        finite = list(_keep_finite(measured))
        if (
            not any(direction(name, self.known_metrics) for name in finite)
            and not state.scores
            and self.metric not in finite
        ):
            raise RunError(
                "attribution: no metric scores the coalitions' models",
                remedy="give the parties or the server enough test rows for their output checkers to release metrics. Under"
                " differential privacy, only those of the server count",
            )

        ranked = select_ranked(finite, self.known_metrics) or ["loss"]
        metric = state.metric or self.metric or ranked[0]
        if metric not in measured and not state.scores:
            raise ConfigError(f"attribution: the run has no metric {metric!r}; {nearest(metric, measured)}")
        if metric not in finite:
            raise RunError(
                f"attribution: the model of {', '.join(training.members) or 'no party'} has no finite {metric}",
                remedy="choose another attribution.metric, or lower the learning rate",
            )

        better = direction(metric, self.known_metrics)
        if better is None:
            raise ConfigError(
                f"attribution: the direction of {metric!r} is unknown; declare in the learner's metric whether larger is better"
            )
        score = float(measured[metric] if better == "larger" else -measured[metric])
        per_seed = len(self.coalitions.list_trainings(state.players)) // self.coalitions.seeds
        score = self.game.limit_score(score, state.scores[training.seed * per_seed :])
        return structs.replace(state, metric=metric, scores=[*state.scores, score])

    def _make_report(self, state: ValuationState, trainings: Sequence[Training]) -> Progress:
        """Return the report of the latest coalition's score. The final report also has the parties' values."""
        report = describe_coalition(trainings[state.index], state.scores[-1], len(trainings) - len(state.scores))
        if len(state.scores) < len(trainings):
            return report

        scores = dict(zip(trainings, state.scores, strict=True))
        kind = "Shapley values"
        extent = "all" if len(state.players) <= MAX_EXHAUSTIVE else "sampled"
        coalitions = f"{extent} coalitions"
        if self.coalitions.min_size > 1:
            kind = "truncated Shapley values"
            coalitions += f" of at least {self.coalitions.min_size} parties"

        seeds = "one seed, which gives no error" if self.coalitions.seeds == 1 else f"{self.coalitions.seeds} seeds"
        note = f"{kind} of {state.metric}, by retraining {coalitions} with {seeds}"
        if self.coalitions.min_size > 1:
            note += "; the gain of the smallest coalitions is divided equally among their members, so the values cannot detect a free rider"
        if self.game.caveat:
            note += f"; {self.game.caveat}"
        if guess := describe_guess(state.metric, self.known_metrics):
            note += f"; {guess}"

        credits = compute_values(scores)
        return add_notes(structs.replace(report, credits=credits), [RoundNote(Topic.ATTRIBUTION, note)])

    async def _answer_invitation(self, role: str, me: Party) -> None:
        """Run an invited program, in the step to which the invitation's round belongs."""
        invitations: Any = self.roles[role].invitations
        invitation = await me.recv(invitations, within=None)
        step = getattr(invitation[1], "round", 0) // self.game.rounds_per_step
        if step == _FINAL_STEP:
            await self.roles[role].program(self._view_final_step(me, invitation))
            return

        # A party never returns to an earlier training, because it has forgotten which rounds it answered there.
        players = sorted(me.roster[self.game.players])
        trainings = self.coalitions.list_trainings(players)
        state = me.saved or ValuationState(0, players, me.agreement)
        index, is_scoring = divmod(step - 1, 2)
        if not isinstance(state, ValuationState) or not state.index <= index < len(trainings):
            return

        self._check_players(state, players)
        training = trainings[index]
        if is_scoring:
            await self.game.score(self._view_step(me, step, training, invitation=invitation), role, None)
            return

        async def save(inner: Message) -> None:
            await me.save(ValuationState(index, players, me.agreement, inner=_pack(inner)))

        saved = _unpack(state.inner, self.roles[role].saves) if index == state.index else None
        view = self._view_step(me, step, training, invitation=invitation, saved=saved, on_save=save)
        await self.game.train(view, role, training.members, None)

    def _view_step(self, me: Party, step: int, training: Training, **options: Any) -> NestedParty:
        """Return the party as a program sees it in one step of the valuation. ``options`` are those of the view."""
        view = NestedParty(
            me, offset=step * self.game.rounds_per_step, span=self.game.rounds_per_step, seed=training.seed, **options
        )

        # A learner may keep state, such as its optimizer's, in the party's folder.
        site = me.data.train.site
        if site is not None:
            view.data = attach_site(me.data, replace(site, folder=site.folder / f"{site.folder.name}-step-{step}"))
        return view

    def _view_final_step(self, me: Party, invitation: tuple[str, Message] | None = None) -> NestedParty:
        """Return the party as the final training sees it, without the valuation's state and late messages."""
        saved = None if isinstance(me.saved, ValuationState) else me.saved
        forward = partial(me.send, OBSERVER)
        return NestedParty(
            me, span=self.game.rounds_per_step, invitation=invitation, saved=saved, on_save=me.save, on_report=forward
        )


def _select_common_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics on the judge's test rows, or else those on the parties'."""
    return select_split(metrics, "test") or select_split(metrics, "party")


def _keep_finite(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name: value for name, value in metrics.items() if math.isfinite(value)}


def _find_best_model(find: Callable[[Any, Any], Any], state: Message, example: Any) -> Any:
    """Return the best model of the final training; a run that ends before it has none."""
    return None if isinstance(state, ValuationState) else find(state, example)


def _pack(message: Message) -> Tensor:
    return Tensor(np.frombuffer(encode(message), np.uint8))


def _unpack(frame: Tensor | None, kind: type[Message] | None) -> Message | None:
    if frame is None or kind is None:
        return None
    return decode(frame.array.data, kind, own=True)
