"""The data of a rehearsal, in which each simulated site is a node without a network.

Each site's table goes through :func:`~hansa.data.site.preparation.prepare_site`, and the sites agree on a schema as they
do at a hub. Only then are their examples put into shared arrays, which is the form that the simulator's engines read.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

import numpy as np

from hansa.config.source_strings import Source
from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.table import Table
from hansa.core.table.run_schema import RunSchema
from hansa.core.table.spelling import fold
from hansa.data import FederatedData
from hansa.data.codebook import add_plan_codebook
from hansa.data.federated import Origin, Packed
from hansa.data.folds import find_held_out_site
from hansa.data.forms import Tables, convert_form
from hansa.data.population import pack_tables
from hansa.data.raw import Address, RawData
from hansa.data.signature.agreement import agree
from hansa.data.signature.comparison import compare_sites
from hansa.data.signature.from_schema import STATISTICS_STAY, build_signature, explain_undisclosed, list_limits
from hansa.data.signature.rare_levels import RareLevels
from hansa.data.signature.site_features import find_site_features
from hansa.data.signature.site_schema import align_to_schema, get_target, has_schema, omit_levels
from hansa.data.signature.site_values import SiteValues, sample_numbers
from hansa.data.signature.vocabularies import list_unknown
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import PreparedSite, prepare_site
from hansa.data.site.request import DataRequest
from hansa.data.site.sharing import add_constants, describe_shared, explain_omitted_levels, find_omitted_levels
from hansa.errors import DataError
from hansa.plan import Plan
from hansa.plan.preparation import get_stated_options
from hansa.simulation.private_setup import read_after_setup

_UNDESCRIBED: Final = "the sites' columns are only numbered or have too many levels"


def read_sites(plan: Plan, addresses: Mapping[str, Address], test: float, seed: int, min_rows: int) -> FederatedData:
    """Prepare each site's table for a plan, and return all of them in the encoding on which they agree.

    Raises:
        DataError: a node could not use its table, or a hub would exclude a site.
    """
    if plan.awaits_codebook:
        parties = ((name, site.divided, 0) for name, site in _prepare_each(plan, addresses, test, seed))
        read = partial(read_sites, addresses=addresses, test=test, seed=seed, min_rows=min_rows)
        return read_after_setup(plan, parties, read, min_rows)

    request = DataRequest.of(plan)
    sites = dict(_prepare_each(plan, addresses, test, seed))

    origin = Origin(
        test=test,
        seed=seed,
        natural=True,
        tables=[_get_offered_table(site) for site in sites.values()].__getitem__,
        addresses=addresses,
        prepared_for=(request, plan.codebook, min_rows),
        notes=_describe_own_options(plan, addresses, request),
    )
    if request.form == "table":
        recipes = {name: site.divided.recipe for name, site in sites.items()}
        return pack_tables(recipes, replace(origin, raw=RawData(error="the sites' tables were read for a query")))

    rare = {name: find_omitted_levels(site, min_rows) for name, site in sites.items()}
    shared = _describe_sites(sites, rare, min_people=None if request.dp_unit else min_rows)
    if shared is None:
        return _join_examples(_require_equal_encodings(sites), None, request, origin)

    schema = _agree_on_schema(shared)
    differences = compare_sites({name: _collect_values(site, shared[name]) for name, site in sites.items()})
    notes = explain_omitted_levels(_list_reduced_columns(schema, rare))
    origin = replace(origin, differences=differences, notes=(*origin.notes, *notes))
    origin = replace(origin, named_sites=_find_named_sites(sites, shared, None if request.dp_unit else min_rows))

    encoded: dict[str, Any] = {}
    for name, site in sites.items():
        with _naming_site(name):
            assert has_schema(site.examples)
            encoded[name] = align_to_schema(
                site.examples, schema, converts_numbers=not request.dp_unit, rare=rare[name]
            )

    return _join_examples(encoded, schema, request, origin)


def _prepare_each(
    plan: Plan, addresses: Mapping[str, Address], test: float, seed: int
) -> Iterator[tuple[str, PreparedSite]]:
    for name, address in addresses.items():
        frame = None if isinstance(address.source, Source) else {name: address.source}
        source = Source("parquet") if frame else address.source
        binding = Binding(source.text, test, seed, add_plan_codebook(source, address.options, plan.codebook))

        # A node's secret is its own, so under DP a rehearsal draws another split of the same kind.
        with _naming_site(name):
            site = prepare_site(binding, DataRequest.of(plan, party=name), secret=name.encode(), frame=frame)
        yield name, site


@contextmanager
def _naming_site(name: str) -> Iterator[None]:
    try:
        yield
    except DataError as error:
        raise DataError(f"site '{name}': {error}") from None


def _get_offered_table(site: PreparedSite) -> Table:
    tables = convert_form(site.divided, "table")
    assert isinstance(tables, Tables)
    return tables.tables(0).hide_auxiliary()


def _describe_own_options(plan: Plan, addresses: Mapping[str, Address], request: DataRequest) -> tuple[str, ...]:
    """Return a note on the options with which the tables were read, but which the plan cannot pass to a node."""
    options = {option for address in addresses.values() for option in address.all_options}
    if request.is_horizontal:
        options -= get_stated_options(plan).keys() | dict(request.study.options).keys()
    if request.source is not None:
        options -= request.source.options.keys() & {"ids", "party"}
    if plan.study.predicted:
        options.discard("target")

    if not options:
        return ()
    return (f"a node takes {', '.join(sorted(options))} only from its own binding; ask each owner to set the same",)


def _collect_values(site: PreparedSite, shared: RunSchema) -> SiteValues:
    """Return the names that a hub would compare, with the numbers that the site's node would."""
    table = site.divided.origin.raw.table
    values = SiteValues.of_schema(shared, columns=() if table is None else table.names)
    return replace(values, numbers=sample_numbers(site.examples.shard(site.index), get_target(site.examples)))


