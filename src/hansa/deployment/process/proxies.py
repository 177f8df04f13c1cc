"""Selection of the HTTP proxy for a connection to a hub, a peer or an outside service."""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final, final
from urllib.parse import unquote_to_bytes, urlsplit

from hansa.deployment.process.address import Address, Route
from hansa.errors import ConfigError

PROXY_VARIABLES: Final = ("grpc_proxy", "https_proxy", "HTTPS_PROXY", "http_proxy")
NO_PROXY_VARIABLES: Final = ("no_grpc_proxy", "no_proxy", "NO_PROXY")
"""In each list the first variable that is set applies, even if it is empty. The order extends gRPC's."""


@final
@dataclass(frozen=True)
class Proxy:
    """An HTTP proxy that supports CONNECT. Its string form omits the credentials.

    Args:
        host, port: where it listens.
        tls: whether the connection to the proxy itself uses TLS.
        source: the setting or environment variable that names it.
        authorization: the value of ``Proxy-Authorization``; empty for none.
        url: its whole URL, with the credentials.
    """

    host: str
    port: int
    tls: bool
    source: str
    authorization: str = field(default="", repr=False)
    url: str = field(default="", repr=False)

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"the proxy {host}:{self.port} (from {self.source})"


def parse_proxy(url: str, source: str) -> Proxy:
    """Parse ``[http[s]://][user:password@]host[:port]``.

    >>> print(parse_proxy("http://ada:secret@proxy.example:3128", "https_proxy"))
    the proxy proxy.example:3128 (from https_proxy)

    Raises:
        ConfigError: the URL is invalid. The message never quotes it, because it may hold a password.
    """
    invalid = ConfigError(
        f"{source} is not a valid proxy URL; write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, and "
        "percent-encode special characters in the password"
    )
    try:
        parts = urlsplit(url.strip() if "://" in url else f"http://{url.strip()}")
        host = parts.hostname or ""
        port = parts.port
    except ValueError:
        raise invalid from None

    if parts.scheme.startswith("socks"):
        raise ConfigError(f"{source} names a SOCKS proxy, which is not supported; use an HTTP proxy with CONNECT")

    has_extras = parts.path.strip("/") or parts.query or parts.fragment
    has_valid_host = re.fullmatch(r"[\w.:-]{1,253}", host)
    if parts.scheme not in ("http", "https") or has_extras or port == 0 or not has_valid_host:
        raise invalid

    tls = parts.scheme == "https"
    authorization = ""
    if parts.username:
        pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}".encode(errors="surrogateescape"))
        authorization = f"Basic {base64.b64encode(pair).decode()}"

    default_port = 443 if tls else 80
    return Proxy(
        host=host, port=port or default_port, tls=tls, source=source, authorization=authorization, url=parts.geturl()
    )


def find_proxy(target: Address | str, route: Route, environment: Mapping[str, str] = os.environ) -> Proxy | None:
    """Return the proxy through which ``target`` is reached, or None for a direct connection.

    The target is the address of a hub or peer, or the URL of an outside service. ``route.proxy`` overrides the environment's
    proxy, except for plain HTTP. The exceptions of both apply.

    Raises:
        ConfigError: the proxy's URL is invalid. Connecting directly instead would bypass the site's policy.
    """
    scheme = urlsplit(target).scheme if isinstance(target, str) else ""
    if route.proxy and scheme != "http":
        source = "proxy in node.toml"
        url = route.proxy
    elif scheme:
        source, url = _first_set((f"{scheme}_proxy", f"{scheme.upper()}_PROXY"), environment)
        if not url:
            source, url = _first_set(("all_proxy", "ALL_PROXY"), environment)
    else:
        source, url = _first_set(PROXY_VARIABLES, environment)

    _, no_proxy = _first_set(("no_proxy", "NO_PROXY") if scheme else NO_PROXY_VARIABLES, environment)
    exceptions = no_proxy.replace(",", " ").split()
    if not url.strip() or is_exempt(target, (*route.no_proxy, *exceptions)):
        return None
    return parse_proxy(url, source)


def is_exempt(target: Address | str, patterns: Iterable[str]) -> bool:
    """Return whether a ``no_proxy`` pattern matches: ``*``, a domain, an IP address or network, or ``host:port``.

    >>> is_exempt(Address("hub.example.org", 443), [".example.org"]), is_exempt(Address("10.1.2.3", 1), ["10.0.0.0/8"])
    (True, True)
    >>> is_exempt(Address("badexample.org", 443), ["example.org"])
    False
    """
    # The host of a URL may have characters that an Address rejects.
    parts = urlsplit(target if isinstance(target, str) else f"//{target}")
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return any(_matches(parts.hostname or "", port, pattern.lower()) for pattern in patterns)


def _matches(host: str, port: int, pattern: str) -> bool:
    if pattern == "*":
        return True

    # A port follows a name, an IPv4 address, or an IPv6 address in brackets.
    with_port = re.fullmatch(r"(\[.*\]|[^:]*):([0-9]{1,5})", pattern)
    if with_port:
        pattern, listed_port = with_port.groups()
        if int(listed_port) != port:
            return False

    is_ip_address = ":" in host or host.replace(".", "").isdecimal()
    if is_ip_address:
        try:
            return ip_address(host) in ip_network(pattern.strip("[]"), strict=False)
        except ValueError:
            return False

    # The leading dots make a domain match itself and its subdomains, but no other name that ends like it.
    domain = pattern.removeprefix("*").strip(".")
    host = host.removesuffix(".")
    return bool(domain) and f".{host}".endswith(f".{domain}")


def _first_set(names: Iterable[str], environment: Mapping[str, str]) -> tuple[str, str]:
    """Return the name and the value of the first variable that is set; empty strings if none is."""
    for name in names:
        if name in environment:
            return name, environment[name]
    return "", ""
