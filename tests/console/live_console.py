"""Serves the console of a running federation to a browser."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from queue import Queue
from threading import Thread

from hansa.console import Server
from hansa.console.hub_runs import HubRuns
from hansa.console.member import Member
from hansa.console.member_logins import MemberLogins
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.process.address import Address
from hansa.deployment.wire import api
from tests.deployment.federation import PATIENCE


@contextlib.contextmanager
def serving(home: Path, credentials: Credentials) -> Iterator[str]:
    """Serve a home's console, and yield its owner's login link."""
    links: Queue[str] = Queue()
    logins = MemberLogins(home, lambda: credentials) if credentials.identity.kind == "operator" else None
    member, source = Member(home, lambda: credentials), HubRuns(lambda: credentials)
    server = Server(source, Address("127.0.0.1", 0), links.put, member, guests=logins)
    thread = Thread(target=server.run)
    thread.start()
    try:
        yield links.get(timeout=PATIENCE)
    finally:
        server.stop()
        thread.join(PATIENCE)


def finish(credentials: Credentials, run: str) -> api.RunView:
    client.watch(credentials, run, lambda _: None)
    return client.find_run(credentials, run)
