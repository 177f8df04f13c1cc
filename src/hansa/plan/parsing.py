"""Read a plan from TOML, and report all of its errors at once, each with its line.

:func:`hansa.plan.parse` calls :func:`parse_file`, which is the place to start reading. It takes three steps:

1. It parses the text into the *document*, a dict of the file's tables and settings.
2. It reports the keys that a plan does not have.
3. It converts each table to its value. Most go through :func:`hansa.config.schema.read`, which checks a table against a
   type, and looks up a name such as ``fedavg`` in :mod:`hansa.config.registry`.

The result is a set of keyword arguments, from which the caller constructs the :class:`~hansa.plan.Plan`. That class
checks whether the tables fit together.

So that parsing can continue after an error, a function that reads a table does not raise. It reports the error to a
callback, ``note(location, message)``, and omits the value or returns :data:`~hansa.config.schema.MISSING` in its place.

``folder`` is the folder of a local plan file. It is None for a plan that was received from someone else, which must not
name this machine's files. A *bundle* is the submitter's own code, which the plan's ``code`` names by folder or by
digest. A *driver* is a user's program that directs the rounds at the server.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from hansa.config import registry, schema
from hansa.config.bundles.format import DIGEST, Code
from hansa.config.plan_files import open_modules, replace_files_by_digest
from hansa.config.toml import PLAN_FORMAT, Lines, tables_of
from hansa.core.learner import Learner
from hansa.core.pipeline_typing import compose
from hansa.core.protocol import Protocol
from hansa.core.stated_settings import set_stated_names
from hansa.core.study import STUDY_KEYS, parse_study
from hansa.core.study.labels import separate_labels
from hansa.errors import ConfigError, PlanError, nearest
from hansa.plan.bundled_code import names_user_code, wrap_learner
from hansa.plan.data_spec import DataSpec
from hansa.plan.defaults.implied_parts import add_implied_clip
from hansa.plan.resolved import NON_DEFAULT

BESIDE: Final = frozenset({"simulation", "deployment", "search", "grid"})
"""Tables that may appear in a plan file but are not part of the plan."""
ATTACK: Final = "attack"
"""The name of the tables that configure Byzantine parties. Only a simulation accepts them."""
STARTER: Final = "starter"
"""The key by which ``hansa init`` marks a private plan whose model it has chosen in place of trees. It is not part of the plan."""
STARTER_MARK: Final = (
    f"{STARTER} = true            # hansa simulate compares this model with the starter without --private\n"
)

_PLAN_KEYS: Final = frozenset(
    {
        "format",
        NON_DEFAULT,
        "name",
        "seed",
        "protocol",
        "learner",
        "aggregation",
        "data",
        "inputs",
        "codebook",
        "privacy",
        "code",
    }
    | {"published_constructions_only", "preparation", "purpose", "checkpoints", "labels", *STUDY_KEYS}
)


class ParsedFile(NamedTuple):
    """The content of a plan file.

    Attributes:
        fields: the keyword arguments of :class:`~hansa.plan.Plan`.
        extra_tables: the values of the additional tables, by name.
    """

    fields: dict[str, Any]
    extra_tables: dict[str, Any]


def parse_file(text: str, tables: Mapping[str, Any], source: str, folder: Path | None) -> ParsedFile:
    """Convert each table of a plan file to its value.

    Args:
        text: the plan's TOML.
        tables: the type of each additional table that the caller wants to read, such as ``[simulation]``, by name.
        source: the plan's name in errors.
        folder: the folder with a local plan's modules and files; None for a plan received from someone else.

    Raises:
        PlanError: a table is invalid; the error lists every fault with its line.
    """
    try:
        document = tables_of(text)
        if folder is not None:
            # This makes the modules beside the plan importable. A bundle's learner is left out, because it is imported
            # only where the bundle may run.
            importable_tables = {**document, "learner": None} if document.get("code") else document
            open_modules(folder, importable_tables)
    except ConfigError as error:
        raise PlanError([str(error)], source) from None

    lines = Lines.of(text, source)
    errors: list[tuple[int, str]] = []

    def note(location: str, message: str) -> None:
        line = lines.find(location)
        prefix = f"line {line}: " if line else ""
        errors.append((line, f"{prefix}[{location}] {message}"))

    _check_keys(document, tables, note)
    values = _parse_fields(document, folder, note)
    extra_tables = {key: schema.read(kind, document[key], key, note) for key, kind in tables.items() if key in document}
    if errors:
        raise PlanError([message for _, message in sorted(errors)], source)

    return ParsedFile(values, extra_tables)


def _check_keys(document: Mapping[str, Any], tables: Mapping[str, Any], note: schema.Note) -> None:
    """Report the top-level keys that belong neither to the plan nor to the tables beside it."""
    known = _PLAN_KEYS | BESIDE | {STARTER, *tables}
    for key in document:
        if key == ATTACK and key not in tables:
            note(key, "attacks are only supported in simulation; remove the [[attack]] tables")
        elif key not in known:
            note(key, f"a plan has no table or setting '{key}'; {nearest(key, known)}")


def _parse_fields(document: Mapping[str, Any], folder: Path | None, note: schema.Note) -> dict[str, Any]:
    """Return the keyword arguments of :class:`~hansa.plan.Plan`."""
    values = _parse_scalars(document, note)

    if "protocol" in document:
        values["protocol"] = schema.read(Protocol, document["protocol"], "protocol", note)
    else:
        note("protocol", "a plan needs a [protocol] table")

    protocol = values.get("protocol")
    if isinstance(protocol, Protocol) and NON_DEFAULT in document:
        # A run's own plan spells out every setting, but a hub adapts only a deadline or a quorum that nobody chose.
        set_stated_names(protocol, [setting for setting in schema.write(protocol) if setting != "name"])

    has_driver = isinstance(protocol, Protocol) and bool(protocol.driver)
    values |= _parse_learner(document, folder, note, has_driver=has_driver)

    if "inputs" in document:
        values |= _parse_inputs(document["inputs"], folder, note)
    if "codebook" in document:
        values["codebook"] = schema.read(dict[str, dict[str, Any]], document["codebook"], "codebook", note)
    if "preparation" in document:
        values["preparation"] = schema.read(dict[str, Any], document["preparation"], "preparation", note)
    if "checkpoints" in document:
        values["checkpoints"] = schema.read(dict[str, str], document["checkpoints"], "checkpoints", note)
    if "privacy" in document:
        values["privacy"] = schema.read(registry.find("budgets", "privacy"), document["privacy"], "privacy", note)

    # The table [deployment] is not part of the plan, but the plan takes this one setting from it.
    deployment = document.get("deployment")
    if isinstance(deployment, Mapping) and "require_same_classes" in deployment:
        place = "deployment.require_same_classes"
        values["require_same_classes"] = schema.read(bool, deployment["require_same_classes"], place, note)

    values |= _parse_study_fields(document, note)
    if "aggregation" in document:
        values["aggregation"] = _parse_aggregation(document["aggregation"], protocol, note)
    if "data" in document:
        values["data"] = _parse_data_spec(document["data"], folder, note)
    return values


def _parse_scalars(document: Mapping[str, Any], note: schema.Note) -> dict[str, Any]:
    """Return the plan's general settings that are single values, such as its name and seed."""
    values: dict[str, Any] = {}
    scalar_types = {"name": str, "purpose": str, "seed": int, "published_constructions_only": bool}
    for key, value in document.items():
        if key in scalar_types:
            values[key] = schema.read(scalar_types[key], value, key, note)

    if "format" in document:
        values["is_resolved"] = True
        if document["format"] != PLAN_FORMAT:
            note("format", f"expected {PLAN_FORMAT!r}; a later release of Hansa may have written this plan")

    if STARTER in document:  # only its type is checked, because it is not part of the plan
        schema.read(bool, document[STARTER], STARTER, note)
    return values


