"""The digests of the results, checkpoints and input models that a hub or a node stores, and their verification.

The row of a stored body has the SHA-256 of its frame in the column ``digest``. An inline frame is hashed when its row is
written. A large one is hashed by the process that writes its file, while the disk is busy, and the file's name ends with
the digest (:mod:`hansa.deployment.process.spool`). Rows without a digest are still read,
and only their size is checked.

A digest detects accidents, such as a failing disk or an interrupted copy. It does not stop someone who can write the
home, since they can replace the digest too.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, final

from hansa.deployment.audit_log.result_digests import read_result_digests
from hansa.deployment.process.spool import Spool, get_sha256, has_checksum
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import StoreError, Unavailable

Kind = Literal["result", "checkpoint", "input", "bundle"]
Read = Callable[..., list[tuple[Any, ...]]]
"""Returns the rows of a query, given its statement and values, as :meth:`Database.read` does."""

IS_PRETRAINED: Final = "substr(party, 1, 16) = '[inputs] sha256:'"
"""The SQL condition for a row of ``states`` that is a pretrained checkpoint: an input file whose name is a digest."""
INPUT_PREFIX: Final = "[inputs] "
"""Key prefix for input model files in ``states``. It is not valid in a party name, so the keys cannot collide."""

_FROM_BACKUP: Final = "restore the home from an earlier backup (hansa restore), or submit the plan again"
_REMEDIES: Final[dict[Kind, str]] = {
    "result": f"{_FROM_BACKUP} and delete this run (hansa delete)",
    "checkpoint": "no run can resume or start from it, so submit its plan again, or start from its fetched model file",
    "input": "submit the plan again, which uploads the file anew",
    "bundle": f"{_FROM_BACKUP} and delete this run (hansa delete)",
}


class Damage(NamedTuple):
    """What is wrong with a stored body, in words that name its file and its run, and what the user can do."""

    run: str
    cause: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}"


@final
@dataclass(frozen=True)
class Stored:
    """A body that a machine keeps for a run.

    Args:
        run, kind: the run, and what the body is to it.
        name: the party that it belongs to, or the plan's name for an input; empty for the hub's result and a bundle.
        body: the frame, or the name of its file.
        digest: the SHA-256 that its row records; empty if it records none.
    """

    run: str
    kind: Kind
    name: str
    body: Body
    digest: str

    @property
    def is_verifiable(self) -> bool:
        """Whether a change of its content can be detected."""
        return bool(self.digest) or has_checksum(self.body.blob)

    def check_row(self, database: str | Path) -> Damage | None:
        """Check what the database holds: an inline frame, or the name of the file."""
        has_other_size = self.body.inline is not None and len(self.body.inline) != self.body.size
        has_other_digest = bool(self.digest) and compute_digest(self.body) != self.digest
        if has_other_size or has_other_digest:
            return self.describe_damage(f"its copy in {database} does not match its digest")
        return None

    def check_file(self, spool: Spool) -> Damage | None:
        """Check the file of a large frame. This reads all of it, and may download its replica.

        Raises:
            Unavailable: the replica store is unreachable.
        """
        if self.body.inline is not None:
            return None

        try:
            spool.verify(self.body.blob)
            with spool.map(self.body.blob) as pages:
                size = len(pages)
        except Unavailable:
            raise
        except StoreError as error:
            return self.describe_damage(str(error))

        if size != self.body.size:
            return self.describe_damage(f"{spool.path(self.body.blob)} has {size} bytes instead of {self.body.size}")
        return None

    def check_audit_log(self, log: Path) -> Damage | None:
        """Check that a result has the digest that the audit log recorded when it was stored.

        A log without such a record proves nothing: another hub of a failover pair, for example, may have stored the result.

        Raises:
            StoreError: the log cannot be read.
        """
        recorded = read_result_digests(log, self.run) if self.kind == "result" else set()
        if recorded and self.digest not in recorded:
            return self.describe_damage(f"its digest is not the one that {log} records")
        return None

    def check(self, database: str | Path, spool: Spool) -> Damage | None:
        """Check the row and then the file; see :meth:`check_row` and :meth:`check_file`."""
        return self.check_row(database) or self.check_file(spool)

    def describe_damage(self, problem: str) -> Damage:
        """Return the report of a problem with this body. ``problem`` names the file."""
        subject = f"the {self.kind} of {self.name}" if self.name else f"the {self.kind}"
        if self.kind == "input":
            subject = f"the uploaded file of [inputs] {self.name}"
        return Damage(self.run, f"{subject} in run {self.run} is damaged: {problem}", _REMEDIES[self.kind])


def compute_digest(body: Body) -> str:
    """Return the SHA-256 of a body's frame in hex, without reading a file; empty for a file that was not written durably."""
    if body.inline is not None:
        return hashlib.sha256(body.inline).hexdigest()
    return get_sha256(body.blob)


def require_intact(damage: Damage | None) -> None:
    """Raise a :class:`~hansa.errors.StoreError` if a check has found damage."""
    if damage is not None:
        raise StoreError(str(damage))


def list_results(read: Read, run: str, *, has_digests: bool = True) -> list[Stored]:
    """Return a run's results: the one in a hub's row of the run, or those of a node's programs.

    ``has_digests`` is False for a database that has yet to be migrated, and so lacks the column.
    """
    columns = _name_columns(has_digests)
    rows = read(f"SELECT '', {columns} FROM runs WHERE run = ? AND size > 0", run)  # noqa: S608 - constant SQL
    rows += read(f"SELECT party, {columns} FROM results WHERE run = ?", run)  # noqa: S608
    return [Stored(run, "result", party, Body(*body), digest or "") for party, *body, digest in rows]


def list_states(read: Read, run: str, *, has_digests: bool = True) -> list[Stored]:
    """Return a run's checkpoints and uploaded input models; see :func:`list_results`."""
    rows = read(f"SELECT party, {_name_columns(has_digests)} FROM states WHERE run = ? AND NOT {IS_PRETRAINED}", run)  # noqa: S608 - constant SQL

    states = []
    for key, *body, digest in rows:
        kind: Kind = "input" if key.startswith(INPUT_PREFIX) else "checkpoint"
        states.append(Stored(run, kind, key.removeprefix(INPUT_PREFIX), Body(*body), digest or ""))
    return states


def list_bundles(read: Read, run: str) -> list[Stored]:
    """Return the code bundle of a hub's run, if it has one. A bundle is stored under its digest."""
    bundles = []
    for (key,) in read("SELECT digest FROM run_bundles WHERE run = ?", run):
        content = b"".join(content for (content,) in read("SELECT content FROM bundles WHERE digest = ?", key))
        _, _, digest = key.partition(":")
        bundles.append(Stored(run, "bundle", "", Body("", len(content), content), digest))
    return bundles


def _name_columns(has_digests: bool) -> str:
    """Return the SQL for the columns of a body, followed by its digest."""
    digest = "digest" if has_digests else "NULL"
    return f"tag, size, inline, blob, {digest}"
