"""One protocol phase: wait for a reply from each of several parties, with a timeout."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast, final

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import Numbered, Withdraw
from hansa.errors import DeadlineExpired

OFFLINE: Final = "it is offline"
"""The reason in the :class:`Withdraw` that the runtime sends on behalf of a party that is offline, but may return."""
_MAX_REASON_LENGTH: Final = 200


@dataclass(frozen=True)
class Arrived:
    """The outcome of one phase.

    Args:
        parties: the parties with valid replies, in order of arrival.
        refused: the reason for each party that withdrew or sent an invalid reply.
        silent: the parties that did not reply.
    """

    parties: tuple[str, ...]
    refused: Mapping[str, str]
    silent: tuple[str, ...]


@final
@dataclass(frozen=True, slots=True)
class _BatchedReplies:
    """The :class:`~hansa.core.party.BatchReceiver` through which a simulator hands many replies to :func:`gather` at once.

    It holds the very ``pending``, ``parties`` and ``offline`` objects of :func:`gather`, so :meth:`take_many` changes
    them while that function waits for a message. It accepts a batch only in the plain case, in which every message is
    a valid reply and the phase continues after it. Otherwise it changes nothing, and the messages arrive one by one.

    Args:
        kind, take_all: as for :func:`gather`.
        pending: the round of the reply that each party still owes.
        parties: the parties with valid replies so far.
        offline: the pending parties that are reported offline.
        limit: the number of valid replies that ends the phase.
    """

    kind: type[Numbered]
    pending: dict[str, int]
    parties: list[str]
    offline: set[str]
    limit: float
    take_all: Callable[[Sequence[str], Sequence[Any]], bool]

    def awaits_all(self, senders: Sequence[str]) -> bool:
        """Return whether each sender owes a reply and occurs once, all fit within the limit, and no party is offline."""
        distinct = set(senders)
        has_duplicates = len(distinct) < len(senders)
        exceeds_limit = len(self.parties) + len(senders) > self.limit
        if has_duplicates or exceeds_limit or self.offline:
            return False
        return self.pending.keys() >= distinct

    def take_many(self, senders: Sequence[str], messages: Sequence[Message]) -> bool:
        """Consume all the messages and return True, or consume none and return False."""
        # The reply that ends the phase must reach the loop of gather itself.
        remaining = min(len(self.pending), self.limit - len(self.parties))
        if len(senders) >= remaining or not self.awaits_all(senders):
            return False
        if set(map(type, messages)) != {self.kind}:
            return False

        replies = cast(Sequence[Numbered], messages)
        expected_rounds = list(map(self.pending.get, senders))
        if [reply.round for reply in replies] != expected_rounds:
            return False
        if not self.take_all(senders, replies):
            return False

        for sender in senders:
            del self.pending[sender]
        self.parties.extend(senders)
        return True


def at_least(count: int) -> Callable[[Sequence[str]], bool]:
    """Return the ``has_quorum`` argument of :func:`gather` for a quorum of ``count`` parties."""
    return lambda parties: len(parties) >= count


async def gather[P: Numbered](
    me: Party,
    kind: type[P] | tuple[type[P], ...],
    waiting: Collection[str],
    *,
    round: int | Mapping[str, int],
    until: float,
    take: Callable[[str, P], str | None],
    enough: int | Callable[[], bool] | None = None,
    after: Callable[[str, bool], None] | None = None,
    late: Callable[[str, int], Awaitable[None]] | None = None,
    has_quorum: Callable[[Sequence[str]], bool] | None = None,
    take_all: Callable[[Sequence[str], Sequence[P]], bool] | None = None,
) -> Arrived:
    """Receive one reply from each party in ``waiting``.

    The phase ends when all have replied, when ``enough`` valid replies have arrived, or at the deadline. Duplicates,
    replies to another round and messages from other parties are ignored.

    Args:
        me: the receiving party.
        kind: the class or classes of the replies. A :class:`Withdraw` counts as an invalid reply.
        waiting: the parties expected to reply.
        round: the round of the replies, or the round for each party.
        until: the deadline, on this party's clock.
        take: consumes a reply and returns why it is invalid, or None. ``gather`` itself retains no message.
        enough: the number of valid replies that ends the phase early, or a predicate that does; None waits for all.
        after: called once each message has been freed, with its sender and whether it was valid.
        late: called with the sender and the round of each reply to an earlier round than the sender's pending one.
        has_quorum: whether valid replies from these parties suffice. Once they do, and all other parties are reported
            :data:`OFFLINE`, the phase ends and lists those as refused. Until then, an offline party may return and reply.
        take_all: does the work of ``take`` and ``after`` for several replies if all are valid; otherwise it returns False
            and changes nothing. It lets a simulator vectorize the round.
    """
    if isinstance(round, int):
        pending = dict.fromkeys(waiting, round)
    else:
        pending = {party: round[party] for party in waiting}

    # A party leaves ``pending`` for either ``parties`` or ``refused``. An offline party is still pending.
    parties: list[str] = []
    refused: dict[str, str] = {}
    offline = set[str]()

    # ``enough`` is either a predicate or a number of valid replies.
    is_done = None
    limit = math.inf
    if callable(enough):
        is_done = enough
    elif enough is not None:
        limit = enough

    # Replies can be taken in batches only if no callback must see each of them. The receiver then updates ``pending``
    # and ``parties`` during ``recv_batched``, which returns the first message that was not part of a batch.
    receiver = None
    if take_all is not None and is_done is None and late is None and not isinstance(kind, tuple):
        receiver = _BatchedReplies(kind, pending, parties, offline, limit, take_all)

    kinds: Any = (*kind, Withdraw) if isinstance(kind, tuple) else (kind, Withdraw)
    message: P | Withdraw
    while pending and len(parties) < limit:
        if is_done is not None and is_done():
            break
        are_all_pending_offline = offline and len(offline) == len(pending)
        if are_all_pending_offline and has_quorum is not None and has_quorum(parties):
            break

        try:
            if receiver is None:
                sender, message = await me.recv(kinds, within=until - me.now())
            else:
                sender, message = await me.recv_batched(kinds, within=until - me.now(), receiver=receiver)
        except DeadlineExpired:
            break

        # The message is not awaited: it is a duplicate, or belongs to another round or party.
        if pending.get(sender) != message.round:
            if late is not None and isinstance(message, kind) and message.round < pending.get(sender, 0):
                await late(sender, message.round)
            continue

        if isinstance(message, Withdraw) and message.reason == OFFLINE:
            offline.add(sender)  # it stays pending, because it may return
            continue

        offline.discard(sender)
        del pending[sender]

        error: str | None
        if isinstance(message, Withdraw):
            error = message.reason[:_MAX_REASON_LENGTH]
        else:
            error = take(sender, message)

        if error:
            refused[sender] = error
        else:
            parties.append(sender)

        del message  # it may be as large as the model
        if after is not None:
            after(sender, not error)

    if offline and has_quorum is not None and has_quorum(parties):
        _refuse_offline(pending, offline, refused, after)

    return Arrived(parties=tuple(parties), refused=refused, silent=tuple(pending))


def _refuse_offline(
    pending: dict[str, int], offline: set[str], refused: dict[str, str], after: Callable[[str, bool], None] | None
) -> None:
    """Move the parties that are still offline from ``pending`` to ``refused``, so that they do not count as silent."""
    still_offline = [party for party in pending if party in offline]
    for party in still_offline:
        del pending[party]
        refused[party] = OFFLINE
        if after is not None:
            after(party, False)
