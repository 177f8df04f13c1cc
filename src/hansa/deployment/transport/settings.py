"""Network settings: a hub's ``[tunnel]`` table, and the part of ``node.toml`` that commands share with the node."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_network
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, final

from hansa.config import schema
from hansa.config.toml import describe_error, read_toml_text
from hansa.config.units import in_seconds
from hansa.deployment.process.address import Address, Route, TunnelUrl, parse_hub_address
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.identity.credentials import Credentials

HubAddress = Annotated[Address | TunnelUrl, schema.Text(parse_hub_address, "127.0.0.1:7400")]
"""A hub's address, written as ``host:port`` or ``wss://host/path``."""
OptionalHubAddress = Annotated[
    Address | TunnelUrl | None, schema.Text(lambda text: parse_hub_address(text) if text else None, "127.0.0.1:7400")
]
"""A hub's address, or the empty string for none."""
_Listener = Annotated[Address | None, schema.Text(lambda text: Address.of(text) if text else None, "127.0.0.1:7480")]

MIN_KEEPALIVE: Final = 0.2
"""The shortest ping interval, in seconds. Much more frequent pings would count as a flood."""


@final
@dataclass(frozen=True)
class Tunnel:
    """The ``[tunnel]`` table of a hub.

    Args:
        listen: where an ingress reaches the WebSocket endpoint, over plain HTTP; without it, there is no tunnel.
        trusted_proxies: the IP addresses or networks whose ``X-Forwarded-For`` header is believed.
        keepalive: seconds of silence after which the hub pings; it must be below every idle timeout on the path.
    """

    listen: _Listener = None
    trusted_proxies: tuple[str, ...] = ("127.0.0.1", "::1")
    keepalive: Annotated[float, schema.Text(in_seconds)] = 10.0

    def __post_init__(self) -> None:
        errors = []
        if not (isfinite(self.keepalive) and self.keepalive >= MIN_KEEPALIVE):
            errors.append(f"keepalive must be at least {MIN_KEEPALIVE:g}, not {self.keepalive:g}")

        for network in self.trusted_proxies:
            try:
                ip_network(network, strict=False)
            except ValueError:
                errors.append(f'trusted_proxies takes IP addresses or networks such as "10.0.0.0/8", not {network!r}')

        if errors:
            raise ConfigError("\n".join(errors))


@final
@dataclass(frozen=True)
class _NodeNetwork:
    """The keys of ``node.toml`` that say how to reach the hub."""

    hubs: tuple[HubAddress, ...] = ()
    proxy: str = ""
    no_proxy: tuple[str, ...] = ()
    ca_file: str = ""


def read_node_network(home: Path) -> tuple[tuple[str, ...], Route]:
    """Return the hub addresses and the route that ``node.toml`` in ``home`` sets, if it exists.

    Other settings are not validated, so that a mistake in the policy does not disable the owner's commands.

    Raises:
        ConfigError: the file cannot be parsed, or these settings are invalid. Ignoring them could bypass the proxy.
    """
    file = home / "node.toml"
    if not file.exists():
        return (), Route()

    try:
        text = read_toml_text(file)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None

    try:
        table = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{file}: {describe_error(text, error)}") from None

    errors: list[str] = []

    def record_error(place: str, message: str) -> None:
        errors.append(f"{file}: {place}: {message}")

    settings = {name: table[name] for name in _NodeNetwork.__dataclass_fields__ if name in table}
    network = schema.build(_NodeNetwork, settings, "", record_error)
    if errors:
        raise ConfigError("\n".join(errors))

    route = Route(network.proxy, network.no_proxy, resolve_ca_file(network.ca_file, home))
    return tuple(str(address) for address in network.hubs), route


def apply_node_network(credentials: Credentials) -> Credentials:
    """Apply the hub addresses and the proxy of the home's ``node.toml``, so that commands connect as its node does.

    Raises:
        ConfigError: those settings are invalid.
    """
    hubs, route = read_node_network(credentials.home)
    return replace(credentials, addresses=hubs or credentials.addresses, route=route)


def export_node_proxy(home: Path) -> None:
    """Put the proxy of the home's ``node.toml`` into the environment, so that a command reaches services as its node does.

    Raises:
        ConfigError: the file's network settings are invalid.
    """
    _, route = read_node_network(home)
    os.environ.update(make_proxy_environment(route, os.environ))


def resolve_ca_file(ca_file: str, folder: Path) -> str:
    """Return the absolute path of a ``ca_file`` setting in ``folder``, or "" if it is empty."""
    return str(folder.resolve() / os.path.expanduser(ca_file)) if ca_file else ""


def make_proxy_environment(route: Route, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make libraries and workers follow ``route`` for HTTPS.

    >>> make_proxy_environment(Route(no_proxy=("lab.example",)), {"NO_PROXY": "localhost"})
    {'no_proxy': 'lab.example,localhost', 'NO_PROXY': 'lab.example,localhost'}
    """
    variables = {}
    if route.proxy:
        variables["https_proxy"] = variables["HTTPS_PROXY"] = route.proxy

    if route.no_proxy:
        inherited = environment.get("no_proxy", environment.get("NO_PROXY", ""))
        patterns = [pattern for pattern in (*route.no_proxy, inherited) if pattern]
        variables["no_proxy"] = variables["NO_PROXY"] = ",".join(patterns)
    return variables
