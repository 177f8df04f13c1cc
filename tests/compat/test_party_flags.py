"""A party's former flags still describe its peers, whether a program reads them or a user's class defines them."""

from types import SimpleNamespace

import pytest

from hansa.core.party import Party, get_peers
from hansa.core.wire_features import Peers, WireFeature


def make_party(**members):
    methods = dict.fromkeys([*Party.__abstractmethods__, "secret", "sign", "verify"], lambda *_: None)
    return type("OwnParty", (Party,), methods | members)()


@pytest.mark.parametrize(
    ("members", "lacks_0_4", "lacks_0_5"),
    [
        ({}, False, False),
        ({"may_have_older_peers": True}, True, True),
        ({"may_have_peers_before_0_5": True}, False, True),
        ({"may_have_older_peers": True, "may_have_peers_before_0_5": False}, True, False),
        ({"wire_peers": Peers(2)}, True, True),
        ({"wire_peers": Peers(3)}, False, True),
    ],
)
def test_flags_and_features_agree(members, lacks_0_4, lacks_0_5):
    party = make_party(**members)
    assert (party.may_have_older_peers, party.may_have_peers_before_0_5) == (lacks_0_4, lacks_0_5)
    assert get_peers(party).support(WireFeature.EXTENDED_QUERY_SUMS) != lacks_0_4
    assert get_peers(party).support(WireFeature.SESSION_KEYS) != lacks_0_5


def test_a_stand_in_need_not_derive_from_party():
    assert get_peers(SimpleNamespace()) == Peers()
    assert not get_peers(SimpleNamespace(may_have_peers_before_0_5=True)).support(WireFeature.SESSION_KEYS)