def _list_reduced_columns(schema: RunSchema, rare: Mapping[str, RareLevels]) -> list[str]:
    """Return the columns of which the run lacks a site's rare level, unless the schema's own limits say so."""
    reduced = []
    for name, column in zip(schema.names.labels, schema.columns, strict=True):
        if column.levels is None or column.levels.is_partial:
            continue

        by_site = [levels for site in rare.values() for own, levels in site.items() if fold(own) == fold(name)]
        if any(list_unknown(column.levels, list(levels)) for levels in by_site):
            reduced.append(name)
    return reduced


def _describe_sites(
    sites: Mapping[str, PreparedSite], rare: Mapping[str, RareLevels], min_people: int | None
) -> dict[str, RunSchema] | None:
    """Return what the sites would disclose of their tables; None if some columns are only numbered or have too many levels."""
    shared = {}
    for name, site in sites.items():
        schema = describe_shared(site.binding, site.divided, omit_levels(site.divided, rare[name]), min_people)
        if schema is None:
            return None
        shared[name] = schema
    return shared


def _require_equal_encodings(sites: Mapping[str, PreparedSite]) -> dict[str, Packed]:
    """Return the examples of sites that have no schema on which to agree. A hub then requires the same encoding of all."""
    encoded: dict[str, Any] = {name: site.examples for name, site in sites.items()}
    first_name, first = next(iter(encoded.items()))
    for name, examples in encoded.items():
        if (examples.features, examples.classes, examples.codes) != (first.features, first.classes, first.codes):
            raise DataError(
                f"the sites '{first_name}' and '{name}' have other columns, levels or classes, and cannot agree on them"
                " because their columns are only numbered or have too many levels; name them, drop some, or list the"
                " levels in the plan's codebook"
            )
    return encoded


def _agree_on_schema(shared: Mapping[str, RunSchema]) -> RunSchema:
    """Merge the sites' schemas, as a hub does."""
    schema, mismatches = agree(shared)
    if schema is None or mismatches:
        raise DataError("\n".join(f"site '{name}' does not fit: {reason}" for name, reason in mismatches.items()))
    return schema


def _find_named_sites(
    sites: Mapping[str, PreparedSite], shared: Mapping[str, RunSchema], min_people: int | None
) -> dict[str, str]:
    """Return the sites that a feature names, with the reason that a hub would give."""
    answers = {
        name: add_constants(shared[name], site.binding, site.divided, min_people, is_guarded=True)
        for name, site in sites.items()
    }
    return find_site_features(answers)


