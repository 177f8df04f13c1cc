"""Numbers of parties as shares. The oracle is the plan in which the numbers are written out."""

import copy
import dataclasses
from types import SimpleNamespace

import numpy as np
import pytest

import hansa as hs
from hansa.cli.plan_summary import explanation
from hansa.config import registry, schema
from hansa.core.privacy.events import GaussianEvent
from hansa.deployment.worker.description import describe
from hansa.errors import ConfigError
from hansa.plan import DataSpec, parse
from hansa.plan.party_counts import resolve_shares
from hansa.privacy import PrivacyBudget
from hansa.remote.plan_source import read_source
from hansa.remote.roster import resolve_for_nodes

HALF = hs.PartyShare(0.5, at_least=3)
DIGITS = DataSpec("sklearn:digits", hs.data.IID(), parties=9)
TEXT = 'learner = "softmax"\n[protocol]\nname = "fedavg"\nrounds = 2\ncohort = {}\n'


def make_plan(cohort, **parts):
    return hs.Plan(hs.FedAvg(rounds=2, cohort=cohort), hs.learners.Softmax(), **parts)


@pytest.mark.parametrize(
    ("written", "parties", "cohort"),
    [('"all"', 7, 7), ("{ fraction = 0.29 }", 100, 29), ("{ fraction = 0.5, at_least = 3 }", 5, 3)],
)
def test_share_round_trips_and_resolves_to_the_plan_with_its_number(written, parties, cohort):
    plan, _ = parse(TEXT.format(written), {})
    assert parse(plan.to_toml(), {})[0] == copy.deepcopy(plan) == plan
    assert plan.digest != make_plan(int(plan.protocol.cohort)).digest
    assert plan.for_parties(parties).digest == make_plan(cohort).for_parties(parties).digest


@pytest.mark.parametrize(
    "written",
    ['"half"', "0.5", "{ fraction = 2 }", "{ fraction = nan }", "{ at_least = 2 }", "{ fraction = 1, at_least = 0 }"],
)
def test_invalid_share_is_rejected_with_its_line(written):
    with pytest.raises(ConfigError, match=r"line 5: \[protocol.cohort\]"):
        parse(TEXT.format(written), {})


@pytest.mark.slow
def test_every_protocol_with_a_cohort_takes_a_share():
    def read(name, cohort):
        return schema.read_entry("protocols", {"name": name, "rounds": 2, "cohort": cohort}, "", lambda *_: None)

    names = [name for name in registry.BUILT_IN["protocols"] if read(name, 8) is not schema.MISSING]
    assert len(names) > 15
    for name in names:
        assert resolve_shares(read(name, "all"), 8) == read(name, 8), name


def test_other_counts_are_shares_of_the_parties_that_they_draw_from():
    evaluation = hs.Evaluation(parties=HALF, held_out_clients=hs.PartyShare(0.2))
    resolved = resolve_shares(hs.FedAvg(rounds=1, cohort="all", evaluation=evaluation), 10)
    assert resolved == hs.FedAvg(rounds=1, cohort=8, evaluation=hs.Evaluation(parties=5, held_out_clients=2))

    fedbuff = resolve_shares(hs.FedBuff(rounds=1, concurrency="all", buffer_size=HALF), 10)
    assert fedbuff == hs.FedBuff(rounds=1, concurrency=10, buffer_size=5)

    hierarchy = hs.horizontal.Hierarchical(rounds=1, edges=2, cohort="all")
    assert resolve_shares(hierarchy, 10).cohort == 5
    with pytest.raises(ConfigError, match="5 to 6 parties"):
        resolve_shares(hierarchy, 11)


def test_quorum_keeps_its_minimum_in_any_cohort():
    protocol = hs.FedAvg(rounds=1, cohort="all", quorum=hs.PartyShare(0.25, at_least=3))
    for parties in range(3, 60):
        terms = resolve_shares(protocol, parties).terms()
        assert terms.min_contributions(range(parties)) == max(3, (parties + 3) // 4)

    with pytest.raises(ConfigError, match="quorum"):
        resolve_shares(protocol, 2)


def test_driver_takes_a_share():
    assert resolve_shares(hs.Driven(main="loop:main", rounds=2, cohort=HALF), 10).terms().cohort == 5


def test_accountant_never_takes_the_minimum_for_the_cohort():
    events = [hs.FedAvg(rounds=2, cohort=cohort).terms().event(GaussianEvent(1.0), 100) for cohort in (HALF, 50)]
    assert events[0] == events[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "parts",
    [
        {"aggregation": hs.clip(1.0) | hs.secure_sum()},
        {"privacy": PrivacyBudget(8)},
        {"privacy": PrivacyBudget(8, unit="example")},
    ],
)
def test_simulation_and_explanation_equal_those_of_the_written_number(parts):
    shared, written = (make_plan(cohort, data=DIGITS, **parts) for cohort in (HALF, 4))
    ours, expected = (hs.simulate(plan, progress=False) for plan in (shared, written))
    assert ours.plan == written
    np.testing.assert_array_equal(ours.params.flat, expected.params.flat)

    explained = explanation(shared)
    assert "9 sites" in explained.remark
    assert (explained.digest, explained.guarantee) == (written.digest, explanation(written).guarantee)


def test_hub_and_nodes_accept_only_resolved_plans():
    assert "cohort" in describe(TEXT.format('"all"')).reason


@pytest.mark.parametrize("is_parsed", [True, False])
@pytest.mark.parametrize(
    ("placement", "clients", "minimum"),
    [
        ({}, "abcde", 0),
        ({"parties": "a,b"}, "ab", 0),
        ({"roles": {"server": "a"}}, "bcde", 0),
        ({"min_parties": HALF}, "abcd", 4),
        ({"min_parties": 5}, "abcde", 5),
    ],
)
def test_submission_invites_exactly_the_nodes_that_it_counted(placement, clients, minimum, is_parsed):
    nodes = [SimpleNamespace(name=name, connected=name != "e") for name in "abcde"]
    source = read_source(make_plan("all"), [], print).place(**placement)
    if not is_parsed:
        source = dataclasses.replace(source, plan=None)

    source = resolve_for_nodes(source, nodes, print)
    assert (source.deployment.parties, source.deployment.min_parties) == (tuple(clients), minimum)
    assert describe(source.text).summary.digest == make_plan(len(clients)).for_parties(len(clients)).digest


def test_explaining_a_share_without_data_names_the_remedy():
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort="all"), hs.learners.Softmax())
    with pytest.raises(hs.errors.ConfigError, match=r"add a \[data\] table"):
        explanation(plan)
