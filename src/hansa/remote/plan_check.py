"""The check of a plan against the data catalogue, before its submission.

It anticipates refusals that follow from what the nodes publish, and must never reject a run that they would accept.
A node that publishes nothing is not checked, and a fault that the catalogue cannot prove is only a warning.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, final

import numpy as np

from hansa.config import registry
from hansa.core.escaping import printable
from hansa.core.examples import Examples, Shard
from hansa.core.protocol import get_protocol_facts
from hansa.core.table import Column, ColumnError, Table
from hansa.core.table.table import OPTIONAL_HINT
from hansa.data.forms import check_shard
from hansa.data.readers.detection.categories import fold
from hansa.data.site.request import DataRequest
from hansa.deployment.identity.names import HUB
from hansa.deployment.wire.api import RolePlacement, Submit
from hansa.deployment.wire.catalogue import ColumnType, DatasetEntry, NodeEntry
from hansa.deployment.wire.events import join_names
from hansa.errors import HansaError, nearest
from hansa.plan import Plan
from hansa.plan.bad_class import check_bad_class
from hansa.plan.bends import list_bend_warnings
from hansa.plan.queries import has_queries, only_queries
from hansa.plan.source_choices import list_source_choices
from hansa.remote.study_columns import apply_request, list_missing_columns

_PLACEHOLDERS: Final[Mapping[ColumnType, tuple[str, ...]]] = {
    "boolean": ("false", "true"),
    "category": ("0", "1"),
    "string": ("no", "yes"),
}
"""Categories that stand in for those of a string column. Every query accepts them wherever it accepts that type."""
_MAX_LISTED: Final = 5


@final
@dataclass(frozen=True)
class Findings:
    """The result of a check: the faults that would fail the run, and those that might."""

    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


@final
@dataclass(frozen=True)
class _DataOwner:
    """A node in a role that owns data.

    Args:
        node: the node's entry in the catalogue.
        role: the role; empty if the plan could not be parsed.
        data: the name of the dataset that the node is asked for.
        is_named_in_role: whether that name comes from the role's placement, rather than from the run's ``data``.
    """

    node: NodeEntry
    role: str
    data: str
    is_named_in_role: bool

    @property
    def dataset(self) -> DatasetEntry | None:
        """The published dataset of that name, if there is one."""
        return next((dataset for dataset in self.node.datasets if dataset.name == self.data), None)


class _Fault(NamedTuple):
    """A fault at one node. ``is_certain`` says whether the node is sure to refuse the run or fail because of it."""

    owner: _DataOwner
    message: str
    is_certain: bool


def check_plan(plan: Plan | None, request: Submit, nodes: Sequence[NodeEntry], *, is_default_data: bool) -> Findings:
    """Check a submission against the nodes' published datasets.

    Args:
        plan: the plan; None if this machine cannot parse it, in which case only names are checked.
        request: its placement.
        nodes: the federation's nodes.
        is_default_data: whether the dataset name is the plan's name, because none was given.

    Raises:
        ConfigError: the plan leaves a scorecard's bad class blank.
    """
    by_name = {node.name: node for node in nodes}
    unknown = [name for name in _list_named_machines(request) if name not in by_name and name != HUB]
    if nodes and unknown:
        return Findings(errors=[f"unknown node {name!r}; {nearest(name, by_name)}" for name in unknown])

    owners = _list_data_owners(plan, request, by_name)
    faults = list(_check_names(owners, is_default_data))
    tables = [(owner, owner.dataset) for owner in owners if owner.dataset is not None and owner.dataset.columns]
    if plan is not None:
        faults += _check_tables(plan, tables)

    findings = _group_faults(faults, _can_start_despite(faults, owners, min_parties=request.least))
    if plan is not None:
        findings.warnings.extend(_warn_of_source_options(plan))
        findings.warnings.extend(list_bend_warnings(plan))
        findings.warnings.extend(check_bad_class(plan))
    return findings


def _warn_of_source_options(plan: Plan) -> Iterator[str]:
    """Warn of the settings of a plan's ``[data]`` that nodes may neither apply nor refuse."""
    source = DataRequest.of(plan).source
    if source is not None and source.code and source.options:
        yield f"the options {', '.join(source.options)} in the plan's [data] hold only at nodes that bind {source.code}"


def _list_named_machines(request: Submit) -> list[str]:
    """Return each machine that a submission names, once."""
    names = [*request.parties, request.server]
    for placement in request.roles.values():
        names += placement.nodes
    return list(dict.fromkeys(names))


