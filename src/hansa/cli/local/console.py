"""``hansa console``: runs in the browser."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hansa.cli.home import home_of
from hansa.cli.output import show
from hansa.config.extras import CONSOLE
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.console import Certificate


def console(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The folder that contains the run folders.")] = Path(
        "runs"
    ),
    listen: Annotated[str, typer.Option(metavar="HOST:PORT", help="The address to listen on.")] = "127.0.0.1:8080",
    home: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="Show the runs of the federation that this home belongs to, and not those in a folder."
        ),
    ] = None,
    certificate: Annotated[
        Path | None, typer.Option(metavar="FILE", help="A TLS certificate (PEM), required for remote access.")
    ] = None,
    key: Annotated[Path | None, typer.Option(metavar="FILE", help="The certificate's private key (PEM).")] = None,
    address: Annotated[
        str,
        typer.Option(metavar="HOST:PORT", help="The address that browsers use; the host must match the certificate."),
    ] = "",
    login: Annotated[
        str,
        typer.Option(
            metavar="URL",
            help="Do not start a server: print a one-time login link to an operator's console, for the member in --home.",
        ),
    ] = "",
) -> None:
    """Serve a live web dashboard of runs."""
    if login:
        _print_login_link(login, home_of(home, "hansa console --login"))
        return

    if home is not None:
        home_of(home, "hansa console --home", CONSOLE)  # This only checks the extras.

    from hansa.console import Certificate, Folders, Server
    from hansa.deployment.process.address import Address

    tls = None
    if certificate is not None and key is not None and address:
        tls = Certificate(certificate, key, address)
    elif certificate is not None or key is not None or address:
        raise ConfigError("--certificate, --key and --address must be given together")

    if home is None:
        Server(Folders(folder), Address.of(listen), _show_link, certificate=tls).run()
    else:
        _serve_federation(home, listen, tls)


def _serve_federation(home: Path, listen: str, tls: Certificate | None) -> None:
    """Serve the runs of a federation as the member in ``home``. Other members can log in to an operator's console."""
    from hansa.console import Server
    from hansa.console.hub_runs import HubRuns
    from hansa.console.member import Member
    from hansa.console.oidc.logins import load_oidc_logins
    from hansa.deployment.client import credentials_at
    from hansa.deployment.process.address import Address
    from hansa.deployment.transport.user_renewal import renewing

    load_credentials = partial(credentials_at, home)
    logins = None
    if load_credentials().identity.kind == "operator":
        from hansa.console.member_logins import MemberLogins

        logins = MemberLogins(home, load_credentials)

    member = Member(home, load_credentials)
    oidc = load_oidc_logins(home, load_credentials)
    with renewing(load_credentials()):
        Server(HubRuns(load_credentials), Address.of(listen), _show_link, member, tls, logins, oidc=oidc).run()


def _show_link(link: str) -> None:
    show(f"open {link}")


def _print_login_link(url: str, home: Path) -> None:
    """Print a one-time login link to an operator's console, signed by the member in ``home``."""
    from hansa.deployment.client import credentials_at
    from hansa.deployment.identity.login_tokens import create_login_token, split_origin

    origin = "://".join(split_origin(url))
    token = create_login_token(credentials_at(home), origin, time.time())
    _show_link(f"{origin}/login#{token}")
