"""The refused runs that ``hansa pending`` lists, and ``hansa approve RUN --admit``, which changes ``node.toml`` for one."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

from hansa.cli.home import hint, same_home
from hansa.cli.output import emit, show
from hansa.core.escaping import printable, unmistakable
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.node.refusals.messages import ProposedChange, RefusedRun


def print_refused(home_dir: Path, home: Path | None) -> None:
    """Print the latest refused run that a change of ``node.toml`` would admit, or that needs a sandbox."""
    from hansa.deployment.wire.reasons import is_missing_sandbox

    for refused in _list_refused(home_dir):
        for reason in refused.reasons:
            if is_missing_sandbox(reason):
                show("")
                show(printable(f"Refused {refused.run[:6]} of {refused.submitter}: {reason}", 4000))
                return
        if refused.change is not None:
            show("")
            _print_change(refused, refused.change)
            show(f"To make this change: hansa approve {refused.run[:6]} --admit{same_home(home)}")
            return


def admit_run(home_dir: Path, prefix: str, json: bool) -> None:
    """Show the change that admits a refused run, and have the node apply it. In a terminal, ask first."""
    from hansa.deployment.node import owner_socket
    from hansa.deployment.node.refusals.messages import AdmitRun
    from hansa.deployment.wire import api

    matching = [refused for refused in _list_refused(home_dir) if refused.run.startswith(prefix)]
    if len(matching) != 1:
        raise ConfigError(f"{prefix!r} does not name one run that the node's settings refuse; see: hansa pending")

    (refused,) = matching
    change = refused.change
    if change is None:
        raise ConfigError(printable(f"{refused.hindrance}. The refusal was: {'. '.join(refused.reasons)}", 4000))

    if not json:
        _print_change(refused, change)
        if sys.stdin.isatty():
            hint("Make this change? Type yes, or nothing to leave the file as it is")
            if sys.stdin.readline().strip().lower() not in ("y", "yes"):
                return

    owner_socket.ask(home_dir, AdmitRun(refused.run, change.digest), api.Done)
    if json:
        emit({"admitted": refused.run, "diff": change.diff, "effects": change.effects})
    else:
        show("Changed node.toml. The submitter can now submit the plan again, and it then needs the usual approval")


def _list_refused(home_dir: Path) -> tuple[RefusedRun, ...]:
    from hansa.deployment.node import owner_socket
    from hansa.deployment.node.refusals.messages import ListRefused, RefusedList

    return owner_socket.ask(home_dir, ListRefused(), RefusedList).runs


def _print_change(refused: RefusedRun, change: ProposedChange) -> None:
    request = f"'{unmistakable(refused.name)}' of {unmistakable(refused.submitter)}"
    show(f"The node refused {refused.run} ({request}). This change would admit it, and holds for later runs too:")
    for line in change.diff:
        show(f"  {printable(line, len(line))}")
    for effect in change.effects:
        show(f"With it, {effect}")
