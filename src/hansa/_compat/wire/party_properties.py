"""The properties ``may_have_older_peers`` and ``may_have_peers_before_0_5``, which a party had up to 0.5.0.

They are attached while ``hansa.core.party`` is being imported, so this module must not import that package.
"""

from __future__ import annotations

from types import ModuleType
from typing import Any, Final

from hansa.core.wire_features import WireFeature

# Each of these features was introduced by the release in its name, and so identifies that release.
FEATURE_OF_0_4: Final = WireFeature.EXTENDED_QUERY_SUMS
FEATURE_OF_0_5: Final = WireFeature.CONFIRMED_PEERS


def attach_flags(module: ModuleType) -> None:
    """Give ``Party`` its former properties."""
    module.Party.may_have_older_peers = property(_may_have_older_peers)
    module.Party.may_have_peers_before_0_5 = property(_may_have_peers_before_0_5)


def _may_have_older_peers(party: Any) -> bool:
    """Whether another machine of the run may run Hansa 0.3.0 or earlier. Only the hub can rule that out."""
    return not party.wire_peers.support(FEATURE_OF_0_4)


def _may_have_peers_before_0_5(party: Any) -> bool:
    """Whether another machine of the run may run Hansa 0.4.0 or earlier.

    A subclass may override ``may_have_older_peers`` to return True, which implies this property too.
    """
    subclass_has_older_peers = party.may_have_older_peers and not _may_have_older_peers(party)
    return subclass_has_older_peers or not party.wire_peers.support(FEATURE_OF_0_5)
