"""Parsing and validation of addresses: ``host:port``, and the URL of a hub's WebSocket tunnel."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, TypeAlias, final

from hansa.errors import ConfigError

_LABEL = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
_PORT = re.compile(r"0|[1-9][0-9]{0,4}")
_TUNNEL_URL = re.compile(
    r"(wss?)://"  # the scheme
    r"(\[[^]/%]+\]|[^]/:@?#[]+)"  # an IPv6 address in brackets, or another host
    r"(?::([1-9][0-9]{0,4}))?"  # the port
    r"(/[A-Za-z0-9._~/%-]{0,200})?"  # the path
)

IpAddress: TypeAlias = IPv4Address | IPv6Address


@final
@dataclass(frozen=True)
class Address:
    """A literal host and port. Names are not resolved, and a wildcard must be explicit.

    >>> Address.of("[::1]:7400")
    Address(host='::1', port=7400)
    >>> str(Address("::1", 7400)), Address.of("0.0.0.0:7400").wildcard
    ('[::1]:7400', True)

    Args:
        host: an IP address or a DNS name.
        port: 0 to 65535; 0 lets the operating system choose.
    """

    host: str
    port: int

    def __post_init__(self) -> None:
        if not 0 <= self.port <= 65535:
            raise ConfigError(f"port must be between 0 and 65535, not {self.port}")
        if self.ip is None:
            _check_hostname(self.host)

    @staticmethod
    def of(text: str) -> Address:
        """Parse ``host:port``, with an IPv6 address in brackets.

        Raises:
            ConfigError: the address is malformed.
        """
        host, colon, port = text.rpartition(":")
        if not colon or not _PORT.fullmatch(port):
            raise ConfigError(f"invalid address {text!r}; write host:port, such as 127.0.0.1:7400")
        if host in ("", "*"):
            raise ConfigError(f"{text!r} has no host; to listen everywhere write 0.0.0.0:{port} or [::]:{port}")

        bracketed = host.startswith("[") and host.endswith("]")
        is_ipv6 = ":" in host
        if bracketed != is_ipv6:
            raise ConfigError(f"invalid address {text!r}; put an IPv6 address in brackets, such as [::1]:{port}")
        return Address(host[1:-1] if bracketed else host, int(port))

    def __str__(self) -> str:
        if ":" in self.host:
            return f"[{self.host}]:{self.port}"
        return f"{self.host}:{self.port}"

    @property
    def ip(self) -> IPv4Address | IPv6Address | None:
        """The IP address; None for a name."""
        try:
            return ip_address(self.host)
        except ValueError:
            return None

    @property
    def loopback(self) -> bool:
        """Whether this is a loopback address."""
        ip = self.ip
        if ip is None:
            return self.host == "localhost"
        return ip.is_loopback

    @property
    def wildcard(self) -> bool:
        """Whether binding to this address listens on every interface."""
        ip = self.ip
        if isinstance(ip, IPv6Address) and ip.ipv4_mapped is not None:
            ip = ip.ipv4_mapped
        return ip is not None and ip.is_unspecified

    @property
    def local(self) -> Address:
        """The address at which this machine reaches a listener bound here: loopback in place of a wildcard."""
        if self.wildcard:
            return Address("::1" if ":" in self.host else "127.0.0.1", self.port)
        return self


def _check_hostname(host: str) -> None:
    """Check that a host that is no IP address is a DNS name, which no resolver would read as an address."""
    labels = host.removesuffix(".").split(".")
    if len(host) > 253 or not all(_LABEL.fullmatch(label) for label in labels):
        raise ConfigError(f"{host!r} is neither an IP address nor a valid hostname")

    # Resolvers read 127.1, 0x7f000001 and 0 as addresses, the last as the wildcard.
    if re.fullmatch(r"[0-9]+|0[xX][0-9A-Fa-f]*", labels[-1]):
        raise ConfigError(f"{host!r} is an incomplete IP address; write all four octets, such as 127.0.0.1")


@final
@dataclass(frozen=True)
class TunnelUrl:
    """The address of a hub behind an ingress.

    Args:
        endpoint: the ingress's host and port.
        path: the path that it routes to the hub's tunnel.
        secure: whether it speaks HTTPS. The federation's own TLS runs inside the tunnel either way.
    """

    endpoint: Address
    path: str = "/"
    secure: bool = True

    def __str__(self) -> str:
        scheme = "wss" if self.secure else "ws"
        default_port = ":443" if self.secure else ":80"
        authority = str(self.endpoint).removesuffix(default_port)
        path = "" if self.path == "/" else self.path
        return f"{scheme}://{authority}{path}"

    @property
    def port(self) -> int:
        """The ingress's port."""
        return self.endpoint.port

    @property
    def loopback(self) -> bool:
        """Whether the ingress has a loopback address."""
        return self.endpoint.loopback

    @property
    def wildcard(self) -> bool:
        """Whether the host is a wildcard, which nobody can dial."""
        return self.endpoint.wildcard


@final
@dataclass(frozen=True)
class Route:
    """A machine's settings for outbound connections to hubs and peers. By default, the environment decides.

    Args:
        proxy: the URL of an HTTP proxy.
        no_proxy: patterns of the hosts that are reached directly.
        ca_file: a PEM file of further CAs that are trusted for an ingress or a proxy, but never for a member.
        hub_may_stand_by: the hub is known to use PostgreSQL, so it may be running although its port is closed.
    """

    proxy: str = field(default="", repr=False)  # it may hold a password
    no_proxy: tuple[str, ...] = ()
    ca_file: str = ""
    hub_may_stand_by: bool = field(default=False, kw_only=True)


DEFAULT_ROUTE: Final = Route()


def parse_hub_address(text: str) -> Address | TunnelUrl:
    """Parse ``host:port`` or ``wss://host[:port][/path]``.

    >>> parse_hub_address("wss://hansa.example.org/hearts")
    TunnelUrl(endpoint=Address(host='hansa.example.org', port=443), path='/hearts', secure=True)

    Raises:
        ConfigError: the address is malformed.
    """
    if "://" not in text:
        return Address.of(text)

    match = _TUNNEL_URL.fullmatch(text)
    if match is None:
        shown = re.sub(r"(?s)//.*@", "//...@", text)[:80]  # hides a password
        raise ConfigError(
            f"invalid address {shown!a}; write host:port, or for a hub behind an ingress wss://HOST[:PORT][/PATH]"
        )

    scheme, host, port, path = match.groups()
    secure = scheme == "wss"
    if port is None:
        port = "443" if secure else "80"
    return TunnelUrl(endpoint=Address.of(f"{host}:{port}"), path=path or "/", secure=secure)


def parse_ip(text: str) -> IpAddress:
    """Parse a peer's IP address, dropping its zone and unwrapping an IPv4-mapped one.

    Raises:
        ValueError: it is not an IP address.
    """
    address = ip_address(text.partition("%")[0])
    if isinstance(address, IPv6Address):
        return address.ipv4_mapped or address
    return address
