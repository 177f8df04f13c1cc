"""The flags by which a query's messages and checkpoints tell what all machines of the run support.

The server decides this once, so that every site uses the same layout, even if a machine is upgraded during the run. The flags
stand for the releases 0.4.0 and 0.5.0. A query can therefore rely on a later feature only once that has a flag here.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

import numpy as np

from hansa._compat.wire.parties import read_flags
from hansa.core.tensor import Array
from hansa.core.wire_features import OLDEST_PROTOCOL, Peers, WireFeature

PEERS_ENTRY: Final = "@parties have 0.5"
"""The entry of a question's state, and of the totals, that is present if :func:`encode_peers` returns True."""
PEERS_FIELD: Final = "peers_have_0_5"
"""The name under which a structure stores the result of :func:`encode_peers`."""
_EXTENDED_ENTRY: Final = "@current_parties"
"""The entry of the totals that is present if no party has a release before 0.4.0."""

PLAIN_SUMS_ONLY: Final = Peers(OLDEST_PROTOCOL)
"""The peers of a run in which nothing accompanies a query's own sums, as in release 0.3.0."""


def encode_peers(peers: Peers) -> bool:
    """Return the flag that says that no machine has a release before 0.5.0."""
    return peers.support(WireFeature.ROLL_CALL)


def decode_peers(flag: bool, *, has_extended_sums: bool = True) -> Peers:
    """Return the peers for a result of :func:`encode_peers`. ``has_extended_sums`` says that none is older than 0.4.0."""
    return read_flags(has_extended_sums, flag)


def settle_peers(known: Peers, *, needs_extended_sums: bool) -> Peers:
    """Return the peers on which a new query relies, given those that the server knows.

    A server on a node cannot rule out a machine of 0.3.0, but none takes part in a plan that ``needs_extended_sums``.
    """
    if needs_extended_sums or known.support(WireFeature.EXTENDED_QUERY_SUMS):
        return decode_peers(encode_peers(known))
    return PLAIN_SUMS_ONLY


def write_peers(peers: Peers) -> dict[str, Array]:
    """Return the entries of a round's totals that :func:`read_peers` reads."""
    flags = {_EXTENDED_ENTRY: peers.support(WireFeature.EXTENDED_QUERY_SUMS), PEERS_ENTRY: encode_peers(peers)}
    return {name: np.ones(()) for name, is_set in flags.items() if is_set}


def read_peers(total: Container[str]) -> Peers:
    """Return what all machines of the run support, so that a query asks only for sums that they can send."""
    return decode_peers(PEERS_ENTRY in total, has_extended_sums=_EXTENDED_ENTRY in total)
