"""Read a run folder, whether the run is complete, in progress or was killed.

:class:`IncrementalReader` reads the folder's small files into a :class:`SavedRun`, which reads model files on demand. A
folder was written either by a simulation (:attr:`SavedRun.virtual`), which has every party's results, or by fetching a
deployed run, in which case a personalized model is present only on its party's node.
"""

from __future__ import annotations

import contextlib
import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, final

import msgspec
from msgspec import structs

from hansa import plan as plans
from hansa.artifacts import formats, manifest_file, model_file, part_file, personal_models
from hansa.artifacts.gains import Gains, read_gains
from hansa.artifacts.manifest import Manifest
from hansa.artifacts.metric_series import describe_status
from hansa.artifacts.metrics_log import read_lines
from hansa.artifacts.model_artifact import ModelArtifact, get_party_learner, read_model, require_example_inputs
from hansa.artifacts.prediction import Prediction, read_schema
from hansa.artifacts.records import MAX_MEMBERS, RoundRecord
from hansa.artifacts.run_files import read_json_object, read_text
from hansa.artifacts.sklearn_hint import NotAnEstimator
from hansa.artifacts.strict_json import finite
from hansa.artifacts.unfinished_model import describe_mark, read_mark
from hansa.config.bundles.folder import read_bundle
from hansa.config.toml import Lines, tables_of
from hansa.core.encoded_tensors import decode_tensors
from hansa.core.learner import Learner, SupportsNativeModel, has_local_statistics
from hansa.core.model.scaling import remove_scaling
from hansa.core.params import Params
from hansa.core.protocol import Protocol
from hansa.core.services import Service
from hansa.data.signature.signature import UNKNOWN, Signature, parse_signature
from hansa.errors import ConfigError, PlanError, nearest
from hansa.learners.metric_traits import MetricTraits
from hansa.learners.metrics import Better, Metric
from hansa.migrations import run_folder, stored_plan
from hansa.migrations.protocol_messages import find_counted_name
from hansa.plan.exported_learner import EXPORTED, find_original_learner, restore_learner
from hansa.privacy.statement import Statement

_TAIL_BYTES: Final = 1 << 16
"""Bytes that :func:`read_tail` reads from the tail of ``metrics.jsonl``."""
_MAX_SUGGESTIONS: Final = 3
"""The maximum number of runs suggested in an error message."""


WRITE_PRETRAINED: Final[Service[Callable[[Path, Protocol | None, Learner, Params, bool, Sequence[str]], Path]]] = (
    Service("hansa.artifacts.pretrained_folder")
)
"""Writes a model for ``peft`` or ``transformers``. The last two arguments are ``merge`` and the names of the classes."""


class _SelectedModel(NamedTuple):
    """One of a run's models, with the fields of :class:`ModelArtifact` that depend on which one it is."""

    params: Params
    variant: str
    signature: Signature
    metadata: Mapping[str, str]


