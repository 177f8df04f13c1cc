"""Bind TCP and Unix sockets before handing them to a server, so that bind errors and the actual port are known early."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from hansa.core.platforms import WINDOWS
from hansa.deployment.process.address import Address
from hansa.errors import ConfigError, StoreError

_MAX_SOCKET_PATH: Final = 100


def bound(address: Address) -> socket.socket:
    """Return a socket bound to ``address``; port 0 picks a free port.

    Raises:
        ConfigError: binding failed; the message is the operating system's.
    """
    try:
        family, kind, protocol, _, sockaddr = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0]
        sock = socket.socket(family, kind, protocol)
        try:
            if not WINDOWS:  # there the option would let it bind a port that is in use
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(sockaddr)
        except OSError:
            sock.close()
            raise
    except OSError as error:  # includes a failed lookup of the name
        raise ConfigError(error.strerror or str(error)) from None
    return sock


async def resolve_listener(address: Address, name: str) -> Address:
    """Replace a host name by one of its IP addresses, IPv4 if it has any. ``name`` is the server's, for errors.

    Raises:
        ConfigError: the lookup failed.
    """
    if address.ip is not None:
        return address

    try:
        candidates = await asyncio.get_running_loop().getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise ConfigError(f"{name} cannot listen on {address}: {error.strerror}") from None

    ipv4_candidates = [candidate for candidate in candidates if candidate[0] == socket.AF_INET]
    *_, sockaddr = (ipv4_candidates or candidates)[0]
    return Address(str(sockaddr[0]), address.port)


def require_free(address: Address) -> None:
    """Check that this user can currently bind ``address``.

    Raises:
        ConfigError: binding failed; the message is the operating system's.
    """
    bound(address).close()


@contextlib.contextmanager
def local_socket(path: Path) -> Iterator[socket.socket]:
    """Yield a Unix socket bound to ``path``, which has mode 0600 from its creation.

    A stale socket file is replaced; the caller must ensure that no other process is using it.

    Raises:
        StoreError: the socket cannot be created.
    """
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with listener:
        try:
            path.unlink(missing_ok=True)
            old_umask = os.umask(0o177)
            try:
                with short_path(path) as name:
                    listener.bind(name)
            finally:
                os.umask(old_umask)
        except OSError as error:
            raise StoreError(f"cannot create the socket {path}: {error.strerror or error}") from None

        listener.setblocking(False)
        yield listener


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a path that fits a Unix socket address, which is limited to about 100 bytes.

    On Linux, a longer path is reached through ``/proc/self/fd`` and a descriptor of its folder.
    """
    if len(os.fsencode(path)) <= _MAX_SOCKET_PATH:
        yield str(path)
        return

    if sys.platform != "linux":
        raise OSError(f"the path {path} is too long for a socket; choose a shorter --home")

    descriptor = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{descriptor}/{path.name}"
    finally:
        os.close(descriptor)
