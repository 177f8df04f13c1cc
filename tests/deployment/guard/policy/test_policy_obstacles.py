"""What a new node admits, and what a submitter learns from a refusal."""

from dataclasses import replace
from itertools import combinations

import pytest

import hansa as hs
from hansa.config.stability import load_evidence
from hansa.deployment.guard.policy import PolicyRule, Required, RunRequest, list_obstacles
from hansa.deployment.machine.settings import load_new_node_policy
from hansa.deployment.wire.plan_summary import summary_of
from hansa.plan import parse
from hansa.vertical.linear.point_scale import PointSettings

NEW = load_new_node_policy()
PLAN = hs.Plan(hs.FedAvg(rounds=5, cohort=3), hs.learners.Softmax())
STRICTER = {
    "protocols": ("fedprox",),
    "learners": (),
    "aggregators": (),
    "plan_digests": ("0" * 64,),
    "require_stages": (Required("clip"),),
    "forbid_stages": ("secure_sum",),
    "min_parties": 3,
    "min_quorum": 0.9,
    "min_batch_size": 1000,
    "max_rounds": 4,
    "max_deadline": 1.0,
    "max_epsilon": {"rows": 1.0},
}


def list_settings(policy, plan=PLAN):
    request = RunRequest("run", plan.digest, "ada", "rows", ("north", "south", "west"))
    return sorted(obstacle.setting for obstacle in list_obstacles(policy, plan, request))


def test_no_obstacle_hides_another():
    summary = summary_of(PLAN)
    for settings in [(), *combinations(STRICTER, 2), tuple(STRICTER)]:
        policy = replace(NEW, **{setting: STRICTER[setting] for setting in settings})
        assert list_settings(policy, summary) == sorted(settings)


@pytest.mark.parametrize(("pdo", "is_refused"), [(20, False), (100, False), (100.5, True), (200_000, True)])
@pytest.mark.parametrize("policy", [NEW, replace(NEW, share_reasons=True, published_constructions_only=False)])
def test_a_fine_scale_is_refused(policy, pdo, is_refused):
    plan = hs.Plan(hs.vertical.MPCRegression(bands=8, scorecard=PointSettings(pdo=pdo)))
    request = RunRequest("run", plan.digest, "ada", "rows", ("bank", "bureau"))

    obstacles = [str(obstacle) for obstacle in list_obstacles(policy, plan, request)]

    assert any("set scorecard.pdo to at most 100" in text for text in obstacles) == is_refused


def test_someone_who_is_not_allowed_learns_only_that():
    strict = replace(NEW, **STRICTER, submitters=("bob",))
    assert list_settings(strict) == ["submitters"]
    assert list_settings(replace(strict, rules=(PolicyRule(submitters=("ada",), data=("other",)),))) == ["rules"]


def test_limits_of_a_dataset_are_hidden_without_its_grant():
    assert list_settings(replace(NEW, data=("other",), max_epsilon={"rows": 1.0}, learners=())) == ["data", "learners"]


@pytest.mark.parametrize("group", ["protocols", "learners"])
def test_stable_methods_count_only_under_manual_approval(group):
    stable = {name for evidence in load_evidence()[group] if evidence.maturity == "stable" for name in evidence.names}
    if group == "protocols":
        stable = (stable | {"mpc_regression"}) - {"split_learning"}
    named = set(getattr(NEW, group)) - {"stable"}
    assert set(NEW.list_methods(group)) == stable | named
    assert set(replace(NEW, approval="automatic").list_methods(group)) == named


def test_automatic_rule_does_not_inherit_the_stable_methods():
    policy = replace(NEW, protocols=("stable",), learners=("stable",))
    automatic = PolicyRule(submitters=("ada",), data=("rows",), approval="automatic")
    assert list_settings(policy) == []
    assert list_settings(replace(policy, rules=(automatic,))) == ["learners", "protocols"]


def test_code_needs_its_own_entry():
    text = 'protocol = { name = "fedavg", rounds = 1, cohort = 3 }\nlearner = { name = "torch", model = "models:Net" }'
    assert list_settings(NEW, parse(text, {})[0]) == ["allowed_imports"]


ECDH = hs.vertical.PSI(method="ecdh")


def list_vertical_settings(policy, protocol):
    summary = summary_of(hs.Plan(protocol))
    request = RunRequest("run", summary.digest, "ada", "rows", ("guest", "host"), "hub" if summary.served else "")
    return [obstacle.setting for obstacle in list_obstacles(policy, summary, request)]


@pytest.mark.parametrize("model", [hs.vertical.MPCRegression, hs.vertical.SplitLearning])
def test_vertical_models_reach_only_an_owner_who_allows_them(model):
    protocol = model(align=ECDH)
    allowing = replace(NEW, allow_split_learning=True)
    assert list_vertical_settings(allowing, protocol) == []

    for change in ({"allow_vertical_models": False}, {"approval": "automatic"}, {"protocols": ("fedavg",)}):
        assert list_vertical_settings(replace(allowing, **change), protocol) == ["protocols"]


@pytest.mark.parametrize(
    "protocol",
    [
        hs.vertical.SecureBoost(scheme="okamoto-uchiyama", align=ECDH),
        hs.vertical.MPCRegression(encryption="112-bit", align=ECDH),
    ],
)
def test_okamoto_uchiyama_needs_the_owners_exception(protocol):
    assert list_vertical_settings(NEW, protocol) == ["published_constructions_only"]
    assert list_vertical_settings(replace(NEW, allow_okamoto_uchiyama=True), protocol) == []


@pytest.mark.parametrize(
    "protocol",
    [
        hs.vertical.SecureBoost(align=ECDH),
        hs.vertical.SecureBoost(scheme="paillier", align=ECDH),
        hs.vertical.SecureBoost(scheme="okamoto-uchiyama"),
        hs.vertical.JointCorrelation(scheme="okamoto-uchiyama", align=ECDH),
        hs.vertical.TransferLearning(scheme="okamoto-uchiyama", align=ECDH),
        hs.vertical.MPCRegression(encryption="112-bit"),
        hs.vertical.MPCRegression(l1=0.1, align=ECDH),
    ],
)
def test_exception_admits_no_other_unreviewed_construction(protocol):
    policy = replace(NEW, allow_okamoto_uchiyama=True)
    assert list_vertical_settings(policy, protocol) == ["published_constructions_only"]


def test_new_node_admits_split_learning_only_by_choice():
    network = hs.vertical.SplitLearning(align=ECDH)

    assert list_vertical_settings(NEW, network) == ["protocols"]
    assert list_vertical_settings(replace(NEW, allow_split_learning=True), network) == []