@final
@dataclass(frozen=True, repr=False)
class SavedRun(NotAnEstimator):
    """The contents of a run folder.

    Args:
        folder: the run folder.
        plan: the plan's resolved TOML; empty if the file is missing.
            A learner that was exported for devices is replaced by its original.
        status: the content of ``status.json``; empty if the file is missing.
        records: one record per round, in order. Non-finite metrics are read as NaN.
        traffic: message and byte counts by message type.
        environment: package versions and machine details.
        unread: the number of malformed lines in ``metrics.jsonl``.
        models: the model files and their sizes in bytes; 0 if unknown.
        trust_code: whether the plan may import the folder's code bundle.
    """

    folder: Path
    plan: str
    status: Mapping[str, Any]
    records: Sequence[RoundRecord]
    traffic: Mapping[str, Mapping[str, int]]
    environment: Mapping[str, Any]
    unread: int
    models: Mapping[str, int] = field(default_factory=dict)
    trust_code: bool = field(default=False, kw_only=True)

    def __repr__(self) -> str:
        status = describe_status(self.status.get("status", "unknown"), self.records)
        return f"<SavedRun {self.folder}: {status}>"

    @property
    def metrics(self) -> dict[str, float]:
        """The last known value of every metric.

        ``epsilon`` covers this run alone. The total that includes earlier runs is in ``statement.model_guarantees``.
        """
        return {name: value for record in self.records for name, value in record.metrics.items()}

    @property
    def manifest(self) -> Manifest:
        """Everything that determined the run. If the folder stores none, it is what the other files reveal.

        Raises:
            ConfigError: ``manifest.json`` or the plan is damaged.
        """
        stored = manifest_file.read(self.folder) if self.virtual else None
        if stored is not None:
            return stored

        try:
            return manifest_file.reconstruct(self.plan, self.status, is_simulated=self.virtual)
        except ConfigError as error:
            raise ConfigError(f"{self.folder / 'plan.toml'} is not TOML: {error}; the run folder is damaged") from None

    @property
    def params(self) -> Params:
        """The final model's parameters.

        Raises:
            ConfigError: the folder holds no model.
        """
        path = self.folder / model_file.FILE

        # A vertical run has no single model file, but one part per party.
        parts = [] if path.is_file() else list(self.folder.glob(part_file.PATTERN))
        if parts and tables_of(self.plan).get("protocol", {}).get("name") == "transfer_learning":
            raise ConfigError(
                f"{self.folder} has no joint model: transfer learning gives only the host one, personal-HOST.safetensors,"
                " which predicts and exports but has no model card. Without that file, as on weights of evidence,"
                " the run has only the scores in result-HOST.csv"
            )
        if parts and not self.virtual:
            raise ConfigError(
                f"{self.folder} holds this site's part of a model, which cannot predict alone; bind the new rows on the "
                f"guest's node, and have the submitter run: hansa predict {self.table('settings').get('run')} --data NAME"
            )
        if parts:
            raise ConfigError(
                f"{self.folder} holds a model split into {len(parts)} parts, one per site; to predict with them, run "
                f"hansa predict {self.folder} TABLE, or "
                f'joint_prediction with [inputs] model = "run:{self.folder.resolve().name}"'
            )

        return self._read_params(path, None)

    @property
    def features(self) -> dict[str, Any]:
        """The content of ``features.json``; in a folder without one, what the other files reveal of it.

        Raises:
            ConfigError: the file is damaged, or the data from which it would be recovered have changed.
        """
        schema = read_schema(self.folder)
        model = self.folder / model_file.FILE
        if schema or not model.is_file():
            return schema
        recovered = run_folder.recover_features(self)
        if recovered is not None:
            return recovered
        return {} if self.virtual else self._read_fetched_signature().to_dict()

    def _read_fetched_signature(self) -> Signature:
        """Return what the hub knows of the signature. If it has recorded nothing, the plan may still show scales."""
        recorded = self.status.get("signature")
        if recorded is not None:
            try:
                return parse_signature(recorded)
            except (msgspec.ValidationError, TypeError) as error:
                raise ConfigError(f"{self.folder / 'status.json'} is damaged: {error}") from None

        # A codebook entry with anything besides categories scales its column.
        codebook_entries = tables_of(self.plan).get("codebook", {}).values()
        has_scales = any(entry.keys() - {"categories"} for entry in codebook_entries)
        withheld = "the hub does not know the order of its columns" if has_scales else ""
        return structs.replace(UNKNOWN, withheld=withheld)

    @property
    def signature(self) -> Signature:
        """The model's columns, classes and preprocessor; see :attr:`features`."""
        return parse_signature(self.features)

    @property
    def learner(self) -> Learner:
        """The plan's learner. Modules that the plan names are also looked up in the working directory.

        Raises:
            ConfigError: the plan cannot be read, or its model cannot be serialized, such as a lambda.
        """
        return self.parse_plan().learner

    def parse_plan(self) -> plans.Plan:
        """Return the run's plan; its modules and data are looked for in the working directory.

        Raises:
            ConfigError: the plan is missing or cannot be read.
        """
        if not self.plan:
            raise ConfigError(f"{self.folder} has no plan.toml; the run folder is damaged")

        try:
            plan = plans.parse(self.plan, {}, str(self.folder / "plan.toml"), Path())[0]
        except PlanError:
            # The table of an unregistered protocol has no name. Any other mistake is reported as it is.
            line_numbers = Lines.of(self.plan, "").numbers
            if "protocol" not in line_numbers or "protocol.name" in line_numbers:
                raise
            raise ConfigError(
                f"the protocol of {self.folder} is an unregistered class: declare it as an entry point, or pass the learner in"
                f" Python: hansa.read_run({str(self.folder)!r}).predict(TABLE, learner=...)"
            ) from None

        if not (plan.code and self.trust_code):
            return plan
        return replace(plan, bundle=read_bundle(self.folder, str(plan.code)))

    def require_whole(self) -> None:
        """Check that the saved model is self-contained, with no personalized layers or statistics kept by the parties.

        Raises:
            ConfigError: it is not, the folder holds no model, or the plan cannot be read.
        """
        params = self.params
        plan = self.parse_plan()
        protocol = plan.protocol
        learner = plan.learner
        personal_layers = protocol.list_personal_layers(learner, params.layout)
        if personal_layers or has_local_statistics(learner, params):
            description = ", ".join(sorted(personal_layers)) or "the running statistics"
            raise ConfigError(
                f"the model of {self.folder} cannot predict by itself: {description} stay with the sites; choose a site's"
                " personalized model with --party, or party= in Python; of a fetched run, only its node has it"
            )

    def artifact(self, learner: Learner | None = None, *, party: str = "", best: bool = False) -> ModelArtifact:
        """Return a model of the run with its signature and preprocessor, as prediction and export read it.

        Args:
            learner: overrides the plan's learner, for models that a plan file cannot name.
            party: use this party's personalized model, if the run has such, and its standardization. It is not needed if
                that is the folder's only model.
            best: use the global model of the best round instead of the last.

        Raises:
            ConfigError: the folder does not hold that model, or the model does not predict by itself.
        """
        plan = self._parse_plan_with(learner)
        signature = self.signature
        require_example_inputs(plan)
        resolved_learner = learner or self.learner
        party = party or personal_models.find_only_owner(self.folder)

        # A protocol without a learner, such as transfer learning, may give a party a file that describes itself.
        party_file = personal_models.find_file(self.folder, party) if party and not best else None
        if party_file is not None and plan is not None and "learner" not in plan.protocol.uses:
            return read_model(party_file, learner)

        is_personalized = plan is not None and personal_models.has_any(self.folder, plan)
        if is_personalized and not party and not self.models:
            raise ConfigError(
                f"{self.folder} has no global model, but one for each site; choose one with --party, or party= in Python"
            )

        personal = None
        if party and plan is not None and is_personalized:
            personal = self._find_personal_params(plan, signature, party, best)

        if personal is None:
            model = self._read_global_model(learner, signature, best)
        else:
            model = self._describe_personal_model(personal, signature, party)

        unfinished_mark = read_mark(self.folder / model_file.FILE)
        metadata = {**model.metadata, **unfinished_mark}
        if learner is None:
            metadata |= model_file.serialize_learner(tables_of(self.plan), "" if personal is None else party)
        if learner is None and plan is not None and personal is not None:
            resolved_learner = get_party_learner(plan, party)

        choice = self._explain_choice(plan, party, best, omits_personal=is_personalized and personal is None)
        notice = "; ".join(text for text in (describe_mark(unfinished_mark), choice) if text)

        # In a personalized run without per-party standardization, the party only selected the model.
        scaled_by = party
        if is_personalized and "parties" not in model.signature.recipe:
            scaled_by = ""

        return ModelArtifact(
            learner=resolved_learner,
            params=model.params,
            signature=model.signature,
            source=self.folder,
            party=scaled_by,
            variant=model.variant,
            notice=notice,
            metadata=metadata,
            plan_digest=str(self.status.get("digest") or ""),
        )

    def _find_personal_params(self, plan: plans.Plan, signature: Signature, party: str, best: bool) -> Params | None:
        """Return a party's model in a personalized run, or None if it has none and gets the global model.

        Raises:
            ConfigError: ``best`` is set, the party is unknown, or its model is on another machine.
        """
        if best:
            raise ConfigError(f"{self.folder} keeps the personalized models of the last round only; omit --best")

        params = personal_models.load(self.folder, plan, party)

        # The preprocessor's recipe lists the parties if each was standardized by its own statistics.
        if params is None and party not in signature.recipe.get("parties", ()):
            self._require_member(party)
        return params

    def _read_global_model(self, learner: Learner | None, signature: Signature, best: bool) -> _SelectedModel:
        """Read the global model of the last or the best round."""
        if learner is None:
            self.require_whole()

        path = self._find_best_file() if best else self.folder / model_file.FILE
        params = self._read_params(path, learner) if path.is_file() else self.params
        metadata = model_file.select_facts(model_file.read_metadata(path))
        return _SelectedModel(params, "best" if best else "global", signature, metadata)

    def _describe_personal_model(self, params: Params, signature: Signature, party: str) -> _SelectedModel:
        """Return a party's personalized model with its signature and metadata."""
        is_deployed = not self.virtual
        if is_deployed:  # a node's file also has the party's own statistics
            party_file = personal_models.find_file(self.folder, party) or self.folder / model_file.FILE
            signature = model_file.read_signature(party_file) or signature

        # The lineage is left out: it carries the run's DP guarantee, which does not cover a personalized model.
        return _SelectedModel(params, "personal", signature, {model_file.PARTY: party})

    def _parse_plan_with(self, learner: Learner | None) -> plans.Plan | None:
        """Return the plan, with its learner replaced by ``learner`` if one is given.

        A caller that supplies the learner can do without the plan, and gets None if it cannot be read.
        """
        if learner is None:
            return self.parse_plan()

        with contextlib.suppress(ConfigError):
            # The plan's own learner may name a lambda, which cannot be parsed, so any valid one stands in for it.
            tables = {**tables_of(self.plan), "learner": {"name": "mlp"}}
            plan = plans.parse(plans.to_toml(tables), {}, "plan.toml", Path())[0]
            return replace(plan, learner=learner)

        return None

    def _require_member(self, party: str) -> None:
        """Explain a missing personalized model if the party is unknown, or its model is on another machine."""
        members = self.table("members")
        is_list_complete = len(members) < MAX_MEMBERS
        if is_list_complete and party not in members:
            raise ConfigError(f"{self.folder} has no site {party!r}; {nearest(party, members)}")
        if not self.virtual:
            raise ConfigError(f"{self.folder} lacks the personalized model of {party!r}; fetch the run on its node")

    def _explain_choice(self, plan: plans.Plan | None, party: str, best: bool, omits_personal: bool) -> str:
        """Return the :attr:`ModelArtifact.notice` for the chosen model.

        ``omits_personal`` says that the run has personalized models, but the chosen model is none of them.
        """
        if plan is not None and best and plan.dp_unit:
            return "the best round was selected by metrics without noise, which the DP guarantee does not cover"
        if plan is None or not omits_personal:
            return ""

        roles = plan.protocol.roles(plan.learner, plan.aggregation).values()
        is_decentralized = any(role.peers for role in roles)
        if not is_decentralized:
            model = "the global model"
        elif self.virtual:
            model = "the first peer's model"
        else:
            model = "this node's own model"

        if party:
            return f"this is {model}: the folder has no personalized model of {party!r}"
        return f"this is {model}; choose a site's personalized model with --party"

    def _find_best_file(self) -> Path:
        """Return the file of the best round's model, which is the final model's if no earlier round was better."""
        if (self.folder / model_file.BEST).is_file():
            return self.folder / model_file.BEST

        best_round = self.metrics.get("best_round")
        if best_round is None:
            raise ConfigError(f"{self.folder} has no best model, because the run evaluated none")
        if best_round != self.records[-1].round:
            raise ConfigError(
                f"{self.folder} lacks the model of its best round, {best_round:.0f}; it is kept only with evaluation.keep_best"
            )

        return self.folder / model_file.FILE

    def _read_params(self, path: Path, learner: Learner | None) -> Params:
        """Read a model file, with its tensors in the order that ``learner``, or else the plan's, expects."""
        return run_folder.restore_order(self, path, model_file.read(path), learner)

    def personal(self, party: str, learner: Learner | None = None) -> Params:
        """Return a party's personalized model, as :meth:`hansa.simulation.run.Run.personal` does.

        Raises:
            ConfigError: the folder has no personalized model of this party.
        """
        plan = self._parse_plan_with(learner)
        params = None if plan is None else personal_models.load(self.folder, plan, party)
        if params is None:
            self._require_member(party)
            raise ConfigError(f"{self.folder} has no personalized model of {party!r}")
        return params

    def model(self, learner: Learner | None = None, *, party: str = "", best: bool = False) -> Any:
        """Return the final model as a native object (PyTorch module, scikit-learn estimator), or else as arrays by name.

        It takes preprocessed features, which ``artifact().transform(table)`` computes.

        Args:
            learner, party, best: as for :meth:`artifact`.

        Raises:
            ConfigError: the folder holds no model, or the learner cannot restore it.
        """
        if party or best or personal_models.find_only_owner(self.folder):
            return self.artifact(learner, party=party, best=best).model()

        params = self.params
        resolved = learner or self.learner
        if isinstance(resolved, SupportsNativeModel):
            return resolved.to_native(params)
        return decode_tensors(remove_scaling(resolved, params))

    def save_pretrained(
        self,
        folder: str | Path,
        *,
        merge: bool = False,
        learner: Learner | None = None,
        party: str = "",
        best: bool = False,
    ) -> Path:
        """Write the final model as a folder that ``peft`` (adapters) or ``transformers`` (a whole model) loads.

        Args:
            folder: the destination.
            merge: merge the adapters into their base, and write the whole model.
            learner, party, best: as for :meth:`artifact`.

        Raises:
            ConfigError: the run has no self-contained model, or one of neither library.
        """
        protocol = None
        if learner is None and not party:
            protocol = self.parse_plan().protocol

        if party or best:
            params = self.artifact(learner, party=party, best=best).params
        else:
            params = self.params

        classes = [str(name) for name in self.features.get("classes") or ()]
        write_pretrained = WRITE_PRETRAINED.load()
        return write_pretrained(Path(folder), protocol, learner or self.learner, params, merge, classes)

    def predict(
        self,
        table: Any,
        learner: Learner | None = None,
        party: str = "",
        *,
        best: bool = False,
        strict: bool = False,
        threshold: float | None = None,
    ) -> list[Prediction]:
        """Predict a class name or regression values for each row of a table with the final model.

        Each call reads the model from the folder, so for many calls, keep the result of :meth:`artifact`.

        Args:
            table, strict, threshold: as for :meth:`hansa.artifacts.model_artifact.ModelArtifact.predict`.
            learner, party, best: as for :meth:`artifact`.

        Raises:
            ConfigError: the folder holds no self-contained model, or the table does not match it.
        """
        return self._select_and_warn(learner, party, best).predict(table, strict=strict, threshold=threshold)

    def predict_proba(
        self, table: Any, learner: Learner | None = None, party: str = "", *, best: bool = False, strict: bool = False
    ) -> Mapping[str, list[float | None]]:
        """Predict per-row class probabilities, keyed by class name; None for rows that the model cannot read.

        Args:
            table, learner, party, best, strict: as for :meth:`predict`.

        Raises:
            ConfigError: as for :meth:`predict`, or the model does not output probabilities.
        """
        return self._select_and_warn(learner, party, best).predict_proba(table, strict=strict)

    def _select_and_warn(self, learner: Learner | None, party: str, best: bool) -> ModelArtifact:
        """Return the model to predict with, and issue its notice as a warning to the caller of the public method."""
        artifact = self.artifact(learner, party=party, best=best)
        if artifact.notice:
            warnings.warn(artifact.notice.replace("--party", "party="), stacklevel=3)
        return artifact

    @property
    def name(self) -> str:
        """The plan's name, or the folder's."""
        return str(self.status.get("name") or self.folder.resolve().name)

    def table(self, key: str) -> dict[str, Any]:
        """Return an object-valued field of ``status.json``; empty if it is missing or has another type."""
        value = self.status.get(key)
        return dict(value) if isinstance(value, Mapping) else {}

    @property
    def directions(self) -> dict[str, Better]:
        """The directions that the learner's own metrics declare, by name. Only a simulation records them."""
        return {name: better for name, better in self.table("directions").items() if better in ("larger", "smaller")}

    @property
    def declared_metrics(self) -> dict[str, MetricTraits]:
        """All that the learner's own metrics declare, by name. Only a simulation records it."""
        declared = {name: MetricTraits(better=better) for name, better in self.directions.items()}
        try:
            return declared | msgspec.convert(self.table("metric_traits"), dict[str, MetricTraits])
        except msgspec.ValidationError, UnicodeEncodeError:  # a damaged entry must not make the run unreadable
            return declared

    @property
    def gains(self) -> Gains | None:
        """The scores of the local and the federated models on each party's own test rows; None if the run has none."""
        return read_gains(self.table("gains"), self.records, self.declared_metrics)

    @property
    def virtual(self) -> bool:
        """Whether the run used a simulated clock. If the status does not say, a run ID marks a networked run."""
        return bool(self.status.get("virtual", "run" not in self.table("settings")))

    @property
    def secure_sum_emulation(self) -> str | None:
        """How a simulation emulated its secure sums without cryptography, ``"direct"`` or ``"phases"``; None if it did not."""
        emulation = self.table("settings").get("secure_sum_emulation")
        return emulation if emulation in ("direct", "phases") else None

    @property
    def statement(self) -> Statement | None:
        """The plan's privacy statement, or None if the folder has none."""
        try:
            return run_folder.read_statement(self)
        except msgspec.ValidationError, UnicodeEncodeError:  # the latter for a lone surrogate
            return None

    def get_traffic(self, message: str) -> Mapping[str, int]:
        """Return the message and byte counts of a message type; empty if none was counted."""
        return self.traffic.get(find_counted_name(message, self.traffic), {})

    def number(self, key: str) -> float | None:
        """Return a numeric field of ``status.json``; None if it is missing or not a finite number."""
        return finite(self.status.get(key))


