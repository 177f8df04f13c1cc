"""The plan: the run configuration that all parties agree on, identified by its digest.

A plan is data, not code. A TOML file and the equivalent Python value have the same digest::

    name = "digits"
    seed = 7

    [protocol]
    name = "fedavg"
    rounds = 50
    cohort = 10

    [learner]
    name = "softmax"
    optimizer = { name = "sgd", learning_rate = 0.05 }

    [[aggregation]]
    name = "clip"
    clip_norm = 10.0

    [[aggregation]]
    name = "mean"

    [data]
    source = "sklearn:digits"
    parties = 100
    partition = { name = "dirichlet", alpha = 0.3 }
"""

from __future__ import annotations

import importlib
import inspect
import re
import warnings
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, final

from hansa._compat import digests
from hansa.config import registry, schema
from hansa.config.aliases import accepts_former_spellings
from hansa.config.bundles.folder import collect_bundle
from hansa.config.bundles.format import DIGEST, Bundle, Code
from hansa.config.maturity import describe_unpublished, list_constructions, select_published
from hansa.config.plan_files import open_modules, replace_files_by_digest
from hansa.config.settings import coerce_fields, shown
from hansa.config.source_strings import has_password
from hansa.config.toml import Lines, read_toml_text, tables_of
from hansa.config.toml import inline as inline  # noqa: PLC0414 - part of this module's interface
from hansa.config.toml import to_toml as to_toml  # noqa: PLC0414
from hansa.core.examples import Examples
from hansa.core.initial_model import SCHEME, files_of
from hansa.core.learner import Learner, LocalWork, Metrics, TreeLearner, uses_dp_sgd
from hansa.core.model.roles import TensorSpec, has_local_tensors, list_tensors
from hansa.core.params import Params
from hansa.core.pipeline import Pipeline, stages
from hansa.core.pipeline_typing import compose
from hansa.core.privacy.construction import Construction
from hansa.core.privacy.events import Mechanism
from hansa.core.protocol import Aggregation, Protocol
from hansa.core.rng import Key
from hansa.core.update import Update
from hansa.errors import ConfigError, PlanError, nearest


@final
@dataclass(frozen=True)
class DataSpec:
    """The dataset of a simulation, and its partition among the parties.

    Args:
        source: ``"scheme:rest"``; ``hansa list sources`` lists the schemes. Empty if ``roles`` is set.
        partition: a registered partitioner, which assigns the rows to parties.
        parties: the number of parties; None for a natural partition.
        test: the fraction of each party's rows held out for testing.
        seed: the seed of the partition.
        options: additional settings of the source.
        roles: if several roles own data, each role's source: one string, or one per party of the role.
        folder: the plan file's folder, which is searched for relative paths before the working directory.
        sites: in place of a partition, each party's own options for the source, by name. The option ``path`` is the
            location of a source that is written without one, such as ``"folder:"``.
    """

    source: str = ""
    partition: Any = None
    parties: int | None = None
    test: float = 0.2
    seed: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)
    roles: Mapping[str, str | Mapping[str, str]] = field(default_factory=dict)
    folder: Path | None = field(default=None, compare=False, metadata={schema.ASIDE: True})
    sites: Mapping[str, Mapping[str, Any]] = field(default_factory=dict, kw_only=True)

    def __post_init__(self) -> None:
        if has_password([self.source, self.roles, self.sites]):
            raise ConfigError(
                "a plan is stored and shared, so it cannot hold a password; use sql:env:NAME or sql:file:PATH"
            )

    @property
    def population(self) -> int | None:
        """The number of parties, if the table states it."""
        return len(self.sites) or self.parties


BESIDE: Final = frozenset({"simulation", "deployment", "search"})
"""Tables that may appear in a plan file but are not part of the plan."""
ATTACK: Final = "attack"
"""The name of the tables that configure Byzantine parties. Only a simulation accepts them."""


@final
@dataclass(frozen=True)
class NoLearner:
    """The placeholder learner for protocols that train nothing, such as private set intersection."""

    def init(self, rng: Key, example: Examples) -> Params:
        """Raise ``ConfigError``."""
        raise ConfigError(_NO_LEARNER)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Raise ``ConfigError``."""
        raise ConfigError(_NO_LEARNER)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Raise ``ConfigError``."""
        raise ConfigError(_NO_LEARNER)