def _can_start_despite(faults: Sequence[_Fault], owners: Sequence[_DataOwner], min_parties: int) -> bool:
    """Return whether ``min_parties`` lets the run start without the nodes that are sure to refuse it; 0 requires all."""
    refusing = {fault.owner.node.name for fault in faults if fault.is_certain}
    has_one_role = len({owner.role for owner in owners}) == 1
    return has_one_role and 0 < min_parties <= len(owners) - len(refusing)


def _group_faults(faults: Sequence[_Fault], is_tolerated: bool) -> Findings:
    """Report each fault once, with all the nodes that have it. If ``is_tolerated``, all are only warnings."""
    grouped: dict[tuple[str, bool], list[str]] = {}
    for fault in faults:
        is_error = fault.is_certain and not is_tolerated
        grouped.setdefault((fault.message, is_error), []).append(fault.owner.node.name)

    findings = Findings()
    for (message, is_error), names in grouped.items():
        line = printable(f"{join_names(names)}: {message}", 2000)
        if is_error:
            findings.errors.append(line)
        else:
            findings.warnings.append(line)

    return findings


def _list_data_owners(plan: Plan | None, request: Submit, nodes: Mapping[str, NodeEntry]) -> list[_DataOwner]:
    """Return the data owners, as :func:`hansa.deployment.hub.placement.place` will choose them."""
    named = {name for role in request.roles.values() for name in role.nodes}
    if plan is not None and plan.protocol.driver and not request.parties:
        named.add(request.server)
    unassigned = [name for name in dict.fromkeys(request.parties or nodes) if name not in named]

    # Without the plan, nothing says which roles own data. Only a run without named roles can then be checked.
    if plan is None:
        if request.roles:
            return []
        return [
            _DataOwner(nodes[name], role="", data=request.data, is_named_in_role=False)
            for name in unassigned
            if name in nodes
        ]

    owners = []
    for role_name, role in plan.protocol.roles(plan.learner, plan.aggregation).items():
        if role.anonymous:  # devices are no nodes
            continue

        # The first role for many parties that names no nodes takes all that are unassigned.
        placement = request.roles.get(role_name, RolePlacement())
        hosts = list(dict.fromkeys(placement.nodes))
        if role.multi_party and not hosts:
            hosts = unassigned
            unassigned = []

        if role.owns_data:
            data = placement.data or request.data
            owners += [
                _DataOwner(nodes[host], role=role_name, data=data, is_named_in_role=bool(placement.data))
                for host in hosts
                if host in nodes
            ]

    return owners


def _check_names(owners: Sequence[_DataOwner], is_default_data: bool) -> Iterator[_Fault]:
    """Yield a fault for each node that publishes datasets, but none of the name that it is asked for."""
    publishers = [owner for owner in owners if owner.node.datasets]
    published = {owner.node.name: {dataset.name for dataset in owner.node.datasets} for owner in publishers}
    for owner in publishers:
        if owner.dataset is not None:
            continue

        # The remedy must suit every node that is asked for the same name.
        peers = [published[other.node.name] for other in publishers if other.data == owner.data]
        candidates = set.intersection(*peers) or published[owner.node.name]

        # A node whose catalogue is not complete may have the dataset without publishing it.
        message = _describe_missing_dataset(owner, candidates, is_default_data)
        yield _Fault(owner, message, is_certain=owner.node.complete)


def _describe_missing_dataset(owner: _DataOwner, candidates: set[str], is_default_data: bool) -> str:
    """Say that a node lacks its dataset, and how to choose one of the ``candidates`` instead."""
    noun = "dataset" if owner.node.complete else "published dataset"
    problem = f"no {noun} {owner.data!r}"
    option = f"data in [deployment.roles] {owner.role}" if owner.is_named_in_role else "--data (data= in Python)"
    remedy = f"name one with {option}; {nearest(owner.data, candidates)}"

    if is_default_data and not owner.is_named_in_role:
        problem += " (the plan's name, which is the default)"
        if len(candidates) == 1:
            (name,) = candidates
            remedy = f"the only one that fits is {name!r}: pass --data {name} (data={name!r} in Python)"

    return f"{problem}; {remedy}"


