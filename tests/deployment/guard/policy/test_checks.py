"""Single checks of a policy, each on a summary that differs from an allowed one in one respect."""

from dataclasses import replace

import pytest
from msgspec import structs

import hansa as hs
from hansa.core.disclosure.outline import Outline
from hansa.deployment.guard.policy import Policy, Required, RunRequest, list_obstacles
from hansa.deployment.guard.policy.floors import find_trust_in_hub
from hansa.deployment.identity.coordinator_names import make_coordinator_name
from hansa.deployment.wire.plan_summary import PlanSummary, Safeguards, StageSummary
from hansa.privacy.renyi_filter import Expense

POLICY = Policy(protocols=("fedavg", "analysis"), learners=("softmax",), submitters=("ada",), data=("hearts",))
TERMS = hs.FedAvg(rounds=2, cohort=4, quorum=1.0).terms()
DIGEST = "a" * 64
NOISE = StageSummary("gaussian", {"noise_multiplier": 2.0})
TRAINING = PlanSummary(DIGEST, "fedavg", "softmax", (NOISE,), True, TERMS, safeguards=Safeguards(1.0))
QUERY = PlanSummary(DIGEST, "analysis", "", (), True, TERMS, question="ages", rests_on=5, safeguards=Safeguards(1.0))


def make_summary(**safeguards):
    return structs.replace(TRAINING, safeguards=Safeguards(1.0, **safeguards))


def list_violated(summary, server="hub", **settings):
    request = RunRequest("run", DIGEST, "ada", "hearts", ("a", "b", "c", "d"), server)
    return [obstacle.setting for obstacle in list_obstacles(replace(POLICY, **settings), summary, request)]


def test_plan_digests_allows_only_the_listed_plans():
    assert not list_violated(TRAINING, plan_digests=(DIGEST,))
    assert list_violated(TRAINING, plan_digests=("b" * 64,)) == ["plan_digests"]


@pytest.mark.parametrize(("minimum", "expected"), [(1.5, []), (2.0, []), (2.5, ["require_stages"])])
def test_required_stage_needs_its_minimum_of_noise(minimum, expected):
    required = Required("gaussian", min={"noise_multiplier": minimum})

    assert list_violated(TRAINING, require_stages=(required,)) == expected


def test_query_of_a_driver_is_judged_like_one_submitted_alone():
    driver = make_summary(driver_queries=(QUERY,))

    assert not list_violated(driver)
    assert list_violated(driver, protocols=("fedavg",)) == ["protocols"]
    assert list_violated(driver, min_rows=6) == ["min_rows"]


def test_max_rounds_bounds_the_evaluations_of_a_driver():
    assert not list_violated(make_summary(driver_evaluations=3), max_rounds=2)
    assert list_violated(make_summary(driver_evaluations=4), max_rounds=2) == ["max_rounds"]


def test_per_site_output_needs_the_owners_consent():
    summary = make_summary(outline=Outline(per_site=True))

    assert not list_violated(summary, per_site_output=True)
    assert list_violated(summary) == ["per_site_output"]


def test_noise_of_unknown_origin_counts_as_the_hubs():
    summary = structs.replace(TRAINING, expense=Expense(1.0, 1e-5, 2, (0.1,), noise="unknown"))

    assert "noise that the hub adds" in find_trust_in_hub(POLICY, summary, hub_serves=True)


def test_submitters_machine_aggregates_only_if_it_is_listed():
    server = make_coordinator_name("ada")

    assert not list_violated(TRAINING, server, aggregators=("coordinator/ada",))
    assert list_violated(TRAINING, server, aggregators=("hub", "coordinator/bob")) == ["aggregators"]
