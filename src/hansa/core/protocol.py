"""The protocol interfaces: roles, their programs, and the messages that all protocols share.

A :class:`Protocol` assigns a program to each role. An :class:`Aggregation` is the subprotocol inside most of them:
n contributors each input an X, and the aggregator outputs a Y. Both are immutable values, and run unchanged in the
simulator and in a deployment.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, Literal, TypeAlias, TypeVar

import msgspec

from hansa.core.codes import Code, decode_code
from hansa.core.examples import Examples
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.params import Layout, Params
from hansa.core.party import Party
from hansa.core.privacy.allowance import Allowance
from hansa.core.privacy.claim import DPClaim
from hansa.core.renames.classes import keep_former_names
from hansa.core.renames.table import AGGREGATION, ROLE
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.core.update import Credit, Seen, Update
from hansa.errors import ConfigError

X = TypeVar("X")
Y = TypeVar("Y")
X_in = TypeVar("X_in", contravariant=True)
Y_out = TypeVar("Y_out", covariant=True)

StageState: TypeAlias = Mapping[str, Tensor]
"""The named tensors that a stage carries between rounds. They are checkpointed with the role that runs the stage."""
NOTHING: Final[StageState] = {}

OBSERVER: Final = "observer"
"""The party that represents the run's owner. It receives :class:`Progress` and sends nothing."""

OWNER: Final = "owner"
"""The sender name of a party's local owner, whose requests reach the running program. Replies stay on that machine."""


class Quarantined(Code, frozen=True, tag="quarantined"):
    """The update was excluded because its party is in quarantine."""

    since_round: int
    strikes: float

    def __str__(self) -> str:
        return f"it is in quarantine since round {self.since_round:g}, with {self.strikes:.1f} strikes"


VERDICT_CODES: Final[tuple[type[Code], ...]] = (Quarantined,)


