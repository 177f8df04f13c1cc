"""Receiving in protocols that tolerate no dropout: every wait fails as soon as a party that it waits for does."""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine
from typing import Any

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import Numbered, Withdraw
from hansa.errors import DeadlineExpired, QuorumNotReached


async def expect[M: Message](
    me: Party, kind: type[M], parties: Collection[str], seconds: float, round: int | None = None, exact: bool = False
) -> tuple[str, M]:
    """Return the sender and the next message of a class.

    Args:
        me: the receiving party.
        kind: the message class.
        parties: the senders to wait for; messages from others are not considered.
        seconds: the timeout.
        round: the expected round of a :class:`~hansa.core.protocol.Numbered` message; earlier ones are dropped as
            duplicates.
        exact: whether a message of a later round, delivered out of order, stays queued instead of being returned.

    Raises:
        QuorumNotReached: the wait timed out or a party failed; the error names the missing parties.
    """
    expiry = me.now() + seconds
    last_round = round if exact else None
    try:
        while True:
            sender, message = await me.recv(
                (kind, Withdraw), within=expiry - me.now(), sender=parties, until=last_round
            )

            # :func:`needed` reports a failure with round 0, which must not be dropped as a duplicate.
            is_duplicate = isinstance(message, Numbered) and message.round < (round or 0)
            has_failed = isinstance(message, Withdraw) and message.round == 0
            if has_failed or not is_duplicate:
                break
    except DeadlineExpired:
        raise QuorumNotReached(
            f"no {kind.__name__} from {', '.join(sorted(parties))} within {seconds:g} s",
            party=me.name,
            remedy="every party is required: check that these are running, or raise the deadline",
            missing=dict.fromkeys(sorted(parties), ""),
        ) from None

    if isinstance(message, Withdraw):
        raise QuorumNotReached(
            f"{sender} withdrew ({message.reason[:100]}), and every party is required",
            party=me.name,
            remedy="ask that party's owner, who can see the full error",
            missing={sender: message.reason},
        )

    return sender, message


async def expect_from_each[M: Message](
    me: Party, kind: type[M], parties: Collection[str], seconds: float, round: int
) -> dict[str, M]:
    """Return each party's message of one round, in the order of ``parties``.

    Args:
        me, kind, seconds, round: as in :func:`expect`.
        parties: the senders.

    Raises:
        QuorumNotReached: the wait timed out or a party failed.
    """
    messages: dict[str, M] = {}
    while missing := set(parties) - set(messages):
        party, message = await expect(me, kind, missing, seconds, round, exact=True)
        messages[party] = message
    return {party: messages[party] for party in parties}


def needed[R](program: Callable[[Party], Coroutine[Any, Any, R]]) -> Callable[[Party], Coroutine[Any, Any, R]]:
    """Wrap a host's or coordinator's program to notify the guest when it fails, so that the guest need not time out."""

    async def withdraw_on_failure(me: Party) -> R:
        try:
            return await program(me)
        except Exception as error:
            await me.send(me.roster["guest"][0], Withdraw(round=0, reason=type(error).__name__))
            raise

    return withdraw_on_failure
