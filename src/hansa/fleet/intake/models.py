"""The models in a gateway's intake: those of tasks, whose files devices download, and the releases that it serves."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from hansa.deployment.identity.files import write_private
from hansa.device.interface import summarize_model
from hansa.device.task import Blob, Envelope, Model
from hansa.fleet.intake.folder import IntakeFolder

KEPT_MODELS: Final = 3
"""The number of a population's task models, and of releases with one interface, that are kept for downloads in progress."""
_RELEASE: Final = -1
"""The ``attempt`` of a release. Its row exists before its blobs do, and must not be deleted as an old task's meanwhile."""


class ServedModel(NamedTuple):
    """A release: its row's ID, its run, the JSON of its envelope with the hex SHA-256, and its interface's summary."""

    id: int
    run: str
    envelope: bytes
    digest: str
    model: Model
    interface: dict[str, str]

    @property
    def audience(self) -> str:
        """Equal for releases that fit the same apps, of which only the newest is served."""
        return str((self.model.population, self.model.protocol, self.interface))


def open_envelope(envelope: bytes) -> tuple[str, Model]:
    """Return the run and the model in an envelope's JSON. Only devices verify its signature."""
    parsed = msgspec.json.decode(envelope, type=Envelope)
    return parsed.run, msgspec.json.decode(parsed.payload, type=Model)


def list_releases(folder: IntakeFolder) -> list[ServedModel]:
    """Return the releases, newest first. A model without a sequence number comes last."""
    releases = []
    for row_id, envelope in folder.execute("SELECT id, envelope FROM models WHERE is_served"):
        run, model = open_envelope(envelope)
        digest = sha256(envelope).hexdigest()
        releases.append(ServedModel(row_id, run, envelope, digest, model, summarize_model(model)))
    return sorted(releases, key=lambda release: (release.model.sequence, release.id), reverse=True)


def read_blob(folder: IntakeFolder, blob: Blob) -> bytes | None:
    """Return a stored blob; None if it is missing or damaged."""
    try:
        content = (folder.blobs / blob.sha256).read_bytes()
    except FileNotFoundError:
        return None
    return content if Blob.of(content) == blob else None


def add_model(folder: IntakeFolder, envelope: bytes, blobs: Iterable[bytes], *, is_release: bool) -> None:
    """Store a model's blobs, and then serve it if it is a release. A repeated call changes nothing."""
    run, model = open_envelope(envelope)
    contents = {Blob.of(content): content for content in blobs}
    attempt = _RELEASE if is_release else 0

    with folder.transaction():
        known = folder.execute("SELECT id FROM models WHERE attempt = ? AND envelope = ?", attempt, envelope)
        ((model_id,),) = known or folder.execute(
            "INSERT INTO models (run, attempt, round, population, envelope, blobs) VALUES (?, ?, ?, ?, ?, ?) RETURNING id",
            run,
            attempt,
            model.round,
            model.population,
            envelope,
            " ".join(blob.sha256 for blob in contents),
        )

    for blob, content in contents.items():
        if read_blob(folder, blob) is None:
            write_private(folder.blobs / blob.sha256, content, replace=True)

    folder.execute("UPDATE models SET is_served = ? WHERE id = ?", is_release, model_id)
    delete_old_models(folder)


def delete_old_models(folder: IntakeFolder) -> None:
    """Delete all but the newest releases and task models and those of open rounds, and the blobs that no model refers to."""
    # A publisher inserts its row before it writes its blobs. Under the lock, a blob without a row is therefore unused.
    with folder.transaction():
        n_newer = Counter[str]()
        for release in list_releases(folder):
            n_newer[release.audience] += 1
            if n_newer[release.audience] > KEPT_MODELS:
                folder.execute("DELETE FROM models WHERE id = ?", release.id)

        folder.execute(
            """
            DELETE FROM models WHERE id IN (
                SELECT id FROM (
                    SELECT id, run,
                        row_number() OVER (PARTITION BY population ORDER BY id DESC) AS age,
                        row_number() OVER (PARTITION BY run ORDER BY id DESC) AS age_in_run
                    FROM models WHERE NOT is_served AND attempt != ?
                )
                WHERE age > ? AND NOT (age_in_run <= 2 AND run IN (SELECT run FROM rounds WHERE closed IS NULL))
            )
            """,
            _RELEASE,
            KEPT_MODELS,
        )

        needed = {digest for row in folder.execute("SELECT blobs FROM models") for digest in row["blobs"].split()}
        for path in folder.blobs.iterdir():
            digest, _, _ = path.name.removeprefix(".").partition(".")  # a blob that is being written is .DIGEST.RANDOM
            if digest not in needed:
                path.unlink(missing_ok=True)