_INPUT_PATTERN: Final = re.compile(rf"run:(?!{SCHEME})[^\s/]+|{SCHEME}[0-9a-f]{{64}}")
_LEARNERS: Final = {
    "flax": "Jax(model=...)",
    "keras": "Keras(model=...)",
    "lightning": "Lightning(model=...)",
    "sklearn": "Sklearn(...)",
    "torch": "Torch(model=...)",
}
"""The learner that wraps each library's models, for error hints."""
_BUNDLE_LIMITS: Final = " (a model from a code bundle supports only plain local training, and no DP-SGD)"
_NO_LEARNER: Final = "this plan has no learner, because its protocol uses none"


def _plain_mean() -> Aggregation[Any, Any]:
    aggregation: Aggregation[Any, Any] = registry.find("stages", "mean")()
    return aggregation


class Budget(ABC):
    """A budget for a whole run. The ``[privacy]`` table is a :class:`hansa.privacy.Privacy`."""

    @abstractmethod
    def kept_by(self, plan: Plan) -> Mapping[str, Any]:
        """Return the plan fields that must change to meet the budget, with their new values.

        *Guarantees*: idempotence. A plan that already has these values is unchanged.

        Raises:
            ConfigError: the plan cannot meet the budget.
        """


@final
@accepts_former_spellings
@dataclass(frozen=True)
class Plan:
    """The configuration of a run, which all its parties agree on.

    Args:
        protocol: the federated protocol.
        learner: the learner that trains at each party; omit it if the protocol uses none.
        aggregation: the pipeline that combines the updates; by default the plain mean.
        inputs: earlier runs whose final states the parties start from, such as ``{"model": "run:first"}``, or the
            digest of a model file, ``"sha256:..."``. A local TOML plan may write the latter as ``"file:PATH"``.
        codebook: the agreed categories, fill values and scales of the parties' table columns; see
            :class:`hansa.data.Code`.
        seed: the seed of all public randomness.
        name: a human-readable name.
        data: the dataset for a simulation, if the plan specifies one.
        privacy: the run's differential privacy budget. The protocol and the aggregation are adapted to meet it.
        files: the local paths of the model files, by input name. They are not part of the agreed configuration.
        published_constructions_only: change default settings to select published constructions, and reject the plan if it can still
            use one of Hansa's own.
        code: a folder with the learner's source files, which are sent with the plan as a bundle. It is read at once,
            and replaced by the bundle's digest, ``"sha256:..."``.
        bundle: the files behind ``code``; None in a plan that was received from someone else.

    Raises:
        PlanError: the parts are incompatible; the error lists every reason.
    """

    protocol: Protocol
    learner: Learner = field(default_factory=NoLearner)
    aggregation: Aggregation[Update, Any] = field(default_factory=_plain_mean)
    seed: int = 0
    name: str = ""
    data: DataSpec | None = None
    inputs: Mapping[str, str] = field(default_factory=dict)
    codebook: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    privacy: Budget | None = None
    files: Mapping[str, Path] = field(default_factory=dict, compare=False)
    published_constructions_only: bool = field(default=False, kw_only=True)
    code: str | Path = field(default="", kw_only=True)
    bundle: Bundle | None = field(default=None, kw_only=True, compare=False, repr=False)

    def __post_init__(self) -> None:
        coerce_fields(self, "name", "seed", "data", "published_constructions_only")
        errors = [
            f"{setting} must be a {kind.__name__} such as {example}, not {shown(part)}{_suggest_fix(part)}"
            for setting, part, kind, example in (
                ("protocol", self.protocol, Protocol, "FedAvg(...)"),
                ("learner", self.learner, Learner, "Softmax(...)"),
                ("privacy", self.privacy, Budget, "Privacy(epsilon=3)"),
            )
            if (setting, part) != ("privacy", None) and (isinstance(part, type) or not isinstance(part, kind))
        ]
        if not isinstance(self.aggregation, Aggregation):
            is_list = isinstance(self.aggregation, Sequence) and not isinstance(self.aggregation, str)
            hint = _suggest_fix(self.aggregation) or ("; join its stages with |" if is_list else "; add '| mean()'")
            errors.append(f"aggregation must end in an aggregator: no stage combines the parties' updates{hint}")

        if not errors:
            errors = _check_parts(self) or self._attach_code()

        errors += _check_input_names(self.inputs)
        if errors:
            raise PlanError(errors)

        try:
            if self.published_constructions_only:  # before the budget, which depends on the accounting
                self._select_published()

            for name, value in ({} if self.privacy is None else self.privacy.kept_by(self)).items():
                object.__setattr__(self, name, value)

            if self.published_constructions_only:  # the budget may have added stages
                self._select_published()

            parts = stages(self.aggregation)
            compose(parts, [schema.display_name(type(part)) for part in parts])
            roles = self.protocol.roles(self.learner, self.aggregation).values()
            if files_of(self.inputs) and not any(role.starts and role.result is Params for role in roles):
                errors.append("[inputs] names a model file, but no party in this protocol starts from a model")

            self.protocol.check_inputs(self.inputs)
            self.aggregation.check(terms := self.protocol.terms())
        except ConfigError as error:
            note = _BUNDLE_LIMITS if self.code and hasattr(self.learner, "table") else ""
            if isinstance(error, PlanError) and not note:
                raise
            mistakes = error.mistakes if isinstance(error, PlanError) else [str(error)]
            raise PlanError([f"{mistake}{note}" for mistake in mistakes]) from error

        if isinstance(self.aggregation, Pipeline):
            object.__setattr__(self, "aggregation", replace(self.aggregation, terms=terms))

        if errors:
            raise PlanError(errors)

    def _attach_code(self) -> list[str]:
        """Resolve ``code`` to its digest, and bind the learner to the bundle. Return the errors."""
        learner: Any = self.learner
        digest = self.code
        bundle = self.bundle
        try:
            if not isinstance(digest, str) or (digest and not DIGEST.fullmatch(digest)):
                bundle = collect_bundle(digest)
                digest = bundle.digest

            code = Code(digest, bundle if bundle and bundle.digest == digest else None) if digest else None
            if code and ("learner" not in self.protocol.uses or "layers" in self.inputs):
                return ["code needs a protocol that trains a [learner], and no [inputs] layers"]

            if code and not hasattr(learner, "with_code"):
                learner = _wrap_learner(learner, code)

            learner = learner.with_code(code) if hasattr(learner, "with_code") else learner
        except ConfigError as error:
            return [str(error)]

        for name, value in (("code", digest), ("bundle", code and code.bundle), ("learner", learner)):
            object.__setattr__(self, name, value)

        return []

    def _select_published(self) -> None:
        parts = [select_published(part) for part in stages(self.aggregation)]
        object.__setattr__(self, "protocol", select_published(self.protocol))
        object.__setattr__(self, "aggregation", compose(parts, [schema.display_name(type(part)) for part in parts]))
        parties = max((self.data and self.data.population) or 0, self.protocol.terms().cohort or 0)
        unpublished = describe_unpublished(self.constructions, parties)
        if unpublished:
            raise ConfigError(f"published_constructions_only does not allow {unpublished}")

    @property
    def constructions(self) -> tuple[Construction, ...]:
        """The cryptographic and DP constructions that the plan can use, each with its maturity."""
        return list_constructions(self.protocol, self.learner, self.aggregation, self.inputs)

    @staticmethod
    def load(path: str | Path, tables: Mapping[str, Any] | None = None) -> Plan:
        """Read a TOML plan. The file may also contain the tables in :data:`BESIDE`.

        Raises:
            PlanError: the plan is invalid; the error lists every fault with its line.
        """
        return load(path, tables or {})[0]

    def to_toml(self) -> str:
        """Return the plan as canonical TOML text, which older releases read too; loading it gives an equal plan."""
        return to_toml(plain(self))

    @property
    def digest(self) -> str:
        """SHA-256 of the plan's canonical form, in hex: equal plans have equal digests."""
        return digests.alias_digest(*self.digests)

    @property
    def digests(self) -> tuple[str, ...]:
        """The digest, followed by any other that an earlier release gave this plan; each of them identifies it."""
        table = plain(self)
        former = digests.former_table(table)
        return tuple(map(digests.digest_table, [table] if former == table else [table, former]))

    @property
    def hides_rows(self) -> bool:
        """Whether the plan gives row-level DP, which requires that no row affects the features of another."""
        return bool(self.protocol.promise) or ("learner" in self.protocol.uses and uses_dp_sgd(self.learner))

    @property
    def dp_unit(self) -> str:
        """The smallest unit that the plan's noise protects: ``"example"``, ``"client"``, or empty without DP."""
        if self.hides_rows:
            return "example"
        parts = stages(self.aggregation) if "aggregation" in self.protocol.uses else []
        return "client" if any(isinstance(stage, Mechanism) for stage in parts) else ""

    @property
    def sends_histograms(self) -> bool:
        """Whether the parties report their test scores as histograms, for the metric ``pooled_roc_auc``."""
        metrics = getattr(self.learner, "metrics", None) or ()
        return any(str(getattr(metric, "name", metric)).endswith("pooled_roc_auc") for metric in metrics)

    def list_tensors(self, params: Params) -> list[TensorSpec]:
        """Return each tensor of a model of this plan, such as ``run.params``, with its shape, dtype and role.

        The protocol's personal layers count as local.
        """
        personal = self.protocol.list_personal_layers(self.learner, params.layout)
        specs = list_tensors(self.learner, params)
        return [replace(spec, role="local") if spec.name in personal else spec for spec in specs]

    def with_seed(self, seed: int) -> Plan:
        """Return the same plan with another seed."""
        return replace(self, seed=seed)


