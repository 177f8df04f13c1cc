"""The intake as the HTTP server sees it.

A check-in must not touch the disk, and an upload should not need a transaction of its own. The server therefore answers
from a copy in memory, and calls :meth:`IntakeView.synchronize` many times a second to exchange changes with the database.
"""

from __future__ import annotations

import secrets
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, final

import msgspec

from hansa.core.party.intake import Arrival, ReportVerdict
from hansa.device.interface import summarize_model
from hansa.device.task import Envelope, Task
from hansa.fleet.intake import cleanup, counters
from hansa.fleet.intake.folder import LEASE_SECONDS, IntakeFolder
from hansa.fleet.intake.models import ServedModel, list_releases

_RECENT_ROUNDS: Final = 5
"""The number of a population's rounds whose durations pace steering considers."""


@final
@dataclass(slots=True, eq=False)
class ServedRound:
    """A round whose task this gateway knows. The fields are columns of the table ``rounds``, and times are POSIX seconds.

    Args:
        id: identifies the round in the intake.
        envelope: the JSON of the signed task.
        opened, closed: when the round began and ended; ``closed`` is None while it is open.
        last_call: when its program last showed that it is alive.
        n_pending: the number of spooled reports that wait for a verdict.
        protocol, interface: the protocol that a device needs for the task, and the summary of its model's interface.

    :class:`~hansa.core.party.intake.OpenRound` describes the other fields.
    """

    id: int
    run: str
    round: int
    population: str
    digest: bytes
    envelope: bytes
    size: int
    slots: int
    refill_seconds: float
    max_pending: int
    opened: float
    last_call: float
    closed: float | None
    n_pending: int = 0
    protocol: int = 1
    interface: dict[str, str] = field(default_factory=dict)

    def has_lease(self, now: float) -> bool:
        """Return whether the round's program is still calling, so that a new report would get a verdict."""
        return now - self.last_call < LEASE_SECONDS


class SpooledReport(NamedTuple):
    """A report whose vector is completely written to ``file``."""

    round: ServedRound
    arrival: Arrival
    file: Path


