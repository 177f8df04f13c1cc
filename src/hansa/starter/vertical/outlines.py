"""Hosts of which only the names of the columns are known, from a header row, a few made-up rows or the catalogue.

Without rows, nothing can be inferred. The ID is the column that the user names, or the only one that the guest and every host share,
and every other column is a feature.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from hansa.core.table.spelling import fold
from hansa.data.option_values import parse_list
from hansa.errors import DataError, join_names, nearest
from hansa.starter.vertical.tables import Outline, PartyTable


class HostColumns(NamedTuple):
    """A host's ID columns and its features."""

    outline: Outline
    ids: list[str]
    features: list[str]

    @property
    def options(self) -> dict[str, str]:
        """The modelling options of the host's source."""
        stated = {option: value for option, value in self.outline.file.modelling.items() if option != "drop"}
        return {**stated, "ids": ",".join(self.ids), "features": ",".join(self.features)}


def choose_ids(guest: PartyTable, outlines: Sequence[Outline]) -> tuple[list[str], list[HostColumns]]:
    """Return the guest's ID columns, and each host's ID and feature columns.

    Raises:
        DataError: the ID is unclear, or a host has no other column.
    """
    guest_ids = list(parse_list(guest.file.modelling.get("ids", ""))) or _infer_ids(guest, outlines)
    for name in guest_ids:
        if fold(name) not in guest.columns:
            raise DataError(f"{guest.file.path} has no column '{name}' for ids; {nearest(name, guest.raw.columns)}")

    return guest_ids, [_divide_columns(outline, guest_ids) for outline in outlines]


def _infer_ids(guest: PartyTable, outlines: Sequence[Outline]) -> list[str]:
    for outline in outlines:
        stated = parse_list(outline.file.modelling.get("ids", ""))
        if stated and all(fold(name) in guest.columns for name in stated):
            return list(stated)

    common = [
        column.name
        for name, column in guest.columns.items()
        if all(name in map(fold, outline.columns) for outline in outlines)
    ]
    if len(common) != 1:
        finding = f"the columns {join_names(common)}" if common else "no column"
        raise DataError(
            f"{guest.file.path} and the hosts have {finding} in common, so the ID is unclear; name it, as in --data"
            f" '{guest.file.path}?ids=COLUMN' '{outlines[0].file.path}?ids=COLUMN'"
        )
    return common


def _divide_columns(outline: Outline, guest_ids: Sequence[str]) -> HostColumns:
    options = outline.file.modelling
    spellings = {fold(name): name for name in outline.columns}

    ids = []
    for name in parse_list(options.get("ids", "")) or guest_ids:
        if fold(name) not in spellings:
            raise DataError(
                f"{outline.node} has no column '{name}'; name its ID column, as in '{outline.file.path}?ids=COLUMN'"
            )
        ids.append(spellings[fold(name)])

    for option in ("drop", "features"):
        for name in parse_list(options.get(option, "")):
            if fold(name) not in spellings and not outline.file.shares_options:
                raise DataError(f"{outline.node} has no column '{name}' for {option}; {nearest(name, outline.columns)}")

    excluded = set(map(fold, (*ids, *parse_list(options.get("drop", "")))))
    features = list(parse_list(options.get("features", ""))) or [
        name for name in outline.columns if fold(name) not in excluded
    ]
    if not features:
        raise DataError(f"{outline.node} has no column to predict from")
    for name in features:
        if "," in name:
            raise DataError(
                f"a plan cannot list the column '{name}' of {outline.node}, because of its comma; rename it"
            )
    return HostColumns(outline, ids, features)
