"""How the server and the parties arrive at the same plain query from a compound query and the path to one of its parts."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

import msgspec

from hansa.analytics.accounting.absent_labels import add_definition_labels
from hansa.analytics.compound.groups import ByGroup
from hansa.analytics.compound.query import CompoundQuery, Inputs, Part
from hansa.analytics.compound.selected import Selected
from hansa.analytics.query import Query
from hansa.analytics.rounds.setup import QuerySetup
from hansa.core.study.definitions import fold_name
from hansa.errors import MessageRefused


class PartName(msgspec.Struct, frozen=True):
    """One step of a path: the name of a part within its compound query, and its encoded inputs."""

    name: str
    inputs: bytes

    @staticmethod
    def of(name: str, inputs: Inputs) -> PartName:
        """Encode the inputs."""
        return PartName(name, msgspec.msgpack.encode(inputs))


class ResolvedPart(NamedTuple):
    """A part, and the setup of the query that runs for it."""

    part: Part
    setup: QuerySetup


@lru_cache(maxsize=256)  # every exchange names its parts again
def resolve_part(parent: QuerySetup, step: PartName) -> ResolvedPart:
    """Return a part of the compound query that ``parent`` holds."""
    if not isinstance(parent.query, CompoundQuery):
        raise MessageRefused(f"the server asks for a part of {type(parent.query).__name__}, which has none")
    part = parent.query.make_part(step.name, msgspec.msgpack.decode(step.inputs))

    # To the output checker and the accounting, a view is like further criteria and variables of the plan.
    study = parent.study
    if part.rows is not None:
        study = study.add_selection(part.rows_label)
        if isinstance(parent.query, ByGroup):
            study = dataclasses.replace(study, group_columns=(*study.group_columns, parent.query.column))
    if isinstance(parent.query, Selected):
        study = add_definition_labels(study, parent.query.criterion, is_criterion=True)
    for definition in part.definitions:
        study = add_definition_labels(study, definition, is_criterion=False, computed=part.columns)
    if part.columns or part.weights is not None:
        monomials = (*study.monomials, *((fold_name(name), None) for name in part.columns))
        study = dataclasses.replace(study, has_expressions=True, monomials=monomials)

    has_siblings = parent.has_siblings or parent.query.has_independent_parts
    setup = dataclasses.replace(parent, query=part.query.resolve(), study=study, has_siblings=has_siblings)
    if not parent.analysis and not parent.query.has_independent_parts:
        setup = dataclasses.replace(setup, analysis=tuple(walk_queries(parent.query)))
    return ResolvedPart(part, setup)


def resolve_path(root: QuerySetup, path: Sequence[PartName]) -> list[ResolvedPart]:
    """Return the parts along a path, outermost first.

    Raises:
        MessageRefused: the path does not lead to a plain query.
    """
    parts = []
    setup = root
    for step in path:
        parts.append(resolve_part(setup, step))
        setup = parts[-1].setup

    if isinstance(setup.query, CompoundQuery):
        raise MessageRefused(f"the server asks for sums of {type(setup.query).__name__}, which has none")
    return parts


def walk_queries(query: Query) -> Iterator[Query]:
    """Yield a query as it runs, and an example of each kind of part in it, at any depth."""
    resolved = query.resolve()
    yield resolved

    if isinstance(resolved, CompoundQuery):
        for stage in resolved.list_stages():
            for example in stage:
                yield from walk_queries(example)


def list_plain_queries(query: Query) -> list[Query]:
    """Return those of :func:`walk_queries` that have sums of their own."""
    return [example for example in walk_queries(query) if not isinstance(example, CompoundQuery)]
