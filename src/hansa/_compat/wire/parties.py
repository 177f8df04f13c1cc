"""The two flags by which a party described its peers up to 0.5.0.

Programs may still read ``may_have_older_peers`` and ``may_have_peers_before_0_5``, and a user's own party may define them.
"""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from hansa.core.wire_features import OLDEST_PROTOCOL, Peers, WireFeature

if TYPE_CHECKING:
    from hansa.deployment.wire.worker_messages import Setup

_FEATURE_OF_0_4: Final = WireFeature.EXTENDED_QUERY_SUMS
_FEATURE_OF_0_5: Final = WireFeature.CONFIRMED_PEERS


def attach_flags(module: ModuleType) -> None:
    """Give ``Party`` its former properties."""
    module.Party.may_have_older_peers = property(_may_have_older_peers)
    module.Party.may_have_peers_before_0_5 = property(_may_have_peers_before_0_5)


def _may_have_older_peers(party: Any) -> bool:
    """Whether another machine of the run may run Hansa 0.3.0 or earlier. Only the hub can rule that out."""
    return not party.wire_peers.support(_FEATURE_OF_0_4)


def _may_have_peers_before_0_5(party: Any) -> bool:
    """Whether another machine of the run may run Hansa 0.4.0 or earlier."""
    subclass_has_older_peers = party.may_have_older_peers and not _may_have_older_peers(party)
    return subclass_has_older_peers or not party.wire_peers.support(_FEATURE_OF_0_5)


def adapt_peers(party: object) -> Peers:
    """Return the peers that a party declares, unless its class overrides a flag. It need not derive from ``Party``."""
    declared = getattr(party, "wire_peers", None)
    if not isinstance(declared, Peers):
        declared = Peers()

    declares_0_4 = declared.support(_FEATURE_OF_0_4)
    declares_0_5 = declared.support(_FEATURE_OF_0_5)
    have_0_4 = not getattr(party, "may_have_older_peers", not declares_0_4)
    have_0_5 = not getattr(party, "may_have_peers_before_0_5", not declares_0_5)
    if (have_0_4, have_0_5) == (declares_0_4, declares_0_5):
        return declared
    return read_flags(have_0_4, have_0_5)


def read_peers(setup: Setup) -> Peers:
    """Return the peers in a worker's setup, which may come from an owner process that knows only the flags."""
    if not setup.peers_protocol:
        return read_flags(bool(setup.peers_are_current), bool(setup.peers_have_0_5))
    return Peers(setup.peers_protocol, frozenset() if setup.peers_are_current else frozenset({_FEATURE_OF_0_4}))


def read_flags(have_0_4: bool, have_0_5: bool) -> Peers:
    """Return the peers that are known to have these releases."""
    if have_0_5:
        return Peers(_FEATURE_OF_0_5.protocol, frozenset() if have_0_4 else frozenset({_FEATURE_OF_0_4}))
    return Peers(_FEATURE_OF_0_4.protocol if have_0_4 else OLDEST_PROTOCOL)
