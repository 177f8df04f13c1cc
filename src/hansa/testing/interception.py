"""Intercept a protocol's programs to inject attacks and faults, or to record their effects.

Protocols need no attack hooks: an attack is a different program for the same role.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, Literal, TypeAlias, TypeVar, final

from hansa.core.capabilities import Requirements, list_requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.model.scaling import ScalingRequest
from hansa.core.party import Party, SecureSumEmulation, Senders, get_secure_sum_emulation
from hansa.core.privacy.allowance import Allowance
from hansa.core.protocol import Aggregation, Protocol, ProtocolFacts, Role, get_protocol_facts
from hansa.core.rng import Key
from hansa.core.terms import Terms

R = TypeVar("R")
Program: TypeAlias = Callable[[Party], Coroutine[Any, Any, Any]]
"""The program of a role."""
Interceptor: TypeAlias = Callable[[Party, Program], Coroutine[Any, Any, Any]]
"""A replacement program. It receives the party and the role's original program, which it may choose to run."""


@final
@dataclass(frozen=True)
class Intercepted(Protocol):
    """A protocol wrapper whose parties run ``interceptor`` instead of their original programs. Simulation only.

    >>> import hansa as hs
    >>> from hansa.horizontal import TrainTask
    >>> from hansa.testing import LeastSquares, regression
    >>> async def client_1_never_answers(me: Party, original: Program) -> object:
    ...     return await (me.recv(TrainTask, within=None) if me.name == "client-1" else original(me))
    >>> protocol = Intercepted(hs.FedAvg(rounds=1, cohort=3, quorum=0.5), client_1_never_answers)
    >>> run = hs.simulate(hs.Plan(protocol, LeastSquares()), regression((6, 8, 9)))
    >>> run.metrics["contributors"], run.history[-1].note
    (2, 'client-1: no answer in time')

    Args:
        protocol: the wrapped protocol.
        interceptor: the program that every party runs.
    """

    protocol: Protocol
    interceptor: Interceptor

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        def intercept(original: Program) -> Program:
            return lambda me: self.interceptor(me, original)

        roles = self.protocol.roles(learner, aggregation)
        return {name: replace(role, program=intercept(role.program)) for name, role in roles.items()}

    def requirements(self) -> Requirements:
        return list_requirements(self.protocol)[0]

    def shared_requirements(self) -> Sequence[Requirements]:
        return list_requirements(self.protocol)[1:]

    @property
    def uses(self) -> frozenset[Literal["learner", "aggregation"]]:
        return self.protocol.uses

    @property
    def reads_source(self) -> bool:
        """As in :mod:`hansa.data.forms`."""
        return get_protocol_facts(self.protocol).reads_source

    @property
    def reads_float64(self) -> bool:
        """As in :mod:`hansa.data.forms`."""
        return get_protocol_facts(self.protocol).reads_float64

    @property
    def handles_gaps(self) -> bool:
        """As in :class:`hansa.data.site.request.DataRequest`."""
        return get_protocol_facts(self.protocol).handles_gaps

    @property
    def question(self) -> object | None:
        return self.protocol.question

    @property
    def driver(self) -> str:
        return self.protocol.driver

    @property
    def builds_model(self) -> bool:
        return self.protocol.builds_model

    def list_analyses(self, aggregation: Aggregation[Any, Any]) -> Sequence[tuple[Protocol, Aggregation[Any, Any]]]:
        return self.protocol.list_analyses(aggregation)

    @property
    def allowance(self) -> Allowance | None:
        """The privacy budget that the programs enforce."""
        return self.protocol.allowance

    @property
    def scaling_request(self) -> ScalingRequest:
        """That of the wrapped protocol, which keeps it if it comes from a plan."""
        return self.protocol.scaling_request

    def can_sum_securely(self, learner: Learner) -> bool:
        # An interceptor of a training expects single updates, unless its plan names a secure sum.
        return self.protocol.sums and self.protocol.can_sum_securely(learner)

    def fill_defaults(self, aggregation: Aggregation[Any, Any], privacy: Any) -> Mapping[str, Any]:
        defaults = dict(self.protocol.fill_defaults(aggregation, privacy))
        if "protocol" in defaults:
            defaults["protocol"] = replace(self, protocol=defaults["protocol"])
        return defaults

    def adapt_to(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Intercepted:
        return replace(self, protocol=self.protocol.adapt_to(learner, aggregation))

    def within(self, allowance: Allowance | None) -> Intercepted:
        """Return a copy that enforces this privacy budget."""
        return replace(self, protocol=self.protocol.within(allowance))

    def terms(self) -> Terms:
        return self.protocol.terms()

    def facts(self) -> ProtocolFacts:
        wrapped = get_protocol_facts(self.protocol)
        return ProtocolFacts(
            reads_source=self.reads_source,
            reads_float64=self.reads_float64,
            handles_gaps=self.handles_gaps,
            explain_no_shared_noise=wrapped.explain_no_shared_noise,
            can_evaluate_privately=wrapped.can_evaluate_privately,
            noised_evaluation=wrapped.noised_evaluation,
        )

    def forecast(self, parties: int) -> str:
        """Describe the expected convergence or traffic with this many parties."""
        return self.protocol.forecast(parties)


Rewriter: TypeAlias = Callable[[str, str, Message], Message | None]
"""Callback from (sender, receiver, message) to the message to send instead, or None to drop it."""


def tampered(protocol: Protocol, rewrite: Rewriter) -> Protocol:
    """Wrap ``protocol`` so that ``rewrite`` can modify or drop every outgoing message. Simulation only.

    >>> import hansa as hs
    >>> from hansa.aggregation import Contribution
    >>> from hansa.testing import LeastSquares, regression
    >>> def drop(sender: str, to: str, message: Message) -> Message | None:
    ...     return None if sender == "client-1" and isinstance(message, Contribution) else message
    >>> plan = hs.Plan(tampered(hs.FedAvg(rounds=1, cohort=3), drop), LeastSquares())
    >>> hs.simulate(plan, regression((6, 8, 9))).history[-1].note
    'client-1: no answer in time'
    """
    return Intercepted(protocol, lambda me, original: original(_PartyProxy(me, [], rewrite)))


def attempted_anew(protocol: Protocol, states: Mapping[str, Message], attempt: int = 2) -> Protocol:
    """Wrap ``protocol`` so that it runs as a retry of an interrupted run. Simulation only.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, regression
    >>> plan, data = hs.Plan(hs.FedAvg(rounds=3, cohort=2), LeastSquares()), regression((6, 8))
    >>> states = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), LeastSquares()), data).states
    >>> retry = hs.simulate(hs.Plan(attempted_anew(plan.protocol, states), LeastSquares()), data)
    >>> [record.round for record in retry.history]
    [2, 3]

    Args:
        protocol: the wrapped protocol.
        states: each party's last saved state before the interruption.
        attempt: the attempt number, which is hashed into ``Party.agreement``.
    """

    def begin(me: Party, original: Program) -> Coroutine[Any, Any, Any]:
        proxy = _PartyProxy(me, [])
        proxy.saved = states.get(me.name) if me.saved is None else me.saved
        proxy.agreement = sha256(me.agreement + bytes([attempt])).digest()
        return original(proxy)

    return Intercepted(protocol, begin)


@final
@dataclass(frozen=True)
class Effect:
    """One effect of a program: a message sent or received, a computed result, or a saved state.

    Args:
        time: the timestamp on the party's clock.
        party: the party that ran the program.
        kind: ``"sent"``, ``"received"``, ``"computed"`` or ``"saved"``.
        other: the peer that received or sent the message; empty for other kinds.
        value: the message, result or state.
    """

    time: float
    party: str
    kind: Literal["sent", "received", "computed", "saved"]
    other: str
    value: Any


@final
class Timeline:
    """An ordered trace of the effects of all programs in a simulation.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, regression
    >>> timeline = Timeline()
    >>> plan = hs.Plan(timeline.watch(hs.FedAvg(rounds=1, cohort=1)), LeastSquares())
    >>> run = hs.simulate(plan, regression((6,)))
    >>> [(effect.party, effect.kind) for effect in timeline.effects][3:8]  # after the first report and save
    [('server', 'sent'), ('client-0', 'received'), ('client-0', 'computed'), ('client-0', 'sent'), ('server', 'received')]
    """

    def __init__(self) -> None:
        self.effects: list[Effect] = []

    def watch(self, protocol: Protocol) -> Protocol:
        """Wrap ``protocol`` so that this timeline records its effects."""
        return Intercepted(protocol, lambda me, original: original(_PartyProxy(me, self.effects)))


class DelegatingParty(Party):
    """A party that shares the identity, data and keys of another."""

    def __init__(self, party: Party) -> None:
        self._party = party
        self.name = party.name
        self.data = party.data
        self.roster = party.roster
        self.saved = party.saved
        self.agreement = party.agreement
        self.inputs = party.inputs

    @property
    def keeps_session_keys(self) -> bool:
        return self._party.keeps_session_keys

    @property
    def cache(self) -> dict[str, Any]:
        return self._party.cache

    @property
    def secure_sum_emulation(self) -> SecureSumEmulation | None:
        return get_secure_sum_emulation(self._party)

    def rng(self, label: str, *indices: int) -> Key:
        return self._party.rng(label, *indices)

    def secret(self, label: str, *indices: int) -> bytes:
        return self._party.secret(label, *indices)

    async def sign(self, label: str, data: bytes) -> bytes:
        return await self._party.sign(label, data)  # the simulator's signatures are deterministic and immediate

    def verify(self, party: str, label: str, data: bytes, signature: bytes) -> None:
        self._party.verify(party, label, data, signature)


@final
class _PartyProxy(DelegatingParty):
    """A party proxy that records effects as the program observes them and optionally rewrites outgoing messages."""

    def __init__(self, party: Party, effects: list[Effect], rewrite: Rewriter | None = None) -> None:
        super().__init__(party)
        self._effects = effects
        self._rewrite = rewrite

    def _record(self, kind: Any, value: object, other: str = "") -> None:
        self._effects.append(Effect(time=self._party.now(), party=self.name, kind=kind, other=other, value=value))

    async def send(self, to: str, message: Message) -> None:
        sent = message if self._rewrite is None else self._rewrite(self.name, to, message)
        if sent is not None:
            self._record("sent", sent, to)
            await self._party.send(to, sent)

    async def recv(self, kind: Any, *, within: float | None, sender: Senders = None, until: int | None = None) -> Any:
        delivery = await self._party.recv(kind, within=within, sender=sender, until=until)
        origin, message = delivery
        self._record("received", message, origin)
        return delivery

    async def compute(self, function: Callable[..., R], *arguments: object) -> R:
        result = await self._party.compute(function, *arguments)
        self._record("computed", result)
        return result

    async def save(self, state: Message) -> None:
        self._record("saved", state)
        await self._party.save(state)
        self.saved = self._party.saved

    def now(self) -> float:
        return self._party.now()

    def sleep(self, seconds: float) -> Awaitable[None]:
        return self._party.sleep(seconds)
