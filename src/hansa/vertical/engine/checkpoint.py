"""Coordinated checkpoints: an interrupted run resumes from the last state that the guest and all hosts have saved.

A crash can leave one party a step ahead of another. Each checkpoint therefore also holds the previous one, and a new
attempt at the run starts by agreeing on the latest checkpoint that all parties have.

When training ends, each party holds one part of the model. It sends a blinded digest of its part and stores the digests
of all parts. This keeps parts of different trainings from being combined by accident, and lets a party detect that its
own part was modified.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Final

from msgspec.structs import replace

from hansa.core.message import Message, parts
from hansa.core.party import Party, broadcast
from hansa.core.protocol import Numbered, sent_by
from hansa.errors import DataError, MessageError
from hansa.vertical.engine.receive import expect, expect_from_each


class Resumable(Message, frozen=True, kw_only=True, omit_defaults=True):
    """The base class of a party's checkpoint.

    Fields at their default value are excluded from the digest, so a new field does not change the digests of
    stored parts.

    A protocol with several steps adds a field ``before``, which holds the previous checkpoint until all parties have
    saved their final state, and is None after that.

    Args:
        attempt: the :attr:`~hansa.core.party.Party.agreement` of the attempt that saved it.
        step: the number of checkpoints saved so far.
        blind: a 32-byte blinding value, so that the digest of the final state reveals nothing about it.
        digests: the digests of all parties' final states, the guest's first; empty until all have saved theirs.
    """

    attempt: bytes = b""
    step: int = 0
    blind: bytes = b""
    digests: list[bytes] = []

    @property
    def whole(self) -> bytes:
        """The model's identity: a 32-byte digest that exactly the parts of one training share; empty until it ends."""
        if self.digests:
            return blake2b(b"".join(self.digests), digest_size=32, person=b"hansa.whole").digest()
        return b""

    def check(self, party: str) -> None:
        """Verify that this is the state that ``party`` had when training ended.

        Raises:
            DataError: its digest does not match.
        """
        if self.digest(party) not in self.digests:
            raise DataError(f"it is not what '{party}' had when the training ended")

    def digest(self, party: str) -> bytes:
        """Return the digest of a party's state, which reveals nothing about it without :attr:`blind`."""
        name = party.encode()
        state_parts = parts(replace(self, digests=[]))

        hasher = blake2b(self.blind, digest_size=32, person=b"hansa.part")
        for piece in (len(name).to_bytes(8, "big"), name, *state_parts):
            hasher.update(piece)
        return hasher.digest()


# The parties exchange SavedStates twice, and the message's round number tells the exchanges apart.
_RESUME_ROUND: Final = 0
_DIGEST_ROUND: Final = 1


class SavedStates(Numbered, frozen=True):
    """The ids of a host's checkpoints or, in the guest's reply, the id of the one to resume from, if any.

    Args:
        names: the checkpoint ids.
        digests: at the end of training, the host's digest; in the reply, all parties' digests, the guest's first.
    """

    tag = "hansa.saved-states/2"
    discloses = "the step and attempt of the sender's checkpoints; blinded digests that reveal nothing else"
    content_kind = "control"

    names: list[bytes]
    digests: list[bytes] = []


GUEST: Final = sent_by("host", kinds=(SavedStates,))
"""The messages that the guest receives in this module, for :attr:`hansa.core.protocol.Role.receives`."""
HOST: Final = sent_by("guest", kinds=(SavedStates,))
"""The messages that a host receives in this module."""


async def resume_checkpoint[S: Resumable](me: Party, kind: type[S], seconds: float) -> S | None:
    """Return the checkpoint from which this party resumes, or None to start from scratch.

    *Guarantees*: all parties resume from checkpoints of the same step and the same attempt.

    Args:
        me: the guest or a host, whose role receives :data:`GUEST` or :data:`HOST`; every party calls this first.
        kind: the class of its checkpoint.
        seconds: the timeout for each message.

    Raises:
        QuorumNotReached: a party timed out.
    """
    saved = me.saved if isinstance(me.saved, kind) else None
    if saved is not None and saved.attempt == me.agreement:
        return saved  # same attempt: the other parties are still running

    states = () if saved is None else (saved, _get_previous(saved))

    # A state without an attempt has no id, so the parties cannot agree on it.
    by_id = {_checkpoint_id(state): state for state in states if state is not None and state.attempt}
    offer = SavedStates(round=_RESUME_ROUND, names=list(by_id))
    agreed = await _agree_on_checkpoint(me, offer, seconds)
    if not agreed.names:
        return None
    return _strip_history(by_id[agreed.names[0]])


