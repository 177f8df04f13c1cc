"""How a node's disclosure rules reach its worker: as an entry of the serialized binding, and then in the party's shard."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from hansa.core.disclosure import DisclosureRules, OutputChecker
from hansa.core.disclosure.rules import MIN_ROWS_ONLY
from hansa.core.examples import Shard

OUTPUT_CHECKER: Final = "@output_checker"
ASKS_OWNER: Final = "@asks_owner"


def make_entries(checker: OutputChecker) -> dict[str, Any]:
    """Return the entry that a node adds to a serialized binding."""
    return {OUTPUT_CHECKER: msgspec.to_builtins(checker)}


def read_min_rows(entries: Mapping[str, Any]) -> int:
    """Return the number of people that the node's policy requires behind a released value; 1 outside a node."""
    if OUTPUT_CHECKER not in entries:
        return 1
    return _read_checker(entries).min_rows


def forbids_site_output(entries: Mapping[str, Any]) -> bool:
    """Return whether the node's policy has ``per_site_output = false``."""
    return OUTPUT_CHECKER in entries and not _read_checker(entries).allows_per_site_output


def attach_checker(shard: Shard, entries: Mapping[str, Any]) -> Shard:
    """Return the shard with the node's output checker, if the entries hold one."""
    if OUTPUT_CHECKER not in entries:
        return shard
    checker = _read_checker(entries)
    return msgspec.structs.replace(shard, output_checker=checker)


def _read_checker(entries: Mapping[str, Any]) -> OutputChecker:
    fields = dict(entries[OUTPUT_CHECKER])
    return OutputChecker(
        rules=msgspec.convert(fields.pop("rules", msgspec.to_builtins(MIN_ROWS_ONLY)), DisclosureRules), **fields
    )
