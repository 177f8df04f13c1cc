"""The hub's part in the agreement on a run's schema: which parties can share a model, and what the submitter must know.

Each node that accepts a run reports a data shape, which holds only digests, and for a table also its schema, as far as its
owner shares it. If every party has a schema, they are merged, and each machine encodes its table by the result. Data without
named columns has no schema, so the shapes must then be equal as they are.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec import UNSET, structs

from hansa.config.toml import tables_of
from hansa.core.escaping import printable
from hansa.core.study import explain_unapplied, parse_study
from hansa.core.study.faults import FAULT_KINDS, describe_fault
from hansa.core.table.run_schema import RunSchema, Vocabulary
from hansa.core.table.spelling import fold
from hansa.data.signature.agreement import agree
from hansa.data.signature.comparison import compare_sites
from hansa.data.signature.from_schema import (
    STATISTICS_STAY,
    build_signature,
    explain_undisclosed,
    list_limits,
    read_schema,
)
from hansa.data.signature.site_features import find_site_features
from hansa.data.signature.site_values import SiteValues
from hansa.data.site.listed_columns import explain_unmatched
from hansa.data.train_test_split import get_split_column
from hansa.deployment.hub import private_setup
from hansa.deployment.hub.resuming import history
from hansa.deployment.hub.run_events import RunEvents, shape_of
from hansa.deployment.store import Record, Seat
from hansa.deployment.wire import events
from hansa.deployment.wire.data_shape import NUMBERED_LABELS, DataShape, has_fault, with_encoding
from hansa.errors import DataError, HansaError
from hansa.privacy.setup.codebook import list_findings

_MAX_MAPPING_CHARS: Final = 2500
"""A longer mapping would not fit into the sentence with which a run ends."""
_MAX_WARNINGS: Final = 20


class Outcome(NamedTuple):
    """What the hub concludes from the parties' reports.

    Args:
        schema: the run's schema; None if no party has one.
        shape: the shape of every party's data once it follows the schema; None if each party keeps its own.
        mismatches: why a node's data does not fit the others', by node.
        is_withheld: whether a node's settings keep the names of columns or of declared categories from the hub.
        setup_failure: why the surveys of a private setup give no codebook; empty if they do.
        unsurveyed: the nodes whose surveys a private setup still needs. Until it has them, the schema has stand-ins.
    """

    schema: RunSchema | None
    shape: DataShape | None
    mismatches: Mapping[str, str]
    is_withheld: bool = False
    setup_failure: str = ""
    unsurveyed: tuple[str, ...] = ()


def compare_data(
    run_events: RunEvents, record: Record, seats: Sequence[Seat], model_path: Path | None, *, is_final: bool = False
) -> Outcome:
    """Compare the data of the parties in ``seats``, who have accepted a run that may start from an uploaded model.

    ``is_final`` says that no other party will join them.
    """
    reporting = sorted((seat for seat in seats if seat.shape is not None), key=lambda seat: seat.host)
    shapes = {seat.host: seat.shape for seat in reporting if seat.shape is not None}
    previous = run_events.attempts.last(record.run)
    newcomers = {seat.host: history.explain_mismatch(previous, seat) for seat in reporting}
    newcomer_mismatches = {node: reason for node, reason in newcomers.items() if reason}

    is_vertical = sum(role.owns for role in record.described.roles.values()) != 1
    if is_vertical and not is_final:  # a party that has yet to accept may hold the columns that these lack
        return Outcome(None, None, newcomer_mismatches)

    absent = Counter(name for shape in shapes.values() for name in set(shape.absent or ()))
    for name, sites in sorted(absent.items()):
        if sites == len(shapes):
            reason = f"no site has the column {name[:60]!r}; correct it in the plan's optional_columns, or remove it"
            if is_vertical:
                reason = explain_unapplied(printable(name, 80))
            return Outcome(None, None, dict.fromkeys(shapes, reason))

    schemas = list_site_schemas(run_events, record, seats)

    # A party that has yet to accept may have the column, and so may one that a resumed run has lost.
    if is_final and previous is None:
        known = {printable(name) for schema in schemas.values() for name in schema.names.names if name}
        reason = explain_unmatched((shape.matches or () for shape in shapes.values()), known)
        if reason:
            return Outcome(None, None, dict.fromkeys(shapes, reason))

    if is_vertical:  # each party has other columns
        return Outcome(None, None, newcomer_mismatches)

    # A party that has yet to accept may hold the value that so far only one site has.
    named_sites = find_site_features(schemas) if is_final else {}
    if named_sites:
        return Outcome(None, None, named_sites)
    schemas = {node: structs.replace(schema, constants=UNSET) for node, schema in schemas.items()}

    # A resumed run keeps its own schema, and a warm start takes that of the run whose model it trains further.
    initial_shape = _find_initial_shape(run_events, record)
    earlier_run = record.run if previous is not None else record.described.inputs.get("model", "")
    earlier = run_events.data_versions.get_schema(earlier_run)
    earlier_shape = initial_shape if previous is None else previous.shape

    if record.described.summary.has_private_setup and schemas:
        return _merge_after_setup(record, schemas, shapes, earlier, is_final=is_final)

    has_model_without_schema = earlier is None and earlier_shape is not None
    if schemas and schemas.keys() == shapes.keys() and not has_model_without_schema:
        if earlier is None and model_path is not None:
            earlier = _read_fitting_schema(model_path, schemas)
        return _merge_schemas(schemas, shapes, earlier, keeps_scales=previous is not None)

    comparable = {node: shape for node, shape in shapes.items() if node not in newcomer_mismatches}
    hint = _name_numbered_labels(record, shapes)
    differing = {node: reason + hint for node, reason in _compare_shapes(comparable, initial_shape).items()}
    mismatches = newcomer_mismatches | differing

    # The remaining parties encode their data alike, so the schema of one describes the model.
    first = next((node for node in schemas if node not in mismatches), None)
    schema = None if first is None else agree({first: schemas[first]}, earlier, keeps_scales=False).schema
    return Outcome(schema, None, mismatches)


def _name_numbered_labels(record: Record, shapes: Mapping[str, DataShape]) -> str:
    """Return the end of a mismatch's reason if a query numbers a column's value labels at only some of the sites."""
    for name in record.described.summary.columns:
        if len({has_fault(shape, name, NUMBERED_LABELS) for shape in shapes.values()}) > 1:
            return f". Only some sites have value labels for '{printable(name)}', so list its codes in the codebook"
    return ""


def _merge_after_setup(
    record: Record,
    schemas: Mapping[str, RunSchema],
    shapes: Mapping[str, DataShape],
    earlier: RunSchema | None,
    *,
    is_final: bool,
) -> Outcome:
    """Merge the schemas of a run with a private setup. Until it has all surveys, the stand-ins are compared."""
    codebook = UNSET if earlier is None else earlier.codebook
    if codebook is UNSET:
        provisional = _merge_schemas(*private_setup.complete_reports(schemas, shapes, {}), None, keeps_scales=False)
        if provisional.mismatches or not is_final:
            return provisional

        unsurveyed = tuple(node for node, schema in schemas.items() if schema.survey is UNSET)
        if unsurveyed:
            return provisional._replace(unsurveyed=unsurveyed)

        try:
            codebook = private_setup.learn_from_surveys(record, schemas)
        except DataError as error:
            return Outcome(None, None, {}, setup_failure=str(error))

    schemas, shapes = private_setup.complete_reports(schemas, shapes, codebook)
    outcome = _merge_schemas(schemas, shapes, earlier, keeps_scales=earlier is not None)
    if outcome.schema is None:
        return outcome
    return outcome._replace(schema=structs.replace(outcome.schema, codebook=codebook))


def _find_initial_shape(run_events: RunEvents, record: Record) -> DataShape | None:
    """Return the data shape of the run whose model this one starts from, if it is known."""
    earlier = run_events.table.get(record.described.inputs.get("model", ""))
    if earlier is None:
        return None
    accepted = [seat for seat in run_events.table.seats(earlier.run) if seat.answer == "accepted"]
    return shape_of(earlier.described, accepted)


def _read_fitting_schema(model_path: Path, schemas: Mapping[str, RunSchema]) -> RunSchema | None:
    """Return the schema of a model file if all parties fit it. If they do not, the run's dry run explains the difference."""
    # Imported lazily, so that a hub starts without the safetensors library.
    from hansa.artifacts.model_file import read_signature

    try:
        signature = read_signature(model_path)
    except HansaError, OSError:
        return None

    schema = None if signature is None else read_schema(signature)
    if schema is None or agree(schemas, schema, keeps_scales=False).mismatches:
        return None
    return schema