def read_run(folder: str | Path, *, trust_code: bool = False) -> SavedRun:
    """Read a run folder.

    Missing files and a truncated last line, as left by a killed run, are tolerated. A model that a code bundle defines needs
    ``trust_code``, which lets it import the bundle in the folder.

    Raises:
        ConfigError: it is not a run folder, or a file has invalid UTF-8, invalid JSON or a newer format.
    """
    return replace(IncrementalReader(Path(folder)).read(), trust_code=trust_code)


def read_tail(folder: Path) -> SavedRun:
    """Read a run folder with only its last rounds, in time independent of the run's length.

    Raises:
        ConfigError: as :func:`read_run`.
    """
    return IncrementalReader(folder, _TAIL_BYTES).read()


@final
class IncrementalReader:
    """An incremental reader for the folder of a run in progress, which parses each round record only once.

    Args:
        folder: the run folder.
        tail_bytes: start with only this many trailing bytes of the log, but at least one whole record; None reads it all.

    Attributes:
        passes: how often reading started from scratch. Resuming or replacing a run rewrites its log.
    """

    def __init__(self, folder: Path, tail_bytes: int | None = None) -> None:
        self._folder = folder
        self._tail_bytes = tail_bytes
        self.passes = 0

        # What has been read of metrics.jsonl: the offset after the last complete line, that line, and the results.
        self._offset = 0
        self._last_line = b""
        self._records: list[RoundRecord] = []
        self._malformed = 0

    def read(self) -> SavedRun:
        """Return what the folder holds now.

        Raises:
            ConfigError: as :func:`read_run`.
        """
        folder = self._folder
        if not folder.is_dir():
            raise ConfigError(f"{folder} is not a run folder: it does not exist{_suggest_runs(folder.parent)}")

        if not _holds_run(folder):
            reason = "it has neither status.json nor metrics.jsonl"
            raise ConfigError(f"{folder} is not a run folder: {reason}{_suggest_runs(folder)}")

        status = formats.RUN.unmark(read_json_object(folder / "status.json"), folder / "status.json")

        # A last line without a newline may still grow, so it is parsed for this result only, and read again next time.
        partial_line = self._consume_new_lines()
        trailing, malformed = read_lines([partial_line])

        traffic = _read_traffic(folder)
        plan = _read_plan(folder)
        environment_file = folder / "environment.json"
        environment = formats.ENVIRONMENT.unmark(read_json_object(environment_file), environment_file)
        model_files = [folder / model_file.FILE, folder / model_file.BEST]

        return SavedRun(
            folder=folder,
            plan=plan,
            status=stored_plan.upgrade_status(status),
            records=[*self._records, *trailing],
            traffic=traffic,
            environment=environment,
            unread=self._malformed + malformed,
            models={file.name: file.stat().st_size for file in model_files if file.is_file()},
        )

    def _consume_new_lines(self) -> bytes:
        """Add the records of the lines appended since the last call, and return any trailing partial line."""
        path = self._folder / "metrics.jsonl"
        try:
            with path.open("rb") as file:
                self._seek_to_unread(file)
                content = file.read()
            return self._consume(content)
        except FileNotFoundError:
            if self._offset:
                self._reset()
            return b""
        except OSError as error:
            raise ConfigError(f"{path} cannot be read: {error.strerror or error}") from None
        except UnicodeDecodeError:
            raise ConfigError(f"{path} is not valid UTF-8; the run folder is damaged") from None

    def _seek_to_unread(self, file: BinaryIO) -> None:
        """Move to the first unread line of the log, and start from scratch if the log is new or was rewritten."""
        # If the last line that was read is no longer in its place, another run has rewritten the log.
        file.seek(self._offset - len(self._last_line))
        is_continued = self.passes > 0 and file.read(len(self._last_line)) == self._last_line
        if not is_continued:
            self._reset()
            if self._tail_bytes is not None:
                self._offset = _find_tail_offset(file, self._tail_bytes)

        file.seek(self._offset)

    def _consume(self, content: bytes) -> bytes:
        """Add the records of the complete lines in ``content``, advance past them, and return the rest."""
        *lines, rest = content.split(b"\n")
        complete_bytes = len(content) - len(rest)
        if not content.isascii():
            content[:complete_bytes].decode()  # only to detect invalid UTF-8

        records, malformed = read_lines(lines)
        self._offset += complete_bytes
        if lines:
            self._last_line = lines[-1] + b"\n"
        self._records += records
        self._malformed += malformed

        return rest

    def _reset(self) -> None:
        self.passes += 1
        self._offset = 0
        self._last_line = b""
        self._records = []
        self._malformed = 0


