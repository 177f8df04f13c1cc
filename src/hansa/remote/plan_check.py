"""The check of a plan against the data catalogue, before its submission.

It anticipates refusals that follow from what the nodes publish, and must never reject a run that they would accept.
A node that publishes nothing is not checked, and a fault that the catalogue cannot prove is only a warning.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, final

import numpy as np

from hansa.core.escaping import printable
from hansa.core.examples import Examples, Shard
from hansa.core.table import Column, ColumnError, Table
from hansa.data.forms import check_shard
from hansa.data.readers.detection.categories import fold
from hansa.deployment.identity.names import HUB
from hansa.deployment.wire.api import RolePlacement, Submit
from hansa.deployment.wire.catalogue import ColumnType, DatasetEntry, NodeEntry
from hansa.deployment.wire.events import join_names
from hansa.errors import HansaError, nearest
from hansa.plan import Plan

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
class _Seat:
    """A node in a role that owns data, and the name of the dataset that it is asked for."""

    node: NodeEntry
    role: str
    data: str
    is_named_in_role: bool

    @property
    def dataset(self) -> DatasetEntry | None:
        return next((dataset for dataset in self.node.datasets if dataset.name == self.data), None)


_Fault = tuple[_Seat, str, bool]
"""A seat, its fault, and whether the node is certain to refuse the run or fail."""


def check_plan(plan: Plan | None, request: Submit, nodes: Sequence[NodeEntry], *, is_default_data: bool) -> Findings:
    """Check a submission against the nodes' published datasets.

    Args:
        plan: the plan; None if this machine cannot parse it, in which case only names are checked.
        request: its placement.
        nodes: the federation's nodes.
        is_default_data: whether the dataset name is the plan's name, because none was given.
    """
    by_name = {node.name: node for node in nodes}
    named = [*request.parties, request.server, *(name for role in request.roles.values() for name in role.nodes)]
    unknown = [name for name in dict.fromkeys(named) if name not in by_name and name != HUB]
    if nodes and unknown:
        return Findings([f"unknown node {name!r}; {nearest(name, by_name)}" for name in unknown])

    seats = _assign_seats(plan, request, by_name)
    faults = list(_check_names(seats, is_default_data))
    tables = [(seat, seat.dataset) for seat in seats if seat.dataset is not None and seat.dataset.columns]
    if plan is not None:
        faults += _check_tables(plan, tables)

    # With min_parties, the run can start without some of the nodes that would refuse it.
    refusing = {seat.node.name for seat, _, is_certain in faults if is_certain}
    has_one_role = len({seat.role for seat in seats}) == 1
    is_tolerated = has_one_role and 0 < request.least <= len(seats) - len(refusing)
    return _group_faults(faults, is_tolerated)


def _group_faults(faults: Sequence[_Fault], is_tolerated: bool) -> Findings:
    """Report each fault once, with all the nodes that have it. If ``is_tolerated``, all are only warnings."""
    grouped: dict[tuple[str, bool], list[str]] = {}
    for seat, message, is_certain in faults:
        is_error = is_certain and not is_tolerated
        grouped.setdefault((message, is_error), []).append(seat.node.name)

    findings = Findings()
    for (message, is_error), names in grouped.items():
        line = printable(f"{join_names(names)}: {message}", 2000)
        if is_error:
            findings.errors.append(line)
        else:
            findings.warnings.append(line)

    return findings


def _assign_seats(plan: Plan | None, request: Submit, nodes: Mapping[str, NodeEntry]) -> list[_Seat]:
    """Return the data owners, as :func:`hansa.deployment.hub.placement.place` will choose them."""
    named = {name for role in request.roles.values() for name in role.nodes}
    unassigned = [name for name in dict.fromkeys(request.parties or nodes) if name not in named]
    if plan is None:
        if request.roles:
            return []
        return [_Seat(nodes[name], "", request.data, is_named_in_role=False) for name in unassigned if name in nodes]

    seats = []
    for name, role in plan.protocol.roles(plan.learner, plan.aggregation).items():
        placement = request.roles.get(name, RolePlacement())
        hosts = list(dict.fromkeys(placement.nodes))
        if role.multi_party and not hosts:
            hosts = unassigned
            unassigned = []

        if role.owns_data:
            data = placement.data or request.data
            seats += [_Seat(nodes[host], name, data, bool(placement.data)) for host in hosts if host in nodes]

    return seats


def _check_names(seats: Sequence[_Seat], is_default_data: bool) -> Iterator[_Fault]:
    published = {
        seat.node.name: {dataset.name for dataset in seat.node.datasets} for seat in seats if seat.node.datasets
    }
    for seat in seats:
        if not seat.node.datasets or seat.dataset is not None:
            continue

        # The remedy must suit every node that is asked for the same name.
        peers = [published[other.node.name] for other in seats if other.data == seat.data and other.node.datasets]
        names = set.intersection(*peers) or published[seat.node.name]
        fault = f"no {'' if seat.node.complete else 'published '}dataset {seat.data!r}"
        option = f"data in [deployment.roles] {seat.role}" if seat.is_named_in_role else "--data (data= in Python)"

        remedy = f"name one with {option}; {nearest(seat.data, names)}"
        if is_default_data and not seat.is_named_in_role:
            fault += " (the plan's name, which is the default)"
            if len(names) == 1:
                (name,) = names
                remedy = f"the only one that fits is {name!r}: pass --data {name} (data={name!r} in Python)"

        yield seat, f"{fault}; {remedy}", seat.node.complete


def _check_tables(plan: Plan, tables: Sequence[tuple[_Seat, DatasetEntry]]) -> Iterator[_Fault]:
    is_vertical = type(plan.protocol).__module__.startswith("hansa.vertical.")
    trains = "learner" in plan.protocol.uses and not is_vertical
    for seat, dataset in tables:
        if is_vertical:
            yield from ((seat, fault, True) for fault in _check_vertical(plan, seat.role, dataset))
            continue

        yield from ((seat, fault, is_certain) for fault, is_certain in _check_codebook(plan, dataset))
        if plan.protocol.question is not None:
            yield from ((seat, fault, True) for fault in _check_query(plan, dataset))
        elif trains and not dataset.target:
            yield seat, f"{dataset.name!r} has no target column; its owner must set the option target", not dataset.ids

    if trains:
        yield from _compare_features(plan, [(seat, dataset) for seat, dataset in tables if dataset.target])


def _check_vertical(plan: Plan, role: str, dataset: DatasetEntry) -> Iterator[str]:
    from hansa.vertical import JointCorrelation

    if not dataset.ids:
        yield f"{dataset.name!r} has no ID column, on which vertical FL aligns rows; its owner must set the option ids"

    if getattr(plan.protocol, "reads_source", False) or isinstance(plan.protocol, JointCorrelation):
        return

    if role == "guest" and not dataset.target:
        yield f"{dataset.name!r} has no target column, but the guest must hold the labels; choose another guest"
    if role == "host" and dataset.target:
        yield f"{dataset.name!r} has the target {dataset.target!r}, but only the guest may hold labels"


def _check_codebook(plan: Plan, dataset: DatasetEntry) -> Iterator[tuple[str, bool]]:
    """Yield each fault of the plan's codebook for a dataset without its own, and whether it is certain."""
    if dataset.has_codebook:
        return

    columns = {fold(column.name): column for column in dataset.columns}
    for name, code in plan.codebook.items():
        column = columns.get(fold(name))
        if column is None:
            hint = nearest(name, [column.name for column in dataset.columns])
            yield f"[codebook] {dataset.name!r} has no column {name!r}; {hint}", not dataset.hides_columns
        elif column.type == "string" and code and not code.get("categories"):
            fault = (
                f"[codebook] the column {name!r} of {dataset.name!r} holds strings, not numbers; list its categories"
            )
            yield fault, plan.protocol.question is None and column.role == "feature"


