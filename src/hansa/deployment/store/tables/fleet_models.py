"""The hub's models for devices: one for each round of a fleet's run, and one for each released file.

A model with a sequence number above 0 is a release, and a run has at most one. Models share their files by digest.
"""

from __future__ import annotations

from typing import Final, NamedTuple, final

import msgspec

from hansa.core.party.intake import DeviceScore
from hansa.deployment.store.database import Database

_CURRENT: Final = "SELECT MAX(sequence) FROM fleet_models WHERE sequence > 0 GROUP BY population, interface"
_COLUMNS: Final = "run, round, name, population, interface, sequence, blobs, held, score"


class StoredModel(NamedTuple):
    """A model without its document and its files.

    Args:
        run, round, name: the ID of its run, its round, and the run's name.
        population, interface: equal for the models that fit the same apps.
        sequence: the number of its latest release; 0 for none.
        blobs: the hex SHA-256 of each of its files, with the parameters first.
        held: why the hub has held it back; empty if it has not.
        score: the devices' measurement of it, or else of the last model before it that they have measured.
    """

    run: str
    round: int
    name: str
    population: str
    interface: str
    sequence: int
    blobs: tuple[str, ...]
    held: str
    score: DeviceScore | None


@final
class FleetModelTable:
    """The models, their documents, and their files in parts."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def add(self, model: StoredModel, document: bytes) -> None:
        """Store a model, in place of any that its round has."""
        self._db.write("DELETE FROM fleet_models WHERE run = ? AND round = ?", model.run, model.round)
        self._db.write(
            f"INSERT INTO fleet_models ({_COLUMNS}, model) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",  # noqa: S608
            model.run,
            model.round,
            model.name,
            model.population,
            model.interface,
            model.sequence,
            " ".join(model.blobs),
            model.held,
            msgspec.json.encode(model.score).decode(),
            document,
        )

    def update(self, model: StoredModel) -> None:
        """Store a model's changed fields."""
        self.add(model, self.read_document(model))

    def read_document(self, model: StoredModel) -> bytes:
        """Return the document that describes a model to devices."""
        query = "SELECT model FROM fleet_models WHERE run = ? AND round = ?"
        ((document,),) = self._db.read(query, model.run, model.round)
        return bytes(document)

    def list_runs(self) -> list[str]:
        """Return the IDs of the runs that have models."""
        return [run for (run,) in self._db.read("SELECT DISTINCT run FROM fleet_models ORDER BY run")]

    def list_rounds(self, run: str) -> list[StoredModel]:
        """Return a run's models, oldest first."""
        return self._select("run = ? ORDER BY round", run)

    def list_releases(self) -> list[StoredModel]:
        """Return the releases, newest first."""
        return self._select("sequence > 0 ORDER BY sequence DESC")

    def list_served(self, after: int = 0) -> list[StoredModel]:
        """Return the newest release of each population and interface, if its number is above ``after``, oldest first."""
        return self._select(f"sequence > ? AND sequence IN ({_CURRENT}) ORDER BY sequence", after)

    def delete(self, models: list[StoredModel]) -> None:
        """Delete models, and all files that no other model has."""
        if not models:
            return

        for model in models:
            self._db.write("DELETE FROM fleet_models WHERE run = ? AND round = ?", model.run, model.round)

        unused = {digest for (digest,) in self._db.read("SELECT sha256 FROM fleet_blobs WHERE part = 0")}
        for (digests,) in self._db.read("SELECT blobs FROM fleet_models"):
            unused.difference_update(digests.split())
        for digest in unused:
            self._db.write("DELETE FROM fleet_blobs WHERE sha256 = ?", digest)

    def add_blob(self, digest: str, content: memoryview, part_bytes: int) -> None:
        """Store a file, unless another model has it."""
        if self._db.read("SELECT 1 FROM fleet_blobs WHERE sha256 = ? AND part = 0", digest):
            return

        for part, start in enumerate(range(0, max(len(content), 1), part_bytes)):
            chunk = bytes(content[start : start + part_bytes])
            self._db.write("INSERT INTO fleet_blobs VALUES (?, ?, ?)", digest, part, chunk)

    def read_parts(self, digest: str, part: int) -> list[bytes]:
        """Return a part of a file and the next one, as far as they exist."""
        query = "SELECT content FROM fleet_blobs WHERE sha256 = ? AND part IN (?, ?) ORDER BY part"
        return [content for (content,) in self._db.read(query, digest, part, part + 1)]

    def _select(self, condition: str, *values: str | int) -> list[StoredModel]:
        rows = self._db.read(f"SELECT {_COLUMNS} FROM fleet_models WHERE {condition}", *values)  # noqa: S608

        models = []
        for run, round, name, population, interface, sequence, digests, held, score_json in rows:
            blobs = tuple(digests.split())
            score = msgspec.json.decode(score_json, type=DeviceScore | None)
            models.append(StoredModel(run, round, name, population, interface, sequence, blobs, held, score))
        return models