def _suggest_fix(part: object) -> str:
    """Return a hint for a model passed instead of a learner, or a class or function passed without being called."""
    kind = part if isinstance(part, type) else type(part)
    libraries = [base.__module__.partition(".")[0] for base in kind.__mro__]
    learner = next((_LEARNERS[library] for library in libraries if library in _LEARNERS), "")
    if learner:
        return f"; write hs.learners.{learner}"
    if isinstance(part, type) or inspect.isfunction(part):
        return f"; write {part.__name__}(...)"

    return ""


def _wrap_learner(learner: Learner | Mapping[str, Any], code: Code) -> Any:
    """Return a learner that builds ``learner``, which may be its table, only where the bundle may run."""
    bundled = importlib.import_module("hansa.learners.script.bundled")  # by name, as the registry loads learners
    return bundled.wrap_learner(learner, code)


def _check_parts(plan: Plan) -> list[str]:
    """Return an error for each part that the protocol needs and the plan lacks, or vice versa."""
    name = schema.display_name(type(plan.protocol))
    uses = plan.protocol.uses
    trains = not isinstance(plan.learner, NoLearner)
    built_in = {registry.standard_name("protocols", entry) for entry in registry.BUILT_IN["protocols"]}
    errors = []
    if "learner" in uses and not trains:
        errors.append(f"a plan with {name} needs a [learner] table")
    if "learner" not in uses and trains:
        errors.append(f"{name} uses no learner: remove [learner]")

    if "learner" in uses and isinstance(plan.learner, TreeLearner) and name in built_in:
        required = plan.learner.grown_by
        kind = type(plan.learner).__name__
        errors += [] if required == name else [f"{kind}: trees cannot be averaged; write protocol = '{required}'"]

    stores_personal_layers = type(plan.protocol).list_personal_layers is not Protocol.list_personal_layers
    if has_local_tensors(plan.learner) and not stores_personal_layers:
        errors.append(
            f"{name} cannot keep tensors local; remove 'local' from the learner's roles, or use a synchronous algorithm such as fedavg"
        )
    if plan.sends_histograms and (plan.privacy is not None or plan.dp_unit):
        errors.append("pooled_roc_auc sends exact counts, which differential privacy does not cover; use roc_auc")

    if "aggregation" not in uses and plan.aggregation != _plain_mean():
        message = f"{name} uses no aggregation, so its stages would do nothing: remove [[aggregation]]"
        if digests.ignored_stages(
            *(schema.type_name(type(component)) for component in (plan.protocol, *stages(plan.aggregation)))
        ):
            warnings.warn(message, stacklevel=4)
        else:
            errors.append(message)

    return errors


