"""A node's runs: the offers, the node's answers, and the results of its own programs."""

from __future__ import annotations

import sys
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, final

import msgspec

from hansa.core.codes import Code, decode_code, encode_code
from hansa.core.message import decode, encode
from hansa.core.table.run_schema import RunSchema
from hansa.deployment.store.database import Database
from hansa.deployment.store.digests import compute_digest
from hansa.deployment.store.tables.bundles import BundleTable
from hansa.deployment.store.tables.data_versions import DataVersionTable
from hansa.deployment.store.tables.definitions import DefinitionTable
from hansa.deployment.store.tables.result_holds import HoldTable
from hansa.deployment.store.tables.row_sketches import SketchTable
from hansa.deployment.store.tables.runs import decode_description
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.wire.data_version import DataVersion
from hansa.deployment.wire.definitions import Concern, DefinitionFindings
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.reasons import ANSWER_CODES, DatasetNotBound, Obstacles, OnStandby, PolicyViolation
from hansa.deployment.wire.worker_messages import Body, Described

UNDER_WAY: Final = ("offered", "examined", "pending", "approved", "accepted", "started")
"""The states of a run that is still in progress at its node."""
COMPLETED: Final = "state = 'ended' AND reason = ''"
"""The SQL condition for a run that has completed. Every other end of a run has a cause."""
_OFFER_CACHE_SIZE: Final = 16
"""Maximum number of offers cached in memory."""
_OWNER: Final = ""
"""The approver of the ``approvals`` row which records that a standing approval admitted the run."""
_STANDING: Final = "standing"
"""What that row holds in place of a signature. The approval must still cover the run when it is accepted."""


@final
@dataclass(frozen=True)
class NodeRun:
    """A run at its node.

    Its state is "offered", "examined", "pending", "approved", "accepted", "refused", "started" or "ended". ``code``
    is the code of ``reason``, if it has one. A run that has ended keeps the code of its refusal instead.
    """

    run: str
    state: str
    reason: str
    since: float
    code: Code | None = field(default=None, kw_only=True)

    @property
    def is_on_standby(self) -> bool:
        """Whether an approved or started run has given up its slot, because it waits for other nodes."""
        return isinstance(self.code, OnStandby)


@final
class DataReview(msgspec.Struct, frozen=True):
    """What a node found when it loaded a run's dataset. It may quote cells, so only the node's owner may see it.

    Args:
        problem: why the run's plan cannot use the dataset; empty if it can.
        warnings: the values that the run would clip, blank or leave out.
        version: the version of the data; None if it could not be read.
        may_change: whether the binding lets an approved run go on with other rows.
        shared: what an acceptance discloses of the table's columns, levels and classes; None if it has no named columns.
        people, most_rows: the number of people, and a bound on the rows of one; 0 without a ``person`` column.
        definitions: what the plan's cohort and variables do to the rows; None if it has none, or they cannot be applied.
        concerns: how its rows nearly equal those of earlier runs.
        accepted: the keys of the differences that the owner saw when approving the run.
        is_state_outdated: whether the problem is that the run's saved state stems from another version.
    """

    problem: str = ""
    warnings: tuple[str, ...] = ()
    version: DataVersion | None = None
    may_change: bool = False
    shared: RunSchema | None = None
    people: int = 0
    most_rows: int = 0
    definitions: DefinitionFindings | None = None
    concerns: tuple[Concern, ...] = ()
    accepted: tuple[str, ...] = ()
    is_state_outdated: bool = False

    @property
    def differences(self) -> tuple[str, ...]:
        """The keys of the differences behind all concerns."""
        return tuple(key for concern in self.concerns for key in concern.key.split())


