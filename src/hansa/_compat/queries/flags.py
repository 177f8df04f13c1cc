"""The flags by which a query's messages and checkpoints tell what all machines of the run support.

The server decides this once, so that every site uses the same layout, even if a machine is upgraded during the run. The flags
stand for the releases 0.4.0 and 0.5.0. Later releases add the number of their protocol.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from hansa._compat.wire.parties import read_flags
from hansa.core.tensor import Array
from hansa.core.wire_features import OLDEST_PROTOCOL, Peers, WireFeature

PEERS_ENTRY: Final = "@parties have 0.5"
"""The entry of a question's state, and of the totals, that is present if :func:`encode_peers` returns True."""
PROTOCOL_ENTRY: Final = "@peers protocol"
"""The entry of a question's state, and of the totals, with the result of :func:`encode_protocol` unless that is 0."""
PEERS_FIELD: Final = "peers_have_0_5"
"""The name under which a structure stores the result of :func:`encode_peers`."""
_EXTENDED_ENTRY: Final = "@current_parties"
"""The entry of the totals that is present if no party has a release before 0.4.0."""

PLAIN_SUMS_ONLY: Final = Peers(OLDEST_PROTOCOL)
"""The peers of a run in which nothing accompanies a query's own sums, as in release 0.3.0."""


def encode_peers(peers: Peers) -> bool:
    """Return the flag that says that no machine has a release before 0.5.0."""
    return peers.support(WireFeature.ROLL_CALL)


def encode_protocol(peers: Peers) -> int:
    """Return the peers' protocol, or 0 if one of them knows only the flags."""
    return peers.protocol if peers.protocol > WireFeature.ROLL_CALL.protocol else 0


def decode_peers(flag: bool, *, has_extended_sums: bool = True, protocol: int = 0) -> Peers:
    """Return the peers for the results of :func:`encode_peers` and :func:`encode_protocol`.

    ``has_extended_sums`` says that none is older than 0.4.0.
    """
    flagged = read_flags(has_extended_sums, flag)
    return Peers(protocol, flagged.unconfirmed) if protocol else flagged


def settle_peers(known: Peers, *, needs_extended_sums: bool) -> Peers:
    """Return the peers on which a new query relies, given those that the server knows.

    A server on a node cannot rule out a machine of 0.3.0, but none takes part in a plan that ``needs_extended_sums``.
    """
    if needs_extended_sums or known.support(WireFeature.EXTENDED_QUERY_SUMS):
        return decode_peers(encode_peers(known), protocol=encode_protocol(known))
    return PLAIN_SUMS_ONLY


def write_peers(peers: Peers) -> dict[str, Array]:
    """Return the entries of a round's totals that :func:`read_peers` reads."""
    flags = {_EXTENDED_ENTRY: peers.support(WireFeature.EXTENDED_QUERY_SUMS), PEERS_ENTRY: encode_peers(peers)}
    entries = {**flags, PROTOCOL_ENTRY: encode_protocol(peers)}
    return {name: np.array(float(value)) for name, value in entries.items() if value}


def read_peers(total: Mapping[str, Array]) -> Peers:
    """Return what all machines of the run support, so that a query asks only for sums that they can send."""
    protocol = int(total.get(PROTOCOL_ENTRY, 0))
    return decode_peers(PEERS_ENTRY in total, has_extended_sums=_EXTENDED_ENTRY in total, protocol=protocol)