def _check_input_names(inputs: Mapping[str, str]) -> list[str]:
    """Return an error for each input that is neither a run nor a file, and each file that is not a model input."""
    unknown = [
        f"[inputs] {name} = {reference!r} is not a valid input: write run:NAME, or file:PATH for a model in a local plan file"
        for name, reference in inputs.items()
        if not _INPUT_PATTERN.fullmatch(reference)
    ]
    return unknown + [
        f"[inputs] {name}: a file can only supply a model, so the input must be named model or layers"
        for name in files_of(inputs)
        if name not in ("model", "layers")
    ]


def plain(plan: Plan, defaults: bool = False) -> dict[str, Any]:
    """Return the plan as plain data: the TOML content that its digest covers. ``defaults`` adds every default setting."""
    table: dict[str, Any] = {"name": plan.name} if plan.name else {}
    table["seed"] = plan.seed
    if plan.published_constructions_only:
        table["published_only"] = True
    if plan.code:
        table["code"] = plan.code

    table["protocol"] = schema.write(plan.protocol, defaults)
    if "learner" in plan.protocol.uses:
        learner = getattr(plan.learner, "table", plan.learner) if plan.code else plan.learner
        table["learner"] = schema.write(learner, defaults)

    if "aggregation" in plan.protocol.uses or plan.aggregation != _plain_mean():
        table["aggregation"] = [schema.write(stage, defaults) for stage in stages(plan.aggregation)]
    if plan.data is not None:
        table["data"] = schema.write(plan.data, defaults)
    if plan.inputs:
        table["inputs"] = dict(plan.inputs)
    if plan.codebook:
        table["codebook"] = {column: dict(code) for column, code in plan.codebook.items()}
    if plan.privacy is not None:
        table["privacy"] = {key: value for key, value in schema.write(plan.privacy, defaults).items() if key != "name"}

    return table


