"""The two flags by which a party described its peers up to 0.5.0.

A user's own party may still define ``may_have_older_peers`` and ``may_have_peers_before_0_5``, and so may a worker's setup.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hansa._compat.wire.party_properties import FEATURE_OF_0_4, FEATURE_OF_0_5
from hansa.core.party.interface import ADAPT_PEERS
from hansa.core.wire_features import OLDEST_PROTOCOL, Peers

if TYPE_CHECKING:
    from hansa.deployment.wire.worker_messages import Setup


def adapt_peers(party: object) -> Peers:
    """Return the peers that a party declares, unless its class overrides a flag. It need not derive from ``Party``."""
    declared = getattr(party, "wire_peers", None)
    if not isinstance(declared, Peers):
        declared = Peers()

    declares_0_4 = declared.support(FEATURE_OF_0_4)
    declares_0_5 = declared.support(FEATURE_OF_0_5)
    have_0_4 = not getattr(party, "may_have_older_peers", not declares_0_4)
    have_0_5 = not getattr(party, "may_have_peers_before_0_5", not declares_0_5)
    if (have_0_4, have_0_5) == (declares_0_4, declares_0_5):
        return declared
    return read_flags(have_0_4, have_0_5)


def read_peers(setup: Setup) -> Peers:
    """Return the peers in a worker's setup, which may come from an owner process that knows only the flags."""
    if not setup.peers_protocol:
        return read_flags(bool(setup.peers_are_current), bool(setup.peers_have_0_5))
    return Peers(setup.peers_protocol, frozenset() if setup.peers_are_current else frozenset({FEATURE_OF_0_4}))


def read_flags(have_0_4: bool, have_0_5: bool) -> Peers:
    """Return the peers that are known to have these releases."""
    if have_0_5:
        return Peers(FEATURE_OF_0_5.protocol, frozenset() if have_0_4 else frozenset({FEATURE_OF_0_4}))
    return Peers(FEATURE_OF_0_4.protocol if have_0_4 else OLDEST_PROTOCOL)


ADAPT_PEERS.provide(adapt_peers)
