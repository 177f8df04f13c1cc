"""Withdrawals on behalf of absent parties, so that no local program waits for them until its deadline.

A withdrawal is journaled like any received message, so a replay after a crash takes the same decisions. That of a party
which has left is final. That of an offline party is advisory: see :func:`hansa.core.patterns.phase.gather`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import final

from hansa.core.message import encode
from hansa.core.patterns.phase import OFFLINE
from hansa.core.protocol import GONE, Withdraw
from hansa.deployment.wire.worker_messages import Body


def make_withdrawal(round: int, reason: str) -> Body:
    """Return the body of a :class:`~hansa.core.protocol.Withdraw`."""
    frame = encode(Withdraw(round, reason))
    return Body(Withdraw.tag, len(frame), frame)


@final
@dataclass
class AbsentParties:
    """The remote parties of one run that are offline or have left it.

    Args:
        deliver: delivers a body from a remote party to a local one.
        collectors: the local parties that wait for others: servers, edges and peers.
        peers: those of them that also wait for parties to which they send nothing.
        gone: the remote parties that have left the run for good.
        offline: the remote parties that are not connected now.
    """

    deliver: Callable[[str, str, Body], object]
    collectors: frozenset[str] = frozenset()
    peers: frozenset[str] = frozenset()
    gone: set[str] = field(default_factory=set)
    offline: set[str] = field(default_factory=set)
    # By remote party, the last round that each local party sent it.
    _last_rounds: dict[str, dict[str, int]] = field(default_factory=dict)
    # By local peer, the latest round in which it has sent anything.
    _peer_rounds: dict[str, int] = field(default_factory=dict)
    # By sender and offline receiver, the sequence numbers of a round that began while it was offline.
    _queued: dict[tuple[str, str], list[int]] = field(default_factory=dict)

    def excuse(self, party: str, current: Mapping[str, int]) -> None:
        """Withdraw a party from its latest round and every later one.

        ``current`` has the rounds of local parties that may have invited it before this process started.
        """
        if party not in self.gone:
            self.gone.add(party)
            for sender, round in self._find_rounds(party, current):
                self.deliver(party, sender, make_withdrawal(round, GONE))

    def set_offline(self, parties: Collection[str], current: Mapping[str, int]) -> None:
        """Replace the set of offline parties; ``current`` as in :meth:`excuse`."""
        added = sorted(set(parties) - self.offline - self.gone)
        self.offline = set(parties)
        self._queued = {
            (sender, receiver): numbers
            for (sender, receiver), numbers in self._queued.items()
            if receiver in self.offline
        }

        for party in added:
            for sender, round in self._find_rounds(party, current):
                if sender in self.collectors:
                    self.deliver(party, sender, make_withdrawal(round, OFFLINE))

    def _find_rounds(self, party: str, current: Mapping[str, int]) -> list[tuple[str, int]]:
        """Return each local party with each round in which it may be waiting for a remote one."""
        sent_rounds = {**self._last_rounds.get(party, {}), **self._peer_rounds}
        assumed = {sender: round for sender, round in current.items() if sender not in sent_rounds}

        # Until round 1 has ended, the sites may still be agreeing on their scales, which they do in round 0.
        setups = [(sender, 0) for sender, round in assumed.items() if round == 1]
        return [*setups, *assumed.items(), *sent_rounds.items()]

    def replace_backlog(self, sender: str, receiver: str, round: int, number: int) -> list[int]:
        """Track a message that was queued for an offline party; return the sequence numbers of those that it makes obsolete.

        These belong to a round that began and ended while the party was offline. On its return it would otherwise
        train for every round that it missed. Call this before :meth:`note_sent`.
        """
        key = (sender, receiver)
        last_round = self._last_rounds.get(receiver, {}).get(sender)
        if last_round is not None and last_round < round:
            obsolete = self._queued.get(key, [])
            self._queued[key] = [number]
            return obsolete

        if key in self._queued:
            self._queued[key].append(number)

        return []

    def note_sent(self, sender: str, receiver: str, round: int) -> None:
        """Record a local party's message, and answer it with a withdrawal if the receiver is absent."""
        self._last_rounds.setdefault(receiver, {})[sender] = round
        absent: Collection[str] = [receiver]

        # A peer also waits for parties to which it sends nothing, so its first message of a round withdraws them all.
        if sender in self.peers:
            if round <= self._peer_rounds.get(sender, -1):
                return
            self._peer_rounds[sender] = round
            absent = sorted(self.gone | self.offline)

        for party in absent:
            if party in self.gone:
                self.deliver(party, sender, make_withdrawal(round, GONE))
            elif party in self.offline and sender in self.collectors:
                self.deliver(party, sender, make_withdrawal(round, OFFLINE))
