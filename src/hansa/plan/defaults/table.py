"""Reads ``table.toml``.

Its top-level keys are the fields of :class:`Defaults`. Each ``[[default]]`` table is one row, such as::

    [[default]]
    learner = ["linear"]
    when = ["reads_table"]
    values.loss = "auto"

The first key is the part of the plan, with the names of the components that get the values, or ``"any"`` for each that has
the setting. The other keys are the fields of :class:`Default`. The rows apply in their order, so that a later one overrides
an earlier one, and its conditions see what the earlier ones have filled in.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, TypeAlias, get_args

Part: TypeAlias = Literal["protocol", "learner", "aggregation", "privacy"]
"""The fields of a plan whose settings the rows fill in. The rows for an aggregation apply to each of its stages."""

PARTS: Final[tuple[Part, ...]] = get_args(Part)


class Default(NamedTuple):
    """One row: values for the settings of some components.

    Args:
        part: the part of the plan that holds the component.
        names: the components that get the values; empty for any that has the setting.
        values: the values as a plan file would give them. A dotted key, such as ``evaluation.every``, is a nested setting.
        same_as: for each setting that takes the value of another setting of the component, the name of that other one.
        when: the functions of :mod:`~hansa.plan.defaults.conditions` that must all hold.
        unless_stated: another setting of the component. A plan that states it gets none of the values.
    """

    part: Part
    names: tuple[str, ...]
    values: Mapping[str, Any] = {}
    same_as: Mapping[str, str] = {}
    when: tuple[str, ...] = ()
    unless_stated: str = ""


class Defaults(NamedTuple):
    """The defaults that depend on a plan.

    Args:
        rows: the defaults of the components.
        preparation: the defaults of the plan's ``[preparation]`` table.
        horizontal_preparation: further ones for a plan whose sites train on the rows of tables.
        budgets: the ``[privacy]`` table of a plan that leaves its DP to the protocol, by the protocol's name.
    """

    rows: tuple[Default, ...]
    preparation: Mapping[str, Any]
    horizontal_preparation: Mapping[str, Any]
    budgets: Mapping[str, Mapping[str, Any]]


def _read_defaults() -> Defaults:
    table = tomllib.loads(Path(__file__).with_name("table.toml").read_text(encoding="utf-8"))
    rows = tuple(_read_row(row) for row in table.pop("default"))
    return Defaults(rows=rows, **table)


def _read_row(table: dict[str, Any]) -> Default:
    (part,) = [part for part in PARTS if part in table]
    names = table.pop(part)
    conditions = table.pop("when", ())
    return Default(part, () if names == "any" else tuple(names), when=tuple(conditions), **table)


DEFAULTS: Final = _read_defaults()
