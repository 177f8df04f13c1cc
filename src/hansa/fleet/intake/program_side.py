"""The intake as a run's program sees it: :class:`~hansa.core.party.intake.DeviceIntake` on disk."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from typing import Any, Final, final

import msgspec
import numpy as np

from hansa.core.party.intake import Arrival, OpenRound, ReportVerdict, RoundTotal
from hansa.device.task import Envelope, Task
from hansa.fleet.intake import cleanup, counters, models, running_sum
from hansa.fleet.intake.folder import POLL_SECONDS, IntakeFolder

_QUIET_SECONDS: Final = 1.5 * POLL_SECONDS
_MAX_LINGER_SECONDS: Final = 0.5
"""A message to the helper costs as much as many reports, so a batch grows until the uploads pause, or for this long."""
_REPORTS_PER_ADDITION: Final = 16
"""Each addition rewrites the sum's file, so it waits for this many accepted reports."""
_KEPT_REJECTIONS: Final = 10_000
"""The number of a round's rejected reports that keep their row. The helper would reject the others again."""
_LEASE_RENEWAL_SECONDS: Final = 1.0
_RELEASE_SECONDS: Final = 30.0
"""How long a run's end waits for its release to arrive, so that an app that asks afterwards gets it."""


@final
class DiskIntake:
    """One attempt of one run at the gateway on this machine. :class:`~hansa.core.party.intake.DeviceIntake` has the contract.

    The helper of a resumed run has forgotten the reports of the interrupted round, so each attempt has its own rounds.

    Args:
        folder: the gateway's intake.
        run, attempt: the run's ID, and its attempt.
        clock, sleep: return POSIX seconds, and wait.
    """

    def __init__(
        self,
        folder: IntakeFolder,
        run: str,
        attempt: int,
        *,
        clock: Callable[[], float] = time.time,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._folder = folder
        self._run = run
        self._attempt = attempt
        self._clock = clock
        self._sleep = sleep
        self._lease_renewed = 0.0

    def wait_for_release(self, population: str, round: int) -> None:
        """Wait a while until the newest release of a population is this run's model of ``round`` or of a later one."""
        for _ in range(int(_RELEASE_SECONDS / POLL_SECONDS)):
            releases = (item for item in models.list_releases(self._folder) if item.model.population == population)
            newest = next(releases, None)
            if newest is not None and newest.run == self._run and newest.model.round >= round:
                return
            self._sleep(POLL_SECONDS)

    def store_task_model(self, model: bytes, blobs: Sequence[bytes]) -> None:
        """Write the blobs of a task's model."""
        models.add_model(self._folder, msgspec.json.encode(Envelope(self._run, model, {})), blobs, is_release=False)

    def open_round(self, opened: OpenRound) -> None:
        """Begin to hand out a task, unless this attempt has already opened this round or a later one."""
        folder = self._folder
        now = self._clock()
        digest = sha256(opened.task).digest()

        with folder.transaction():
            earlier = folder.execute("SELECT * FROM rounds WHERE run = ? ORDER BY id", self._run)
            if any(row["attempt"] == self._attempt and row["round"] >= opened.round for row in earlier):
                return

            cleanup.close_rounds(folder, [row["id"] for row in earlier if row["closed"] is None], now)
            folder.execute("DELETE FROM rounds WHERE digest = ?", digest)  # an earlier attempt may have had this task

            previous_counters = earlier[-1]["counters_after"] if earlier else None
            columns = {
                "run": self._run,
                "attempt": self._attempt,
                "round": opened.round,
                "population": opened.population,
                "digest": digest,
                "envelope": msgspec.json.encode(Envelope(self._run, opened.task, dict(opened.signatures))),
                "epsilon": msgspec.json.decode(opened.task, type=Task).privacy.epsilon,
                "size": opened.size,
                "seconds": opened.seconds,
                "slots": opened.slots,
                "refill_seconds": opened.refill_seconds,
                "max_pending": opened.max_pending,
                "opened": now,
                "last_call": now,
                "counters_before": previous_counters or msgspec.json.encode(folder.read_counters(opened.population)),
            }
            placeholders = ", ".join("?" * len(columns))
            statement = f"INSERT INTO rounds ({', '.join(columns)}) VALUES ({placeholders}) RETURNING id"  # noqa: S608
            ((round_id,),) = folder.execute(statement, *columns.values())
            folder.get_round_folder(round_id).mkdir(mode=0o700, exist_ok=True)

        cleanup.delete_old_rounds(folder, now)

    def is_open(self, round: int) -> bool:
        """Return whether a round still takes reports."""
        row = self._find_round(round)
        return row is not None and row["closed"] is None

    def wait_for_reports(self, round: int, seconds: float, limit: int) -> list[Arrival]:
        """Return the oldest reports without a verdict. The wait renews the round's lease."""
        row = self._find_round(round)
        if row is None:
            self._sleep(seconds)
            return []

        # Uploads are turned away at max_pending, so the batch leaves well before that.
        enough = min(limit, max(row["max_pending"] // 2, 1))
        self._wait_for_batch(row["id"], seconds, enough)

        reports = self._folder.execute(
            "SELECT report_id, sealed_seed, token_tag FROM reports"
            " WHERE round_id = ? AND verdict IS NULL AND file IS NOT NULL ORDER BY rowid LIMIT ?",
            row["id"],
            limit,
        )
        return [Arrival(*report) for report in reports]

    def read_report(self, round: int, report_id: bytes) -> bytes:
        """Return a spooled report's file."""
        row = self._find_round(round)
        if row is not None:
            statement = "SELECT file FROM reports WHERE round_id = ? AND report_id = ? AND file IS NOT NULL"
            for (file,) in self._folder.execute(statement, row["id"], report_id):
                with contextlib.suppress(FileNotFoundError):
                    return (self._folder.get_round_folder(row["id"]) / str(file)).read_bytes()
        return b""

    def record_verdicts(self, round: int, verdicts: Mapping[bytes, ReportVerdict]) -> None:
        """Store the verdicts, delete the rejected vectors, and add the accepted ones to the sum once there are enough."""
        folder = self._folder
        row = self._find_round(round)
        if row is None:
            return

        round_id = row["id"]
        outcomes = Counter[str]()
        rejected_files = []
        with folder.transaction():
            undecided = folder.execute(
                "SELECT rowid, report_id, file FROM reports WHERE round_id = ? AND verdict IS NULL AND file IS NOT NULL",
                round_id,
            )
            for rowid, report_id, file in undecided:
                verdict = verdicts.get(report_id)
                if verdict is None:
                    continue

                kept_file = file if verdict == "accepted" else None
                folder.execute("UPDATE reports SET verdict = ?, file = ? WHERE rowid = ?", verdict, kept_file, rowid)
                outcomes[counters.REPORT + verdict] += 1
                if kept_file is None:
                    rejected_files.append(file)

            folder.add_to_counters(row["population"], outcomes)
            if rejected_files:
                self._forget_old_rejections(round_id)

        round_folder = folder.get_round_folder(round_id)
        for file in rejected_files:
            (round_folder / file).unlink(missing_ok=True)

        if len(running_sum.list_unsummed(folder, round_id)) >= _REPORTS_PER_ADDITION:
            running_sum.update_sum(folder, round_id)

    def count_accepted(self, round: int) -> int:
        """Return the number of an open round's accepted reports; 0 if the intake has lost the round."""
        row = self._find_round(round)
        if row is None or row["closed"] is not None:
            return 0

        statement = "SELECT count(*) FROM reports WHERE round_id = ? AND verdict = 'accepted'"
        ((count,),) = self._folder.execute(statement, row["id"])
        return int(count)

    def count_events(self, round: int) -> dict[str, int]:
        """Return the growth of the population's counters since the run's previous round closed."""
        row = self._find_round(round)
        if row is None:
            return {}

        before = msgspec.json.decode(row["counters_before"])
        return dict(counters.subtract(before, self._folder.read_counters(row["population"])))

    def close_round(self, round: int) -> RoundTotal:
        """Stop taking reports, and return the total. The total of a round that the intake has lost is empty."""
        folder = self._folder
        with folder.transaction():
            row = self._find_round(round)
            if row is None:
                return RoundTotal(0, np.zeros(0, np.uint32), {})
            cleanup.close_rounds(folder, [row["id"]], self._clock())

        count, total = running_sum.update_sum(folder, row["id"])
        ((sum_file, counters_after),) = folder.execute(
            "SELECT sum_file, counters_after FROM rounds WHERE id = ?", row["id"]
        )

        # What else remains are late reports, and uploads that a crash has interrupted.
        for path in folder.get_round_folder(row["id"]).glob("*"):
            if path.name != sum_file:
                path.unlink(missing_ok=True)

        events = counters.summarize_round(
            before=msgspec.json.decode(row["counters_before"]), after=msgspec.json.decode(counters_after)
        )
        return RoundTotal(count, total.astype(np.uint32, copy=False), events)

    def _find_round(self, round: int) -> Any:
        """Return the row of one of this attempt's rounds; None if there is none."""
        rows = self._folder.execute(
            "SELECT * FROM rounds WHERE run = ? AND attempt = ? AND round = ?", self._run, self._attempt, round
        )
        return rows[0] if rows else None

    def _wait_for_batch(self, round_id: int, seconds: float, enough: int) -> None:
        """Wait at most ``seconds`` for a report, and then linger until ``enough`` have arrived or the uploads pause."""
        start = self._clock()
        first_arrival = last_arrival = start
        n_seen = 0

        while True:
            now = self._clock()
            self._renew_lease(round_id, now)
            ((n_pending,),) = self._folder.execute(
                "SELECT count(*) FROM reports WHERE round_id = ? AND verdict IS NULL AND file IS NOT NULL", round_id
            )
            if n_pending > n_seen:
                if n_seen == 0:
                    first_arrival = now
                last_arrival = now
                n_seen = n_pending

            if n_seen == 0:
                end = start + seconds
            else:
                end = min(last_arrival + _QUIET_SECONDS, first_arrival + _MAX_LINGER_SECONDS)

            has_clock_been_set_back = now < start
            if n_seen >= enough or now >= end or has_clock_been_set_back:
                return
            self._sleep(POLL_SECONDS)

    def _renew_lease(self, round_id: int, now: float) -> None:
        if abs(now - self._lease_renewed) >= _LEASE_RENEWAL_SECONDS:
            self._folder.execute("UPDATE rounds SET last_call = ? WHERE id = ? AND closed IS NULL", now, round_id)
            self._lease_renewed = now

    def _forget_old_rejections(self, round_id: int) -> None:
        self._folder.execute(
            "DELETE FROM reports WHERE rowid IN ("
            "SELECT rowid FROM reports WHERE round_id = ? AND verdict != 'accepted' ORDER BY rowid DESC LIMIT -1 OFFSET ?)",
            round_id,
            _KEPT_REJECTIONS,
        )
