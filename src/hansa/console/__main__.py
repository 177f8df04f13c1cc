"""Entry point of the console that a hub proxies on its health listener: ``python -m hansa.console HOME URL DESCRIPTOR HUB``."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

from hansa.console.hub_runs import HubRuns
from hansa.console.member import Member
from hansa.console.member_logins import MemberLogins
from hansa.console.oidc.logins import load_oidc_logins
from hansa.console.server import serve_behind
from hansa.deployment.client import credentials_at
from hansa.deployment.process.signals import die_with


def main(home: str, url: str, descriptor: str, hub: str) -> None:
    """Serve until a signal ends the process, or the hub's process is gone."""
    die_with(int(hub))
    load_credentials = partial(credentials_at, Path(home))
    serve_behind(
        HubRuns(load_credentials),
        url,
        int(descriptor),
        Member(Path(home), load_credentials),
        MemberLogins(Path(home), load_credentials),
        oidc=load_oidc_logins(Path(home), load_credentials),
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
