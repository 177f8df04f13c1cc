"""Eviction of idle connections when a gRPC server nears its connection limit.

gRPC closes every new connection above its limit, so unauthenticated clients could lock everyone out by holding idle
sockets. This module evicts idle connections to keep room for new ones: first those that never carried a call, and
among them the oldest from the address with the most connections.

gRPC does not expose its sockets, so they are located among the process's file descriptors and shut down; gRPC then
closes them as if the peer had disconnected.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, final
from urllib.parse import quote, unquote

from hansa.deployment.process.address import parse_ip
from hansa.deployment.transport import rpc
from hansa.deployment.transport.tunnel import Origins

CHECK_INTERVAL: Final = 0.1
"""Seconds between checks of the number of open file descriptors."""
_FD_DIR: Final = "/dev/fd"


class Peer(NamedTuple):
    """The remote end of a connection: an IPv4 address or the /64 of an IPv6 address, and the port."""

    address: bytes
    port: int


@final
class IdleConnections:
    """Tracks one server's connections and evicts idle ones.

    Args:
        connections: gRPC's connection limit. Part of it is kept free for new connections.
    """

    def __init__(self, connections: int) -> None:
        self._max_connections = connections - min(rpc.EXTRA_CONNECTIONS, connections // 5)

        # The number of calls in progress, by remote port.
        self._calls: Counter[int] = Counter()

        # Remote ports of connections that have carried a call; these are evicted last.
        self._used: set[int] = set()

        # The connections, in the order in which they were first seen.
        self._seen: dict[Peer, None] = {}

        # The original client of each connection that comes through the tunnel, by its remote address and port.
        self.origins: Origins = {}

    def address_of(self, context: Any) -> str:
        """Return a caller's address in gRPC's notation, without the port. For a tunnel it is the original client's."""
        address, _, port = str(context.peer()).rpartition(":")
        if not self.origins:
            return address

        # gRPC writes "ipv4:10.0.0.1", or "ipv6:" and a percent-encoded address in brackets.
        host = unquote(address).partition(":")[2].strip("[]")
        client = self.origins.get((parse_ip(host), int(port)))
        if client is None:
            return address
        if client.version == 4:
            return f"ipv4:{client}"
        return "ipv6:" + quote(f"[{client}]", safe=":")

    def count(self, context: Any) -> None:
        """Protect a call's connection from eviction until the call ends.

        Args:
            context: the call's gRPC context.
        """
        # Key by port only, because gRPC formats some addresses differently from the operating system.
        port = int(context.peer().rpartition(":")[2])
        self._calls[port] += 1
        self._used.add(port)
        context.add_done_callback(lambda _: self._on_call_done(port))

    def _on_call_done(self, port: int) -> None:
        self._calls[port] -= 1
        if not self._calls[port]:
            del self._calls[port]

    async def watch(self, port: int) -> None:
        """Evict excess idle connections to the local ``port`` until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            # Inspecting every socket is expensive, so do it only when the limit may be exceeded.
            with contextlib.suppress(OSError):
                if len(os.listdir(_FD_DIR)) > self._max_connections:
                    await asyncio.to_thread(self._evict, port, set(self._calls), dict(self.origins))

    def _evict(self, port: int, busy: set[int], origins: Origins) -> None:
        """Evict the excess idle connections, starting with the oldest from the addresses that have the most."""
        descriptors = dict(_connections(port, origins))
        known = [peer for peer in self._seen if peer in descriptors]
        new = [peer for peer in descriptors if peer not in self._seen]
        self._seen = dict.fromkeys(known + new)
        self._used.intersection_update([peer.port for peer in descriptors])

        # An idle connection goes sooner if it never carried a call, and then the more newer idle ones its address has.
        newer: Counter[bytes] = Counter()
        priority: dict[Peer, tuple[bool, int]] = {}
        for peer in reversed(known + new):
            if peer.port not in busy:
                is_unused = peer.port not in self._used
                priority[peer] = (is_unused, newer[peer.address])
                newer[peer.address] += 1

        ranked = sorted(priority, key=lambda peer: priority[peer], reverse=True)
        excess = max(0, len(descriptors) - self._max_connections)
        for peer in ranked[:excess]:
            with contextlib.suppress(OSError), _dup_socket(descriptors[peer]) as sock:
                if _peer(sock, origins) == peer:  # the descriptor may have been reused
                    sock.shutdown(socket.SHUT_RDWR)


def _connections(port: int, origins: Origins) -> Iterator[tuple[Peer, int]]:
    """Yield the peer and file descriptor of each connection accepted on the local ``port``."""
    for name in os.listdir(_FD_DIR):
        # Non-sockets, listening sockets and descriptors closed in the meantime raise OSError.
        with contextlib.suppress(OSError), _dup_socket(int(name)) as sock:
            if sock.family in (socket.AF_INET, socket.AF_INET6) and sock.getsockname()[1] == port:
                yield _peer(sock, origins), int(name)


@contextlib.contextmanager
def _dup_socket(fd: int) -> Iterator[socket.socket]:
    """Yield a socket object for a duplicate of the file descriptor."""
    duplicate = os.dup(fd)
    try:
        sock = socket.socket(fileno=duplicate)
    except OSError:
        os.close(duplicate)
        raise

    with sock:
        yield sock


def _peer(sock: socket.socket, origins: Origins) -> Peer:
    """Return the client's address and the remote port. An IPv6 address is reduced to its /64, which one subscriber has."""
    host, port = sock.getpeername()[:2]
    address = parse_ip(host)
    client = origins.get((address, port), address)
    return Peer(client.packed[:8], port)
