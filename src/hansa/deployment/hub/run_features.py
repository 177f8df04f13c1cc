"""The wire features of a run, which the hub stores with the seats of each attempt.

An *attempt* is one start of a run, and a *seat* is the hub's record of one party in it.

Some protections, such as the secure sum of metrics, apply only if every machine of the run has them. A restarted hub
recovers its runs before any node has connected, so the connections cannot tell what a run uses. Each seat therefore
holds the protocol version of its node, which is fixed when the attempt starts.

Releases up to 0.6.0 stored no versions. The hub's programs in such an attempt wait for the nodes' handshakes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, final

from hansa.core.wire_features import OLDEST_PROTOCOL, Peers, WireFeature
from hansa.deployment.identity.names import HUB
from hansa.deployment.store import Seat
from hansa.deployment.store.tables.runs import RunTable
from hansa.deployment.wire.packets import PROTOCOL
from hansa.deployment.wire.versions import Peer

_NEWEST_UNRECORDED_PROTOCOL: Final = 5
"""An attempt without stored versions began under a hub that spoke at most this one."""


def agree_on_protocol(peer: Peer) -> int:
    """Return the newest protocol version that both this hub and a node speak."""
    return max(OLDEST_PROTOCOL, min(PROTOCOL, peer.protocol))


def read_peers(seats: Iterable[Seat]) -> Peers:
    """Return what all machines with these seats support. A node without a stored version may have any release."""
    protocols = [seat.protocol or OLDEST_PROTOCOL for seat in seats if seat.host != HUB]
    return Peers(min([PROTOCOL, *protocols]))


def list_hosts_without(feature: WireFeature, seats: Iterable[Seat]) -> tuple[str, ...]:
    """Return the nodes whose stored version lacks a feature, sorted. A node without one is not listed."""
    lacking = {seat.host for seat in seats if seat.protocol and not Peers(seat.protocol).support(feature)}
    return tuple(sorted(lacking))


def list_unrecorded_hosts(seats: Iterable[Seat]) -> set[str]:
    """Return the nodes that have no stored version."""
    return {seat.host for seat in seats if seat.host != HUB and seat.protocol is None}


@final
class UnrecordedAttempts:
    """Learns the versions of the running attempts that an earlier release began, from their nodes' handshakes.

    A run may be able to do without some nodes. Once the first has connected, the others therefore have ``grace``
    seconds, after which they are taken to speak the oldest version among the connected ones.

    That is a guess, and so is the version of a node that was upgraded during the restart. A guess that is too new only
    asks for more protection. The run may then fail, and continues with ``hansa resume``.

    Args:
        table: the runs and their seats.
        peers: each node's version at its last handshake with this process.
        grace: the seconds for which the other nodes are awaited.
        on_recorded: called with a run once all its seats have a version.
    """

    def __init__(
        self, table: RunTable, peers: Mapping[str, Peer], grace: float, on_recorded: Callable[[str], None]
    ) -> None:
        self._table = table
        self._peers = peers
        self._grace = grace
        self._on_recorded = on_recorded
        self._hosts: dict[str, frozenset[str]] = {}  # by waiting run
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def wait_for(self, run: str, hosts: Collection[str]) -> None:
        """Await the handshakes of a run's nodes."""
        self._hosts[run] = frozenset(hosts)

    def node_connected(self, node: str) -> None:
        """Record the versions of each run whose nodes have now all connected, and start the timer of any other."""
        for run, hosts in list(self._hosts.items()):
            if hosts <= self._peers.keys():
                self._record(run)
            elif node in hosts and run not in self._timers:
                self._timers[run] = asyncio.get_running_loop().call_later(self._grace, self._record, run)

    def forget(self, run: str) -> None:
        """Stop waiting for a run's nodes."""
        self._hosts.pop(run, None)
        timer = self._timers.pop(run, None)
        if timer is not None:
            timer.cancel()

    def close(self) -> None:
        """Stop waiting for all nodes."""
        for run in list(self._hosts):
            self.forget(run)

    def _record(self, run: str) -> None:
        hosts = self._hosts[run]
        self.forget(run)

        known = {host: agree_on_protocol(self._peers[host]) for host in hosts if host in self._peers}
        oldest = min(known.values())
        for host in hosts:
            protocol = known.get(host, oldest)
            self._table.set_protocol(run, host, min(protocol, _NEWEST_UNRECORDED_PROTOCOL))

        self._on_recorded(run)