def _check_tables(plan: Plan, tables: Sequence[tuple[_DataOwner, DatasetEntry]]) -> Iterator[_Fault]:
    """Yield the faults of the datasets whose columns are published."""
    is_vertical = type(plan.protocol).__module__.startswith("hansa.vertical.")
    if is_vertical:
        for owner, dataset in tables:
            for message in _check_vertical(plan, owner.role, owner.node.name, dataset):
                yield _Fault(owner, message, is_certain=True)
        return

    request = DataRequest.of(plan)
    for owner, dataset in tables:
        for message in list_missing_columns(request.study, dataset):
            yield _Fault(owner, message, _lists_all_columns(owner, dataset))
    tables = [(owner, apply_request(request, dataset)) for owner, dataset in tables]

    trains = "learner" in plan.protocol.uses
    for owner, dataset in tables:
        yield from _check_codebook(plan, owner, dataset)
        if has_queries(plan):
            is_certain = _lists_all_columns(owner, dataset)
            for message in _check_query(plan, dataset):
                doubt = "" if is_certain else " (its owner may not have published all columns)"
                yield _Fault(owner, message + doubt, is_certain)
        if trains and not dataset.target:
            message = f"{dataset.name!r} has no target column; set target in the plan, or its owner must set the option target"
            yield _Fault(owner, message, is_certain=not dataset.ids)  # a table with IDs may be loaded without a target

    if trains:
        yield from _compare_features(plan, [(owner, dataset) for owner, dataset in tables if dataset.target])
        yield from _check_usability(plan, tables)


def _check_usability(plan: Plan, tables: Sequence[tuple[_DataOwner, DatasetEntry]]) -> Iterator[_Fault]:
    """Warn if what the nodes keep private would leave the fetched model unable to read a raw table."""
    codebook = {fold(name): code for name, code in plan.codebook.items()}
    prefix = "outside the nodes, the model will not predict from a raw table, because"

    # One node that shares a name is enough for the model.
    private = [set(dataset.private or ()) for _, dataset in tables]
    private_everywhere = set.intersection(*private) if private else set()

    # The catalogue does not tell standardize=party from global, which the sites' agreement replaces.
    keeps_own_scales = "standardize=party" in list_source_choices(plan)

    for owner, dataset in tables:
        if "statistics" in (dataset.private or ()) and keeps_own_scales:
            remedy = "have the option removed, and set each column's mean and std in the plan's codebook"
            yield _Fault(owner, f"{prefix} the statistics of standardize stay there; {remedy}", is_certain=False)

        unknown = []
        for column in dataset.columns:
            code = codebook.get(fold(column.name))
            lacks_name = "columns" in private_everywhere and code is None
            has_categories = column.type in _PLACEHOLDERS
            lacks_levels = "categories" in private_everywhere and has_categories and not (code or {}).get("categories")
            if column.role == "feature" and (lacks_name or lacks_levels):
                unknown.append(column.name)

        if unknown:
            message = f"{prefix} no node shares the encoding of {_list_columns(unknown)}; add it to the plan's codebook"
            yield _Fault(owner, message, is_certain=False)


def _lists_all_columns(owner: _DataOwner, dataset: DatasetEntry) -> bool:
    """Return whether a dataset certainly has no usable column besides the published ones."""
    return owner.node.complete or not dataset.hides_columns


def _check_vertical(plan: Plan, role: str, party: str, dataset: DatasetEntry) -> Iterator[str]:
    """Yield the faults of a dataset in vertical FL, where rows need IDs and only the guest holds labels."""
    stated = dict(DataRequest.of(plan, role, party).study.options)
    if not dataset.ids and not stated.get("ids"):
        yield f"{dataset.name!r} has no ID column, on which vertical FL aligns rows; set the option ids in [data.roles]"

    is_correlation = isinstance(plan.protocol, registry.find("protocols", "joint_correlation"))
    needs_no_labels = get_protocol_facts(plan.protocol).reads_source or is_correlation
    if needs_no_labels:
        return

    if role == "guest" and not dataset.target and not stated.get("target"):
        yield f"{dataset.name!r} has no target column, but the guest must hold the labels; choose another guest"
    if (
        role == "host"
        and dataset.target
        and not isinstance(plan.protocol, registry.find("protocols", "transfer_learning"))
    ):
        yield f"{dataset.name!r} has the target {dataset.target!r}, but only the guest may hold labels"


