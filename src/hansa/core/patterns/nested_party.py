"""A view of a party through which another protocol's program runs as one step of a larger run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from hashlib import sha256
from typing import Any, TypeVar, final

from msgspec.structs import replace

from hansa.core.message import Message
from hansa.core.model.scaling import Scaling
from hansa.core.params import Params
from hansa.core.party import Party, SecureSumEmulation, Senders, get_secure_sum_emulation
from hansa.core.protocol import GONE, OBSERVER, Withdraw
from hansa.core.rng import Key
from hansa.core.tensor import Array

R = TypeVar("R")


@final
class NestedParty(Party):
    """Passes a nested program's effects on to the real party, except for its progress reports and its saved state.

    Args:
        outer: the real party.
        offset: added to the ``round`` of each message on the wire. Every protocol counts from 1, so without it a late
            reply to one call could pass for a reply to another.
        invitation: a sender and a message that the outer program has already received, and the nested one receives first.
        saved, on_save: the nested program's state, and what stores a new one; None discards it.
        on_receive: called with the sender and the message whenever the nested program receives one.
        on_report: gets the nested program's progress reports; None discards them.
        span: the number of round numbers, from ``offset`` on, that belong to this step. Messages of earlier steps are then
            dropped, and those of later ones stay queued. None passes all messages on.
        seed: selects other public randomness than the real party's, unless it is 0.
    """

    def __init__(
        self,
        outer: Party,
        *,
        offset: int = 0,
        invitation: tuple[str, Message] | None = None,
        saved: Message | None = None,
        on_save: Callable[[Any], Awaitable[None]] | None = None,
        on_receive: Callable[[str, Message], None] | None = None,
        on_report: Callable[[Any], Awaitable[None]] | None = None,
        span: int | None = None,
        seed: int = 0,
    ) -> None:
        self._outer = outer
        self._offset = offset
        self._invitation = invitation
        self._on_save = on_save
        self._on_receive = on_receive
        self._on_report = on_report
        self._span = span
        self._seed = seed

        self.name = outer.name
        self.data = outer.data
        self.roster = outer.roster
        self.inputs = outer.inputs
        self.saved = saved

        # Secure aggregation signs the agreement and the round, and a signature must not be valid in another call.
        self.agreement = outer.agreement
        if offset:
            self.agreement = sha256(outer.agreement + f"/offset/{offset}".encode()).digest()

    @property
    def max_message_bytes(self) -> int:
        return self._outer.max_message_bytes

    @property
    def spools_messages(self) -> bool:
        return self._outer.spools_messages

    @property
    def keeps_session_keys(self) -> bool:
        return self._outer.keeps_session_keys

    @property
    def cache(self) -> dict[str, Any]:
        return self._outer.cache

    @property
    def secure_sum_emulation(self) -> SecureSumEmulation | None:
        return get_secure_sum_emulation(self._outer)

    def has_lost_messages_since(self, agreement: bytes) -> bool:
        return agreement != self.agreement and self._outer.has_lost_messages_since(b"")

    def compare_with_pooled(self, pooled: Scaling | Sequence[Array]) -> None:
        if not self._offset:  # the owner has been warned once already
            self._outer.compare_with_pooled(pooled)

    def note_trained_model(self, params: Params) -> None:
        self._outer.note_trained_model(params)

    async def score_in_rehearsal(self, measure: Callable[[], Awaitable[tuple[Mapping[str, float], int]]]) -> None:
        await self._outer.score_in_rehearsal(measure)

    def is_invited_by(self, kind: type[Message]) -> bool:
        """Return whether the nested program will first receive an invitation of this class."""
        return self._invitation is not None and isinstance(self._invitation[1], kind)

    async def send(self, to: str, message: Message) -> None:
        if to != OBSERVER:
            await self._outer.send(to, _shift_round(message, self._offset))
        elif self._on_report is not None:
            await self._on_report(message)

    async def recv(self, kind: Any, *, within: float | None, sender: Senders = None, until: int | None = None) -> Any:
        if self._invitation is not None and self.is_invited_by(kind):
            source, message = self._invitation
            self._invitation = None
        else:
            source, message = await self._receive_from_outer(kind, within, sender, until)

        message = _shift_round(message, -self._offset)
        if self._on_receive is not None:
            self._on_receive(source, message)
        return source, message

    async def _receive_from_outer(
        self, kind: Any, within: float | None, sender: Senders, until: int | None
    ) -> tuple[str, Message]:
        """Return the next matching message of this step, with its round as on the wire."""
        latest = None if until is None else until + self._offset
        if self._span is None:
            return await self._outer.recv(kind, within=within, sender=sender, until=latest)

        rounds = range(self._offset, self._offset + self._span)
        if latest is None and self._offset:  # the step without an offset comes last, so no later one can follow
            latest = rounds[-1]

        expiry = None if within is None else self.now() + within
        while True:
            source, message = await self._outer.recv(kind, within=within, sender=sender, until=latest)
            if getattr(message, "round", self._offset) in rounds:
                return source, message
            if isinstance(message, Withdraw) and message.reason == GONE:  # a runtime says this only once
                return source, replace(message, round=self._offset + message.round % self._span)
            within = None if expiry is None else expiry - self.now()

    async def save(self, state: Message) -> None:
        self.saved = state
        if self._on_save is not None:
            await self._on_save(state)

    def compute(self, function: Callable[..., R], *arguments: object) -> Awaitable[R]:
        return self._outer.compute(function, *arguments)

    def now(self) -> float:
        return self._outer.now()

    def sleep(self, seconds: float) -> Awaitable[None]:
        return self._outer.sleep(seconds)

    def rng(self, label: str, *indices: int) -> Key:
        return self._outer.rng(f"seed {self._seed}/{label}" if self._seed else label, *indices)

    def secret(self, label: str, *indices: int) -> bytes:
        return self._outer.secret(label, self._offset, *indices)

    def sign(self, label: str, data: bytes) -> Awaitable[bytes]:
        return self._outer.sign(label, data)

    def verify(self, party: str, label: str, data: bytes, signature: bytes) -> None:
        self._outer.verify(party, label, data, signature)


def _shift_round(message: Any, offset: int) -> Message:
    is_shifted = offset and "round" in message.__struct_fields__
    shifted: Message = replace(message, round=message.round + offset) if is_shifted else message
    return shifted
