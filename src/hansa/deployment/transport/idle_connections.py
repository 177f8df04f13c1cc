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
from typing import Any, Final, TypeAlias, final
from urllib.parse import quote, unquote

from hansa.deployment.process.address import parse_ip
from hansa.deployment.transport import rpc
from hansa.deployment.transport.tunnel import Origins

CHECK_INTERVAL: Final = 0.1
"""Seconds between checks of the number of open file descriptors."""
_FD_DIR: Final = "/dev/fd"
Peer: TypeAlias = tuple[bytes, int]
"""The remote address and port."""


@final
class IdleConnections:
    """Tracks one server's connections and evicts idle ones.

    Args:
        connections: gRPC's connection limit. Part of it is kept free for new connections.
    """

    def __init__(self, connections: int) -> None:
        self._max_connections = connections - min(rpc.EXTRA_CONNECTIONS, connections // 5)
        self._calls: Counter[int] = Counter()

        # Remote ports of connections that have carried a call; these are evicted last.
        self._used: set[int] = set()

        # The connections, in the order in which they were first seen.
        self._seen: dict[Peer, None] = {}
        self.origins: Origins = {}

    def address_of(self, context: Any) -> str:
        """Return a caller's address in gRPC's notation, without the port. For a tunnel it is the original client's."""
        address, _, port = str(context.peer()).rpartition(":")
        if self.origins:
            client = self.origins.get((parse_ip(unquote(address).partition(":")[2].strip("[]")), int(port)))
            if client is not None:
                if client.version == 4:
                    return f"ipv4:{client}"
                return f"ipv6:{quote(f'[{client}]', safe=':')}"

        return address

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
        order = [
            *(peer for peer in self._seen if peer in descriptors),
            *(peer for peer in descriptors if peer not in self._seen),
        ]
        self._seen = dict.fromkeys(order)
        self._used.intersection_update([peer[1] for peer in descriptors])

        newer = Counter[bytes]()
        ranked = list[tuple[bool, int, Peer]]()
        for peer in reversed(order):
            if peer[1] not in busy:
                ranked.append((peer[1] not in self._used, newer[peer[0]], peer))
                newer[peer[0]] += 1

        ranked.sort(key=lambda entry: entry[:2], reverse=True)
        for _, _, peer in ranked[: max(0, len(descriptors) - self._max_connections)]:
            with contextlib.suppress(OSError), _dup_socket(descriptors[peer]) as entry:
                if _peer(entry, origins) == peer:  # the descriptor may have been reused
                    entry.shutdown(socket.SHUT_RDWR)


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
    return origins.get((address, port), address).packed[:8], port
