"""Works out which modelling options, such as ``ids`` and ``target``, apply to each party of a vertical plan.

The parties hold different columns, so each has its own source in ``[data.roles]``. A node reads its own file, so it
takes only the modelling options from that source, and never the location. ``[preparation]`` adds the options that all
parties share.

The functions here take plain dictionaries, because a node checks these options in a process that builds no plan.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hansa.config.source_options import USES, Use, get_use
from hansa.config.source_strings import Source
from hansa.core.table.spelling import fold
from hansa.errors import ConfigError
from hansa.plan.data_spec import parse_role_sources
from hansa.plan.preparation import AUTO, ENCODING_OPTIONS, OPTIONS, OUTCOME_OPTIONS, list_names

ROLE_OPTIONS: Final = ("ids", "target", "person", "features", *OPTIONS)
"""The options of a role's source that its node applies."""
COLUMN_LISTS: Final = ("drop", "encode")
"""The options that list columns. A plan adds to these lists, and may name a column that a party lacks."""
MISSING_FALLBACK: Final = "missing_fallback"
"""The option to which ``missing = "auto"`` is converted.

It says how to treat a table's empty cells if its source does not set ``missing``.
"""
_GUEST_OPTIONS: Final = (*OUTCOME_OPTIONS, "weight", "split_by")
"""The settings of ``[preparation]`` that only the guest applies, because it holds the labels and decides the split."""


def list_source_options(data: Mapping[str, Any], role: str) -> dict[str, dict[str, Any]]:
    """Return the modelling options in each source of a role, by party. ``data`` is the plan's ``[data]`` table."""
    options_by_party = {}
    for party, source in _list_sources(data, role).items():
        options = _read_options(source, data)
        options_by_party[party] = {
            key: value for key, value in options.items() if source.is_table and key in ROLE_OPTIONS
        }
    return options_by_party


def find_unapplied_options(data: Mapping[str, Any], role: str, party: str) -> list[tuple[Source, dict[str, Any]]]:
    """Return the options in the plan that would change a party's examples, but that its node does not take from a plan.

    Only the owner's binding can set such an option. The result pairs each candidate source with its options. The
    candidate is the source that bears the party's name, or else every source of the role.
    """
    sources = _list_sources(data, role)
    applied = list_source_options(data, role)

    candidates = []
    for name in [party] if party in sources else sources:
        options = _read_options(sources[name], data)
        candidates.append((sources[name], {key: value for key, value in options.items() if key not in applied[name]}))
    return candidates


def _list_sources(data: Mapping[str, Any], role: str) -> Mapping[str, Source]:
    return parse_role_sources(role, data.get("roles", {}).get(role, {}))


def _read_options(source: Source, data: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a role's source, without those that locate or parse the submitter's own file."""
    scheme = source.scheme
    options = {**source.options_with_blanks, **data.get("options", {})}
    if scheme == "sql":  # the rest of its query string belongs to the database's URL
        options = {key: value for key, value in options.items() if key in USES[scheme]}
    if options.get("drop_first") == "":  # a flag without a value is set
        options["drop_first"] = "yes"

    return {
        key: value for key, value in options.items() if value != "" and get_use(scheme, key, value) is not Use.OWNER
    }


def find_party_options(
    data: Mapping[str, Any], preparation: Mapping[str, Any], role: str, party: str
) -> dict[str, Any]:
    """Return the modelling options that a plan's ``[data]`` and ``[preparation]`` state for a party.

    >>> data = {"roles": {"host": {"shop": "csv:shop.csv?ids=id&decimal=,"}}}
    >>> find_party_options(data, {"missing": "mean", "weight": "survey"}, "host", "shop")
    {'ids': 'id', 'missing': 'mean'}

    Raises:
        ConfigError: the role's sources have different options, and none bears the party's name.
    """
    by_party = list_source_options(data, role)
    stated = by_party.get(party, next(iter(by_party.values()), {}))
    if party not in by_party and any(options != stated for options in by_party.values()):
        raise ConfigError(
            f"[data.roles] {role} has different options for {', '.join(by_party)}, and none for '{party}'; name each"
            " source after its node"
        )

    shared = {
        option: value
        for option, value in preparation.items()
        if value != AUTO and (role == "guest" or option not in _GUEST_OPTIONS)
    }
    return override_options(stated, shared)


def list_option_columns(option: str, value: Any) -> list[str]:
    """Return the columns that an option uses for a special purpose, such as the IDs, the target or the weights."""
    if option == "ids":
        return list_names(value)
    if option == "split_by":
        _, _, column = str(value).partition(":")
        return [column] if column else []

    names_column = option in ("target", "person", "party", "weight", "event", "exposure")
    return [str(value)] if names_column and value != "" else []


def find_changes(own: Mapping[str, Any], stated: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options in ``stated`` whose values differ from those in the source's ``own`` options."""

    def normalize(value: Any) -> list[str]:
        return [fold(name) for name in list_names(value)]

    return {option: value for option, value in stated.items() if normalize(value) != normalize(own.get(option, ""))}


def select_definitions(changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that need an owner's approval, because they match, select, weight or label rows."""
    # The other parties see which rows `missing=drop` removes from the intersection.
    return {
        option: value
        for option, value in changes.items()
        if option not in (*ENCODING_OPTIONS, "positive_class") or (option, value) == ("missing", "drop")
    }


def override_options(own: Mapping[str, Any], stated: Mapping[str, Any]) -> dict[str, Any]:
    """Return a source's ``own`` options, overridden by those that the plan has ``stated``.

    A column that loses its special purpose, such as a replaced target, is dropped so that it does not become a feature.

    >>> override_options({"target": "cost", "threshold": 100, "drop": "name"}, {"target": "default"})
    {'target': 'default', 'drop': ['name', 'cost']}
    """
    merged = dict(own)
    if own.get("target") and "target" in find_changes(own, stated):  # these describe the source's own target
        merged = {option: value for option, value in own.items() if option not in OUTCOME_OPTIONS}
    merged |= find_changes(merged, stated)

    for option in COLUMN_LISTS:
        if option in stated:
            merged[option] = [*list_names(own.get(option, ())), *list_names(stated[option])]

    in_use = {fold(column) for entry in merged.items() for column in list_option_columns(*entry)}
    released = [column for entry in own.items() for column in list_option_columns(*entry) if fold(column) not in in_use]
    if released:
        merged["drop"] = [*list_names(merged.get("drop", ())), *released]
    return merged
