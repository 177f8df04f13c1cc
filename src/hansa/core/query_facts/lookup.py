"""The one way to read a query's facts."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from hansa.core.extension_attributes import (
    find_inherited_record,
    find_own_record,
    read_added_attributes,
    reject_ignored_attributes,
)
from hansa.core.introspection import find_declaration, is_built_in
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
"""The usual names of the settings that hold analysed columns, in the order of the output checker's sums."""
_COLUMN_ROLES: Final = {"by": "group_column", "treatment": "treatment_column", "weights": "weight_column"}
"""The field of :class:`QueryFacts` for each setting whose column has a special role."""
_USUAL_ATTRIBUTES: Final = ("list_covariates", "is_pairwise", "privacy_warnings")
"""The fields that repeat the attribute of the same name."""
_IGNORED_ATTRIBUTES: Final = ("formula_columns", "formula_expressions", "where_criterion")
"""The attributes that suggest columns or criteria, which a node's policy sees only in a method ``facts``."""


def get_query_facts(query: object) -> QueryFacts:
    """Return what a query declares.

    A user's query without a method ``facts`` has those of its base class, with the settings that it adds under their usual
    names.

    Raises:
        ConfigError: such a query names columns in an attribute that Hansa does not read.
    """
    find_record = find_declaration if is_built_in(query) else find_own_record
    declared = find_record(query, "facts", QueryFacts)
    if declared is not None:
        return declared

    reject_ignored_attributes(query, dict.fromkeys(_IGNORED_ATTRIBUTES, "facts"))
    inherited = find_inherited_record(query, "facts", QueryFacts) or QueryFacts()

    # A subclass may compute other sums, so it inherits no fact that relaxes a rule of the output checker.
    return _add_settings(query, replace(inherited, list_centred_covariates=None, block_settings=()))


def _add_settings(query: object, facts: QueryFacts) -> QueryFacts:
    """Return the facts with the settings that the query adds to those of its base class."""
    changes = read_added_attributes(query, _USUAL_ATTRIBUTES)
    added = read_added_attributes(query, (*_COLUMN_SETTINGS, "weights"))

    # A plugin may use any of these names for a setting of another type.
    columns: list[str] = []
    for setting in _COLUMN_SETTINGS:
        value = added.get(setting)
        candidates = value if isinstance(value, tuple | list) else (value,)
        columns += [name for name in candidates if isinstance(name, str) and name]

    new_columns = [name for name in columns if name not in facts.analysed_columns]
    changes["analysed_columns"] = (*facts.analysed_columns, *new_columns)
    if isinstance(added.get("columns"), tuple | list):
        changes["listed_columns"] = tuple(added["columns"])

    for setting, field in _COLUMN_ROLES.items():
        if isinstance(added.get(setting), str):
            changes[field] = added[setting]

    fits_linear_model = "list_covariates" in changes and getattr(query, "family", None) == "linear"
    return replace(
        facts,
        **changes,
        is_linear_model=facts.is_linear_model or fits_linear_model,
        may_cluster=facts.may_cluster or hasattr(query, "cluster"),
        has_robust_setting=facts.has_robust_setting or hasattr(query, "robust"),
    )
