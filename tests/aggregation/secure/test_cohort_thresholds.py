"""Secure aggregation takes its corruption bound from the plan's cohort, whichever roster the server sends."""

from itertools import combinations

import pytest

import hansa as hs
from hansa.aggregation.dp.distributed import Skellam
from hansa.aggregation.secure import rlwe_sum, secagg, two_server, verifiable
from hansa.aggregation.secure.messages import Masked
from hansa.crypto.secagg import key_committee, pairwise_masks, thresholds
from hansa.errors import QuorumNotReached, SealError
from hansa.horizontal import TrainTask
from hansa.simulation.simulate import try_simulate
from hansa.testing import Intercepted, LeastSquares, regression

SUMS = {
    "secure_sum": (secagg, Masked),
    "encrypted_sum": (rlwe_sum, rlwe_sum.Encrypted),
    "two_server_sum": (two_server, two_server.MaskSum),
    "verifiable_sum": (verifiable, verifiable.Proven),
}
"""Each protocol's module, and the message that the server needs to recover the sum."""


def simulate(pipeline, *, cohort, roster, quorum, server_ignores_cohort=False):
    """Run one round in which only the first ``roster`` clients answer."""
    protocol = hs.FedAvg(rounds=1, cohort=cohort, quorum=quorum, deadline=60.0, evaluation=hs.Evaluation(parties=0))
    absent = {f"client-{number}" for number in range(roster, cohort)}
    lax_server = protocol.roles(LeastSquares(), pipeline)["server"].program  # its pipeline has no plan

    async def program(me, original):
        if me.name in absent:
            return await me.recv(TrainTask, within=None)
        return await (lax_server if server_ignores_cohort and me.name == "server" else original)(me)

    plan = hs.Plan(Intercepted(protocol, program), LeastSquares(), pipeline)
    return try_simulate(plan, regression((8,) * cohort), record=("server",))


@pytest.mark.parametrize("fraction", [0.1, 0.2, 1 / 3])
def test_accepted_rosters_allow_no_split_view_and_no_single_honest_update(fraction):
    for cohort in range(3, 130):
        corrupt = max(1, int(fraction * cohort))
        for roster in range(3, cohort + 1):
            t = thresholds.survivor_threshold(roster, cohort, fraction)
            assert t > roster or (2 * (t - corrupt) > roster - corrupt and t - corrupt >= 2), (cohort, roster)
        assert thresholds.survivor_threshold(cohort, cohort, fraction) <= cohort


def list_subsets(names):
    return [subset for size in range(1, len(names) + 1) for subset in combinations(names, size)]


def is_accepted(group, survivors, honest):
    """Return whether an honest client of the roster accepts this survivor list."""
    try:
        group.check_survivors(min({*survivors} & honest or honest), survivors, group.names)
    except SealError:
        return False
    return True


@pytest.mark.slow(except_for=["6-0.3333333333333333"])
@pytest.mark.parametrize(("cohort", "fraction"), [*((size, 0.2) for size in range(3, 11)), (6, 1 / 3), (9, 1 / 3)])
def test_every_accepted_roster_and_survivor_list_resists_all_accomplices(cohort, fraction):
    names = [str(number) for number in range(cohort)]
    honest, n_accepted = {*names[max(1, int(fraction * cohort)) :]}, 0
    for roster in filter(honest.intersection, list_subsets(names)):
        group = pairwise_masks.MaskingGroup(roster, (), (), bytes(32), fraction, 0.1, cohort)
        accepted = [{*subset} for subset in list_subsets(roster) if is_accepted(group, subset, honest)]
        n_accepted += len(accepted)
        assert all(len(survivors & honest) >= 2 for survivors in accepted)
        # Accomplices sign every list that has them, and an honest client signs one, so two lists need too many.
        signatures = 2 * group.witnesses
        for a, b in combinations(accepted, 2):
            assert signatures - len(a - honest) - len(b - honest) > len((a | b) & honest), (roster, a, b)
        # The shares of both secrets of one client would unmask it; an honest holder reveals only one of them.
        assert 2 * (group.threshold - len({*roster} - honest)) > len({*roster} & honest)
    assert n_accepted