def _read_plan(folder: Path) -> str:
    """Return the text for :attr:`SavedRun.plan`."""
    text = stored_plan.upgrade_text(read_text(folder / "plan.toml"))
    tables = tables_of(text) if EXPORTED in text else {}
    if find_original_learner(tables) is None:
        return text
    return plans.to_toml(restore_learner(tables))


def _read_traffic(folder: Path) -> dict[str, dict[str, int]]:
    """Return the message and byte counts of ``messages.json`` by message type; a malformed count is 0."""
    traffic = {}
    for kind, counts in read_json_object(folder / "messages.json").items():
        if isinstance(counts, Mapping):
            traffic[kind] = {unit: int(finite(counts.get(unit)) or 0) for unit in ("messages", "bytes")}
    return traffic


def _find_tail_offset(file: BinaryIO, window: int) -> int:
    """Return the offset of the first whole line in the last ``window`` bytes, widening the window until it holds one."""
    size = file.seek(0, os.SEEK_END)
    while window < size:
        file.seek(size - window)
        file.readline()
        offset = file.tell()
        if b"\n" in file.read():
            return offset
        window *= 2

    return 0


def list_run_folders(paths: Sequence[Path]) -> list[Path]:
    """Return the run folders that some paths stand for, which may be a grid's folder or all its entries.

    A folder of runs stands for these runs, and a file beside runs for none. Any other path is returned as it is, so that
    reading it reports the mistake.
    """
    folders: list[Path] = []
    for path in paths:
        is_file_beside_runs = path.is_file() and _list_runs_in(path.parent)
        if not is_file_beside_runs:
            folders += _list_runs_in(path) or [path]
    return folders


