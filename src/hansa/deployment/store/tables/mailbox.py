"""A transactional outbox with sequence numbers, for exactly-once, in-order processing of messages between machines.

A *lane* is the ordered channel for one run and one direction between two machines; the empty run ID denotes the
control lane. A *parcel* is a queued message. Sequence numbers increase along a lane and the receiver accepts each
once, in order, which discards retransmissions. The sender keeps a parcel until the receiver has stored it durably.

Sequence numbers are valid only between two particular databases, each identified by a random *epoch*. A database
restored from a backup has stale counters, so it gets a new epoch and its peers reset their lanes with it.

A large body is a *blob*: a file in the spool, to which rows of this and other tables refer. The mailbox counts these
references, and deletes a file when none is left. Its tables are:

- ``outbox``: the parcels that their receiver has not acknowledged.
- ``lanes`` and ``lane_floors``: the sequence numbers; see :mod:`hansa.deployment.store.tables.lanes`.
- ``epochs``: each peer's recent epochs, numbered in order. The peer with the empty name is this machine.
- ``sequences``: the counters of end-to-end encrypted *envelopes* between two parties, which are separate from lanes.
- ``blobs`` and ``blob_sources``: each blob's reference count and size, and the peer to whose quota it is charged.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, final

from hansa.deployment.process.background import reporting
from hansa.deployment.process.spool import MIN_RECYCLE_BYTES, Spool
from hansa.deployment.store.database import Database
from hansa.deployment.store.tables.lanes import LaneTable
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import LinkError

_MAX_EPOCHS: Final = 16
"""Number of epochs remembered per peer."""
_MAX_CACHED_PARCELS: Final = 4
_MAX_CACHED_BYTES: Final = 1 << 16
"""A lane with more parcels, or with a larger inline body, is read from the database, so that a backlog takes no memory."""
_MESSAGE_BLOBS: Final = "SELECT blob FROM outbox UNION SELECT blob FROM deliveries UNION SELECT blob FROM steps"
"""Selects the blobs that count towards the spool's capacity: those of queued messages, and of the programs' journals."""


@final
@dataclass(frozen=True)
class Parcel:
    """A queued message from one party to another.

    Args:
        run: the run ID; empty for the control lane.
        seq: the sequence number on the lane.
        sender, receiver: parties in the run's roster; empty on the control lane.
        sealed: whether the body is an envelope that only the receiver's machine can decrypt.
        body: the frame or envelope.
    """

    run: str
    seq: int
    sender: str
    receiver: str
    sealed: bool
    body: Body


@final
class Mailbox:
    """One machine's outbox, sequence counters and blob reference counts.

    Args:
        database: the backing database.
        spool: the directory of large message bodies.
        on_duplicate: called for each duplicate parcel.

    Attributes:
        epoch: this database's epoch.
        incoming: per peer, the bytes of bodies that are in flight and not yet fully received.
    """

    def __init__(self, database: Database, spool: Spool, *, on_duplicate: Callable[[], None] = lambda: None) -> None:
        self._on_duplicate = on_duplicate
        self._db = database
        self._spool = spool
        self._lanes = LaneTable(database)

        # By peer and run, a copy of all of a lane's rows in ``outbox``, so that sending and acknowledging them reads
        # nothing. A lane enters when the peer has acknowledged everything, and leaves whenever the copy cannot follow.
        self._cached_parcels: dict[tuple[str, str], list[Parcel]] = {}

        self._wake: dict[str, Callable[[str], None]] = {}
        self._pinned: set[str] = set()  # blobs that are in use, although no row may refer to them
        self._charged_peer = ""  # within `brought_by`, the peer to which `hold` charges new blobs
        self.incoming: dict[str, int] = {}
        self.epoch = self.epoch_of("")

    def listen(self, peer: str, wake: Callable[[str], None] | None) -> None:
        """Register ``wake(run)``, called when a parcel to ``peer`` is ready to send. None unregisters it."""
        if wake is None:
            self._wake.pop(peer, None)
        else:
            self._wake[peer] = wake

    def put_control(self, peer: str, body: Body) -> None:
        """Queue a control message for ``peer``. It belongs to no run, and so has no sending or receiving party."""
        self.put(peer, run="", sender="", receiver="", body=body)

    def put(self, peer: str, run: str, sender: str, receiver: str, body: Body, sealed: bool = False) -> None:
        """Queue a body for ``peer``. It is sent only after the commit."""
        db = self._db
        seq = self._lanes.assign(peer, run)
        db.write(
            "INSERT INTO outbox VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            peer,
            run,
            seq,
            sender,
            receiver,
            sealed,
            body.tag,
            body.size,
            body.inline,
            body.blob,
        )
        self.hold(body)
        db.after_commit(lambda: self._notify(peer, run))
        db.expedite()
        self._cache_parcel(peer, Parcel(run, seq, sender, receiver, sealed, body))

    def _cache_parcel(self, peer: str, parcel: Parcel) -> None:
        """Add a queued parcel to the copy of its lane, if there is one, or give up a copy that would grow too large."""
        cached = self._cached_parcels.get((peer, parcel.run))
        if cached is None:
            return

        is_small = parcel.body.inline is None or parcel.body.size <= _MAX_CACHED_BYTES
        if is_small and len(cached) < _MAX_CACHED_PARCELS:
            cached.append(parcel)
        else:
            del self._cached_parcels[peer, parcel.run]

    def next(self, peer: str, run: str, after: int) -> Parcel | None:
        """Return the first parcel of a lane with a number above ``after``."""
        return next(iter(self.list_next(peer, run, after, 1)), None)

    def list_next(self, peer: str, run: str, after: int, limit: int) -> list[Parcel]:
        """Return the first ``limit`` parcels of a lane with numbers above ``after``."""
        cached = self._cached_parcels.get((peer, run))
        if cached is not None:
            return [parcel for parcel in cached if parcel.seq > after][:limit]

        rows = self._db.read(
            "SELECT seq, sender, receiver, sealed, tag, size, inline, blob FROM outbox"
            " WHERE peer = ? AND run = ? AND seq > ? ORDER BY seq LIMIT ?",
            peer,
            run,
            after,
            limit,
        )
        return [
            Parcel(run=run, seq=seq, sender=sender, receiver=receiver, sealed=bool(sealed), body=Body(*body))
            for seq, sender, receiver, sealed, *body in rows
        ]

    def lanes(self, peer: str, most: int) -> dict[str, int]:
        """Return the last sequence number accepted from ``peer``, by run.

        At most ``most`` lanes are listed: the control lane first, then the newest runs.
        """
        return self._lanes.list_received(peer, most)

    def sent(self, peer: str, run: str) -> int:
        """Return the last sequence number assigned on a lane, or the lane's starting offset if it is unused."""
        return self._lanes.get_sent(peer, run)

    def has_lane(self, peer: str, run: str) -> bool:
        """Return whether this lane exists."""
        return self._lanes.exists(peer, run)

    def waiting(self, peer: str) -> Iterator[str]:
        """Yield the runs whose lanes to ``peer`` hold parcels."""
        for (run,) in self._db.read("SELECT DISTINCT run FROM outbox WHERE peer = ?", peer):
            yield run

    def acknowledge(self, peer: str, run: str, seq: int) -> bool:
        """Apply a cumulative ACK: delete the parcels up to ``seq``, and return whether there were any."""
        cached = self._cached_parcels.get((peer, run))
        if cached is None:
            rows = self._db.read("SELECT blob FROM outbox WHERE peer = ? AND run = ? AND seq <= ?", peer, run, seq)
            blobs = [blob for (blob,) in rows]
        else:
            blobs = [parcel.body.blob for parcel in cached if parcel.seq <= seq]
        if not blobs:
            return False

        self._db.write("DELETE FROM outbox WHERE peer = ? AND run = ? AND seq <= ?", peer, run, seq)
        for blob in blobs:
            self.release(blob)

        if cached is not None:
            del cached[: len(blobs)]
        elif seq >= self._lanes.get_sent(peer, run):
            self._cached_parcels[peer, run] = []
        return True

    def accept(self, peer: str, run: str, seq: int) -> bool:
        """Mark ``seq`` as received; return False for a duplicate.

        Gaps are allowed: they are parcels that the sender withdrew, and it relies only on the order of its parcels.
        """
        is_new = self._lanes.accept(peer, run, seq)
        if not is_new:
            self._on_duplicate()
        return is_new

    def discard(self, peer: str, run: str, numbers: Sequence[int]) -> None:
        """Remove parcels that were queued after ``peer`` disconnected, by their sequence numbers."""
        self._cached_parcels.pop((peer, run), None)
        for seq in numbers:
            rows = self._db.read("SELECT blob FROM outbox WHERE peer = ? AND run = ? AND seq = ?", peer, run, seq)
            for (blob,) in rows:
                self.release(blob)
            self._db.write("DELETE FROM outbox WHERE peer = ? AND run = ? AND seq = ?", peer, run, seq)

    def drop(self, run: str, peer: str | None = None) -> None:
        """Remove the parcels of a run: those to one peer, or to all."""
        for cached_peer, cached_run in list(self._cached_parcels):
            if cached_run == run and peer in (None, cached_peer):
                del self._cached_parcels[cached_peer, run]

        where = "run = ?"
        values = [run]
        if peer is not None:
            where = "run = ? AND peer = ?"
            values = [run, peer]

        for (blob,) in self._db.read(f"SELECT blob FROM outbox WHERE {where}", *values):  # noqa: S608 - constant SQL
            self.release(blob)

        self._db.write(f"DELETE FROM outbox WHERE {where}", *values)  # noqa: S608 - constant SQL

    def withdraw(self, peer: str, tags: Sequence[str], unwanted: Callable[[bytes], bool]) -> int:
        """Delete the unacknowledged control messages that match ``tags`` and ``unwanted``; return the count.

        The peer may already have received some. The rest keep their sequence numbers, since the peer accepts gaps.
        """
        self._cached_parcels.pop((peer, ""), None)

        placeholders = ", ".join("?" for _ in tags)
        statement = f"SELECT seq, inline FROM outbox WHERE peer = ? AND run = '' AND tag IN ({placeholders})"  # noqa: S608
        withdrawn = [seq for seq, frame in self._db.read(statement, peer, *tags) if unwanted(frame)]
        for seq in withdrawn:
            self._db.write("DELETE FROM outbox WHERE peer = ? AND run = '' AND seq = ?", peer, seq)

        return len(withdrawn)

    def epoch_of(self, peer: str) -> str:
        """Return the current epoch of ``peer``, or an empty string if it has never connected."""
        rows = self._db.read("SELECT epoch FROM epochs WHERE peer = ? ORDER BY number DESC LIMIT 1", peer)
        return str(rows[0][0]) if rows else ""

    def greet(self, peer: str, epoch: str, keep: Collection[str] = ()) -> bool:
        """Record the epoch of a connecting peer; return whether it changed, in which case the peer's lanes are reset.

        Args:
            peer, epoch: the machine and its epoch.
            keep: runs that started under the new epoch, whose lanes need no reset.

        Raises:
            LinkError: the epoch is superseded: a stale copy of the peer's home was started alongside its replacement.
        """
        rows = self._db.read("SELECT epoch, number FROM epochs WHERE peer = ? ORDER BY number DESC", peer)
        current_epoch, current_number = rows[0] if rows else (None, 0)
        if epoch == current_epoch:
            return False
        if epoch in (former for former, _ in rows):
            raise LinkError(
                f"'{peer}' connected with a stale home that a restore from backup has replaced; the two must not both "
                "run: stop this one, or to keep it, back it up and restore that backup"
            )

        number = current_number + 1
        self._db.write("INSERT INTO epochs VALUES (?, ?, ?)", peer, epoch, number)
        self._db.write("DELETE FROM epochs WHERE peer = ? AND number <= ?", peer, number - _MAX_EPOCHS)
        if current_epoch is None:  # a peer that connects for the first time has no lanes to reset
            return False

        self.reset(peer, keep)
        return True

    def forget_peer(self, peer: str) -> None:
        """Delete a peer's lanes and epochs, because its name now belongs to another machine."""
        self.reset(peer)
        self._db.write("DELETE FROM epochs WHERE peer = ?", peer)
        self.incoming.pop(peer, None)

    def end_run(self, run: str) -> None:
        """Delete the lanes and envelope counters of a run that has ended here.

        The run may be resumed while a peer still remembers its lanes, so later lanes to that peer start above every deleted
        sequence number. Retransmissions from this attempt are rejected: the run stays inactive here until the peer has
        learnt that it ended.
        """
        self.drop(run)
        self._lanes.end_run(run)
        self._db.write("DELETE FROM sequences WHERE run LIKE ?", f"{run}/%")  # the counters of all its attempts

    def reset(self, peer: str, keep: Collection[str] = ()) -> None:
        """Delete a peer's lanes except for the runs in ``keep``; new lanes start at 1."""
        for run in self._lanes.reset(peer, keep):
            self.drop(run, peer)

    def next_number(self, run: str, sender: str, receiver: str) -> int:
        """Increment and return the envelope counter for a sender and receiver, starting at 1.

        The counters restart with each attempt, so ``run`` has the form ``RUN/ATTEMPT`` here and in :meth:`last_number`.
        """
        self._db.write(
            "INSERT INTO sequences VALUES (?, ?, ?, 1)"
            " ON CONFLICT (run, sender, receiver) DO UPDATE SET last = sequences.last + 1",
            run,
            sender,
            receiver,
        )
        return self.last_number(run, sender, receiver)

    def last_number(self, run: str, sender: str, receiver: str) -> int:
        """Return the number of the last envelope from one party to another; 0 before the first."""
        rows = self._db.read(
            "SELECT last FROM sequences WHERE run = ? AND sender = ? AND receiver = ?", run, sender, receiver
        )
        return int(rows[0][0]) if rows else 0

    def hold(self, body: Body) -> None:
        """Increment the reference count of a body's blob."""
        if body.blob:
            self._db.write(
                "INSERT INTO blobs VALUES (?, 1, ?) ON CONFLICT (name) DO UPDATE SET refs = blobs.refs + 1",
                body.blob,
                body.size,
            )
            if self._charged_peer:
                self._db.write(
                    "INSERT INTO blob_sources VALUES (?, ?) ON CONFLICT (name) DO NOTHING",
                    body.blob,
                    self._charged_peer,
                )

    def release(self, blob: str) -> None:
        """Decrement a blob's reference count. At zero, the file is deleted after the commit."""
        if not blob:
            return

        self._db.write("UPDATE blobs SET refs = refs - 1 WHERE name = ?", blob)
        for (size,) in self._db.read("SELECT size FROM blobs WHERE name = ? AND refs <= 0", blob):
            self._db.write("DELETE FROM blobs WHERE name = ?", blob)
            self._db.write("DELETE FROM blob_sources WHERE name = ?", blob)
            self._db.after_commit(lambda: self._remove_if_unused(blob))
            if size >= MIN_RECYCLE_BYTES:
                self._db.expedite()  # the next large frame can then recycle the file

    def frame(self, body: Body) -> bytes:
        """Return the frame of a body, inline or spooled."""
        return body.inline if body.inline is not None else bytes(self._spool.map(body.blob))

    def scan(self, body: Body) -> Iterable[bytes | memoryview]:
        """Return the frame of a body in chunks, without copying it; see :meth:`Spool.scan`."""
        return (body.inline,) if body.inline is not None else self._spool.scan(body.blob)

    def locate(self, blob: str) -> Path:
        """Return the file of a blob."""
        return self._spool.path(blob)

    @property
    def spool(self) -> Spool:
        """The folder of the blobs."""
        return self._spool

    def pin(self, blob: str) -> None:
        """Protect a blob from deletion while this process uses it, regardless of its reference count."""
        if blob:
            self._pinned.add(blob)

    def unpin(self, blob: str) -> None:
        """Unpin a blob, and delete it if it is unreferenced."""
        if blob in self._pinned:
            self._pinned.discard(blob)
            self._db.after_commit(lambda: self._remove_if_unused(blob))

    def _remove_if_unused(self, blob: str) -> None:
        """Delete a blob's file, unless it has been pinned or referenced again since its deletion was scheduled."""
        if blob not in self._pinned and not self._db.read("SELECT 1 FROM blobs WHERE name = ?", blob):
            self._spool.remove(blob)

    def count(self) -> int:
        """Return the number of unacknowledged messages."""
        return int(self._db.read("SELECT COUNT(*) FROM outbox")[0][0])

    def count_for(self, peer: str) -> int:
        """Return the number of unacknowledged messages to ``peer``."""
        return int(self._db.read("SELECT COUNT(*) FROM outbox WHERE peer = ?", peer)[0][0])

    def spooled(self) -> int:
        """Return the total size of the referenced blobs, in bytes."""
        return int(self._db.read("SELECT COALESCE(SUM(size), 0) FROM blobs")[0][0])

    def count_message_bytes(self) -> int:
        """Return the bytes that count towards the spool's capacity.

        Results and saved states do not, because they stay until their run is deleted, and no wait would free their space.
        """
        ((size,),) = self._db.read(f"SELECT COALESCE(SUM(size), 0) FROM blobs WHERE name IN ({_MESSAGE_BLOBS})")  # noqa: S608 - constant SQL
        return int(size)

    @contextlib.contextmanager
    def brought_by(self, peer: str) -> Iterator[None]:
        """Charge files that get their first reference in this block to ``peer``."""
        self._charged_peer = peer
        try:
            yield
        finally:
            self._charged_peer = ""

    def require_room(self, peer: str, size: int, room: int, whole: bool) -> None:
        """Admit a body of ``size`` bytes from ``peer`` under a dynamic threshold on spool usage.

        A peer that already uses the spool is admitted only if usage + size <= free - size. One flooding peer therefore leaves
        half of the spool free and two leave a third, so a peer with no usage still finds space.

        Args:
            peer: the sending machine.
            size: the body's size in bytes.
            room: the spool's capacity in bytes.
            whole: whether the peer is exempt from the threshold and may fill the spool.

        Raises:
            LinkError: the peer must retry later.

        Source: Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches", 1998, with alpha = 1.
        """
        ((stored_bytes,),) = self._db.read(
            "SELECT COALESCE(SUM(size), 0) FROM blobs JOIN blob_sources ON blob_sources.name = blobs.name WHERE peer = ?",
            peer,
        )
        usage = stored_bytes + self.incoming.get(peer, 0)
        free = room - self.count_message_bytes() - sum(self.incoming.values())
        if size > free:
            raise LinkError(f"the spool is full: no space for {size} more bytes of {room}; retry later")
        if _exceeds_threshold(usage, size, free) and not whole:
            raise LinkError(
                f"spool quota exceeded: '{peer}' holds {usage} bytes and {free} of {room} are free; retry the {size} "
                "bytes later"
            )

        # Files that await recycling count towards the capacity too, but give way.
        if free - size < self._spool.spare:
            with reporting("cleanup", "spare files of the spool not deleted"):
                self._spool.trim(free - size)

    def fits_beside_journal(self, peer: str, run: str, size: int, room: int, whole: bool) -> bool:
        """Return whether :meth:`require_room` would admit a body of ``run`` if only that run's journal were left.

        A program keeps what it has received until its next checkpoint, which it may not reach without this body.
        """
        rows = self._db.read(
            "SELECT size, peer FROM blobs LEFT JOIN blob_sources ON blob_sources.name = blobs.name WHERE blobs.name IN"
            " (SELECT blob FROM deliveries WHERE run = ? UNION SELECT blob FROM steps WHERE run = ?)",
            run,
            run,
        )
        free = room - sum(blob_size for blob_size, _ in rows)
        usage = sum(blob_size for blob_size, source in rows if source == peer)
        return size <= free and (whole or not _exceeds_threshold(usage, size, free))

    def blobs(self) -> list[str]:
        """Return the names of the referenced blobs."""
        return [name for (name,) in self._db.read("SELECT name FROM blobs WHERE refs > 0")]

    def sweep(self, *, files: list[str] | None = None) -> None:
        """Garbage-collect the unreferenced blobs that a crashed process left, once the current transaction commits.

        A paused hub may have been replaced. Its commit then fails, so it cannot delete blobs that its successor accepted.

        Args:
            files: the spool's files, if the caller has listed them already.
        """
        listed = self._spool.files() if files is None else files
        self._db.write("DELETE FROM blobs WHERE refs <= 0")  # a turn without changes has no commit

        def remove() -> None:
            referenced = {name for (name,) in self._db.read("SELECT name FROM blobs")}
            self._spool.sweep(referenced | self._pinned, listed)

        self._db.after_commit(remove)

    def _notify(self, peer: str, run: str) -> None:
        wake = self._wake.get(peer)
        if wake is not None:
            wake(run)


def _exceeds_threshold(usage: int, size: int, free: int) -> bool:
    """Return whether a peer that holds ``usage`` bytes would, with ``size`` more, hold more than then remains free."""
    return usage > 0 and usage + size > free - size