def _check_query(plan: Plan, dataset: DatasetEntry) -> Iterator[str]:
    """Run the query's own check, which a node runs too, on an empty table with the published columns."""
    coded = {fold(name) for name, code in plan.codebook.items() if code.get("categories")}
    readable = [column for column in dataset.columns if column.role != "id"]

    columns = {
        column.name: _make_column("category" if fold(column.name) in coded else column.type) for column in readable
    }
    empty = Examples(np.zeros((0, 0), np.float32), np.zeros(0, np.int64))
    try:
        check_shard(plan, Shard(empty, empty, table=Table(columns, 0, target=dataset.target)))
    except ColumnError as error:
        yield f"in {dataset.name!r}, {error}"
    except HansaError:  # it may concern the placeholders, so the node decides
        return


def _make_column(column_type: ColumnType) -> Column:
    valid = np.zeros(0, bool)
    if column_type in _PLACEHOLDERS:
        return Column("string", np.zeros(0, np.int32), valid, _PLACEHOLDERS[column_type])
    return Column("date" if column_type == "date" else "real", np.zeros(0), valid)


def _compare_features(plan: Plan, tables: Sequence[tuple[_Seat, DatasetEntry]]) -> Iterator[_Fault]:
    """Compare each party's feature columns with those that most parties have."""
    schemas = [
        tuple((fold(column.name), column.type) for column in dataset.columns if column.role == "feature")
        for _, dataset in tables
    ]
    if not schemas:
        return

    usual, _ = Counter(schemas).most_common(1)[0]
    reference_seat, _ = tables[schemas.index(usual)]
    reference = reference_seat.node.name
    expected = dict(usual)
    coded = {fold(name) for name in plan.codebook}
    for (seat, dataset), schema in zip(tables, schemas, strict=True):
        types = dict(schema)
        prefix = f"{dataset.name!r} differs from that of {reference}"
        differences = _describe_differences(types, expected)
        if differences:
            remedy = "horizontal training needs the same features at all parties: drop the others in node.toml"
            yield seat, f"{prefix}: it {', and '.join(differences)}; {remedy}", True
        elif list(types) != list(expected):
            yield seat, f"{prefix} in the order of its columns", False

        if dataset.has_codebook:
            continue

        uncoded = [name for name in types if name in expected and name not in coded]
        for name in uncoded:
            if {types[name], expected[name]} == {"number", "string"}:
                yield seat, f"{prefix}: its column {name!r} holds {types[name]}s, not {expected[name]}s", True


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