async def compute_on_start[R](me: Party, function: Callable[..., R], *arguments: object) -> R:
    """Like ``me.compute``, for a value that is not in the checkpoint and that every start of the program computes.

    The journal since a checkpoint was written by a program that had the value already. A program that restarts from the
    checkpoint must take the same steps, so it calls the function directly.
    """
    if me.saved is None:
        return await me.compute(function, *arguments)
    return function(*arguments)


async def save_checkpoint[S: Resumable](me: Party, state: S, before: S | None = None) -> S:
    """Save a checkpoint and return it as saved. All parties must do so after the same steps.

    Args:
        me: the party.
        state: the new state.
        before: the state at the start of this step: the last checkpoint, or the initial state. None if the protocol
            has only one step.
    """
    if before is None:
        state = replace(state, attempt=me.agreement, step=1)
    else:
        previous = replace(_strip_history(before), attempt=before.attempt or me.agreement)
        state = replace(state, attempt=me.agreement, step=before.step + 1, before=previous)
    await me.save(state)
    return state


async def finalize_part[S: Resumable](me: Party, state: S, seconds: float) -> S:
    """Exchange the digests of the final states, and return this party's part of the model without its previous checkpoint.

    *Guarantees*: all parties' parts have the same :attr:`~Resumable.whole`, which no other training or attempt has.

    Raises:
        MessageError: the guest's digest list omits this party or has the wrong length.
        QuorumNotReached: a party timed out.
    """
    if state.digests:
        return state

    checkpoint_id = _checkpoint_id(state)
    state = replace(_strip_history(state), blind=me.secret("part"))
    digest = state.digest(me.name)

    offer = SavedStates(round=_DIGEST_ROUND, names=[checkpoint_id], digests=[digest])
    agreed = await _agree_on_checkpoint(me, offer, seconds)
    if digest not in agreed.digests or len(agreed.digests) != 1 + len(me.roster["host"]):
        raise MessageError(f"invalid digest list from the guest: it omits '{me.name}' or has the wrong length")

    state = replace(state, digests=agreed.digests)
    await me.save(state)
    return state


def _get_previous[S: Resumable](state: S) -> S | None:
    """Return the previous checkpoint; None if there is none, as in a protocol with one step, which lacks the field."""
    return getattr(state, "before", None)


def _strip_history[S: Resumable](state: S) -> S:
    """Return the state without its previous checkpoint, and without the final digests of an earlier attempt."""
    if state.digests:
        state = replace(state, blind=b"", digests=[])
    if _get_previous(state) is not None:
        state = replace(state, before=None)
    return state


def _checkpoint_id(state: Resumable) -> bytes:
    """Return the checkpoint's id. A step that is repeated in another attempt gets another id, as its randomness differs."""
    return state.attempt + state.step.to_bytes(8, "big")


async def _agree_on_checkpoint(me: Party, local: SavedStates, seconds: float) -> SavedStates:
    """Return the guest's reply: its first checkpoint id that every host also has, if any, and all parties' digests."""
    (guest,) = me.roster["guest"]
    if me.name == guest:
        return await _choose_checkpoint(me, local, seconds)

    await me.send(guest, local)
    _, reply = await expect(me, SavedStates, [guest], seconds, local.round, exact=True)
    if not set(reply.names) <= set(local.names):
        raise MessageError(f"'{guest}' resumes from a checkpoint that '{me.name}' has not saved")
    return reply


async def _choose_checkpoint(me: Party, local: SavedStates, seconds: float) -> SavedStates:
    """At the guest, collect the hosts' checkpoint ids and digests, and broadcast and return the reply."""
    hosts = me.roster["host"]
    offers = await expect_from_each(me, SavedStates, hosts, seconds, local.round)

    digests = list(local.digests)
    for host, offer in offers.items():
        if len(offer.digests) != len(local.digests):
            raise MessageError(f"'{host}' sent {len(offer.digests)} digests of its part, not {len(local.digests)}")
        digests += offer.digests

    common = [name for name in local.names if all(name in offer.names for offer in offers.values())]
    reply = SavedStates(local.round, names=common[:1], digests=digests)
    await broadcast(me, hosts, reply)
    return reply
