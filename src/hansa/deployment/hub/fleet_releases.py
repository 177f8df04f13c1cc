"""The models that the hub signs for the devices of fleets.

A training offers its model, and a *release* signs it with a sequence number above all earlier ones. Devices use the highest
number that fits their app, so a rollback is a new release of an old model. Releases outlast the retention of their runs.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, final

from hansa.config.services import Service
from hansa.core.party.intake import ModelOffer
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.machine.signatures import Signatures
from hansa.deployment.store import Database, Record
from hansa.deployment.transport.rpc import PART
from hansa.deployment.wire.api import FilePart
from hansa.deployment.wire.fleet_releases import FleetModel, FleetModels, SignedModel
from hansa.errors import ConfigError

KEPT_RELEASES: Final = 10
"""The number of released runs whose models are kept for a rollback, for each population and interface."""
_CURRENT: Final = "SELECT MAX(sequence) FROM fleet_models WHERE sequence > 0 GROUP BY population, interface"


@final
@dataclass(frozen=True, kw_only=True)
class ModelSummary:
    """What the hub stores beside the document of a model.

    Args:
        population: the devices for which it is meant.
        round: the number of rounds for which it was trained.
        interface: equal for the models that fit the same apps.
        parameters_digest: the hex SHA-256 of its parameters.
        blobs: the hex SHA-256 and the size of each of its files.
    """

    population: str
    round: int
    interface: str
    parameters_digest: str
    blobs: list[tuple[str, int]]


@final
@dataclass(frozen=True, kw_only=True)
class ModelDocuments:
    """The functions on a model's document, whose format belongs to the devices' SDK.

    Args:
        summarize: reads a document.
        set_sequence: returns the document with the sequence number of its release.
        sign: returns the signed envelope of a run's document.
    """

    summarize: Callable[[bytes], ModelSummary]
    set_sequence: Callable[[bytes, int], bytes]
    sign: Callable[[Signatures, str, bytes], bytes]


MODEL_DOCUMENTS: Final[Service[ModelDocuments]] = Service("hansa.fleet.model_documents")
"""A hub loads it only once a fleet has offered a model."""


@final
class FleetReleases:
    """The releases of all populations. ``clock`` returns the POSIX time."""

    def __init__(self, database: Database, signatures: Signatures, audit: AuditLog, clock: Callable[[], float]) -> None:
        self._db = database
        self._signatures = signatures
        self._audit = audit
        self._clock = clock
        self._last_sequence = 0
        self._news = asyncio.Event()

    def take(self, record: Record, offer: ModelOffer) -> None:
        """Keep a run's model instead of its earlier one, and release it if the offer says so."""
        model = MODEL_DOCUMENTS.load().summarize(offer.model)
        for (digest, size), tensor in zip(model.blobs, offer.blobs, strict=True):
            if not self._db.read("SELECT 1 FROM fleet_blobs WHERE sha256 = ? AND part = 0", digest):
                for part, start in enumerate(range(0, max(size, 1), PART)):
                    content = tensor.array[start : start + PART].tobytes()
                    self._db.write("INSERT INTO fleet_blobs VALUES (?, ?, ?)", digest, part, content)

        self._db.write("DELETE FROM fleet_models WHERE run = ?", record.run)
        self._db.write(
            "INSERT INTO fleet_models VALUES (?, ?, ?, ?, ?, 0, ?, ?)",
            record.run,
            record.name,
            model.population,
            model.interface,
            model.round,
            offer.model,
            " ".join(digest for digest, _ in model.blobs),
        )
        if offer.is_released:
            self.release(record.run, by="the run's plan")

    def release(self, prefix: str, by: str) -> None:
        """Give the model of the run whose ID starts with ``prefix`` the next sequence number.

        Raises:
            ConfigError: the hub has no such model, or several.
        """
        rows = self._db.read("SELECT run, population, interface, model FROM fleet_models")
        matches = [row for row in rows if row[0].startswith(prefix)]
        if len(matches) != 1:
            raise ConfigError(
                f"{len(matches)} of the hub's models for devices belong to a run {prefix!a}; a run has one once it has"
                " completed, and 'hansa fleet release' lists them"
            )

        # A hub that is restored from a backup has forgotten numbers that devices still hold, but its clock goes on.
        ((run, population, interface, payload),) = matches
        ((highest,),) = self._db.read("SELECT MAX(sequence) FROM fleet_models")
        sequence = self._last_sequence = max(highest + 1, self._last_sequence + 1, int(1000 * self._clock()))

        documents = MODEL_DOCUMENTS.load()
        payload = documents.set_sequence(payload, sequence)
        digest = documents.summarize(payload).parameters_digest
        self._audit.append("model-released", by=by, run=run, population=population, sequence=sequence, sha256=digest)
        self._db.write("UPDATE fleet_models SET sequence = ?, model = ? WHERE run = ?", sequence, payload, run)

        released = self._db.read(
            "SELECT run FROM fleet_models WHERE population = ? AND interface = ? AND sequence > 0 ORDER BY sequence DESC",
            population,
            interface,
        )
        for (old_run,) in released[KEPT_RELEASES:]:
            self._db.write("DELETE FROM fleet_models WHERE run = ?", old_run)
        self._delete_unused_blobs()

        self._db.after_commit(self._news.set)
        self._news = asyncio.Event()

    def forget(self, run: str) -> None:
        """Delete the model of a run that is deleted, unless it has been released."""
        if self._db.read("SELECT 1 FROM fleet_models WHERE run = ? AND sequence = 0", run):
            self._db.write("DELETE FROM fleet_models WHERE run = ?", run)
            self._delete_unused_blobs()

    def list_models(self) -> FleetModels:
        """Return all models, newest release first."""
        current = {sequence for (sequence,) in self._db.read(_CURRENT)}
        rows = self._db.read("SELECT population, run, name, round, sequence FROM fleet_models ORDER BY sequence DESC")
        return FleetModels(tuple(FleetModel(*row, is_current=row[-1] in current) for row in rows))  # type: ignore[misc]

    async def wait_for_next(self, after: int, seconds: float) -> SignedModel:
        """Return the first current release above a sequence number, after waiting at most ``seconds`` if there is none."""
        query = f"SELECT run, model FROM fleet_models WHERE sequence > ? AND sequence IN ({_CURRENT}) ORDER BY sequence"  # noqa: S608
        if not self._db.read(query, after):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._news.wait(), seconds)

        for run, payload in self._db.read(query, after):
            return SignedModel(MODEL_DOCUMENTS.load().sign(self._signatures, run, payload))
        return SignedModel(b"")

    def read_blob(self, digest: str, part: int) -> FilePart:
        """Return a part of a released model's file.

        Raises:
            ConfigError: no release has it.
        """
        is_released = digest in self._list_blobs(min_sequence=1)
        query = "SELECT content FROM fleet_blobs WHERE sha256 = ? AND part IN (?, ?) ORDER BY part"
        parts = self._db.read(query, digest, part, part + 1) if is_released else []
        if not parts:
            raise ConfigError("no release has this file; a newer one may have replaced it")
        return FilePart(digest, parts[0][0], last=len(parts) == 1)

    def _list_blobs(self, min_sequence: int) -> set[str]:
        rows = self._db.read("SELECT blobs FROM fleet_models WHERE sequence >= ?", min_sequence)
        return {digest for (digests,) in rows for digest in digests.split()}

    def _delete_unused_blobs(self) -> None:
        stored = {digest for (digest,) in self._db.read("SELECT sha256 FROM fleet_blobs WHERE part = 0")}
        for digest in stored - self._list_blobs(min_sequence=0):
            self._db.write("DELETE FROM fleet_blobs WHERE sha256 = ?", digest)
