"""A lying server with all tolerated accomplices tries every roster, dealer list and survivor list on the real programs.

Only the arithmetic on vectors and shares is stubbed. The announced quorum is the lowest, which accepts the most.
"""

from itertools import combinations

import pytest

import hansa as hs
from hansa.aggregation.secure import messages, rlwe_sum, secagg, two_server, verifiable
from hansa.aggregation.secure.groups import split_names
from tests.aggregation.secure.scripted_parties import Round, ScriptedParty, sign

pytestmark = pytest.mark.slow

COHORTS = [(3, 0.2), (4, 0.2), (5, 0.2), (5, 0.4), (6, 0.2), (6, 1 / 3)]


def list_subsets(names):
    return [[*subset] for size in range(1, len(names) + 1) for subset in combinations(names, size)]


def check_one_view(views):
    """Check that no two views, as (signers, needed), are both confirmed: an honest client signs only one."""
    for (signers_a, needed_a), (signers_b, needed_b) in combinations(views, 2):
        assert needed_a + needed_b > len({*signers_a, *signers_b})


def check_secagg(round, min_honest):
    """Return the rosters in which a sum is revealed, after checking that each reveals one sum and nothing else."""
    completed = []
    for roster in list_subsets(round.names):
        keys = round.list_keys(messages.KeyRoster, roster, "masking", "sealing", "signature")
        if not (members := round.find_accepting(roster, keys)):
            continue
        client = round.start(members[0])
        client.reply(keys)
        assert client.arguments["deal_shares"][0].threshold > len(round.corrupt & {*roster})
        masked_with, views = [], []
        for dealers in list_subsets(roster):
            delivery = messages.Delivery(1, dealers, {}, {})
            masking = round.find_accepting(members, keys, delivery)
            masked_with += [(name, {*dealers} - round.corrupt) for name in masking]
            for survivors in list_subsets(roster) if masking else ():
                received = keys, delivery, messages.Survivors(1, survivors)
                signers = round.find_accepting(masking, *received)
                if (needed := round.count_needed(signers, *received)) is not None:
                    assert len(signers) >= max(2, min_honest) and {*signers} == {*survivors} - round.corrupt
                    views.append((signers, needed))
        check_one_view(views)
        # A survivor that was sent other dealers must still share a mask with an honest survivor that signs.
        for signers, needed in views:
            assert all(len({*signers} - peers) < needed for name, peers in masked_with if name in signers)
        completed += [roster] * bool(views)
    return completed


@pytest.mark.parametrize(("cohort", "fraction"), COHORTS)
def test_secure_sum(cohort, fraction):
    round = Round(secagg.SecureSum(fraction), cohort, fraction)
    assert round.names in check_secagg(round, round.stage.count_honest(round.context))


@pytest.mark.parametrize(("cohort", "least", "fraction", "accomplices"), [(9, 3, 0.2, 1), (12, 3, 0.5, 2)])
def test_secure_groups(cohort, least, fraction, accomplices):
    n_groups = 3
    stage = hs.secure_groups(hs.trimmed_mean(1), n_groups, min_group_size=least, max_colluding_fraction=fraction)
    round = Round(stage, cohort)
    groups = [sorted(group, key=round.names.index) for group in split_names(tuple(round.names), n_groups)]
    round.corrupt = {name for group in groups for name in group[:accomplices]}
    rosters = check_secagg(round, stage.count_honest(round.context))
    assert all(group in rosters for group in groups)
    assert all(len(roster) >= least and any({*roster} <= {*group} for group in groups) for roster in rosters)


@pytest.mark.parametrize("key_holders", [None, 3, 4])
@pytest.mark.parametrize(("cohort", "fraction"), COHORTS)
def test_encrypted_sum(cohort, fraction, key_holders):
    round, n_views = Round(hs.encrypted_sum(fraction, key_holders, scheme="rlwe"), cohort, fraction), 0
    min_honest = max(2, round.stage.count_honest(round.context))
    for roster in list_subsets(round.names):
        # The server orders the roster, and thereby chooses the key holders.
        for holders in combinations(roster, min(len(roster), key_holders or cohort)):
            ordered = [*holders, *(name for name in roster if name not in holders)]
            keys = round.list_keys(rlwe_sum.KeyList, ordered, "sealing", "signature")
            if not (members := round.find_accepting(roster, keys)):
                continue
            client = round.start(members[0])
            client.reply(keys)
            assert client.arguments["encrypt_input"][1].threshold > len(round.corrupt & {*holders})
            views = []
            for survivors in list_subsets(roster):
                received = keys, rlwe_sum.KeyShares(1, dict.fromkeys(survivors, b""))
                signers = round.find_accepting(holders, *received)
                if (needed := round.count_needed(signers, *received)) is not None:
                    assert len({*survivors} - round.corrupt) >= min_honest
                    views.append((signers, needed))
            check_one_view(views)
            n_views += len(views)
    assert n_views


@pytest.mark.parametrize(("cohort", "fraction"), COHORTS)
def test_two_server_sum(cohort, fraction):
    round, answered = Round(hs.two_server_sum(fraction), cohort, fraction), []
    binding, min_honest = round.context.binding(), max(2, round.stage.count_honest(round.context))
    for survivors in list_subsets(round.names):
        keys = {name: round.keys[name].masking for name in survivors}
        for quorum in range(cohort + 1):  # accomplices sign whichever the server claims
            signatures = {name: round.keys[name].signature for name in survivors} | {
                name: sign(name, two_server._KEYS_LABEL, two_server._client_statement(binding, quorum, keys[name]))
                for name in round.corrupt & {*survivors}
            }
            second = ScriptedParty(two_server.SECOND, round.names, lambda me: round.stage.add_masks("client", me))
            query = two_server.MaskQuery(1, binding, quorum, cohort, 1, 1, keys, signatures)
            if second.reply(two_server.Opening(1, 60.0), query):
                assert second.program.cr_frame is None  # it answers no second query with this key
                answered.append(len({*survivors} - round.corrupt))
    assert min(filter(None, answered)) >= min_honest


@pytest.mark.parametrize(("cohort", "fraction"), [(3, 0.2), (5, 0.2), (10, 0.2)])
def test_verifiable_sum(cohort, fraction):
    round = Round(verifiable.VerifiableSum(), cohort, fraction)
    accepted = [
        roster
        for roster in list_subsets(round.names)
        if round.find_accepting(
            roster[-1:], round.list_keys(messages.KeyRoster, roster, "masking", "sealing", "signature")
        )
    ]
    assert min(len({*roster} - round.corrupt) for roster in accepted) == 2