def load(path: str | Path, tables: Mapping[str, Any]) -> tuple[Plan, dict[str, Any]]:
    """Read a TOML plan and any additional tables in its file.

    Afterwards the modules next to the file are importable, and relative data paths resolve from its folder.

    Args:
        path: the file.
        tables: the dataclass of each additional top-level table, by name. Tables absent from the file are omitted.

    Returns:
        The plan, and the values of the additional tables by name.
    """
    path = Path(path)
    try:
        text = read_toml_text(path)
    except ConfigError as error:
        raise PlanError([str(error)], str(path)) from None

    return parse(text, tables, str(path), path.parent)


def parse(
    text: str, tables: Mapping[str, Any], source: str = "plan", folder: Path | None = None
) -> tuple[Plan, dict[str, Any]]:
    """Parse a plan from ``text``, as :func:`load` does from a file.

    Args:
        text: the plan's TOML.
        tables: as for :func:`load`.
        source: the plan's name in errors.
        folder: the folder with a local plan's modules and files. None for a plan received from someone else.
    """
    try:
        data = tables_of(text)
    except ConfigError as error:
        raise PlanError([str(error)], source) from None

    if folder is not None:
        try:
            open_modules(folder, {**data, "learner": None} if data.get("code") else data)
        except ConfigError as error:
            raise PlanError([str(error)], source) from None

    lines = Lines.of(text, source)
    errors: list[tuple[int, str]] = []

    def note(location: str, message: str) -> None:
        line = lines.find(location)
        errors.append((line, f"line {line}: [{location}] {message}" if line else f"[{location}] {message}"))

    plan_keys = {
        "name",
        "seed",
        "protocol",
        "learner",
        "aggregation",
        "data",
        "inputs",
        "codebook",
        "privacy",
        "published_constructions_only",
        "published_only",
        "code",
    }
    for key in data:
        if key == ATTACK and key not in tables:
            note(key, "attacks are only supported in simulation; remove the [[attack]] tables")
        elif key not in plan_keys and key not in tables and key not in BESIDE:
            note(key, f"a plan has no table or setting '{key}'; {nearest(key, plan_keys | set(tables) | BESIDE)}")

    values: dict[str, Any] = {"name": schema.read(str, data.get("name", ""), "name", note)}
    values["seed"] = schema.read(int, data.get("seed", 0), "seed", note)
    values["published_constructions_only"] = schema.read(
        bool,
        data.get("published_constructions_only", data.get("published_only", False)),
        "published_constructions_only",
        note,
    )

    if "protocol" in data:
        values["protocol"] = schema.read(Protocol, data["protocol"], "protocol", note)
    else:
        note("protocol", "a plan needs a [protocol] table")

    values |= _parse_learner(data, folder, note)
    if "inputs" in data:
        inputs = schema.read(dict[str, str], data["inputs"], "inputs", note)
        values["inputs"] = inputs
        if folder is not None and inputs is not schema.MISSING:  # a remote plan must not name local files
            try:
                values["inputs"], values["files"] = replace_files_by_digest(inputs, folder)
            except ConfigError as error:
                note("inputs", str(error).removeprefix("[inputs] "))

    if "codebook" in data:
        values["codebook"] = schema.read(dict[str, dict[str, Any]], data["codebook"], "codebook", note)
    if "privacy" in data:
        values["privacy"] = schema.read(registry.find("budgets", "privacy"), data["privacy"], "privacy", note)

    values["aggregation"] = _parse_aggregation(data.get("aggregation", [{"name": "mean"}]), note)
    if "data" in data:
        spec = _parse_data_spec(data["data"], note)
        values["data"] = spec if spec is schema.MISSING else replace(spec, folder=folder)

    extra_tables = {key: schema.read(kind, data[key], key, note) for key, kind in tables.items() if key in data}
    if not errors:
        try:
            return Plan(**values), extra_tables
        except PlanError as error:
            errors = [(0, problem) for problem in error.mistakes]

    raise PlanError([message for _, message in sorted(errors)], source)


