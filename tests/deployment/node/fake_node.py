"""A fake node behind a real owner's control socket."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

from hansa.crypto.primitives.ssh_signature import fingerprint, verify_ssh_signature
from hansa.deployment.guard.approvals import NAMESPACE
from hansa.deployment.guard.offers import DatasetSpend, PendingOffer
from hansa.deployment.node import owner_socket
from hansa.deployment.node.node import Node
from hansa.deployment.process.logs import Log
from hansa.errors import ConfigError
from tests.deployment.node.reviews import STATEMENT, make_facts

TEXT = b"approval of a run\nplan: 00\n"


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

    def all(self, states: tuple[str, ...]) -> list[Any]:
        return []

    def clock(self) -> float:
        return 0.0

    def commit(self) -> None:
        self.calls.append(("committed",))

    def pending(self) -> list[PendingOffer]:
        text = TEXT.decode() if self.signed else ""
        plan = "name = 'trial'"
        return [
            PendingOffer(
                "00ff00ff00ff00ff", "trial", "ada", "hearts", "pending", "", plan, STATEMENT, make_facts(), text
            )
        ]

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
