"""``hansa audit summary`` and ``records``: what this machine sent and did, filtered as on the console's audit pages."""

from __future__ import annotations

import dataclasses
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
_MAX_TITLE_LENGTH: Final = 400
_HEADERS: Final = ("kind", "messages", "bytes")
_SCORES_NOTE: Final = (
    "The line 'scores' states the most that this message can hold. When the server sums the metrics with secure_sum, it"
    " holds their names, and their values are among the masked vectors. The values are open if every site sets"
    " per_site_output, or if the run notes that the server saw them."
)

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

    record_filter = Filter(run, receiver, kind, since, until)
    index = _index_log(path)
    transfers = index.sum_transfers(record_filter)
    if json:
        emit([_to_json(transfer, index.get_label(transfer.run)) for transfer in transfers])
        return

    blocks = []
    for run_id, label in index.runs.items():
        run_transfers = [transfer for transfer in transfers if transfer.run == run_id]
        if run_transfers:
            blocks.append(_format_run(run_id, label, run_transfers))

    if blocks:
        show("\n\n".join(blocks))
    elif record_filter != Filter():
        show("no messages match")
    else:
        show("this log records no sent messages; see: hansa audit records")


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

    record_filter = Filter(run, receiver, kind, since, until)
    index = _index_log(path)
    positions = set(index.select(record_filter).tolist())
    records = (record for position, record in enumerate(reader.records(path)) if position in positions)
    if json:
        emit(msgspec.to_builtins(list(records)))
        return

    for record in records:
        run_id = str(record.fields.get("run", ""))
        timestamp = record.time[:19].replace("T", " ")  # the ISO 8601 time, to the second
        prefix = f"{record.n:>6}  {timestamp}  {run_id[:8]:<8}  "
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
    """Return a transfer with the facts of its run, for ``--json``."""
    return {
        **transfer._asdict(),
        "name": label.name,
        "submitter": label.submitter,
        "time": label.time,
        "machine": label.locate(transfer.receiver),
        "data": label.data,
        "terms": [dataclasses.asdict(terms) for terms in label.terms],
    }


def _format_run(run: str, label: RunLabel, transfers: Sequence[Transfer]) -> str:
    """Return a run's title, its terms, and one table per receiver, with the largest transfer first."""
    # All tables of a run share their column widths.
    all_rows = [_HEADERS, *map(_format_cells, transfers)]
    kind_width, count_width, size_width = (max(map(len, column)) for column in zip(*all_rows, strict=True))

    def format_row(cells: Sequence[str], text: str) -> str:
        kind, count, size = cells
        prefix = f"    {kind:<{kind_width}}  {count:>{count_width}}  {size:>{size_width}}  "
        return _wrap(printable(prefix), printable(text, len(text)))  # The limit is the text's length, so it is not cut.

    lines = [_wrap("", printable(_format_title(run, label), _MAX_TITLE_LENGTH))]
    lines += [_wrap(f"  {name}: ", text) for name, text in label.describe_terms()]
    for receiver in dict.fromkeys(transfer.receiver for transfer in transfers):
        lines.append(printable(f"  to {label.name_receiver(receiver)}"))
        lines.append(format_row(_HEADERS, "what it learns"))

        received = [transfer for transfer in transfers if transfer.receiver == receiver]
        for transfer in sorted(received, key=lambda transfer: -transfer.bytes):
            lines.append(format_row(_format_cells(transfer), transfer.discloses))

        # The log has only a message's kind, which is the same for the names of metrics and for their values.
        kinds = {transfer.tag.partition("/")[0] for transfer in received}
        if {"hansa.site-evaluation", "hansa.secure-sum.masked"} <= kinds:
            lines.append(_wrap("    ", _SCORES_NOTE))

    return "\n".join(lines)


def _format_title(run: str, label: RunLabel) -> str:
    """Return a run's ID, followed by its name, submitter and date as far as they are known."""
    parts = [run]
    if label.name:
        parts.append(f"'{label.name}'")
    if label.submitter:
        parts.append(f"by {label.submitter},")
    parts.append(label.time[:10])
    return " ".join(part for part in parts if part)


def _format_cells(transfer: Transfer) -> tuple[str, str, str]:
    from hansa.deployment.audit_log.activity import name_kind

    return name_kind(transfer.tag), f"{transfer.messages:,}", f"{transfer.bytes:,}"


def _wrap(prefix: str, text: str) -> str:
    """Wrap text to the terminal's width as a column after ``prefix``, or below it if too little room is left."""
    width = max(terminal() or _DEFAULT_WIDTH, _MIN_TEXT_WIDTH)
    if width - len(prefix) >= _MIN_TEXT_WIDTH:
        wrapped = textwrap.fill(text, width, initial_indent=prefix, subsequent_indent=" " * len(prefix))
        return wrapped or prefix.rstrip()

    indent = " " * 6
    wrapped = textwrap.fill(text, width, initial_indent=indent, subsequent_indent=indent)
    return f"{prefix.rstrip()}\n{wrapped}"
