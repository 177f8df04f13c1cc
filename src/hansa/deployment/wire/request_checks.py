"""Checks that a submission fits the wire format, with errors that name the setting instead of a message's field."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from hansa.errors import ConfigError, PlanError

if TYPE_CHECKING:
    from hansa.deployment.wire.api import Submit

MAX_NAME_LENGTH: Final = 200
"""Maximum length of a run name or dataset name, in characters."""
MAX_MEMBER_LENGTH: Final = 64
"""Maximum length of the name of a node or role."""
MAX_INTEGER: Final = (1 << 63) - 1


def check_request(request: Submit) -> None:
    """Raise ``ConfigError`` if a name or number of a request is too large to send."""
    _check_length("the plan's name", request.name, MAX_NAME_LENGTH)
    _check_length("the dataset name", request.data, MAX_NAME_LENGTH)
    for node in (*request.parties, request.server):
        _check_length("the node name", node, MAX_MEMBER_LENGTH)

    for role, placement in request.roles.items():
        _check_length("the role name", role, MAX_MEMBER_LENGTH)
        _check_length("the dataset name", placement.data, MAX_NAME_LENGTH)
        for node in placement.nodes:
            _check_length("the node name", node, MAX_MEMBER_LENGTH)

    if abs(request.least) > MAX_INTEGER:
        raise ConfigError("min_parties must be between 0 and the number of invited parties")


def _check_length(label: str, name: str, limit: int) -> None:
    if len(name) > limit:
        excerpt = name[:20] + "..."
        raise ConfigError(f"{label} {excerpt!r} has {len(name):,} characters; shorten it to at most {limit}")


def check_integers(table: Mapping[str, Any]) -> None:
    """Raise ``PlanError`` if a plan has an integer beyond 64 bits. A seed may be larger, since no message carries it."""
    keys = list(_find_oversized(table, ""))
    if keys:
        raise PlanError([f"[{key}] is too large; the maximum is {MAX_INTEGER:,}" for key in keys[:10]])


def _find_oversized(value: object, key: str) -> Iterator[str]:
    """Yield the dotted key of each integer in plain data that is too large."""
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from _find_oversized(item, f"{key}.{name}" if key else str(name))
    elif isinstance(value, list):
        for item in value:
            yield from _find_oversized(item, key)
    elif isinstance(value, int) and abs(value) > MAX_INTEGER and not key.endswith("seed"):
        yield key[:100]
