"""Reads the editions from their TOML files.

A file's top-level keys are the fields of :class:`Edition`. With ``extends``, it starts from an earlier edition. Each
``[[default]]`` table is one row, such as::

    [[default]]
    learner = ["boosted_trees"]
    when = ["has_no_budget", "boosts_without_noise"]
    unless_stated = "max_bins"
    values.adaptive_bins = true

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
"""The fields of a plan whose settings an edition fills in. The rows for an aggregation apply to each of its stages."""

PARTS: Final[tuple[Part, ...]] = get_args(Part)
FIRST_EDITION: Final = "0.5"
"""The edition that every release with editions knows."""
_NAMES: Final = (FIRST_EDITION, "0.6", "0.7", "0.8")


class Default(NamedTuple):
    """One row of an edition: values for the settings of some components.

    Args:
        part: the part of the plan that holds the component.
        names: the components that get the values; empty for any that has the setting.
        values: the values as a plan file would give them. A dotted key, such as ``evaluation.every``, is a nested setting, in
            which ``*`` stands for each entry of a table.
        same_as: for each setting that takes the value of another setting of the component, the name of that other one.
        when: the functions of :mod:`~hansa.plan.editions.conditions` that must all hold.
        unless_stated: another setting of the component. A plan that states it gets none of the values.
    """

    part: Part
    names: tuple[str, ...]
    values: Mapping[str, Any] = {}
    same_as: Mapping[str, str] = {}
    when: tuple[str, ...] = ()
    unless_stated: str = ""


class Edition(NamedTuple):
    """The defaults of one edition.

    Args:
        rows: the defaults of the components.
        preparation: the defaults of the plan's ``[preparation]`` table.
        horizontal_preparation: further ones for a plan whose sites train on the rows of tables.
        budgets: the ``[privacy]`` table of a plan that leaves its DP to the protocol, by the protocol's name.
        require_same_classes, rehearses_sandbox, lean_scripts, marks_initial_model: the plan's fields of these names.
        embed_whole: the plan's field of that name, if it has ``[embeddings]``.
        pins_checkpoints: whether a pretrained base or tokenizer is pinned without being listed.
        compares_without_dp: whether ``hansa simulate`` repeats a private job without DP.
    """

    rows: tuple[Default, ...] = ()
    preparation: Mapping[str, Any] = {}
    horizontal_preparation: Mapping[str, Any] = {}
    budgets: Mapping[str, Mapping[str, Any]] = {}
    require_same_classes: bool = False
    rehearses_sandbox: bool = False
    lean_scripts: bool = False
    marks_initial_model: bool = False
    embed_whole: bool = False
    pins_checkpoints: bool = False
    compares_without_dp: bool = False


def _read_editions() -> dict[str, Edition]:
    editions: dict[str, Edition] = {}
    for name in _NAMES:
        text = Path(__file__).with_name(f"{name}.toml").read_text(encoding="utf-8")
        table = tomllib.loads(text)

        earlier = editions[table.pop("extends")] if "extends" in table else Edition()
        own_rows = tuple(_read_row(row) for row in table.pop("default", ()))

        # Only the rows add up. Any other key, even a table such as [preparation], replaces the earlier edition's as a whole.
        editions[name] = earlier._replace(rows=earlier.rows + own_rows, **table)
    return editions


def _read_row(table: dict[str, Any]) -> Default:
    (part,) = [part for part in PARTS if part in table]
    names = table.pop(part)
    conditions = table.pop("when", ())
    return Default(part, () if names == "any" else tuple(names), when=tuple(conditions), **table)


EDITIONS: Final = _read_editions()
"""The editions by name, from the oldest to the newest."""
