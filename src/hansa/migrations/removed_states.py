"""The states of a removed protocol's finished runs, which stay usable although their plans can no longer be built.

A run's plan says which classes its states and results have. For a removed protocol, :func:`list_stored_kinds` says so instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hansa.config.toml import tables_of
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.core.message import Message


def list_stored_kinds(plan: str) -> tuple[type[Message], ...]:
    """Return the classes of a run's states and results, given its plan's text; none unless its protocol has been removed.

    >>> [kind.tag for kind in list_stored_kinds('protocol = { name = "scorecard" }')]
    ['hansa.scorecard-part/1']
    >>> list_stored_kinds('protocol = { name = "mpc_regression" }')
    ()
    """
    try:
        protocol = tables_of(plan).get("protocol")
    except ConfigError:  # the plan's reader reports it
        return ()

    if not isinstance(protocol, dict) or protocol.get("name") != "scorecard":
        return ()

    from hansa.vertical.scorecard.card import ScorecardPart  # no other run needs the vertical part

    return (ScorecardPart,)