def _merge_schemas(
    schemas: Mapping[str, RunSchema], shapes: Mapping[str, DataShape], earlier: RunSchema | None, *, keeps_scales: bool
) -> Outcome:
    """Merge the schemas of the parties that agree in what only their shapes say, such as how they standardize."""
    blank = {node: with_encoding(shape, features=["x"], classes=[], codes=[]) for node, shape in shapes.items()}
    schema, mismatches = agree(schemas, earlier, keeps_scales=keeps_scales)
    other_mismatches = _compare_shapes({node: blank[node] for node in blank if node not in mismatches}, None)

    fitting = {node: schemas[node] for node in sorted(schemas) if node not in mismatches | other_mismatches}
    if other_mismatches:
        schema, further_mismatches = agree(fitting, earlier, keeps_scales=keeps_scales)
        mismatches |= other_mismatches | further_mismatches
    if schema is None:
        return Outcome(None, None, mismatches)
    if not schema.is_sendable:
        return Outcome(None, None, mismatches | _compare_shapes({node: shapes[node] for node in fitting}, None))

    # A party's own shape has the digests of undisclosed names too, which a later run may be compared with.
    shape = next((shapes[node] for node, own_schema in fitting.items() if _is_unchanged(own_schema, schema)), None)
    if shape is None:
        signature = build_signature(schema)
        shape = with_encoding(shapes[next(iter(fitting))], signature.features, signature.classes, signature.codes)

    return Outcome(schema, shape, mismatches, any(site.names.is_withheld for site in fitting.values()))


