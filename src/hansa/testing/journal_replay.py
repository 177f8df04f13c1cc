"""A check of crash recovery that needs no processes: each program is replayed from each of its checkpoints.

A recovering worker takes a computed value from its journal without calling the function, or calls the function again
if the value was not journalled. Both must give the same messages, so a function passed to ``Party.compute`` may not
change state that is read later, and may not draw randomness that is not among its arguments.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar, final

from hansa.core.message import Message, decode, encode
from hansa.core.params import Params
from hansa.core.party import Party, Senders
from hansa.errors import DeadlineExpired
from hansa.plan import Plan
from hansa.testing.interception import DelegatingParty, Intercepted, Program

R = TypeVar("R")


def with_replay_checks(plan: Plan, divergences: list[str]) -> Plan:
    """Return a plan whose programs are replayed whenever they save or end, and append each divergence to a list.

    A journal is replayed with every computation skipped, and then with only the first call of one function skipped, for
    each function in turn. Simulation only.
    """
    roles = plan.protocol.roles(plan.learner, plan.aggregation)

    async def record(me: Party, program: Program) -> object:
        starts = any(role.starts and me.name in me.roster[name] for name, role in roles.items())
        recorder = _Recorder(me, program, starts, divergences)
        result = await program(recorder)
        recorder.check(_Entry("returns", _snapshot(result), me.now()))
        return result

    return replace(plan, protocol=Intercepted(plan.protocol, record))


@dataclass(frozen=True)
class _Entry:
    """A journal entry: a description of the effect, its argument or result, and the time after it."""

    effect: str
    value: Any
    time: float


class _Stop(BaseException):
    """Ends a replay, bypassing the program's error handlers; its argument describes a divergence, if there is one."""


@final
class _Recorder(DelegatingParty):
    """Journals a live program. As in a worker, the journal restarts when a self-starting program saves."""

    def __init__(self, party: Party, program: Program, starts: bool, divergences: list[str]) -> None:
        super().__init__(party)
        self._program = program
        self._starts = starts
        self._divergences = divergences
        self._restart_journal()

    def _restart_journal(self) -> None:
        self._entries: list[_Entry] = []
        self._checkpoint = _copy_message(self.saved)
        self._since = self.now()
        self._cache = {key: value for key, value in self.cache.items() if isinstance(value, bytes)}

    def _append(self, effect: str, value: object = None) -> None:
        self._entries.append(_Entry(effect, value, self.now()))

    def check(self, last: _Entry) -> None:
        """Replay the journal, which ends with ``last``, once for each choice of skipped computations."""
        entries = [*self._entries, last]
        for choice, skipped in _choose_skipped(entries):
            party = _Replayer(self._party, entries, skipped, self._since, self._starts)
            party.saved = _copy_message(self._checkpoint)
            party.cache.update(self._cache)
            divergence = party.run(self._program(party))
            if divergence:
                self._divergences.append(f"replayed with {choice}, '{self.name}' {divergence}")
                return

    async def send(self, to: str, message: Message) -> None:
        self._append(f"sends {type(message).__name__} to '{to}'", encode(message))
        await self._party.send(to, message)

    async def recv(self, kind: Any, *, within: float | None, sender: Senders = None, until: int | None = None) -> Any:
        try:
            origin, message = await self._party.recv(kind, within=within, sender=sender, until=until)
        except DeadlineExpired as error:
            self._append("receives", error)
            raise

        self._append("receives", (origin, _copy_message(message)))
        return origin, _copy_message(message)

    async def compute(self, function: Callable[..., R], *arguments: object) -> R:
        try:
            # The partial hides the call from the simulator's batching, which rounds differently than a replay.
            result = await self._party.compute(partial(function, *arguments))
        except Exception as error:
            self._append(_describe_call(function), error)
            raise

        self._append(_describe_call(function), _copy_value(result))
        return result

    async def save(self, state: Message) -> None:
        entry = _Entry(f"saves {type(state).__name__}", encode(state), self.now())
        if self._starts:
            self.check(entry)

        await self._party.save(state)
        self.saved = state

        if self._starts:
            self._restart_journal()
        else:
            self._entries.append(entry)

    def now(self) -> float:
        return self._party.now()

    async def sleep(self, seconds: float) -> None:
        await self._party.sleep(seconds)
        self._append("sleeps")