def _join_examples(
    sites: Mapping[str, Packed], schema: RunSchema | None, request: DataRequest, origin: Origin
) -> Packed:
    """Put the sites' encoded examples into shared arrays, with the preprocessor that a fetched model would have."""
    parts = list(sites.values())
    first = parts[0]
    starts = np.cumsum([0, *(len(part.x) for part in parts[:-1])])
    train = np.concatenate([part.train for part in parts])
    if request.held_out is not None:
        train[find_held_out_site(list(sites), request.held_out)] = 0

    weights = None
    if any(part.weights is not None for part in parts):
        weights = np.concatenate([np.ones(len(part.x)) if part.weights is None else part.weights for part in parts])

    central = first.predefined_test
    if central is not None and central.rows is not None:  # these are only the first site's test rows
        central = None

    features, recipe, limits = _describe_model(sites, schema)
    origin = replace(
        origin,
        unit=request.dp_unit,
        held_out=request.held_out,
        study=request.study,
        unstable_split=first.origin.unstable_split,
        options=tuple(sorted({option for part in parts for option in part.origin.options})),
        groups=_join_row_values([part.origin.groups for part in parts], parts),
        row_keys=_join_row_values([part.origin.row_keys for part in parts], parts),
        persons=_join_persons(parts),
        persons_are_groups=any(part.origin.persons_are_groups for part in parts),
        notes=(*origin.notes, *limits),
    )
    return first.with_changes(
        x=np.concatenate([part.x for part in parts]),
        y=np.concatenate([part.y for part in parts]),
        rows=np.concatenate([start + part.rows for start, part in zip(starts, parts, strict=True)]),
        offsets=np.cumsum([0, *(len(part.rows) for part in parts)]),
        train=train,
        names=tuple(sites),
        classes=schema.classes.names if schema and schema.classes and schema.classes.is_complete else first.classes,
        features=tuple(features),
        mixed_by=max(part.mixed_by for part in parts),
        central=central,
        recipe=recipe,
        weights=weights,
        origin=origin,
    )


def _join_row_values(by_site: Sequence[np.ndarray | None], parts: Sequence[Packed]) -> np.ndarray | None:
    """Concatenate the sites' values for each row; None unless every site has them."""
    # Aligning the classes may have added a row that belongs to nobody.
    resized = [
        np.resize(values, len(part.x)) for values, part in zip(by_site, parts, strict=True) if values is not None
    ]
    return np.concatenate(resized) if len(resized) == len(parts) else None


def _describe_model(
    sites: Mapping[str, Packed], schema: RunSchema | None
) -> tuple[Sequence[str], dict[str, Any], list[str]]:
    """Return the names of the model's features, its recipe, and what the model of a networked run could not do."""
    first = next(iter(sites.values()))

    # Whoever rehearses has the tables, so their model keeps what it needs to predict, even where a fetched one would not.
    features: Sequence[str] = first.features
    recipe = {key: value for key, value in first.recipe.items() if key not in ("mean", "deviation")}
    obstacle = _UNDESCRIBED if schema is None else explain_undisclosed(schema)
    if schema is not None and not obstacle:
        signature = build_signature(schema)
        features = signature.features
        recipe = signature.recipe

    if first.standardize == "party":
        obstacle = obstacle or STATISTICS_STAY
        moments = {
            name: {"mean": site.recipe["mean"], "deviation": site.recipe["deviation"], "fill": site.recipe["mean"]}
            for name, site in sites.items()
        }
        recipe |= {"features": list(features), "parties": moments}

    if schema is None or obstacle:
        return features, recipe, [f"the fetched model cannot read a raw table, because {obstacle}"]
    return features, recipe, list_limits(schema)


def _join_persons(parts: Sequence[Packed]) -> np.ndarray | None:
    """Return each row's person. No site knows another's identifiers, so each gets numbers of its own."""
    if all(part.origin.persons is None for part in parts):
        return None

    joined = []
    highest = UNIDENTIFIED
    for part in parts:
        persons = part.origin.persons
        if persons is None:
            persons = UNIDENTIFIED + 1 + np.arange(len(part.x))
        joined.append(np.where(persons == UNIDENTIFIED, UNIDENTIFIED, persons + highest))
        highest += int(persons.max())
    return np.concatenate(joined)