@pytest.mark.parametrize(("cohort", "roster"), [(10, 8), (20, 10)])
def test_secure_sum_shares_resist_a_split_view_on_a_short_roster(monkeypatch, cohort, roster):
    dealt, split = [], pairwise_masks.split
    monkeypatch.setattr(pairwise_masks, "split", lambda key, t, *rest: dealt.append(t) or split(key, t, *rest))
    simulate(hs.clip(1.0) | hs.secure_sum(), cohort=cohort, roster=roster, quorum=0.5).raise_if_failed()
    corrupt = cohort // 5
    assert len(dealt) == 2 * roster and 2 * (min(dealt) - corrupt) > roster - corrupt


def test_encrypted_sum_threshold_exceeds_colluders(monkeypatch):
    dealt, share = [], key_committee.share_vector
    monkeypatch.setattr(key_committee, "share_vector", lambda key, t, *rest: dealt.append(t) or share(key, t, *rest))
    simulate(hs.clip(1.0) | hs.encrypted_sum(scheme="rlwe"), cohort=10, roster=5, quorum=0.5).raise_if_failed()
    assert dealt == [3] * 5


@pytest.mark.parametrize("malicious", [False, True])
@pytest.mark.parametrize("name", SUMS)
def test_no_unmasking_with_one_honest_client_among_colluders(name, malicious):
    pipeline = hs.clip(1.0) | getattr(hs, name)()
    run = simulate(pipeline, cohort=20, roster=5, quorum=0.25, server_ignores_cohort=malicious)
    assert isinstance(run.error, QuorumNotReached) and not run.view("server").of(SUMS[name][1])


@pytest.mark.slow(except_for=["secure_sum"])
@pytest.mark.parametrize("name", SUMS)
def test_smallest_safe_roster_completes(name):
    run = simulate(hs.clip(1.0) | getattr(hs, name)(), cohort=20, roster=6, quorum=0.25).raise_if_failed()
    assert run.metrics["contributors"] == 6


@pytest.mark.parametrize("name", ["secure_sum", "encrypted_sum", "two_server_sum"])
def test_noise_shares_suffice_with_all_colluders_on_short_roster(monkeypatch, name):
    counted, on_client = set(), Skellam.on_client

    def spy(self, value, turn, memory):
        counted.add(turn.honest)
        return on_client(self, value, turn, memory)

    monkeypatch.setattr(Skellam, "on_client", spy)
    simulate(hs.clip(1.0) | hs.skellam(1.0) | getattr(hs, name)(), cohort=20, roster=10, quorum=0.5).raise_if_failed()
    assert counted == {10 - 4}


def test_each_hierarchy_region_uses_its_own_cohort_size(monkeypatch):
    cohorts, deal = {}, secagg.deal_shares

    def spy(circle, name, secrets):
        cohorts[name] = circle.cohort
        return deal(circle, name, secrets)

    monkeypatch.setattr(secagg, "deal_shares", spy)
    data = regression((8,) * 13)
    edges = {"small": tuple(data.names[:3]), "large": tuple(data.names[3:])}
    plan = hs.Plan(hs.horizontal.Hierarchical(rounds=1, edges=edges), LeastSquares(), hs.clip(1.0) | hs.secure_sum())
    hs.simulate(plan, data)
    assert cohorts == {name: len(region) for region in edges.values() for name in region}


def test_server_cannot_choose_groups_of_large_cohort(monkeypatch):
    chosen = [frozenset(f"client-{number}" for number in range(first, first + 4)) for first in (0, 4)]
    monkeypatch.setattr(secagg, "MAX_GROUP_SIZE", 4)
    monkeypatch.setattr("hansa.aggregation.secure.groups.split_role", lambda *how: chosen)  # the server's side only
    run = simulate(hs.clip(1.0) | hs.secure_sum(), cohort=8, roster=8, quorum=0.5)
    assert run.status == "failed" and not run.view("server").of(Masked)


@pytest.mark.parametrize("name", SUMS)
def test_client_with_another_signature_label_is_excluded(name):
    class MislabellingParty:
        def __init__(self, party):
            self.party = party

        def __getattr__(self, attribute):
            return getattr(self.party, attribute)

        async def sign(self, label, data):
            return await self.party.sign(label.removesuffix("/2"), data)

    protocol = hs.FedAvg(rounds=1, cohort=5, deadline=60.0, evaluation=hs.Evaluation(parties=0))
    mixed = Intercepted(protocol, lambda me, original: original(MislabellingParty(me) if me.name == "client-0" else me))
    plan = hs.Plan(mixed, LeastSquares(), hs.clip(1.0) | getattr(hs, name)())
    run = hs.simulate(plan, regression((8,) * 5))
    assert run.metrics["contributors"] == 4 and "client-0: invalid signature" in run.history[-1].note