@final
class _Replayer(DelegatingParty):
    """Feeds a program its journal, and returns the journalled values of the computations at the indices ``skipped``."""

    def __init__(self, party: Party, entries: list[_Entry], skipped: set[int], since: float, starts: bool) -> None:
        super().__init__(party)
        self._entries = deque(enumerate(entries))
        self._skipped = skipped
        self._now = since
        self._starts = starts
        self._cache: dict[str, Any] = {}

    @property
    def cache(self) -> dict[str, Any]:
        return self._cache

    def run(self, program: Coroutine[Any, Any, Any]) -> str:
        """Run the program to the end of its journal, and describe its divergence; empty if there is none."""
        try:
            try:
                program.send(None)
            except StopIteration as end:
                self._expect("returns", _snapshot(end.value))
        except _Stop as stop:
            return str(stop)
        except Exception as error:
            return f"raises {error!r}"
        return "awaits something other than an effect" if self._entries else ""

    def _take(self, effect: str) -> tuple[int, _Entry]:
        index, entry = self._entries.popleft()
        if entry.effect != effect:
            raise _Stop(f"{effect} where its journal says that it {entry.effect}")
        self._now = entry.time
        return index, entry

    def _expect(self, effect: str, value: object) -> None:
        _, entry = self._take(effect)
        if entry.value != value:
            raise _Stop(f"{effect} with other contents")

    async def send(self, to: str, message: Message) -> None:
        self._expect(f"sends {type(message).__name__} to '{to}'", encode(message))

    async def recv(self, kind: Any, *, within: float | None, sender: Senders = None, until: int | None = None) -> Any:
        _, entry = self._take("receives")
        if isinstance(entry.value, DeadlineExpired):
            raise entry.value
        origin, message = entry.value
        return origin, _copy_message(message)

    async def compute(self, function: Callable[..., R], *arguments: object) -> R:
        index, entry = self._take(_describe_call(function))
        if index not in self._skipped or isinstance(entry.value, Exception):
            return function(*arguments)
        value: R = _copy_value(entry.value)
        return value

    async def save(self, state: Message) -> None:
        self._expect(f"saves {type(state).__name__}", encode(state))
        self.saved = state
        if self._starts:
            raise _Stop

    def now(self) -> float:
        return self._now

    async def sleep(self, seconds: float) -> None:
        self._take("sleeps")


def _choose_skipped(entries: list[_Entry]) -> Iterator[tuple[str, set[int]]]:
    """Yield the sets of computations to skip, each with its description."""
    calls = {index: entry.effect for index, entry in enumerate(entries) if entry.effect.startswith("computes ")}
    yield "all values from its journal", set(calls)
    if not calls:
        return

    yield "all values recomputed", set()
    if len(calls) > 1:
        first_call_of = {effect: index for index, effect in reversed(calls.items())}
        for effect, index in first_call_of.items():
            yield f"the value of {effect.removeprefix('computes ')} from its journal", {index}


def _describe_call(function: Callable[..., object]) -> str:
    function = function.func if isinstance(function, partial) else function
    return f"computes {getattr(function, '__qualname__', type(function).__name__)}"


def _copy_message(message: Message | None) -> Any:
    return None if message is None else decode(encode(message), type(message))


def _copy_value[R](value: R) -> R:
    copied: R = _copy_message(value) if isinstance(value, Message) else deepcopy(value)
    return copied


def _snapshot(result: object) -> object:
    """Return a program's result in a form that ``==`` compares."""
    if isinstance(result, Params):
        return result.flat.tobytes()
    return encode(result) if isinstance(result, Message) else None