def _parse_study_fields(document: Mapping[str, Any], note: schema.Note) -> dict[str, Any]:
    """Return the plan's *study*, which selects the rows and derives variables, and the columns' display ``labels``."""
    # A variable's definition may include its label, which belongs with the other labels.
    variables_and_labels = separate_labels(document, note)
    values: dict[str, Any] = {"labels": variables_and_labels["labels"]}

    # The study is parsed without embed_whole. The plan checks that setting, once the learner `pretrained` has added its
    # [embeddings].
    study_settings = {**document, **variables_and_labels, "embed_whole": None}
    values |= parse_study(study_settings, note).to_dict()
    if "embed_whole" in document:
        values["embed_whole"] = schema.read(bool, document["embed_whole"], "embed_whole", note)
    return values


def _parse_learner(
    document: Mapping[str, Any], folder: Path | None, note: schema.Note, *, has_driver: bool
) -> dict[str, Any]:
    """Return the plan's ``code`` and ``learner``.

    Parsing must not run the code in a bundle, so a learner that would import the bundle is wrapped, and not built.
    """
    code = schema.read(str, document.get("code", ""), "code", note)
    if code is schema.MISSING:
        return {}

    if code and not DIGEST.fullmatch(code):
        if folder is None:  # a remote plan must not name local files
            note("code", "expected the digest of a code bundle; only a local plan file can name a folder")
            return {}
        code = folder / code

    if "learner" not in document:
        return {"code": code}

    name_or_table = document["learner"]
    table = {"name": name_or_table} if isinstance(name_or_table, str) else name_or_table

    # These two learners only start a program, so building them imports none of the bundle's code.
    would_import_bundle = code and isinstance(table, Mapping) and table.get("name") not in ("script", "flower")
    bundles_driver_only = has_driver and not names_user_code(table)
    if bundles_driver_only or not would_import_bundle:
        return {"code": code, "learner": schema.read(Learner, name_or_table, "learner", note)}

    try:
        return {"code": code, "learner": wrap_learner(table, Code(""))}  # the plan binds it to the bundle
    except ConfigError as error:
        note("learner", str(error))
        return {}


