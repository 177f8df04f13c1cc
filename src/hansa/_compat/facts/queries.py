"""The facts of a query that was written for release 0.5.0 or earlier, which read them from attributes with certain names."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from hansa.core.introspection import find_declaration
from hansa.core.query_facts.lookup import ADAPT_QUERY
from hansa.core.query_facts.record import QueryFacts

_COLUMN_SETTINGS: Final = (
    "column",
    "columns",
    "rows",
    "by",
    "time",
    "event",
    "target",
    "exposure",
    "offset",
    "prediction",
    "entry",
    "strata",
    "treatment",
    "outcome",
)
"""The settings with which queries named their analysed columns, in the order of the output checker's sums."""


def adapt_query(query: object) -> QueryFacts:
    """Return the record that a plugin declares itself, or else the one that its attributes imply."""
    # A method that the plugin inherits from Hansa knows nothing of the settings that the plugin adds.
    owner = next((kind for kind in type(query).__mro__ if "facts" in vars(kind)), None)
    has_own_method = owner is not None and not owner.__module__.startswith("hansa.")

    declared = find_declaration(query, "facts", QueryFacts) if has_own_method else None
    return declared or derive_query_facts(query)


def derive_query_facts(query: object) -> QueryFacts:
    """Return the record that a query's attributes imply."""
    stored_strata = [name for name in _read_names(query, "strata") if name not in ("site", "@site")]
    list_covariates = getattr(query, "list_covariates", None)

    return QueryFacts(
        analysed_columns=_list_analysed_columns(query),
        listed_columns=() if _read_name(query, "columns") else _read_names(query, "columns"),
        non_column_settings=_read_names(query, "formula_settings"),
        further_columns=(*_read_names(query, "formula_columns"), *stored_strata),
        expressions=getattr(query, "formula_expressions", {}),
        group_column=_read_name(query, "by"),
        treatment_column=_read_name(query, "treatment"),
        weight_column=_read_name(query, "weights"),
        criterion=_read_name(getattr(query, "where_criterion", None), "name"),
        list_covariates=list_covariates,
        is_linear_model=list_covariates is not None and _read_name(query, "family") == "linear",
        may_cluster=hasattr(query, "cluster"),
        has_robust_setting=hasattr(query, "robust"),
        privacy_warnings=_read_names(query, "privacy_warnings"),
        is_pairwise=bool(getattr(query, "is_pairwise", False)),
        counts_only_missing=bool(getattr(query, "counts_only_missing", False)),
    )


def _list_analysed_columns(query: object) -> tuple[str, ...]:
    names: list[str] = []
    for setting in _COLUMN_SETTINGS:
        value = getattr(query, setting, ())
        candidates = value if isinstance(value, tuple | list) else (value,)
        names += [name for name in candidates if isinstance(name, str) and name]

    names += [name for name in _read_names(query, "formula_columns") if name not in names]
    left_out = _read_names(query, "left_out")
    return tuple(name for name in names if name not in left_out)


def _read_name(query: object, attribute: str) -> str | None:
    """Return an attribute if it is a string. A plugin may use the same name for a setting of any other type."""
    value = getattr(query, attribute, None)
    return value if isinstance(value, str) else None


def _read_names(query: object, attribute: str) -> tuple[str, ...]:
    """Return the entries of an attribute; none if it is absent, or is no collection."""
    value = getattr(query, attribute, ())
    return tuple(value) if isinstance(value, Iterable) else ()


ADAPT_QUERY.provide(adapt_query)
