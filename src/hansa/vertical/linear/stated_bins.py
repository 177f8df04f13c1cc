"""The check that a regression's ``binning`` takes effect, although no party knows the others' columns.

    host -> guest   which of the plan's columns it has, and in which of them a stated bin is too rare

A plan without ``binning`` has no such message.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.errors import ConfigError, MessageError
from hansa.vertical.engine.receive import expect
from hansa.vertical.feature_selection.binning import Binning
from hansa.vertical.feature_selection.source_columns import list_source_columns
from hansa.vertical.linear.bands import MIN_ROWS, IndicatorBins, list_merged_bins


class StatedColumns(Message, frozen=True):
    """What became of the plan's ``binning`` at one party.

    Args:
        present: the names in it that are columns of the party.
        merged: those in which a stated cut, code or group has too few rows to take effect.
    """

    tag = "hansa.stated-columns/1"
    discloses = "which of the columns in the plan's binning a host has, and in which of them a stated bin is rare"

    present: list[str]
    merged: list[str]


async def check_binning(
    me: Party, binning: Mapping[str, Binning], features: Sequence[IndicatorBins], seconds: float
) -> list[str]:
    """Return the guest's notes on the stated bins that any party has merged. A host has none.

    Raises:
        ConfigError: no party has a column that ``binning`` names.
        MessageError: a host reports a column that ``binning`` does not name.
    """
    if not binning:
        return []

    own = _describe_columns(me, binning, features)
    (guest,) = me.roster["guest"]
    if me.name != guest:
        await me.send(guest, own)
        return []

    present = set(own.present)
    merged = set(own.merged)
    for host in me.roster["host"]:
        _, columns = await expect(me, StatedColumns, [host], seconds)
        if not {*columns.present, *columns.merged} <= binning.keys():
            raise MessageError(f"malformed list of columns from '{host}': expected names in the plan's binning")
        present.update(columns.present)
        merged.update(columns.merged)

    for name in binning:
        if name not in present:
            raise ConfigError(
                f"binning names '{name}', but no party has such a feature; spell it as in the table's header"
            )

    return [
        f"binning of '{name}': a stated cut, code or group sets apart fewer than {MIN_ROWS} training rows, whose labels"
        " its weight would reveal, so it gets none of its own; the log of the column's owner names it"
        for name in sorted(merged)
    ]


def _describe_columns(me: Party, binning: Mapping[str, Binning], features: Sequence[IndicatorBins]) -> StatedColumns:
    """Return this party's message, and log the details that stay with it."""
    present = [column.name for column in list_source_columns(me.data) if column.name in binning]
    by_name = {feature.bins.name: feature for feature in features}

    merged = []
    for name in present:
        merged_bins = list_merged_bins(by_name[name], binning[name]) if name in by_name else ["the whole column"]
        if merged_bins:
            merged.append(name)
            logging.getLogger(__name__).warning(
                "binning of '%s': too few training rows for a weight of its own: %s", name, "; ".join(merged_bins)
            )

    return StatedColumns(present, merged)
