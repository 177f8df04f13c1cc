"""The console's HTTP server: plain HTTP on loopback, or TLS for remote access."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, final

import uvicorn

from hansa.console.app import Console
from hansa.console.feed import Source
from hansa.console.member import Member
from hansa.console.sessions import Sessions
from hansa.deployment.process.address import Address
from hansa.deployment.process.listeners import bound
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.console.member_logins import MemberLogins
    from hansa.console.oidc.logins import OidcLogins

_SETTINGS: Final[dict[str, Any]] = {
    "log_level": "error",
    "access_log": False,
    "server_header": False,
    "lifespan": "off",
    "ws": "none",
    "timeout_graceful_shutdown": 3,  # seconds for open streams to close
}


@final
@dataclass(frozen=True)
class Certificate:
    """The TLS server certificate of a remotely accessible console.

    Args:
        file: the certificate chain, in PEM.
        key: the private key, in PEM.
        name: the host name that browsers use, with the port unless it is 443, such as ``console.example.org:8443``.
    """

    file: Path
    key: Path
    name: str


def local_hosts(host: str, port: int) -> list[str]:
    """Return the Host header values for this machine, ``host`` first. Browsers omit port 80.

    >>> local_hosts("localhost", 8080), local_hosts("::1", 80)
    (['localhost:8080', '127.0.0.1:8080', '[::1]:8080'], ['[::1]', '127.0.0.1', 'localhost'])
    """
    hosts = dict.fromkeys((host, "127.0.0.1", "localhost", "::1"))
    return [str(Address(name, port)).removesuffix(":80") for name in hosts]


@final
class Server:
    """The console server.

    *Guarantee*: without a certificate, it accepts only connections from this machine.

    Args:
        source: the runs.
        address: the listen address; port 0 picks a free port.
        show_link: shows a login link to the user, at start-up and whenever a browser needs a new one.
        member: the member whose federation pages are also shown, if any.
        certificate: the TLS certificate; None for plain HTTP.
        guests: on an operator's console, the members who can log in with their certificates.
        oidc: single sign-on, if it is configured.

    Raises:
        ConfigError: the address is in use, a non-loopback address has no certificate, or the certificate is unusable.
    """

    def __init__(
        self,
        source: Source,
        address: Address,
        show_link: Callable[[str], None],
        member: Member | None = None,
        certificate: Certificate | None = None,
        guests: MemberLogins | None = None,
        *,
        oidc: OidcLogins | None = None,
    ) -> None:
        if certificate is None and not address.loopback:
            port = address.port or 8080
            raise ConfigError(
                f"{address} is not a loopback address, so the console requires TLS: pass --certificate, --key and --address, "
                f"or listen on loopback and forward the port: ssh -L {port}:127.0.0.1:{port} HOST"
            )

        try:
            self._listening = bound(address)
        except ConfigError as error:
            raise ConfigError(f"the console cannot listen on {address}: {error}; choose another --listen") from None

        # The console accepts only these Host headers. The first appears in login links.
        port = self._listening.getsockname()[1]
        if certificate is None:
            scheme = "http"
            hosts = local_hosts(address.host, port)
        else:
            scheme = "https"
            hosts = [certificate.name.lower().removesuffix(":443")]

        def show_secret(secret: str) -> None:
            """Show the login link with this secret, or the plain login page for an empty one."""
            show_link(f"{scheme}://{hosts[0]}/login#{secret}".removesuffix("#"))

        self._sessions = Sessions(time.monotonic)
        self._show_link = show_secret
        self._is_sso_only = oidc is not None and oidc.settings.exclusive
        console = Console(
            source=source,
            sessions=self._sessions,
            hosts=frozenset(hosts),
            show_link=self._show_link,
            closing=lambda: self._server.should_exit,
            member=member,
            secure=certificate is not None,
            guests=guests,
            oidc=oidc,
        )

        self._server = uvicorn.Server(self._load_config(console, certificate))

    def _load_config(self, console: Console, certificate: Certificate | None) -> uvicorn.Config:
        """Return the server's configuration with its certificate loaded. If that fails, close the listening socket."""
        config = uvicorn.Config(
            console.app,
            **_SETTINGS,
            ssl_certfile=None if certificate is None else certificate.file,
            ssl_keyfile=None if certificate is None else certificate.key,
        )
        try:
            config.load()
        except OSError as error:  # includes ssl.SSLError
            self._listening.close()
            raise ConfigError(f"the console's certificate or key cannot be used: {error.strerror or error}") from None
        return config

    def run(self) -> None:
        """Serve until :meth:`stop`, or until a signal asks the process to end."""
        with self._listening:
            self._listening.listen()
            self._show_link("" if self._is_sso_only else self._sessions.link())
            self._server.run(sockets=[self._listening])

    def stop(self) -> None:
        """End the server from another thread."""
        self._server.should_exit = True


def serve_behind(
    source: Source, url: str, descriptor: int, member: Member, guests: MemberLogins, *, oidc: OidcLogins | None = None
) -> None:
    """Serve behind a reverse proxy until a signal ends the process. It has no owner's login link.

    Args:
        source: the runs.
        url: the proxy's public URL.
        descriptor: the file descriptor of the socket to which the proxy forwards connections.
        member: the operator.
        guests: the members, who log in with their certificates.
        oidc: single sign-on, if it is configured.
    """
    from hansa.deployment.identity.login_tokens import split_origin

    scheme, name = split_origin(url)
    console = Console(
        source=source,
        sessions=Sessions(time.monotonic),
        hosts=frozenset({name}),
        show_link=lambda _: None,
        closing=lambda: server.should_exit,
        member=member,
        secure=scheme == "https",
        guests=guests,
        oidc=oidc,
    )
    server = uvicorn.Server(uvicorn.Config(console.app, fd=descriptor, **_SETTINGS))
    server.run()