def _check_codebook(plan: Plan, owner: _DataOwner, dataset: DatasetEntry) -> Iterator[_Fault]:
    """Yield the faults of the plan's codebook for a dataset that has no codebook of its own."""
    if dataset.has_codebook:
        return

    columns = {fold(column.name): column for column in dataset.columns}
    for name, code in plan.codebook.items():
        column = columns.get(fold(name))
        if column is None:
            hint = nearest(name, [column.name for column in dataset.columns])
            message = f"[codebook] {dataset.name!r} has no column {name!r}; {hint} ({OPTIONAL_HINT})"
            yield _Fault(owner, message, is_certain=not dataset.hides_columns)
        elif column.type == "string" and code and not code.get("categories"):
            message = (
                f"[codebook] the column {name!r} of {dataset.name!r} holds strings, not numbers; list its categories"
            )
            is_training_feature = not only_queries(plan) and column.role == "feature"
            yield _Fault(owner, message, is_certain=is_training_feature)


def _check_query(plan: Plan, dataset: DatasetEntry) -> Iterator[str]:
    """Run each query's own check, which a node runs too, on an empty table with the published columns."""
    coded = {fold(name) for name, code in plan.codebook.items() if code.get("categories")}
    columns = {}
    for column in dataset.columns:
        if column.role != "id":
            column_type = "category" if fold(column.name) in coded else column.type
            columns[column.name] = _make_empty_column(column_type)
    empty = Examples(np.zeros((0, 0), np.float32), np.zeros(0, np.int64))
    try:
        check_shard(plan, Shard(empty, empty, table=Table(columns, 0, target=dataset.target)))
    except ColumnError as error:
        yield f"in {dataset.name!r}, {error}"
    except HansaError:  # it may concern the placeholders, so the node decides
        return


def _make_empty_column(column_type: ColumnType) -> Column:
    valid = np.zeros(0, bool)
    if column_type in _PLACEHOLDERS:
        return Column("string", np.zeros(0, np.int32), valid, _PLACEHOLDERS[column_type])
    return Column("date" if column_type == "date" else "real", np.zeros(0), valid)


def _compare_features(plan: Plan, tables: Sequence[tuple[_DataOwner, DatasetEntry]]) -> Iterator[_Fault]:
    """Compare each party's feature columns with those that most parties have."""
    if not tables:
        return

    schemas = [_list_features(dataset) for _, dataset in tables]
    usual_schema, _ = Counter(schemas).most_common(1)[0]
    reference, reference_dataset = tables[schemas.index(usual_schema)]
    expected = dict(usual_schema)
    coded = {fold(name) for name in plan.codebook}

    for (owner, dataset), schema in zip(tables, schemas, strict=True):
        types = dict(schema)
        prefix = f"{dataset.name!r} differs from that of {reference.node.name}"

        differences = _describe_differences(types, expected)
        if differences:
            remedy = "horizontal training needs the same features at all sites: drop the others in the plan's [preparation], or in node.toml, or list them in the plan's optional_columns"
            is_certain = _lists_all_columns(owner, dataset) and _lists_all_columns(reference, reference_dataset)
            yield _Fault(owner, f"{prefix}: it {', and '.join(differences)}; {remedy}", is_certain)

        # A codebook decides how a column is read, so only the types of the other columns must agree.
        if dataset.has_codebook:
            continue
        uncoded = [name for name in types if name in expected and name not in coded]
        for name in uncoded:
            is_number_against_string = {types[name], expected[name]} == {"number", "string"}
            if is_number_against_string:
                message = f"{prefix}: its column {name!r} holds {types[name]}s, not {expected[name]}s"
                yield _Fault(owner, message, is_certain=True)


def _list_features(dataset: DatasetEntry) -> tuple[tuple[str, ColumnType], ...]:
    """Return the normalized name and the type of each feature column, in order."""
    return tuple((fold(column.name), column.type) for column in dataset.columns if column.role == "feature")


def _describe_differences(actual: Collection[str], expected: Collection[str]) -> list[str]:
    """Return a phrase for the missing columns and one for the extra columns, where there are any."""
    missing = [name for name in expected if name not in actual]
    extra = [name for name in actual if name not in expected]

    differences = []
    if missing:
        differences.append(f"lacks {_list_columns(missing)}")
    if extra:
        differences.append(f"also has {_list_columns(extra)}")
    return differences


def _list_columns(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    noun = "columns" if len(names) > 1 else "column"
    listed = ", ".join(map(repr, names[:_MAX_LISTED]))
    return f"the {noun} {listed}{more}"