def _parse_inputs(table: Any, folder: Path | None, note: schema.Note) -> dict[str, Any]:
    """Return the plan's ``inputs``, and the ``files`` of those that name a local file."""
    inputs = schema.read(dict[str, str], table, "inputs", note)
    if inputs is schema.MISSING or folder is None:  # a remote plan must not name local files
        return {"inputs": inputs}

    try:
        inputs, files = replace_files_by_digest(inputs, folder)
    except ConfigError as error:
        note("inputs", str(error).removeprefix("[inputs] "))
        return {}
    return {"inputs": inputs, "files": files}


def _parse_aggregation(tables: object, protocol: object, note: schema.Note) -> Any:
    """Return the pipeline of the ``[[aggregation]]`` tables, after checking the order of its stages."""
    if not isinstance(tables, list) or not tables:
        note("aggregation", "expected a list of stages: [[aggregation]] tables with a name each")
        return schema.MISSING

    stages = [_parse_stage(table, f"aggregation[{index}]", note) for index, table in enumerate(tables)]
    if any(stage is schema.MISSING for stage in stages):
        return schema.MISSING

    # A secure sum needs a clip before it. A plan may omit that if the protocol or the plan's other tables imply one.
    stated_names = [table["name"] for table in tables]
    stages = add_implied_clip(protocol, stages)
    lacks_clip = stated_names == ["secure_sum"] and len(stages) == 1
    if lacks_clip:
        return stages[0]  # the plan chooses the clip norm, which depends on its other parts

    n_implied_clips = len(stages) - len(stated_names)
    names = ["clip"] * n_implied_clips + stated_names
    try:
        return compose(stages, names)
    except ConfigError as error:
        note("aggregation", str(error))
        return schema.MISSING


def _parse_stage(table: Any, location: str, note: schema.Note) -> Any:
    if not isinstance(table, Mapping) or not isinstance(table.get("name"), str):
        note(location, 'a stage needs a name; write each stage as a table [[aggregation]] with a line name = "STAGE"')
        return schema.MISSING
    return schema.read_entry("stages", table, location, note)


def _parse_data_spec(table: Any, folder: Path | None, note: schema.Note) -> Any:
    """Return the ``[data]`` table with its partitioner built, and with the folder of its relative paths."""
    spec = schema.read(DataSpec, table, "data", note)
    if spec is schema.MISSING:
        return schema.MISSING

    has_exactly_one = bool(spec.source) != bool(spec.roles)
    if not has_exactly_one:
        note("data", "needs either source, or roles with a source each")
        return schema.MISSING
    if spec.sites and (spec.roles or spec.partition or spec.parties):
        note("data", "sites lists the parties already; remove roles, partition and parties")
        return schema.MISSING

    partition = None
    if spec.partition is not None:
        partition = schema.read_entry("partitioners", spec.partition, "data.partition", note)
    if partition is schema.MISSING:
        return schema.MISSING
    return replace(spec, partition=partition, folder=folder)
