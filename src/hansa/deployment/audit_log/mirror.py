"""Read a mirror of an audit log from a folder or web server, and find a party's own commitments in the hub's log.

A *mirror* is a copy of a log as static files, which ``hansa audit export`` writes. A *commitment* is a party's signed
checkpoint over the messages that it has sent in a run. The hub's record of a round holds the SHA-256 of each party's
commitment, so a party can recompute its own from its audit log and look for it there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.core.protocol.coalitions import Training
from hansa.crypto.transparency.update_log import UpdateLog
from hansa.deployment.audit_log.reader import Record, entries
from hansa.deployment.process.http_client import ResponseTooLarge, check_url, join_url, request
from hansa.errors import AuditError, ConfigError, LinkError, StoreError

HTTP_TIMEOUT: Final = 120.0
"""Timeout for the download of one file, in seconds."""


def reader(source: str) -> Callable[[str, int], bytes]:
    """Return a fetch function for :class:`~hansa.crypto.transparency.tiled_log.TiledLog`, given a URL or a folder."""
    if "://" in source:
        check_url(source)
        return partial(_download, source)
    return partial(_read_file, source)


def describe_source(source: str) -> str:
    """Return a mirror's folder, or its URL without the parts that may be secret."""
    return check_url(source) if "://" in source else source


def _download(url: str, path: str, max_bytes: int) -> bytes:
    """Return the file at ``path`` of the mirror at ``url``."""
    name = f"{path} of the mirror at {check_url(url)}"
    try:
        response = request("GET", join_url(url, path), timeout=HTTP_TIMEOUT, max_bytes=max_bytes)
    except ResponseTooLarge:
        raise AuditError(f"{name} is too large for a log file: more than {max_bytes} bytes") from None
    except LinkError as error:
        raise LinkError(f"the mirror's {path} cannot be read: {error}") from None

    if not response.ok:
        raise LinkError(f"{name} cannot be read: {response.status_text}")
    return response.body


def _read_file(folder: str, path: str, max_bytes: int) -> bytes:
    """Return the file at ``path`` of the mirror in ``folder``."""
    location = Path(folder, path)
    try:
        with location.open("rb") as file:
            data = file.read(max_bytes + 1)
    except FileNotFoundError:
        raise AuditError(
            f"{location} is missing: {folder} is not a complete mirror of a log; create one with: hansa audit export"
        ) from None
    except (OSError, ValueError) as error:
        raise StoreError(f"{location} cannot be read: {error}") from None

    if len(data) > max_bytes:
        raise AuditError(f"{location} is too large for a log file: more than {max_bytes} bytes")
    return data


@final
@dataclass(frozen=True)
class RoundEntry:
    """One party's entry in the hub's record of a round.

    Args:
        record: the record's 1-based number in the hub's log.
        round: the round.
        party: the party.
        covers: how many of the party's messages in the run its checkpoint covers; 0 if the record has no checkpoint.
        sent: how many messages the party sent in total.
        head: that signed checkpoint, whose SHA-256 is in the record; empty if there is none.
    """

    record: int
    round: int
    party: str
    covers: int
    sent: int
    head: str


def resolve_run_prefix(lines: Sequence[bytes], prefix: str) -> str:
    """Expand a prefix to the ID of a run with rounds in the log; return it unchanged if none matches.

    Raises:
        AuditError: an entry is not an audit log record.
        ConfigError: the prefix is ambiguous.
    """
    runs = {record.run for _, record in _read_rounds(lines)}
    matches = [run for run in sorted(runs) if run.startswith(prefix)]
    if len(matches) > 1:
        raise ConfigError(f"ambiguous run ID: {prefix!r} matches {len(matches)} runs: {', '.join(matches[:5])}")
    return matches[0] if matches else prefix


def find_commitments(lines: Sequence[bytes], run: str, node_log: Path, key: Ed25519PrivateKey) -> Iterator[RoundEntry]:
    """Yield the entries for this node's parties in the hub's round records of a run.

    Args:
        lines: the hub's log, from :meth:`~hansa.crypto.transparency.tiled_log.TiledLog.entries`.
        run: the run ID.
        node_log: the node's audit log.
        key: the node's private key, which signed the commitments.

    Raises:
        AuditError: a log was modified.
        StoreError: the node's log cannot be read.
    """
    logs = {}
    for (_, party), party_entries in entries(node_log, {run}).items():
        logs[party] = UpdateLog(run, party, key, party_entries)

    for number, record in _read_rounds(lines):
        if record.run != run:
            continue
        for party, log in logs.items():
            if party in record.parties:
                covers = log.covered(record.parties[party].sent)
                head = log.head(covers) if covers else ""
                yield RoundEntry(
                    record=number, round=record.round, party=party, covers=covers, sent=len(log.entries), head=head
                )


def find_valuation(lines: Sequence[bytes], run: str) -> tuple[dict[Training, float], dict[str, float | None]]:
    """Return the coalitions' scores and the parties' values in the hub's records of a run. A later record replaces an earlier one.

    Raises:
        AuditError: an entry is not an audit log record.
    """
    scores = {}
    values: dict[str, float | None] = {}
    for _, record in _read_rounds(lines):
        if record.run == run and record.coalition is not None:
            scores[Training(record.coalition.seed, record.coalition.members)] = record.coalition.score
            values |= {party: entry.value for party, entry in record.values.items()}
    return scores, values


class _CoalitionFields(msgspec.Struct):
    seed: int
    members: tuple[str, ...]
    score: float


class _ValueFields(msgspec.Struct):
    value: float | None


class _PartyFields(msgspec.Struct):
    sent: str  # the SHA-256 of the party's commitment


class _RoundFields(msgspec.Struct):
    run: str
    round: int
    parties: dict[str, _PartyFields]
    coalition: _CoalitionFields | None = None
    values: dict[str, _ValueFields] = {}


def _read_rounds(lines: Sequence[bytes]) -> Iterator[tuple[int, _RoundFields]]:
    """Yield the round records with their 1-based numbers. The hub's signature does not make them well-formed."""
    for number, line in enumerate(lines, 1):
        try:
            record = msgspec.json.decode(line, type=Record)
            fields = msgspec.convert(record.fields, _RoundFields) if record.kind == "round" else None
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            raise AuditError(f"entry {number} of the log is not a valid audit log record") from None
        if fields is not None:
            yield number, fields
