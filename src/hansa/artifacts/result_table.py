"""Write a party's tabular result, such as predictions or a PSI intersection, as CSV."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, Protocol, runtime_checkable

import msgspec

from hansa.artifacts.strict_json import dumps
from hansa.core.csv_output import format_csv
from hansa.core.tensor import Array
from hansa.migrations.answers import read_json_answer, upgrade_answer
from hansa.presentation.answer_view import AnswerView, to_plain_data

PATTERN = "result-*.csv"
"""The names of the files."""
ACCOUNTING_FILE = "accounting.csv"
"""The name of the file with the rows and sites behind a query's answer."""
ANSWER_FOLDER = "answer"
"""The name of the folder with the tables and figures of a query's answer."""
ANSWER_PATTERNS = tuple(f"{ANSWER_FOLDER}/*.{suffix}" for suffix in ("csv", "xlsx", "tex", "svg", "txt"))
"""The paths of those files in the run's folder."""
_ANSWER_FORMAT = "hansa.answer/2"


@runtime_checkable
class Tabular(Protocol):
    """A result that can be represented as a table."""

    def table(self) -> Mapping[str, Array]:
        """Return its columns by name, all of one length."""
        ...


@runtime_checkable
class HasFurtherTables(Protocol):
    """A result with tables besides its main one, such as the bins of a feature selection."""

    def further_tables(self) -> Mapping[str, Mapping[str, Array]]:
        """Return the columns of each table, by the table's name."""
        ...


def path(folder: Path, party: str) -> Path:
    """Return the file of a party's result in the folder of a run."""
    return folder / PATTERN.replace("*", party)


def write(folder: Path, party: str, result: object) -> Path | None:
    """Write a party's result to the run folder and return its path, or None if the result is not tabular."""
    if not isinstance(result, Tabular):
        return None
    written = path(folder, party)
    written.write_text(to_csv(result), encoding="utf-8", newline="")

    accounting = _format_accounting(result)
    if accounting:
        (folder / ACCOUNTING_FILE).write_text(accounting, encoding="utf-8", newline="")
    return written


def write_further(folder: Path, party: str, result: object) -> list[Path]:
    """Write a result's further tables as ``result-PARTY.NAME.csv``, and return their paths. No party's name has a dot."""
    if not isinstance(result, HasFurtherTables):
        return []

    paths = []
    for name, columns in result.further_tables().items():
        paths.append(path(folder, f"{party}.{name}"))
        paths[-1].write_text(_format_columns(columns), encoding="utf-8", newline="")
    return paths


def _format_accounting(result: object) -> str:
    """Format the accounting of a query's answer as CSV, with an empty cell for a withheld count; empty if it has none."""
    accounting = getattr(result, "accounting", None)
    if not accounting:
        return ""

    rows = [(description, "" if count is None else count) for description, count in accounting.list_counts()]
    return format_csv(["step", "count"], rows)


def to_csv(result: Tabular) -> str:
    """Format a tabular result as CSV."""
    return _format_columns(result.table())


def _format_columns(columns: Mapping[str, Array]) -> str:
    values = [column.tolist() for column in columns.values()]
    rows = zip(*values, strict=True)
    return format_csv(columns, rows)


def describe_answer(result: object) -> dict[str, str]:
    """Return the answer to a query as printed ``text``, as ``csv`` and as ``json``; nothing for any other result.

    A run's status carries it in this form, so that the hub and the report need no code of the query. If the answer has an
    ``accounting``, that is a further entry, as CSV. The entry ``exact`` is the whole answer as MessagePack in base64,
    because JSON loses infinite values, and a frame the order of tables and notes.
    """
    if not (isinstance(result, Tabular) and isinstance(result, msgspec.Struct) and hasattr(result, "sentences")):
        return {}

    fields = to_plain_data(result)
    forms = {
        "format": _ANSWER_FORMAT,
        "text": str(result),
        "csv": to_csv(result),
        "json": dumps(fields),
        "exact": b64encode(msgspec.msgpack.encode(fields)).decode(),
    }
    accounting = _format_accounting(result)
    return forms | {"accounting": accounting} if accounting else forms


def get_answer(
    status: Mapping[str, object], form: Literal["format", "text", "csv", "json", "exact", "accounting"]
) -> str:
    """Return a form of the answer in a run's status; empty if it has none."""
    answer = status.get("answer")
    return str(answer.get(form, "")) if isinstance(answer, Mapping) else ""


def convert_answer[Table: msgspec.Struct](answer: Table, status: Mapping[str, object]) -> Table:
    """Return an answer that was decoded from a run's status, in the present format."""
    return answer if get_answer(status, "format") == _ANSWER_FORMAT else upgrade_answer(answer)


def read_answer(status: Mapping[str, object]) -> AnswerView | None:
    """Return the answer in a run's status; None if it has none, or one that is damaged or no table, such as a fleet's."""
    try:
        exact = get_answer(status, "exact")
        if exact:
            answer = msgspec.msgpack.decode(b64decode(exact), type=AnswerView)
        else:
            answer = msgspec.convert(read_json_answer(get_answer(status, "json")), AnswerView)
        return convert_answer(answer, status)
    except ValueError, TypeError, LookupError, AttributeError, RecursionError:
        return None