@final
class IntakeView:
    """What the HTTP server knows of the intake, as of the last :meth:`synchronize`.

    Attributes:
        rounds: the open and the remembered rounds, by their task's digest.
        open_rounds: each population's open rounds, oldest first.
        recent_rounds: each population's latest closed rounds, newest first.
        models: each population's releases, newest first.
    """

    def __init__(self, folder: IntakeFolder) -> None:
        self.folder = folder
        self.rounds: dict[bytes, ServedRound] = {}
        self.open_rounds: dict[str, list[ServedRound]] = {}
        self.recent_rounds: dict[str, list[ServedRound]] = {}
        self.models: dict[str, list[ServedModel]] = {}

        self._populations: set[str] = set()
        self._events: defaultdict[str, Counter[str]] = defaultdict(Counter)  # by population; not stored yet
        self._new_reports: list[SpooledReport] = []
        self._data_version = -1
        self._table_versions: tuple[object, ...] = ()
        self.synchronize()

    def resolve_population(self, name: str) -> str:
        """Return ``name`` if this gateway has served that population, and otherwise the name that stands for all others."""
        return name if name in self._populations else counters.UNKNOWN_POPULATION

    def count(self, population: str, event: str) -> None:
        """Count an event; :mod:`.counters` names them."""
        self._events[self.resolve_population(population)][event] += 1

    def choose_file(self, round: ServedRound) -> Path:
        """Return a new path for a report's vector. It is random, because two uploads of one report may overlap."""
        return self.folder.get_round_folder(round.id) / secrets.token_hex(12)

    def add_report(self, report: SpooledReport) -> None:
        """Queue a report for the next :meth:`synchronize`, which takes over its file."""
        report.round.n_pending += 1
        self._new_reports.append(report)

    def find_report(self, round: ServedRound, report_id: bytes) -> tuple[bool, ReportVerdict | None]:
        """Return whether a report is stored, and its verdict if it has one."""
        rows = self.folder.execute(
            "SELECT verdict FROM reports WHERE round_id = ? AND report_id = ?", round.id, report_id
        )
        return (True, rows[0]["verdict"]) if rows else (False, None)

    def list_undecided(self, round: ServedRound) -> set[bytes]:
        """Return the IDs of a round's stored reports that wait for a verdict."""
        rows = self.folder.execute(
            "SELECT report_id FROM reports WHERE round_id = ? AND verdict IS NULL AND file IS NOT NULL", round.id
        )
        return {report_id for (report_id,) in rows}

    def is_token_used(self, round: ServedRound, token_tag: bytes) -> bool:
        """Return whether a stored report with this token counts in the round, or still may.

        An invalid proof counts too, so that a device can neither try many forgeries nor keep both servers busy.
        """
        rows = self.folder.execute(
            "SELECT 1 FROM reports WHERE round_id = ? AND token_tag = ?"
            " AND (verdict IS NULL OR verdict IN ('accepted', 'duplicate', 'invalid_proof'))",
            round.id,
            token_tag,
        )
        return bool(rows)

    def synchronize(self) -> bool:
        """Store the queued reports and the counted events, and read what the programs have changed.

        Returns:
            Whether a report may have been stored or have got its verdict.

        Raises:
            StoreError: the database has failed. The queued reports are then dropped.
        """
        had_new_reports = bool(self._new_reports)
        if had_new_reports or self._events:
            self._store_changes()

        ((data_version,),) = self.folder.execute("PRAGMA data_version")  # changes when another process commits
        if data_version == self._data_version and not had_new_reports:
            return False

        self._read_changes()
        self._data_version = data_version
        return True

    def delete_old_rounds(self, now: float) -> None:
        """Clean up after the runs that have ended, which open no further round that would do so."""
        cleanup.delete_old_rounds(self.folder, now)
        self._data_version = -1  # it does not change with this connection's own commits

    def _store_changes(self) -> None:
        reports = self._new_reports
        self._new_reports = []
        stored_files = set()

        try:
            with self.folder.transaction():
                inserted_files = {report.file for report in reports if self._insert(report)}
                for population, events in self._events.items():
                    self.folder.add_to_counters(population, events)
            stored_files = inserted_files
            self._events.clear()
        finally:
            for report in reports:
                if report.file not in stored_files:
                    report.file.unlink(missing_ok=True)

    def _insert(self, report: SpooledReport) -> bool:
        """Store a report and return True, unless its round has closed or its ID is already there."""
        arrival = report.arrival
        rows = self.folder.execute(
            "INSERT OR IGNORE INTO reports (round_id, report_id, sealed_seed, token_tag, file)"
            " SELECT id, ?, ?, ?, ? FROM rounds WHERE id = ? AND closed IS NULL RETURNING 1",
            arrival.report_id,
            arrival.sealed_seed,
            arrival.token_tag,
            report.file.name,
            report.round.id,
        )
        return bool(rows)

    def _read_changes(self) -> None:
        # Most commits change only verdicts and leases, so the rounds and models are read again only if these differ.
        ((newest_round, open_rounds, newest_model),) = self.folder.execute(
            "SELECT max(id), (SELECT group_concat(id) FROM rounds WHERE closed IS NULL),"
            " (SELECT group_concat(id) FROM models WHERE is_served) FROM rounds"
        )
        versions = (newest_round, open_rounds, newest_model)
        if versions != self._table_versions:
            self._read_rounds()
            self._read_models()
            self._populations = {round.population for round in self.rounds.values()} | self.models.keys()
            self._table_versions = versions

        for rounds in self.open_rounds.values():
            for round in rounds:
                rows = self.folder.execute(
                    "SELECT last_call, (SELECT count(*) FROM reports"
                    " WHERE round_id = rounds.id AND verdict IS NULL AND file IS NOT NULL) FROM rounds WHERE id = ?",
                    round.id,
                )
                if rows:
                    round.last_call, round.n_pending = rows[0]

    def _read_rounds(self) -> None:
        """Read all rounds. A round keeps its object, so that an upload in progress sees it close."""
        known = {round.id: round for round in self.rounds.values()}
        rows = self.folder.execute(
            "SELECT id, run, round, population, digest, envelope, size, slots, refill_seconds, max_pending, opened,"
            " last_call, closed FROM rounds ORDER BY id"
        )

        self.rounds = {}
        self.open_rounds = {}
        self.recent_rounds = {}
        for row in rows:
            round = known.pop(row["id"], None) or ServedRound(**row)
            round.closed = row["closed"]
            self.rounds[round.digest] = round
            if round.closed is None:
                task = msgspec.json.decode(msgspec.json.decode(round.envelope, type=Envelope).payload, type=Task)
                round.protocol, round.interface = task.protocol, summarize_model(task.work.model)
                self.open_rounds.setdefault(round.population, []).append(round)
            else:
                round.envelope = b""
                older = self.recent_rounds.get(round.population, [])
                self.recent_rounds[round.population] = [round, *older[: _RECENT_ROUNDS - 1]]

        # An upload may still hold a round whose row is gone, and must see it as closed.
        for deleted in known.values():
            deleted.closed = deleted.last_call

    def _read_models(self) -> None:
        self.models = {}
        for release in list_releases(self.folder):
            self.models.setdefault(release.model.population, []).append(release)