def _parse_learner(data: Mapping[str, Any], folder: Path | None, note: schema.Note) -> dict[str, Any]:
    """Return the plan's ``code`` and ``learner``. With a bundle, a learner that would import it is not built."""
    code = schema.read(str, data.get("code", ""), "code", note)
    values = dict[str, Any]()
    if code is schema.MISSING:
        return values

    if code and not DIGEST.fullmatch(code):
        if folder is None:  # a remote plan must not name local files
            note("code", "expected the digest of a code bundle; only a local plan file can name a folder")
            return values
        code = folder / code

    if "learner" in data:
        table = {"name": data["learner"]} if isinstance(data["learner"], str) else data["learner"]
        if code and isinstance(table, Mapping) and table.get("name") not in ("script", "flower"):
            try:
                values["learner"] = _wrap_learner(table, Code(""))
            except ConfigError as error:
                note("learner", str(error))
        else:
            values["learner"] = schema.read(Learner, data["learner"], "learner", note)

    return values | {"code": code}


def _parse_aggregation(data: Any, note: schema.Note) -> Any:
    if not isinstance(data, list) or not data:
        note("aggregation", "expected a list of stages: [[aggregation]] tables with a name each")
        return schema.MISSING

    parts = []
    names = []
    for index, table in enumerate(data):
        location = f"aggregation[{index}]"
        part = schema.MISSING
        if not isinstance(table, Mapping) or not isinstance(table.get("name"), str):
            note(location, "a stage needs a name")
        else:
            try:
                kind = registry.find("stages", table["name"])
            except ConfigError as error:
                note(f"{location}.name", str(error))
            else:
                settings = {key: value for key, value in table.items() if key != "name"}
                part = schema.build(kind, settings, location, note)
                names.append(registry.standard_name("stages", table["name"]))

        parts.append(part)

    if any(part is schema.MISSING for part in parts):
        return schema.MISSING

    try:
        return compose(parts, names)
    except ConfigError as error:
        note("aggregation", str(error))
        return schema.MISSING


def _parse_data_spec(data: Any, note: schema.Note) -> Any:
    spec = schema.read(DataSpec, data, "data", note)
    if spec is not schema.MISSING and bool(spec.source) == bool(spec.roles):
        note("data", "needs either source, or roles with a source each")
        return schema.MISSING

    if spec is not schema.MISSING and spec.sites and (spec.roles or spec.partition or spec.parties):
        note("data", "sites lists the parties already; remove roles, partition and parties")
        return schema.MISSING

    if spec is schema.MISSING or spec.partition is None:
        return spec

    table = {"name": spec.partition} if isinstance(spec.partition, str) else spec.partition
    if not isinstance(table, Mapping) or not isinstance(table.get("name"), str):
        note("data.partition", "expected a name, or a table with a name and settings")
        return schema.MISSING

    try:
        kind = registry.find("partitioners", table["name"])
    except ConfigError as error:
        note("data.partition.name", str(error))
        return schema.MISSING

    settings = {key: value for key, value in table.items() if key != "name"}
    partition = schema.build(kind, settings, "data.partition", note)
    if partition is schema.MISSING:
        return schema.MISSING
    return replace(spec, partition=partition)
