"""What a node's owner has decided on a run before. Only the audit log keeps that once the run is resumed."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

import msgspec

from hansa.deployment.audit_log.activity import RunLabel
from hansa.deployment.audit_log.reader import Record, store_error
from hansa.deployment.audit_log.sentences import describe_record


@lru_cache
def describe_rejections(log: Path, run: str, attempt: int) -> tuple[str, ...]:
    """Return who rejected the attempts of a run before ``attempt``, when and why. That never changes, so it is cached.

    Raises:
        StoreError: the log cannot be read.
    """
    if attempt == 1:
        return ()

    rejections = [record for record in _find_records(log, run, "refused") if "by" in record.fields]
    return tuple(
        f"{record.time[:16].replace('T', ' ')} UTC: {describe_record(record.kind, record.fields, RunLabel())}"
        for record in rejections
    )


def is_log_released(log: Path, run: str, digest: str) -> bool:
    """Return whether the owner has released the output of a run's program that has this digest.

    Raises:
        StoreError: the log cannot be read.
    """
    return any(record.fields.get("sha256") == digest for record in _find_records(log, run, "log-released"))


def _find_records(log: Path, run: str, kind: str) -> Iterator[Record]:
    """Yield a run's records of one kind. A log can be long, so only lines with both words are parsed, and none is verified."""
    run_bytes = run.encode()
    kind_bytes = kind.encode()
    try:
        with log.open("rb") as file:
            lines = [line for line in file if run_bytes in line and kind_bytes in line]
    except OSError as error:
        raise store_error(log, error) from error

    for line in lines:
        try:
            record = msgspec.json.decode(line, type=Record)
        except msgspec.MsgspecError:  # verification reports a damaged line
            continue
        if record.kind == kind and record.fields.get("run") == run:
            yield record
