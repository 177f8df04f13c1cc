"""What a node has noticed as a witness of the hub's audit log."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from hansa.deployment.doctor.diagnostic import Diagnostic
from hansa.deployment.node.witness import OTHER, explain_restores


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
