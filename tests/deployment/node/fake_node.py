"""A fake node behind a real owner's control socket."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from hansa.crypto.primitives.ssh_signature import fingerprint, verify_ssh_signature
from hansa.deployment.guard.approvals import NAMESPACE
from hansa.deployment.guard.offers import DatasetSpend, PendingOffer
from hansa.deployment.node import owner_socket
from hansa.deployment.node.node import Node
from hansa.deployment.process.logs import Log
from hansa.errors import ConfigError
from hansa.privacy.statement import Disclosure, Statement

TEXT = b"approval of a run\nplan: 00\n"
DISCLOSURE = Disclosure("server", "client", "Contribution", "one party's model update", 1)
STATEMENT = Statement("FedAvg", "", (DISCLOSURE,), (), "no noise hides a party", (), {})


class FakeNode:
    """A node with one pending run."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, ...]] = []
        self.signed = False
        self.settle_settings = None
        self.database = self.offers = self.runs = self.definitions = self.standing = self

    def list_standing(self) -> list[Any]:
        return []

    def list_current(self) -> list[Any]:
        return []

    def list_refused(self, since: float) -> list[str]:
        return []

    def clock(self) -> float:
        return 0.0

    def commit(self) -> None:
        self.calls.append(("committed",))

    def pending(self) -> list[PendingOffer]:
        text = TEXT.decode() if self.signed else ""
        offer = PendingOffer("00ff00ff00ff00ff", "trial", "ada", "hearts", "pending", "", "name = 'trial'", text)
        return [replace(offer, statement=STATEMENT)]

    def spent(self) -> list[DatasetSpend]:
        return [DatasetSpend("hearts", 1.5, 6.0, "")]

    def approve(self, run: str, signature: str = "") -> tuple[str, ...]:
        if run != "00ff00ff00ff00ff":
            raise ConfigError(f"no run {run!r} is awaiting approval; see: hansa pending")
        self.calls.append(
            ("approved", run, *([fingerprint(verify_ssh_signature(signature, TEXT, NAMESPACE))] if signature else []))
        )
        return ("jan",) if signature else ()

    async def require_approval_stands(self, run: str) -> None:
        """Its data never changes."""

    def refuse(self, run: str, reason: str) -> None:
        self.calls.append(("refused", run, reason))


@contextlib.asynccontextmanager
async def running(home: Path) -> AsyncIterator[FakeNode]:
    node = FakeNode()
    async with owner_socket.listening(home, cast(Node, node), Log("node")):
        yield node
