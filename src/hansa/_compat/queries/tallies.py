"""The disclosure tallies that can be pooled with a machine of 0.4.0."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from hansa.core.disclosure import Support
from hansa.core.wire_features import Peers, WireFeature


def select_known_supports[AnySupport: Support[Any]](supports: Iterable[AnySupport], peers: Peers) -> list[AnySupport]:
    """Return the supports that every machine declares too, and whose tallies therefore fit into one secure sum."""
    return [support for support in supports if _is_known(support, peers)]


def _is_known(support: Support[Any], peers: Peers) -> bool:
    if support.wire_feature is not None:
        return peers.support(support.wire_feature)
    return not support.is_pooled_since_0_5 or peers.support(WireFeature.ROLL_CALL)
