"""``hansa release`` and ``hansa withhold``: a node's owner decides on the results that wait, and on programs' logs."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from hansa.cli.federation.approvals import Run, require_node, sign_with_ssh
from hansa.cli.federation.waiting_results import list_results, print_results, select_state
from hansa.cli.federation.watch import show_log_lines
from hansa.cli.home import Home, hint, home_of, read_text, same_home, table
from hansa.cli.output import Json, emit, show
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError, Unreachable

if TYPE_CHECKING:
    from hansa.deployment.guard.release.owner_messages import PendingLog, PendingRelease
    from hansa.deployment.outputs.preview import Preview


def release(
    run: Annotated[
        str, typer.Argument(metavar="RUN", help="A run ID, or a unique prefix. Without it, list the waiting results.")
    ] = "",
    *,
    log: Annotated[bool, typer.Option("--log", help="Show and release the log of the run's program instead.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Release it without asking.")] = False,
    text: Annotated[bool, typer.Option("--text", help="Print the statement that approvers of RUN sign.")] = False,
    key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Sign the release with this SSH key, if the policy names approvers."),
    ] = None,
    signature: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="An SSH signature, made elsewhere, of 'hansa release RUN --text'."),
    ] = None,
    home: Home = None,
    json: Json = False,
) -> None:
    """Show a waiting result or a program's log, and release it.

    Results wait if the node's policy has release = "manual". A log always stays at the node until you release it.
    A release cannot be undone, so the command asks first. Outside a terminal, it shows the result or log, and releases
    it only with --yes.
    """
    home_dir = home_of(home, "hansa release")
    output = "log" if log else "result"
    if not run:
        if log or yes or text or key or signature:
            raise ConfigError(f"name the run whose {output} to release; see: hansa release")
        _print_list(_list_waiting(home_dir, ""), home, json)
        return

    pending_log = _read_log(home_dir, run) if log else None
    pending = _select(home_dir, run) if pending_log is None else pending_log.release
    if (text or key or signature) and not pending.text:
        raise ConfigError("this node has no [policy] approvers, so no release is signed; use: hansa release RUN")
    if text:
        show(pending.text.rstrip("\n"))
        return

    if not yes:
        if pending_log is None:
            _show_result(home_dir, pending, home, json)
        else:
            _show_log(pending_log, json)
        if json or not _confirm(pending, output, home):
            return

    signed = ""
    if signature is not None:
        signed = read_text(signature)
    elif key is not None:
        signed = sign_with_ssh(pending.text, key)
    _release(home_dir, pending, output, signed, json)


def withhold(
    run: Run,
    *,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="The reason, shown only to the run's submitter.")] = "",
    home: Home = None,
    json: Json = False,
) -> None:
    """Withhold a result that waits for you from its submitter.

    It stays at the hub until the run is deleted, so you can still release it later.
    """
    home_dir = home_of(home, "hansa withhold")
    from hansa.deployment.guard.release.owner_messages import AnswerRelease
    from hansa.deployment.node import owner_messages, owner_socket

    pending = _select(home_dir, run)
    decision = AnswerRelease(pending.result.run, release=False, reason=reason)
    owner_socket.ask(home_dir, decision, owner_messages.Approved)

    if json:
        emit({"withheld": pending.result.run})
    else:
        show(f"withheld the result of {_name(pending)}")


def _release(home_dir: Path, pending: PendingRelease, output: str, signature: str, json: bool) -> None:
    from hansa.deployment.guard.release.owner_messages import AnswerLog, AnswerRelease
    from hansa.deployment.node import owner_messages, owner_socket

    held = pending.result
    decision = (
        AnswerLog(held.run, held.digest, signature)
        if output == "log"
        else AnswerRelease(held.run, release=True, signature=signature)
    )
    missing = owner_socket.ask(home_dir, decision, owner_messages.Approved).missing

    if json:
        emit({"run": pending.result.run, "released": not missing, "missing": missing})
    elif missing:
        show(f"signed the release of {_name(pending)}; it waits for {' and '.join(missing)}")
    else:
        show(f"released the {output} of {_name(pending)}")


def _print_list(releases: tuple[PendingRelease, ...], home: Path | None, json: bool) -> None:
    waiting = select_state(releases, "held")
    if json:  # a script that releases whatever is listed must not undo a decision
        emit(msgspec.to_builtins(waiting))
        return

    if waiting:
        print_results(waiting, home)
    else:
        show("no result waits for your release")

    if withheld := select_state(releases, "withheld"):
        show("\nresults that you have withheld, and can still release:")
        print_results(withheld, home)


def _read_log(home_dir: Path, prefix: str) -> PendingLog:
    from hansa.deployment.guard.release.owner_messages import PendingLog, ShowLog
    from hansa.deployment.node import owner_socket

    require_node(home_dir)
    return owner_socket.ask(home_dir, ShowLog(prefix), PendingLog)


def _show_log(log: PendingLog, json: bool) -> None:
    if json:
        emit(msgspec.to_builtins(log))
        return

    show(f"the end of the log of {_name(log.release)}, on the dataset {unmistakable(log.release.result.data)}\n")
    show_log_lines(log.text)
    show(
        "\nthe submitter and the hub's operators would read this text. It may quote your data, and neither your"
        " disclosure rules nor a privacy budget apply to it"
    )


def _show_result(home_dir: Path, pending: PendingRelease, home: Path | None, json: bool) -> None:
    from hansa.deployment import client
    from hansa.deployment.outputs.preview import read_preview

    run = pending.result.run
    preview = read_preview(client.credentials_at(home_dir), run)
    if json:
        emit(msgspec.to_builtins(pending) | msgspec.to_builtins(preview))
        return

    show(f"the result of {_name(pending)}, on the dataset {unmistakable(pending.result.data)}")
    if pending.result.state == "withheld":
        show("you have withheld it")
    if pending.missing:
        show(f"signatures missing: {', '.join(pending.missing)}")
    _print_preview(preview)
    show(f"a release covers all files of the run; read them with: hansa fetch {run}{same_home(home)}")


def _print_preview(preview: Preview) -> None:
    for label, fact in preview.facts.items():
        show(f"{label}: {fact}")
    for note in preview.notes:
        show(f"note: {note}")

    blocks = ["\n".join(preview.answer)] if preview.answer else []
    if preview.metrics:
        rows = [(name, f"{value:.6g}") for name, value in preview.metrics.items()]
        blocks.append(table(rows, ("metric", "last value")))
    for block in blocks:
        show(f"\n{block}")
    show("")


def _confirm(pending: PendingRelease, output: str, home: Path | None) -> bool:
    """Ask whether to release a result or a log that was shown. If the answer is not yes, say how to decide later."""
    if sys.stdin.isatty():
        hint(f"release this {output}? Type yes, or nothing to decide later")
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return True

    run = f"{pending.result.run[:6]}{same_home(home)}"
    options = "--yes --key FILE" if pending.text else "--yes"
    if output == "log":
        hint(f"nothing was released; release it with: hansa release {run} --log {options}")
    else:
        hint(f"nothing was released; decide with: hansa release {run} {options}, or: hansa withhold {run}")
    return False


def _name(pending: PendingRelease) -> str:
    result = pending.result
    return f"{result.run} ('{unmistakable(result.name)}' of {unmistakable(result.submitter)})"


def _select(home_dir: Path, prefix: str) -> PendingRelease:
    """Return the only unreleased result whose run ID starts with ``prefix``."""
    matching = _list_waiting(home_dir, prefix) if prefix else ()
    if len(matching) != 1:
        problem = f"{len(matching)} results that wait" if matching else "no result that waits"
        verb = "have" if matching else "has"
        raise ConfigError(f"{problem} for release {verb} a run ID that starts with {prefix!r}; see: hansa release")
    return matching[0]


def _list_waiting(home_dir: Path, prefix: str) -> tuple[PendingRelease, ...]:
    try:
        return list_results(home_dir, prefix)
    except Unreachable:
        require_node(home_dir)
        raise