def _is_unchanged(site: RunSchema, schema: RunSchema) -> bool:
    """Return whether a site already has the run's columns, levels and classes, in the run's order and spelling."""
    if not _is_same(site.names, schema.names) or not _is_same(site.classes, schema.classes):
        return False
    return all(
        _is_same(local.levels, column.levels) for local, column in zip(site.columns, schema.columns, strict=True)
    )


def _is_same(local: Vocabulary | None, agreed: Vocabulary | None) -> bool:
    if local is None or agreed is None:
        return local is agreed
    if local.identity != agreed.identity or local.ranks != agreed.ranks:
        return False
    return all(name in ("", other) for name, other in zip(local.names, agreed.names, strict=True))


def _compare_shapes(shapes: Mapping[str, DataShape], initial: DataShape | None) -> dict[str, str]:
    """Return why each node's shape differs from the most common one, or from that of the run's initial model."""
    all_shapes = list(shapes.values())
    distinct = [shape for shape, _ in Counter(all_shapes).most_common()]  # the most common one comes first

    errors: dict[DataShape, str] = {}
    for shape in distinct:
        try:
            if initial is not None:
                shape.require_same_names(initial)
            shape.require_same(distinct[0])
            shape.require_same_units(all_shapes)
        except DataError as error:
            errors[shape] = str(error)

    return {node: errors[shape] for node, shape in shapes.items() if shape in errors}


def list_site_schemas(run_events: RunEvents, record: Record, seats: Sequence[Seat]) -> dict[str, RunSchema]:
    """Return the schemas that the parties in ``seats`` have shared."""
    nodes = {seat.host for seat in seats if seat.shape is not None}
    reports = run_events.data_versions.list_reports(record.run)
    return {node: report.schema for node, report in reports.items() if report.schema and node in nodes}


def compare_meanings(run_events: RunEvents, record: Record, seats: Sequence[Seat]) -> tuple[str, list[str]]:
    """Compare the sites' classes and levels. Return why the run must not start, if anything, and warnings for its submitter."""
    schemas = list_site_schemas(run_events, record, seats)
    if len(schemas) < 2:
        return "", []

    plan = tables_of(record.described.plan)
    sites = {node: SiteValues.of_schema(schema, _list_read_columns(plan, schema)) for node, schema in schemas.items()}
    outcome, columns = compare_sites(sites, max_mapping_chars=_MAX_MAPPING_CHARS)

    # A run that has trained already keeps its classes.
    is_resumed = run_events.attempts.last(record.run) is not None
    if not outcome or is_resumed:
        return "", [*outcome, *columns][:_MAX_WARNINGS]
    if plan.get("deployment", {}).get("require_same_classes"):
        return outcome[0], [*outcome[1:], *columns][:_MAX_WARNINGS]
    return "", [*outcome, *columns][:_MAX_WARNINGS]


def list_faults(record: Record, seats: Sequence[Seat]) -> list[str]:
    """Return a warning for each column that does not suit the plan's expressions at some sites."""
    shapes = [seat.shape for seat in seats if seat.shape is not None]
    if not any(shape.units for shape in shapes):
        return []

    study = parse_study(tables_of(record.described.plan), lambda *_: None)
    columns = (name for definition in (*study.variables, *study.cohort) for name in definition.expression.columns)

    warnings = []
    for column, kind in product(dict.fromkeys(columns), FAULT_KINDS):
        sites = sum(has_fault(shape, column, kind) for shape in shapes)
        if sites:
            warnings.append(f"at {sites} of {len(shapes)} sites, {describe_fault(kind, printable(column))}")
    return warnings[:_MAX_WARNINGS]


def _list_read_columns(plan: Mapping[str, Any], schema: RunSchema) -> list[str]:
    """Return the columns of a site's table that a plan reads, as far as the hub knows them."""
    study = parse_study(plan, lambda *_: None)
    options = plan.get("preparation", {})
    auxiliary = [get_split_column(options.get("split_by", "random")), options.get("weight", "")]

    absent = [name for name, column in zip(schema.names.names, schema.columns, strict=True) if column.is_absent]
    encoded = [name for name in (*schema.names.names, schema.target) if study.find_variable(name) is None]

    names: dict[str, str] = {}
    for name in (*encoded, *study.columns, *filter(None, auxiliary)):
        names.setdefault(fold(name), name)
    return [name for name in names.values() if name not in absent]


def list_notices(schema: RunSchema | None, shape: DataShape | None) -> list[events.ModelLimited]:
    """Return what the submitter must know about the use of the model, before it is trained."""
    if schema is None or shape is None:
        return []

    obstacle = explain_undisclosed(schema)
    if not obstacle and shape.standardize != "none":
        obstacle = f"{STATISTICS_STAY}; set each column's mean and std in the plan's codebook instead"
    if obstacle:
        return [events.ModelLimited(obstacle, can_predict=False)]

    limits = [*list_limits(schema), *list_findings(schema.codebook or {}, schema.target)]
    return [events.ModelLimited(limit, can_predict=True) for limit in limits]
