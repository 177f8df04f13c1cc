"""The list of results that wait for a node's owner, which ``hansa release`` and ``hansa pending`` both show."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hansa.cli.home import same_home, table
from hansa.cli.output import show
from hansa.core.escaping import unmistakable

if TYPE_CHECKING:
    from hansa.deployment.guard.release.owner_messages import PendingRelease
    from hansa.deployment.wire.releases import HoldState


def list_results(home_dir: Path, prefix: str = "") -> tuple[PendingRelease, ...]:
    """Ask the node for the results that wait or are withheld, and whose run ID has this prefix."""
    from hansa.deployment.guard.release.owner_messages import ListReleases, ReleaseList
    from hansa.deployment.node import owner_socket

    return owner_socket.ask(home_dir, ListReleases(prefix), ReleaseList).releases


def select_state(releases: Sequence[PendingRelease], state: HoldState) -> list[PendingRelease]:
    """Return the results that are in one state."""
    return [pending for pending in releases if pending.result.state == state]


def print_results(waiting: Sequence[PendingRelease], home: Path | None) -> None:
    """Print one row per result, and the command with which the owner decides."""
    results = [pending.result for pending in waiting]
    rows = [(held.run, *map(unmistakable, (held.name, held.submitter, held.data))) for held in results]
    show(table(rows, ("run", "name", "submitter", "data")))
    show(f"see a result and decide: hansa release RUN{same_home(home)}")