class Verdict(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A robust aggregator's assessment of one contribution.

    Args:
        score: the update's distance to the aggregate, divided by the round's median distance.
        used: whether the update influenced the aggregate.
        reason: why an earlier stage excluded the update; empty if none did.
        detail: the code of ``reason``, if it has one; from protocol 3 on.
    """

    score: float
    used: bool = True
    reason: str = ""
    detail: bytes | msgspec.UnsetType = msgspec.UNSET

    @property
    def code(self) -> Code | None:
        """Why the update was excluded; None if the reason has no code, or an unknown one."""
        if self.detail is msgspec.UNSET:
            return None
        return decode_code(self.detail, VERDICT_CODES)

    def without_code(self) -> Verdict:
        """Return the verdict as files, JSON output and older peers have it."""
        if self.detail is msgspec.UNSET:
            return self
        return Verdict(self.score, self.used, self.reason)


class Progress(Message, frozen=True):
    """A protocol's report to the run's owner after each round.

    Args:
        round: the round number; 0 before the first round.
        metrics, parties: the means over the parties or the metrics on a central test set, and each evaluated party's own.
        note: a human-readable remark.
        verdicts, credits: each contributor's verdict by a robust aggregator, and its credit if the plan values contributions.
        invited: for each invited party, why its update is missing from the aggregate; empty if it is included.
        model: the hex SHA-256 of the parameters after the round; empty if the protocol has no model at that point.
    """

    tag = "hansa.progress/1"
    discloses = (
        "a round's averaged metrics, a hash of the model, who was asked and answered, the metrics of each party that was evaluated, and each"
        " contributor's score by a robust rule and credit by the plan's attribution, to the owner of the run"
    )

    round: int
    metrics: dict[str, float]
    parties: dict[str, dict[str, float]] = {}
    note: str = ""
    verdicts: dict[str, Verdict] = {}
    invited: dict[str, str] = {}
    model: str = ""
    credits: dict[str, Credit] = {}


MAX_LISTED_PARTIES = 200
"""The maximum number of parties that a round's report lists by name."""


class Numbered(Message, frozen=True):
    """The base class of messages that belong to a round."""

    round: int


GONE: Final = "it has left the run"
"""The reason in the :class:`Withdraw` that the runtime sends on behalf of a party that has left permanently."""


class Withdraw(Numbered, frozen=True):
    """A party's notice that it will not contribute to a round."""

    tag = "hansa.withdraw/1"
    discloses = "that this party could not take part in this round, and the kind of the error"

    reason: str


class Excused(Numbered, frozen=True):
    """The aggregator's notice that a round continues without the receiver, which can stop waiting."""

    tag = "hansa.excused/1"
    discloses = "that the round goes on without this party"


# Messages between a party's owner and its running program. A runtime creates and delivers them without knowing the
# protocol; a role opts in by listing them in ``receives`` with the sender ``OWNER``.


class Release(Message, frozen=True):
    """A command from the aggregator's owner to release a party from quarantine."""

    tag = "hansa.release/1"
    discloses = "nothing: it stays with the aggregator"

    party: str


class PredictionRequest(Numbered, frozen=True):
    """An inference request from the owner of the guest to its running prediction service.

    Args:
        round: a request id that the answer repeats.
        ids: for each row, the value of each id column.
    """

    tag = "hansa.prediction-request/1"
    discloses = "nothing: it stays with the guest"

    ids: list[list[str]]


class PredictionAnswer(Numbered, frozen=True):
    """The response to a :class:`PredictionRequest`.

    Args:
        values: the prediction for each id, laid out as in :class:`~hansa.vertical.Predictions`. NaN marks a missing
            prediction; the tensor is empty if the whole request failed.
        problem: why predictions are missing; empty if none is.
    """

    tag = "hansa.prediction-answer/1"
    discloses = "nothing: it stays with the guest"

    values: Tensor
    problem: str = ""


@keep_former_names(ROLE)
@dataclass(frozen=True)
class Role:
    """A role's program, and what the runtime needs to know about it.

    Args:
        program: the coroutine function.
        receives: each message class that the program accepts, with the roles allowed to send it. The runtime rejects
            all other messages before they reach the program.
        starts: whether the program starts with the run. Otherwise each message in ``invitations`` starts it once.
        invitations: the message classes that start the program. Any other message that finds no running program is
            dropped as late.
        multi_party: whether any number of parties have this role. Otherwise exactly one does, and is named after it.
        owns_data: whether the role's parties own data.
        peers: whether the role's parties message each other. In a deployment they can do so only if this is set.
        verifies_signatures_of: the roles whose signatures the program verifies, in addition to those it receives messages from.
        separate_from: the roles that must not share a machine with this one.
        saves: the class of the program's saved state, or None.
        result: the class of the program's result, or None.
        ends_run: whether the run ends once all such programs have returned; None defaults to ``starts``. The other
            programs are then stopped, so such a program must wait for a reply to its last message.
        continuous: whether the program may save while contributions are in flight or unread, as an asynchronous server
            does. The simulator then stores each update separately, not as a row of its batch, so that a resumed run
            computes identical sums.
        best: maps the last saved state and sample examples to the best model, or to None if none was evaluated.
        personal: maps the last saved states of the server (None without a global model) and of a party to that party's
            personalized model, or to None.
        tuned: maps the server's last saved state, a party's examples and its ``"tune"`` key for that round to the
            party's fine-tuned model. None if parties do not fine-tune.
    """

    program: Callable[[Party], Coroutine[Any, Any, Any]]
    receives: Mapping[type[Message], tuple[str, ...]]
    starts: bool = False
    invitations: tuple[type[Message], ...] = ()
    multi_party: bool = False
    owns_data: bool = False
    peers: bool = False
    verifies_signatures_of: tuple[str, ...] = ()
    separate_from: tuple[str, ...] = ()
    saves: type[Message] | None = None
    result: type[Params] | type[Message] | None = None
    ends_run: bool | None = None
    continuous: bool = False
    best: Callable[[Any, Examples], Params | None] | None = None
    personal: Callable[[Any, Any], Params | None] | None = None
    tuned: Callable[[Any, Examples, Key], Params] | None = None


def sent_by(*roles: str, kinds: Iterable[type[Message]]) -> dict[type[Message], tuple[str, ...]]:
    """Return the entries of :attr:`Role.receives` that accept ``kinds`` from parties of ``roles``."""
    return dict.fromkeys(kinds, roles)


class Protocol(ABC):
    """A federated protocol: a frozen dataclass of settings that assigns a program to each role."""

    @property
    def allowance(self) -> Allowance | None:
        """The privacy budget that the programs enforce, as set by :meth:`within`."""
        return None

    @property
    def question(self) -> object | None:
        """The analytics query that the parties answer, as a value with settings; None if they train a model."""
        return None

    @property
    def rests_on(self) -> int | None:
        """The minimum number of rows behind any reported value; None if there is no query, or DP protects the rows."""
        return None

    @property
    def promise(self) -> str:
        """The guarantee of the protocol's own noise, as a sentence without a full stop; empty if it adds none."""
        return ""

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        """The DP guarantees of the protocol's own noise."""
        return ()

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        """Sentences that a user must read before running or approving the plan. A stage may declare them too."""
        return ()

    @property
    def exposes(self) -> str:
        """What others learn about individual parties despite secure aggregation, as a sentence without a full stop.

        Empty if they learn nothing.
        """
        return ""

    @property
    def sums(self) -> bool:
        """Whether parties send exact sums instead of updates; see :class:`~hansa.aggregation.statistics.exact_sum.ExactSum`."""
        return False

    contributes: ClassVar[str] = "model update"
    """A noun phrase for the vector that a party contributes to the aggregation."""

    contributes_scores: ClassVar[bool] = False
    """Whether that vector holds the outputs of a party's own model on public examples, as in federated distillation."""

    @property
    def uses(self) -> frozenset[Literal["learner", "aggregation"]]:
        """The parts of a plan that the protocol uses. A plan that sets any other part is rejected."""
        return frozenset(("learner", "aggregation"))

    @abstractmethod
    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        """Return the roles by name, for a plan's learner and aggregation.

        Raises:
            PlanError: the protocol is incompatible with them.
        """

    @abstractmethod
    def terms(self) -> Terms:
        """Return the protocol's requirements: rounds, cohort size, quorum and sampling."""

    def within(self, allowance: Allowance | None) -> Protocol:
        """Return a copy of the protocol that enforces ``allowance``, or no budget if it is None.

        Raises:
            ConfigError: the protocol does not support a privacy budget.
        """
        if allowance is None:
            return self
        raise ConfigError(
            f"privacy: {type(self).__name__} does not support a privacy budget; use a round-based protocol"
        )

    def list_personal_layers(self, learner: Learner, layout: Layout) -> frozenset[str]:
        """Return the names of the tensors that never leave a party, so that the global model lacks their trained values."""
        return frozenset()

    def make_local_step(self, learner: Learner) -> LocalStep | None:
        """Return the client's training step, or None if the protocol has no rounds of model updates.

        The simulator calls it to compute the honest updates that a Byzantine party knows.
        """
        return None

    def forecast(self, parties: int) -> str:
        """Return a human-readable note on what to expect of a run with this many parties; empty if there is none.

        Raises:
            ConfigError: the protocol cannot run with this many parties.
        """
        return ""

    def check_inputs(self, names: Collection[str]) -> None:  # noqa: B027 - most need none
        """Check that a run can start from the plan's inputs, the named results of earlier runs.

        Raises:
            ConfigError: the inputs do not suit this protocol.
        """

    def check(self, learner: Learner, metrics: Collection[str], tested: Callable[[], bool]) -> None:  # noqa: B027 - most need none
        """Check before the run that every setting refers to something that the run will measure.

        Args:
            learner: the plan's learner.
            metrics: the names of its metrics.
            tested: returns whether the model is evaluated on a central test set.

        Raises:
            ConfigError: a setting could never take effect.
        """


class _PlannedRound(msgspec.Struct, frozen=True, kw_only=True):
    """The keyword-only fields of :class:`RoundContext`."""

    cohort: int = 0


class RoundContext(_PlannedRound, frozen=True, dict=True):
    """The public parameters of one round, shared by the contributors and the aggregator.

    Args:
        round: the round number.
        agreement: the run's digest; see :class:`~hansa.core.party.Party`.
        params: the round's global model.
        seconds: the time left in the round when the contributor was invited.
        quorum: the minimum number of contributions that the aggregator needs.
        scalars: the names of the scalars averaged with the update, if all parties must agree on them.
        told: the public settings that the aggregator's stages broadcast to the contributors' stages this round.
        still: whether the model's buffers are constant or stay local. They are then 0 in every update, and ignored in
            the aggregate.
        cohort: the plan's cohort size, from which secure aggregation derives its thresholds. The plan's pipeline sets
            it at each party, never from a received message; 0 outside a plan.
    """

    round: int
    agreement: bytes
    params: Params
    seconds: float
    quorum: int = 1
    scalars: tuple[str, ...] = ()
    told: StageState = {}
    still: bool = False

    def binding(self) -> bytes:
        """Return a 32-byte hash of this context, for binding keys and signatures to the round.

        *Guarantees*: assuming BLAKE2b is collision-resistant, two bindings differ if the contexts differ in the run,
        its plan, the attempt, the round, the quorum, the model (layout or any bit of its values) or ``told``. An
        aggregator that sends parties inconsistent models therefore cannot combine their contributions: the values
        derived from the bindings do not match.
        """
        return self._binding

    @cached_property
    def _binding(self) -> bytes:
        hasher = blake2b(self.agreement, digest_size=32, person=b"hansa.occasion")
        layout = self.params.layout
        header: list[Any] = [self.round, self.quorum, layout.dtype, layout.names, layout.shapes]
        header += [sorted(layout.buffers), layout.frozen, list(self.scalars), len(self.told)]
        header += sorted(layout.groups.items())
        hasher.update(_length_prefix(repr(header).encode()))
        hasher.update(self.params.flat.ravel().view("u1").data)

        for name, tensor in sorted(self.told.items()):
            array = tensor.array
            hasher.update(_length_prefix(f"{name} {array.dtype.str} {array.shape}".encode()))
            hasher.update(array.ravel().view("u1").data)

        return hasher.digest()


LocalStep: TypeAlias = Callable[[Party, RoundContext], Coroutine[Any, Any, Update]]
"""Computes the update that a party without state from earlier rounds would contribute to a round."""


def _length_prefix(data: bytes) -> bytes:
    """Length-prefix ``data``, so that the concatenation of several parts is unambiguous."""
    return len(data).to_bytes(8, "big") + data


@dataclass(frozen=True)
class CollectRequest:
    """The aggregator's parameters for collecting one round's contributions.

    Args:
        invited: the parties that may contribute, each with the round it was invited to, in summation order.
        deadline: when collection ends, on the aggregator's clock.
        quorum: the minimum number of contributions; with fewer, collection raises.
        enough: the number of contributions that ends collection early.
        factor: maps a contribution's round to its staleness weight; 1 by default.
        size: the required length of every contributed vector.
        bound: the L2 bound on every contribution. The pipeline's clip stage sets it, never a received message.
        statistics: the number of trailing elements that are running statistics, which the bound does not cover.
        dtype: the required dtype of every contributed vector; None accepts float32 and float64.
        occasion: the round context, if all parties are invited to the same round.
        read: decodes an encoded contribution of a given round. The pipeline's codec sets it.
        before: the pipeline's stages before the aggregation.
        cohort: the number of contributions that the plan expects; 0 if unspecified.
        fixed: whether to divide the sum by ``cohort`` instead of the count, which fixes a DP mechanism's sensitivity.
        seen: a dict in which the aggregator records each vector that it sees; None if they need not be retained.
        accepts_model: whether the only invited party may send its trained model instead of an update.
    """

    invited: Mapping[str, int]
    deadline: float
    quorum: int
    enough: int
    size: int
    factor: Callable[[int], float] | None = None
    bound: float | None = None
    dtype: str | None = None
    occasion: RoundContext | None = None
    read: Callable[[Mapping[str, Tensor], int], Tensor] | None = None
    before: Sequence[Any] = ()
    statistics: int = 0
    cohort: int = 0
    fixed: bool = False
    seen: Seen | None = None
    accepts_model: bool = field(default=False, kw_only=True)


@dataclass(frozen=True)
class Collected(Generic[Y]):
    """An aggregate and the parties that contributed to it.

    Args:
        value: the aggregate.
        contributors: the included parties, in order of arrival.
        refused: the reason for each party that withdrew or sent an unusable contribution.
        memory: the new state of the aggregator's stages.
        verdicts: the robust aggregator's verdict on each contributor.
        notes: remarks for the round's record, by topic.
        credits: each contributor's credit.
        valuation: the aggregator's private state for the next round's contribution valuation.
    """

    value: Y
    contributors: Sequence[str]
    refused: Mapping[str, str] = field(default_factory=dict)
    memory: StageState = field(default_factory=dict)
    verdicts: Mapping[str, Verdict] = field(default_factory=dict)
    notes: Mapping[str, str] = field(default_factory=dict)
    credits: Mapping[str, Credit] = field(default_factory=dict)
    valuation: object = None


@keep_former_names(AGGREGATION)
class Aggregation(ABC, Generic[X_in, Y_out]):
    """A subprotocol in which n contributors each input an X and the aggregator outputs a Y.

    It composes with stages by ``|``; see ``hansa.core.pipeline``.
    """

    if not TYPE_CHECKING:  # hidden from type checkers, so that they reject this composition; at run time it raises

        def __or__(self, right: object) -> Any:
            if isinstance(right, Aggregation):
                raise ConfigError("a pipeline has one aggregation, such as mean() or secure_sum(): remove the second")
            return NotImplemented

    @property
    @abstractmethod
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes sent from contributor to aggregator."""

    @property
    @abstractmethod
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes sent from aggregator to contributor."""

    @property
    def coded(self) -> tuple[type[Message], ...]:
        """The message classes that contributors send after a codec; empty if codecs are not supported."""
        return ()

    @property
    def is_stateful(self) -> bool:
        """Whether contributors carry state between rounds. It is committed only if their contribution was included."""
        return False

    @property
    def is_secure(self) -> bool:
        """Whether this is secure aggregation: no party, not even the aggregator, sees an individual contribution."""
        return False

    @property
    def uniform(self) -> bool:
        """Whether all parties have equal weight, which bounds each one's influence on the aggregate."""
        return False

    @property
    def needs_synchronous_rounds(self) -> bool:
        """Whether all contributions must come from one round, which rules out asynchronous protocols."""
        return False

    def honest(self, contributions: int) -> int:
        """Return how many of at least ``contributions`` contributors are guaranteed not to collude with the aggregator."""
        return contributions

    def count_honest(self, context: RoundContext) -> int:
        """Return the minimum number of honest contributions in a round's aggregate; distributed noise is split among that many."""
        return self.honest(context.quorum)

    @property
    def group_size(self) -> int | None:
        """The minimum size of a group whose partial sum the aggregator sees; None if there are no groups."""
        return None

    @property
    def signed(self) -> bool:
        """Whether the contributors verify each other's signatures."""
        return False

    @property
    def min_protocol(self) -> int:
        """The oldest version of the network protocol whose releases compute this aggregation by the same rules."""
        return 1

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        """Check that the aggregation supports a protocol's terms.

        Args:
            terms: the protocol's terms.
            before: the client stages that precede the aggregation.

        Raises:
            ConfigError: the terms are not supported.
        """

    def roles(self, protocol: Mapping[str, Role], contributor: str, collector: str) -> Mapping[str, Role]:
        """Return the protocol's roles plus any that this aggregation needs; by default it adds none.

        Args:
            protocol: the protocol's own roles.
            contributor, collector: the names of the roles that contribute and aggregate.
        """
        return protocol

    def admit(self, parties: Sequence[str]) -> None:
        """Check, before the first round, that the contributions of all these parties can be aggregated.

        Raises:
            ConfigError: the settings do not fit one of them.
        """

    def get_broadcast_settings(self, state: StageState) -> StageState:
        """Return the public settings to broadcast to the contributors this round, given the aggregator's state."""
        return NOTHING

    @abstractmethod
    async def contribute(self, me: Party, to: str, context: RoundContext, value: X_in, state: StageState) -> StageState:
        """Run the contributor's side, and return its state for the next round."""

    @abstractmethod
    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Y_out]:
        """Run the aggregator's side.

        Raises:
            QuorumNotReached: fewer contributions than the quorum arrived before the deadline.
        """


@dataclass(frozen=True)
class View:
    """A party's view, as in the MPC literature: its own data and the messages that it received, in order.

    Privacy claims are statements about views, and tests assert on them.
    """

    party: str
    messages: Sequence[tuple[str, Message]]

    def of(self, kind: type[Message]) -> list[Message]:
        """Return the received messages of one class."""
        return [message for _, message in self.messages if type(message) is kind]
