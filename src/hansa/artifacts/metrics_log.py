"""Parse ``metrics.jsonl`` into round records.

Lines may come from another version or be edited by hand, so unreadable parts are skipped. Per-party tables are decoded
lazily: a long run has millions of entries, and a report shows only a few.
"""

from __future__ import annotations

import math
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TypeVar, final

import msgspec

from hansa.artifacts import formats
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.round_timing import UNKNOWN, RoundTiming
from hansa.artifacts.strict_json import finite
from hansa.core.protocol import Verdict
from hansa.core.round_notes import RoundNote
from hansa.core.update import Credit

V = TypeVar("V")


def read_lines(lines: Iterable[bytes]) -> tuple[list[RoundRecord], int]:
    """Parse lines and return their records, in order, and the number of malformed lines. Blank lines are ignored.

    Raises:
        ConfigError: a line has a newer format.
    """
    parsed = [_parse_line(line) for line in lines if line and not line.isspace()]
    records = [record for record in parsed if record is not None]
    return records, len(parsed) - len(records)


class _Line(msgspec.Struct):
    """A line of ``metrics.jsonl`` as :class:`~hansa.monitoring.run_folder.RunFolder` writes it."""

    round: int
    metrics: dict[str, float | None]
    parties: msgspec.Raw
    note: str
    time: float
    seconds: float
    verdicts: msgspec.Raw
    invited: msgspec.Raw
    credits: msgspec.Raw
    pace: RoundTiming
    format: str | None = None
    sums: dict[str, list[float | None]] = {}
    traffic: int | None = None
    notes: tuple[RoundNote, ...] = ()


_line_decoder = msgspec.json.Decoder(_Line)
_fields_decoder = msgspec.json.Decoder(dict[str, msgspec.Raw])
_reasons_decoder = msgspec.json.Decoder(dict[str, str])
_verdicts_decoder = msgspec.json.Decoder(dict[str, Verdict])
_credits_decoder = msgspec.json.Decoder(dict[str, Credit])


@final
class _LazyTable(Mapping[str, V]):
    """A per-party table that is decoded on first access.

    Args:
        raw: the table's JSON.
        decode: the decoder, which must tolerate JSON of any shape.
    """

    __slots__ = ("_content", "_decode")

    def __init__(self, raw: msgspec.Raw, decode: Callable[[msgspec.Raw], dict[str, V]]) -> None:
        self._content: msgspec.Raw | dict[str, V] = raw
        self._decode = decode

    def _decoded(self) -> dict[str, V]:
        content = self._content
        if isinstance(content, msgspec.Raw):
            content = self._decode(content)
            self._content = content
        return content

    def __getitem__(self, party: str) -> V:
        return self._decoded()[party]

    def __iter__(self) -> Iterator[str]:
        return iter(self._decoded())

    def __len__(self) -> int:
        return len(self._decoded())

    def items(self) -> ItemsView[str, V]:
        """Return the decoded dict's items, avoiding the per-key lookup of ``Mapping.items``."""
        return self._decoded().items()


def _lazy_table[V](raw: msgspec.Raw | None, decode: Callable[[msgspec.Raw], dict[str, V]]) -> Mapping[str, V]:
    """Return a table that is decoded on first access, or a plain empty dict if there is nothing to decode."""
    if raw is None or len(raw) == len("{}"):
        return {}
    return _LazyTable(raw, decode)


def _parse_line(line: bytes) -> RoundRecord | None:
    """Parse one line, falling back to lenient parsing if it does not match the schema; return None if it is malformed."""
    try:
        entry = _line_decoder.decode(line)
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        return _parse_leniently(line)

    formats.METRICS.check(entry.format, "metrics.jsonl")
    metrics = {name: math.nan if value is None else value for name, value in entry.metrics.items()}

    return RoundRecord(
        round=entry.round,
        metrics=metrics,
        parties=_lazy_table(entry.parties, _decode_party_metrics),
        note=entry.note,
        time=entry.time,
        seconds=entry.seconds,
        verdicts=_lazy_table(entry.verdicts, _decode_verdicts),
        invited=_lazy_table(entry.invited, _decode_invited),
        credits=_lazy_table(entry.credits, _decode_credits),
        pace=entry.pace,
        sums={name: [math.nan if part is None else part for part in parts] for name, parts in entry.sums.items()},
        traffic=entry.traffic,
        notes=entry.notes,
    )


def _parse_leniently(line: bytes) -> RoundRecord | None:
    """Parse a line field by field, with a default for each missing or invalid one; None if it has no round number."""
    try:
        fields = _fields_decoder.decode(line)
        tables = {name: fields.pop(name, None) for name in ("parties", "verdicts", "invited", "credits")}
        data = {name: msgspec.json.decode(raw) for name, raw in fields.items()}
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        return None

    formats.METRICS.check(data.get("format"), "metrics.jsonl")
    number = finite(data.get("round"))
    if number is None:
        return None

    return RoundRecord(
        round=int(number),
        metrics=_parse_metrics(data.get("metrics")),
        parties=_lazy_table(tables["parties"], _decode_party_metrics),
        note=str(data.get("note") or ""),
        time=finite(data.get("time")) or 0.0,
        seconds=finite(data.get("seconds")) or 0.0,
        verdicts=_lazy_table(tables["verdicts"], _decode_verdicts),
        invited=_lazy_table(tables["invited"], _decode_invited),
        credits=_lazy_table(tables["credits"], _decode_credits),
        pace=_decode_timing(data.get("pace")),
    )


def _decode_party_metrics(raw: msgspec.Raw) -> dict[str, Mapping[str, float]]:
    """Decode the per-party metrics."""
    data = msgspec.json.decode(raw)
    if isinstance(data, dict):
        return {name: _parse_metrics(metrics) for name, metrics in data.items()}
    return {}


def _decode_invited(raw: msgspec.Raw) -> dict[str, str]:
    """Decode the invited parties, each with the reason why its update is missing."""
    try:
        return _reasons_decoder.decode(raw)
    except msgspec.ValidationError:
        data = msgspec.json.decode(raw)
        if isinstance(data, dict):
            return {name: str(reason or "") for name, reason in data.items()}
        return {}


def _decode_verdicts(raw: msgspec.Raw) -> dict[str, Verdict]:
    """Decode the per-party verdicts; a malformed table is treated as empty."""
    with suppress(msgspec.ValidationError):
        return _verdicts_decoder.decode(raw)
    return {}


def _decode_credits(raw: msgspec.Raw) -> dict[str, Credit]:
    """Decode the per-party credits; a malformed table is treated as empty."""
    with suppress(msgspec.ValidationError):
        return _credits_decoder.decode(raw)
    return {}


def _decode_timing(data: object) -> RoundTiming:
    """Decode a round's timing; return ``UNKNOWN`` if it is malformed or absent."""
    try:
        return msgspec.convert(data, RoundTiming)
    except msgspec.ValidationError:
        return UNKNOWN


def _parse_metrics(data: object) -> dict[str, float]:
    """Convert a table of metrics to floats, mapping null to NaN and dropping non-numeric values."""
    if not isinstance(data, dict):
        return {}

    metrics = {}
    for name, value in data.items():
        is_number = isinstance(value, float | int) and not isinstance(value, bool)
        if is_number or value is None:
            number = finite(value)
            metrics[name] = math.nan if number is None else number
    return metrics
