"""What a node has noticed as a witness of the hub's audit log."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.node.witness import OTHER, explain_restores, read_history, read_seen
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.errors import HansaError


def check_cosigned_checkpoints(credentials: Credentials) -> Iterator[Diagnostic]:
    """Yield a problem if a node's record of the checkpoints that it has cosigned is damaged."""
    try:
        read_seen(credentials.home, credentials)
        read_history(credentials.home)
    except HansaError as error:
        yield Diagnostic("problem", "the hub's audit log", str(error))


def check_witnessed_log(home: Path) -> Iterator[Diagnostic]:
    """Report what this node has noticed as a witness of the hub's audit log: a split view, and restores from a backup."""
    if (home / OTHER).exists():
        yield Diagnostic(
            "problem",
            "the hub's audit log",
            "split view: the hub has shown two inconsistent logs; see: hansa audit head --hub",
        )

    restores = explain_restores(home)
    if restores:
        yield Diagnostic("warning", "the hub's audit log", restores)
