"""The models that the hub signs for the devices of fleets.

A training offers the model of each round, and a *release* signs it with a sequence number above all earlier ones. Devices use the highest
number that fits their app, so a rollback is a new release of an old model. Releases outlast the retention of their runs.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, final

from msgspec.structs import replace

from hansa.core.party.intake import DeviceScore, FinalModel, ModelOffer, RoundModel
from hansa.core.services import Service
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.hub.release_check import Objection, check_devices, compare_scores, compare_with_initial
from hansa.deployment.machine.signatures import Signatures
from hansa.deployment.store import Database, Record
from hansa.deployment.store.tables.fleet_models import FleetModelTable, StoredModel
from hansa.deployment.transport.rpc import PART
from hansa.deployment.wire.api import FilePart
from hansa.deployment.wire.events import ModelQuestioned
from hansa.deployment.wire.fleet_releases import FleetModel, FleetModels, ScoredModel, ScoredModels, SignedModel
from hansa.errors import ConfigError

KEPT_RELEASES: Final = 10
"""The number of released runs whose models are kept for a rollback, for each population and interface."""
KEPT_ROUND_BYTES: Final = 256_000_000
"""The room for the parameters and documents of one run's models. The oldest go first. The last two always stay, and
so does the initial model, with which a first release is compared."""
_ID_LENGTH: Final = 16


@final
@dataclass(frozen=True, kw_only=True)
class ModelSummary:
    """What the hub stores beside the document of a model.

    Args:
        population: the devices for which it is meant.
        round: the number of rounds for which it was trained.
        interface: equal for the models that fit the same apps.
        examples: the shapes and, if it has them, the names of its inputs and outputs.
        blobs: the hex SHA-256 and the size of each of its files, with the parameters first.
    """

    population: str
    round: int
    interface: str
    examples: Mapping[str, str]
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
        self._models = FleetModelTable(database)
        self._signatures = signatures
        self._audit = audit
        self._clock = clock
        self._last_sequence = 0
        self._news = asyncio.Event()

    def take(self, record: Record, offer: ModelOffer | RoundModel) -> None:
        """Keep the model of a round, and release it unchecked if the offer says so."""
        if isinstance(offer, RoundModel) and offer.score is not None:
            self._record_score(record.run, offer.score)

        model = self._keep(record.run, record.name, offer)
        if isinstance(offer, ModelOffer) and offer.is_released:
            self._release(model, by="the run's plan")

    def take_final(self, record: Record, offer: FinalModel) -> ModelQuestioned | None:
        """Release a run's final model or hold it back, and return any warning for its submitter."""
        model = self._keep(record.run, record.name, offer)
        objection = self._find_objection(model)
        if objection is not None and objection.holds_back(offer.needs_comparison):
            self._models.update(model._replace(held=objection.reason))
            return ModelQuestioned(record.run, objection.reason, is_held=True)

        self._release(model, by="the run's plan")
        if objection is None:
            return None
        return ModelQuestioned(record.run, objection.reason, is_held=False)

    def release(self, prefix: str, by: str, *, round: int | None = None) -> None:
        """Release a model of the run whose ID starts with ``prefix``: that of ``round``, or else its latest.

        Raises:
            ConfigError: the hub has no such model, or several runs match.
        """
        runs = [run for run in self._models.list_runs() if run.startswith(prefix)]
        if len(runs) != 1:
            raise ConfigError(
                f"{len(runs)} runs with a model for devices have an ID that starts with {prefix!a}; 'hansa fleet release'"
                " lists them"
            )

        models = {model.round: model for model in self._models.list_rounds(runs[0])}
        latest = max(models)
        if round is not None and round not in models:
            oldest = max(number for number in models if number - 1 not in models)
            raise ConfigError(f"the hub has no model of round {round} of that run; it has rounds {oldest} to {latest}")

        self._release(models[latest if round is None else round], by)

    def release_file(self, name: str, offer: ModelOffer, by: str) -> str:
        """Release an operator's model, and return the ID that it has in place of a run's.

        Raises:
            ConfigError: its files are not those that its document lists.
        """
        contents = [tensor.array.tobytes() for tensor in offer.blobs]
        blobs = [(sha256(content).hexdigest(), len(content)) for content in contents]
        if blobs != MODEL_DOCUMENTS.load().summarize(offer.model).blobs:
            raise ConfigError("the model's files are not those that its description lists; export it again")

        model_id = sha256(offer.model).hexdigest()[:_ID_LENGTH]
        self._release(self._keep(model_id, name, offer), by)
        return model_id

    def forget(self, run: str) -> None:
        """Delete the models of a run that is deleted, except its release."""
        self._models.delete([model for model in self._models.list_rounds(run) if not model.sequence])

    def is_held(self, run: str) -> bool:
        """Return whether a run's latest model is held back."""
        models = self._models.list_rounds(run)
        return bool(models and models[-1].held)

    def list_scored_models(self) -> ScoredModels:
        """Return the releases, newest first, and then each run's latest model if it is not released."""
        served = self._models.list_served()
        latest = [self._models.list_rounds(run)[-1] for run in self._models.list_runs()]
        unreleased = [model for model in latest if not model.sequence]

        entries = [
            ScoredModel(
                population=model.population,
                run=model.run,
                name=model.name,
                round=model.round,
                sequence=model.sequence,
                is_current=model in served,
                score=model.score,
                held=model.held,
            )
            for model in self._models.list_releases() + unreleased
        ]
        return ScoredModels(tuple(entries))

    def list_served(self, population: str) -> FleetModels:
        """Return what every device of a population can learn about its served models, newest first."""
        entries = [
            FleetModel(population, model.run, name="", round=model.round, sequence=model.sequence, is_current=True)
            for model in reversed(self._models.list_served())
            if model.population == population
        ]
        return FleetModels(tuple(entries))

    async def wait_for_next(self, after: int, seconds: float) -> SignedModel:
        """Return the first current release above a sequence number, after waiting at most ``seconds`` if there is none."""
        if not self._models.list_served(after):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._news.wait()

        for model in self._models.list_served(after):
            document = self._models.read_document(model)
            return SignedModel(MODEL_DOCUMENTS.load().sign(self._signatures, model.run, document))
        return SignedModel(b"")

    def read_blob(self, digest: str, part: int) -> FilePart:
        """Return a part of a released model's file.

        Raises:
            ConfigError: no release has it.
        """
        is_released = any(digest in model.blobs for model in self._models.list_releases())
        parts = self._models.read_parts(digest, part) if is_released else []
        if not parts:
            raise ConfigError("no release has this file; a newer one may have replaced it")
        return FilePart(digest, parts[0], last=len(parts) == 1)

    def _keep(self, run: str, name: str, offer: ModelOffer | RoundModel | FinalModel) -> StoredModel:
        """Store a model, and delete the run's oldest ones if it needs their room."""
        summary = MODEL_DOCUMENTS.load().summarize(offer.model)
        blobs = tuple(digest for digest, _ in summary.blobs)
        stored = self._models.list_rounds(run)

        # A resumed run may repeat a round with another model, which must not replace a released one.
        for model in stored:
            if model.round == summary.round and (model.sequence or model.blobs == blobs):
                return model

        earlier = [model for model in stored if model.round < summary.round]
        score = offer.score if isinstance(offer, RoundModel) else None
        if score is None and earlier:  # a skipped round leaves the model as it is
            score = earlier[-1].score

        for digest, tensor in zip(blobs, offer.blobs, strict=True):
            self._models.add_blob(digest, tensor.array.data.cast("B"), PART)
        model = StoredModel(
            run=run,
            round=summary.round,
            name=name,
            population=summary.population,
            interface=summary.interface,
            sequence=0,
            blobs=blobs,
            held="",
            score=score,
        )
        self._models.add(model, offer.model)

        _, parameter_bytes = summary.blobs[0]
        max_earlier = max(1, KEPT_ROUND_BYTES // (parameter_bytes + len(offer.model)) - 1)
        self._models.delete([old for old in earlier[:-max_earlier] if old.round > 0 and not old.sequence])
        return model

    def _record_score(self, run: str, score: DeviceScore) -> None:
        """Give a score to the model that the devices have received, and to each other one with the same parameters.

        The first round of a warm start thereby measures the served model on the devices' present data. If that round is
        skipped, the next one measures the initial model.
        """
        rounds = self._models.list_rounds(run)
        measured = next((model for model in rounds if model.round == score.round), None)
        if measured is None or score.value is None or check_devices(score) is not None:
            return

        for model in [rounds[0], measured, *self._models.list_releases()]:
            if model.population == measured.population and model.blobs[0] == measured.blobs[0]:
                self._models.update(model._replace(score=replace(score, round=model.round)))

    def _find_objection(self, model: StoredModel) -> Objection | None:
        """Return what speaks against releasing a run's final model."""
        if model.sequence:  # the operator or an interrupted attempt has already released it
            return None

        failure = check_devices(model.score)
        if failure is not None:
            return failure

        initial = self._models.list_rounds(model.run)[0]
        if initial.round == 0 and initial.blobs == model.blobs:
            return Objection("no round has changed it; check the app's examples and the learning rate")

        served = self._find_served(model)
        if served is None:
            return compare_with_initial(model.score, initial.score if initial.round == 0 else None)
        return compare_scores(model.score, served.score, served.round)

    def _find_served(self, model: StoredModel) -> StoredModel | None:
        """Return the newest release for the same examples. A model without names of features or classes fits any."""
        documents = MODEL_DOCUMENTS.load()
        examples = documents.summarize(self._models.read_document(model)).examples
        for served in reversed(self._models.list_served()):
            served_examples = documents.summarize(self._models.read_document(served)).examples
            fits = all(served_examples.get(key, value) == value for key, value in examples.items())
            if fits and served.population == model.population:
                return served
        return None

    def _release(self, model: StoredModel, by: str) -> None:
        """Give a model the next sequence number, and delete the oldest releases for the same apps."""
        # A hub that is restored from a backup has forgotten numbers that devices still hold, but its clock goes on.
        releases = self._models.list_releases()
        highest = releases[0].sequence if releases else 0
        sequence = self._last_sequence = max(highest + 1, self._last_sequence + 1, int(1000 * self._clock()))

        # A run counts as one release, so that its rounds cannot displace the earlier runs.
        replaced = []
        for release in releases:
            if release.run == model.run:
                self._models.update(release._replace(sequence=0))
            elif (release.population, release.interface) == (model.population, model.interface):
                replaced.append(release)

        document = MODEL_DOCUMENTS.load().set_sequence(self._models.read_document(model), sequence)
        self._audit.append(
            "model-released",
            by=by,
            run=model.run,
            population=model.population,
            sequence=sequence,
            sha256=model.blobs[0],
        )
        self._models.add(model._replace(sequence=sequence, held=""), document)

        for release in replaced[KEPT_RELEASES - 1 :]:
            self._models.delete(self._models.list_rounds(release.run))

        self._db.after_commit(self._news.set)
        self._news = asyncio.Event()
