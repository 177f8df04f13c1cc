"""``hansa audit summary`` and ``records``: what this machine sent and did, filtered as on the console's audit pages."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
import typer

from hansa.cli.audit.log import require_log
from hansa.cli.home import Home, home_of, terminal
from hansa.cli.output import Json, emit, show
from hansa.core.escaping import printable

if TYPE_CHECKING:
    from hansa.deployment.audit_log.activity import LogIndex, RunLabel, Transfer

_DEFAULT_WIDTH: Final = 100
_MIN_TEXT_WIDTH: Final = 30

Run = Annotated[str, typer.Option("--run", metavar="RUN", help="Only this run: its name, or a prefix of its ID.")]
Receiver = Annotated[str, typer.Option(metavar="NAME", help="Only messages to this party or machine.")]
Kind = Annotated[str, typer.Option("--kind", metavar="KIND", help="Only this kind of message or record.")]
Since = Annotated[str, typer.Option(metavar="YYYY-MM-DD", help="Only from this day on, in UTC.")]
Until = Annotated[str, typer.Option(metavar="YYYY-MM-DD", help="Only up to and including this day.")]


def summarize(
    home: Home = None,
    json: Json = False,
    *,
    run: Run = "",
    receiver: Receiver = "",
    kind: Kind = "",
    since: Since = "",
    until: Until = "",
) -> None:
    """Summarize what this machine sent, by run and receiver."""
    path = require_log(home_of(home, "hansa audit"))
    from hansa.deployment.audit_log.activity import Filter

    wanted = Filter(run, receiver, kind, since, until)
    index = _index_log(path)
    transfers = index.sum_transfers(wanted)
    if json:
        emit([_to_json(transfer, index.get_label(transfer.run)) for transfer in transfers])
        return

    blocks = [
        _format_run(run_id, label, own)
        for run_id, label in index.runs.items()
        if (own := [transfer for transfer in transfers if transfer.run == run_id])
    ]
    empty = "no messages match" if wanted != Filter() else "this log records no sent messages; see: hansa audit records"
    show("\n\n".join(blocks) or empty)


def list_records(
    home: Home = None,
    json: Json = False,
    *,
    run: Run = "",
    receiver: Receiver = "",
    kind: Kind = "",
    since: Since = "",
    until: Until = "",
) -> None:
    """Print the log's records as sentences, oldest first."""
    path = require_log(home_of(home, "hansa audit"))
    from hansa.deployment.audit_log import reader
    from hansa.deployment.audit_log.activity import Filter
    from hansa.deployment.audit_log.sentences import describe_record

    wanted = Filter(run, receiver, kind, since, until)
    index = _index_log(path)
    positions = set(index.select(wanted).tolist())
    records = (record for position, record in enumerate(reader.records(path)) if position in positions)
    if json:
        emit(msgspec.to_builtins(list(records)))
        return

    for record in records:
        run_id = str(record.fields.get("run", ""))
        prefix = f"{record.n:>6}  {record.time[:19].replace('T', ' ')}  {run_id[:8]:<8}  "
        show(_wrap(printable(prefix), describe_record(record.kind, record.fields, index.get_label(run_id))))

    if not positions:
        show("no records match")


def _index_log(path: Path) -> LogIndex:
    """Index a log, verifying its hash chain."""
    from hansa.deployment.audit_log import reader
    from hansa.deployment.audit_log.activity import LogIndex

    index = LogIndex()
    for record in reader.records(path):
        if record.kind == "sent":
            reader.require_well_formed(path, record)
        index.add(record.kind, record.time, record.fields)

    return index


def _to_json(transfer: Transfer, label: RunLabel) -> dict[str, object]:
    about = {"name": label.name, "submitter": label.submitter, "time": label.time}
    return {**transfer._asdict(), **about, "machine": label.locate(transfer.receiver)}


def _format_run(run: str, label: RunLabel, transfers: Sequence[Transfer]) -> str:
    from hansa.deployment.audit_log.activity import name_kind

    title = (run, label.name and f"'{label.name}'", label.submitter and f"by {label.submitter},", label.time[:10])
    lines = [_wrap("", printable(" ".join(filter(None, title)), 400))]
    rows = [(name_kind(each.tag), f"{each.messages:,}", f"{each.bytes:,}") for each in transfers]
    head = ("kind", "messages", "bytes")
    widths = [max(len(row[column]) for row in [head, *rows]) for column in range(3)]

    def format_row(cells: Sequence[str], text: str) -> str:
        kind, messages, size = cells
        prefix = f"    {kind:<{widths[0]}}  {messages:>{widths[1]}}  {size:>{widths[2]}}  "
        return _wrap(printable(prefix), printable(text, len(text)))

    for receiver in dict.fromkeys(each.receiver for each in transfers):
        lines += [printable(f"  to {label.name_receiver(receiver)}"), format_row(head, "what it learns")]
        own = [(row, each) for row, each in zip(rows, transfers, strict=True) if each.receiver == receiver]
        lines += [format_row(row, each.discloses) for row, each in sorted(own, key=lambda pair: -pair[1].bytes)]

    return "\n".join(lines)


def _wrap(prefix: str, text: str) -> str:
    """Wrap text to the terminal's width as a column after ``prefix``, or below it if too little room is left."""
    width = max(terminal() or _DEFAULT_WIDTH, _MIN_TEXT_WIDTH)
    if width - len(prefix) >= _MIN_TEXT_WIDTH:
        return textwrap.fill(text, width, initial_indent=prefix, subsequent_indent=" " * len(prefix)) or prefix.rstrip()
    return f"{prefix.rstrip()}\n{textwrap.fill(text, width, initial_indent=' ' * 6, subsequent_indent=' ' * 6)}"