@final
class NodeRunTable:
    """The runs that were offered to a node. ``clock`` returns the POSIX time, with which a run's end is recorded."""

    def __init__(self, database: Database, *, clock: Callable[[], float] = time.time) -> None:
        self._db = database
        self._clock = clock
        self.bundles = BundleTable(database)
        self.data_versions = DataVersionTable(database)
        self.holds = HoldTable(database)
        self.definitions = DefinitionTable(database)
        self.sketches = SketchTable(database)
        self._offers: OrderedDict[str, Offer] = OrderedDict()

        # An offer that was being examined when the node stopped is examined again.
        database.write("UPDATE node_runs SET state = 'offered' WHERE state = 'examined'")
        database.commit()

    def add(self, offer: Offer, now: float) -> None:
        """Store an offer, replacing any earlier attempt at the same run."""
        self._remember(offer)
        self._db.write("DELETE FROM recalls WHERE run = ?", offer.run)
        self._db.write("DELETE FROM approvals WHERE run = ?", offer.run)

        self._db.write(
            "INSERT INTO node_runs (run, state, offer, since) VALUES (?, 'offered', ?, ?) ON CONFLICT (run) DO UPDATE SET"
            " state = 'offered', reason = '', detail = NULL,"
            " offer = excluded.offer, described = NULL, shape = NULL, review = NULL, start = NULL,"
            " began = NULL, ended = NULL, since = excluded.since",
            offer.run,
            encode(offer),
            now,
        )

    def add_completed(self, offer: Offer, described: Described, start: Start, now: float) -> None:
        """Store a run whose result was restored. It has no start time, because it has used no data since."""
        self.add(offer, now)
        self.keep_described(offer.run, described)
        self._db.write("UPDATE node_runs SET start = ? WHERE run = ?", encode(start), offer.run)
        self.set_state(offer.run, "ended")

    def recall(self, name: str) -> None:
        """Mark a machine as revoked in every in-progress run whose offer includes it, until the run is offered again."""
        for run in self.all(UNDER_WAY):
            if name in self.offer(run.run).certificates:
                self._db.write("INSERT INTO recalls VALUES (?, ?) ON CONFLICT (run, name) DO NOTHING", run.run, name)

    def recalled(self, run: str) -> frozenset[str]:
        """Return the machines of a run that were revoked since it was offered."""
        return frozenset(name for (name,) in self._db.read("SELECT name FROM recalls WHERE run = ?", run))

    def described(self, run: str) -> Described | None:
        """Return the description of a run's plan, if it could be read here."""
        rows = self._db.read("SELECT described FROM node_runs WHERE run = ?", run)
        if rows and rows[0][0] is not None:
            return decode_description(rows[0][0])
        return None

    def shape(self, run: str) -> DataShape | None:
        """Return the shape of this node's data for a run, where it has some."""
        rows = self._db.read("SELECT shape FROM node_runs WHERE run = ?", run)
        if rows and rows[0][0] is not None:
            return msgspec.json.decode(rows[0][0], type=DataShape)
        return None

    def keep_shape(self, run: str, shape: DataShape) -> None:
        """Store the shape of this node's data for a run."""
        self._db.write("UPDATE node_runs SET shape = ? WHERE run = ?", msgspec.json.encode(shape), run)

    def review(self, run: str) -> DataReview | None:
        """Return the review of a run's data, once the node has loaded it."""
        rows = self._db.read("SELECT review FROM node_runs WHERE run = ?", run)
        if rows and rows[0][0] is not None:
            return msgspec.json.decode(rows[0][0], type=DataReview)
        return None

    def keep_review(self, run: str, review: DataReview) -> None:
        """Store the review of a run's data."""
        self._db.write("UPDATE node_runs SET review = ? WHERE run = ?", msgspec.json.encode(review), run)

    def list_unreviewed(self) -> list[str]:
        """Return the pending runs that have no data review, the oldest first."""
        rows = self._db.read("SELECT run FROM node_runs WHERE state = 'pending' AND review IS NULL ORDER BY since, run")
        return [str(run) for (run,) in rows]

    def reopen(self, run: str) -> None:
        """Queue a run to be examined and approved again, and discard what was found about its data."""
        self.set_state(run, "offered")
        self._db.write("UPDATE node_runs SET shape = NULL, review = NULL WHERE run = ?", run)

    def keep_described(self, run: str, described: Described) -> None:
        """Store the description of a run's plan."""
        self._db.write("UPDATE node_runs SET described = ? WHERE run = ?", encode(described), run)

    def keep_start(self, start: Start, now: float) -> None:
        """Store a run's ``Start`` message, which names its parties, and mark the run as started."""
        self._db.write(
            "UPDATE node_runs SET state = 'started', start = ?, began = ? WHERE run = ?", encode(start), now, start.run
        )

    def began(self, run: str) -> float | None:
        """Return the run's local start time in POSIX seconds, or None if it has not started."""
        rows = self._db.read("SELECT began FROM node_runs WHERE run = ?", run)
        return None if not rows or rows[0][0] is None else float(rows[0][0])

    def is_completed(self, run: str) -> bool:
        """Return whether a run has completed with this node, so that it can never resume."""
        return bool(self._db.read(f"SELECT 1 FROM node_runs WHERE run = ? AND {COMPLETED}", run))  # noqa: S608

    def set_state(self, run: str, state: str, reason: str = "", *, code: Code | None = None) -> None:
        """Set the state of a run; ``code`` is that of the reason. A final state starts the run's retention period."""
        end_time = None if state in UNDER_WAY else self._clock()
        self._db.write(
            "UPDATE node_runs SET state = ?, reason = ?, detail = ?, ended = ? WHERE run = ?",
            state,
            reason,
            encode_code(code),
            end_time,
            run,
        )

    def state(self, run: str) -> str:
        """Return the state of a run; empty for an unknown one."""
        rows = self._db.read("SELECT state FROM node_runs WHERE run = ?", run)
        return str(rows[0][0]) if rows else ""

    def offer(self, run: str) -> Offer:
        """Return the offer of a known run."""
        if run not in self._offers:
            frame = self._db.read("SELECT offer FROM node_runs WHERE run = ?", run)[0][0]
            self._remember(decode(frame, Offer, own=True))
        return self._offers[run]

    def _remember(self, offer: Offer) -> None:
        """Cache an offer. Offers are read often, but can be large and numerous, so the cache is bounded."""
        self._offers[offer.run] = offer
        self._offers.move_to_end(offer.run)
        if len(self._offers) > _OFFER_CACHE_SIZE:
            self._offers.popitem(last=False)

    def attempt(self, run: str) -> int:
        """Return which attempt at a run was offered last; 0 for an unknown run."""
        return self.offer(run).attempt if self.state(run) else 0

    def start(self, run: str) -> Start | None:
        """Return the start of a run, once it has begun."""
        rows = self._db.read("SELECT start FROM node_runs WHERE run = ?", run)
        if rows and rows[0][0] is not None:
            return decode(rows[0][0], Start, own=True)
        return None

    def all(self, states: Sequence[str]) -> list[NodeRun]:
        """Return the runs in one of ``states``, the oldest first."""
        placeholders = ", ".join("?" for _ in states)
        rows = self._db.read(
            f"SELECT run, state, reason, since, detail FROM node_runs WHERE state IN ({placeholders})"  # noqa: S608
            " ORDER BY since, run",
            *states,
        )
        return [_decode_run(*row) for row in rows]

    def list_approved(self, data: str, *, among: int = sys.maxsize) -> Iterator[str]:
        """Yield the runs on ``data``, ``among`` the last that this node approved or started, the latest first."""
        rows = self._db.read(
            "SELECT run FROM node_runs WHERE began IS NOT NULL OR state IN ('approved', 'accepted')"
            " ORDER BY since DESC, run LIMIT ?",
            among,
        )
        return (run for (run,) in rows if self.offer(run).data == data)

    def list_started(self, since: float) -> list[tuple[str, float]]:
        """Return the runs whose last attempt has begun on this node at ``since`` or later, each with that time."""
        rows = self._db.read("SELECT run, began FROM node_runs WHERE began >= ?", since)
        return [(str(run), float(began)) for run, began in rows]

    def list_refused(self, since: float) -> list[str]:
        """Return the latest runs that were offered since a POSIX time and may have a refusal, the latest first."""
        rows = self._db.read(
            "SELECT run FROM node_runs WHERE state IN ('refused', 'ended') AND length(detail) > 0 AND since >= ?"
            " ORDER BY since DESC, run LIMIT 100",
            since,
        )
        return [str(run) for (run,) in rows]

    def get_refusal(self, run: str) -> Code | None:
        """Return why the node's checks refused a run's last offer; None if they did not."""
        rows = self._db.read("SELECT detail FROM node_runs WHERE run = ? AND detail IS NOT NULL", run)
        code = decode_code(rows[0][0], ANSWER_CODES) if rows else None
        return code if isinstance(code, PolicyViolation | DatasetNotBound | Obstacles) else None

    def ended_before(self, now: float, until: float) -> list[str]:
        """Return the runs that had ended by ``until``, in order of end time.

        A run may have no end time, as after a restore. It gets ``now``.
        """
        placeholders = ", ".join("?" for _ in UNDER_WAY)
        statement = f"UPDATE node_runs SET ended = ? WHERE ended IS NULL AND state NOT IN ({placeholders})"  # noqa: S608
        self._db.write(statement, now, *UNDER_WAY)
        rows = self._db.read("SELECT run FROM node_runs WHERE ended <= ? ORDER BY ended, run", until)
        return [str(run) for (run,) in rows]

    def list_resumable(self, ended_after: float) -> list[str]:
        """Return the runs that began on this node, and were stopped or failed after a POSIX time."""
        statement = f"SELECT run FROM node_runs WHERE began IS NOT NULL AND ended > ? AND NOT ({COMPLETED})"  # noqa: S608
        return [str(run) for (run,) in self._db.read(statement, ended_after)]

    def forget(self, run: str) -> None:
        """Delete a run, leaving a tombstone with its ID. The caller must have released its result blobs."""
        self._offers.pop(run, None)
        self.data_versions.forget(run)
        self.holds.forget(run)
        self.sketches.forget(run)
        for table in ("node_runs", "results", "recalls", "approvals", "differencing_requests"):
            self._db.write(f"DELETE FROM {table} WHERE run = ?", run)  # noqa: S608 - our own names
        self._db.write("INSERT INTO forgotten VALUES (?) ON CONFLICT (run) DO NOTHING", run)

    def keep_evaluated_model(self, run: str, digest: str) -> None:
        """Record the last model that this node has evaluated in a training run. It outlasts :meth:`forget`."""
        self._db.write(
            "INSERT INTO evaluated_models VALUES (?, ?) ON CONFLICT (run) DO UPDATE SET digest = excluded.digest",
            run,
            digest,
        )

    def find_trained_run(self, digest: str) -> str:
        """Return the training run whose last model on this node had a digest; empty if there is none."""
        rows = self._db.read("SELECT run FROM evaluated_models WHERE digest = ? ORDER BY run", digest)
        return str(rows[0][0]) if rows else ""

    def is_forgotten(self, run: str) -> bool:
        """Return whether a run was forgotten here."""
        return bool(self._db.read("SELECT 1 FROM forgotten WHERE run = ?", run))

    def keep_approval(self, run: str, approver: str, signature: str, now: float) -> None:
        """Store a user's approval of the run's current offer."""
        self._db.write(
            "INSERT INTO approvals VALUES (?, ?, ?, ?) ON CONFLICT (run, approver) DO UPDATE SET"
            " signature = excluded.signature, time = excluded.time",
            run,
            approver,
            signature,
            now,
        )

    def discard_approvals(self, run: str) -> None:
        """Delete a run's signatures, and its reliance on a standing approval."""
        self._db.write("DELETE FROM approvals WHERE run = ?", run)

    def set_standing(self, run: str, relies: bool, now: float) -> None:
        """Record whether a run relies on a standing approval."""
        if relies:
            self.keep_approval(run, _OWNER, _STANDING, now)
        else:
            self._db.write("DELETE FROM approvals WHERE run = ? AND signature = ?", run, _STANDING)

    def relies_on_standing(self, run: str) -> bool:
        """Return whether a run relies on a standing approval."""
        statement = "SELECT 1 FROM approvals WHERE run = ? AND approver = ? AND signature = ?"
        return bool(self._db.read(statement, run, _OWNER, _STANDING))

    def approvals(self, run: str) -> list[tuple[str, str, float]]:
        """Return a run's approvals as (approver, signature, POSIX time), oldest first."""
        rows = self._db.read(
            "SELECT approver, signature, time FROM approvals WHERE run = ? AND approver != ? ORDER BY time, approver",
            run,
            _OWNER,
        )
        return [(str(name), str(signature), float(time)) for name, signature, time in rows]

    def keep_result(self, run: str, party: str, body: Body) -> None:
        """Store the result of a local program. The caller must already hold a reference to its blob."""
        self._db.write(
            "INSERT INTO results (run, party, tag, size, inline, blob, digest) VALUES (?, ?, ?, ?, ?, ?, ?)"
            " ON CONFLICT (run, party) DO UPDATE SET"
            " tag = excluded.tag, size = excluded.size, inline = excluded.inline, blob = excluded.blob,"
            " digest = excluded.digest",
            run,
            party,
            body.tag,
            body.size,
            body.inline,
            body.blob,
            compute_digest(body),
        )

    def results(self, run: str) -> dict[str, Body]:
        """Return the results of this node's programs in a run, by party."""
        rows = self._db.read("SELECT party, tag, size, inline, blob FROM results WHERE run = ?", run)
        return {party: Body(*body) for party, *body in rows}


def _decode_run(run: str, state: str, reason: str, since: float, detail: bytes | None) -> NodeRun:
    return NodeRun(run, state, reason, since, code=decode_code(detail or b"", ANSWER_CODES))