def _list_runs_in(folder: Path) -> list[Path]:
    """Return the runs directly below a folder that is not a run itself."""
    try:
        return [] if _holds_run(folder) else sorted(filter(_holds_run, folder.iterdir()))
    except OSError:
        return []


def _holds_run(folder: Path) -> bool:
    return any((folder / name).is_file() for name in ("status.json", "metrics.jsonl"))


def _suggest_runs(folder: Path) -> str:
    """Return an error-message suffix that lists the most recent runs in ``folder``, if there are any."""
    try:
        mtimes = {run_dir: run_dir.stat().st_mtime for run_dir in folder.iterdir() if _holds_run(run_dir)}
    except OSError:  # missing folder or permission denied
        return ""

    newest = sorted(mtimes, key=lambda run_dir: mtimes[run_dir], reverse=True)[:_MAX_SUGGESTIONS]
    return f"; recent runs there: {', '.join(map(str, newest))}" if newest else ""


def serialize_declarations(metrics: Mapping[str, Metric]) -> dict[str, Any]:
    """Return the entries of a run's status from which :attr:`SavedRun.declared_metrics` is read."""
    entries: dict[str, Any] = {}
    for name, metric in metrics.items():
        traits = metric.traits
        if traits.better is not None:
            entries.setdefault("directions", {})[name] = traits.better
        if traits != MetricTraits(better=traits.better):
            entries.setdefault("metric_traits", {})[name] = msgspec.to_builtins(traits)
    return entries
