"""Policy rules: each submitter gets each dataset on the terms of the first matching rule."""

from __future__ import annotations

from dataclasses import fields
from itertools import product
from pathlib import Path

import pytest

pytest.importorskip("grpc")

from hansa import FedAvg, FedProx, Plan
from hansa.config import registry
from hansa.config.built_in_entries import ENTRIES
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.guard.policy import (
    Policy,
    PolicyRule,
    RunRequest,
    check,
    describe_unbound,
    find_empty_allowlists,
)
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.errors import ConfigError, MissingExtra, PolicyRefused
from hansa.learners import Softmax

HEAD = """\
[data.hearts]
source = "sklearn:iris"
[data.lungs]
source = "sklearn:iris"
[policy]
protocols = ["fedavg"]
learners = ["softmax"]
"""
RULES = """\
[[policy.rules]]
submitters = ["ada"]
data = ["hearts"]
[[policy.rules]]
submitters = ["*"]
data = ["lungs"]
protocols = ["fedprox"]
"""
PLANS = {
    "fedavg": Plan(FedAvg(rounds=5, cohort=4), Softmax()),
    "fedprox": Plan(FedProx(rounds=5, cohort=4, mu=0.1), Softmax()),
}


def load(text):
    return parse(NodeSettings, text, Path("node.toml")).policy


def refusal(policy, submitter, data, protocol):
    plan = PLANS[protocol]
    try:
        check(policy, plan, RunRequest("r", plan.digest, submitter, data, ("a", "b", "c", "d")))
    except PolicyRefused as error:
        return str(error)
    return ""


def list_allowed(policy):
    return {run for run in product(("ada", "bob"), ("hearts", "lungs"), PLANS) if not refusal(policy, *run)}


def test_rules_allow_exactly_their_grants():
    granted = {("ada", "hearts", "fedavg"), ("ada", "lungs", "fedprox"), ("bob", "lungs", "fedprox")}
    assert list_allowed(load(HEAD + RULES)) == granted
    # A matching rule wins over the flat lists, which still cover the other pairs.
    flat = 'submitters = ["bob"]\ndata = ["*"]\n'
    assert list_allowed(load(HEAD + flat + RULES)) == granted | {("bob", "hearts", "fedavg")}


def test_protocol_selects_among_the_rules_for_one_submitter_and_dataset():
    automatic = (
        '[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["hearts"]\nprotocols = ["fedprox"]\napproval = "automatic"\n'
    )
    policy = load(HEAD + RULES + automatic)
    assert {("ada", "hearts", "fedavg"), ("ada", "hearts", "fedprox")} <= list_allowed(policy)
    assert [policy.select("hearts", "ada", name).approval for name in PLANS] == ["manual", "automatic"]


def test_refusal_cites_the_line_that_applies_and_names_no_other_submitter():
    policy = load(HEAD + RULES)
    assert refusal(policy, "bob", "lungs", "fedavg").startswith(
        "node.toml line 14: [policy] protocols does not allow fedavg"
    )
    assert refusal(policy, "ada", "hearts", "fedprox").startswith(
        "node.toml line 6: [policy] protocols does not allow fedprox"
    )
    assert refusal(policy, "bob", "hearts", "fedavg") == (
        "node.toml line 8: [policy] rules do not let 'bob' use the dataset 'hearts'"
    )


def test_every_setting_of_a_rule_overrides_the_policy_and_keeps_the_budgets():
    values = {
        "submitters": ("ada",), "data": ("hearts",), "protocols": ("psi",), "learners": ("mlp",), "allowed_imports": ("a:b",),
        "aggregators": ("lab",), "require_stages": (), "forbid_stages": ("mean",), "plan_digests": ("0" * 64,), "min_parties": 3, "min_rows": 9,
        "min_intersection": 7, "min_quorum": 0.5, "min_batch_size": 4, "min_key_level": "128-bit", "max_rounds": 0,
        "max_deadline": 5.0, "published_constructions_only": False, "approval": "automatic", "approvers": {},
        "allowed_models": ("hf:*",), "disclosure": DisclosureRules(scope="site"), "release": "manual",
        "expressions": "none", "per_site_output": True, "share_reasons": True, "allow_evaluation": True,
        "allow_checkpoints": True, "allow_vertical_models": True, "allow_okamoto_uchiyama": True,
        "allow_split_learning": False, "allow_shared_noise": True, "hold_retraining": True,
        "allow_open_sums": True, "allow_exact_histograms": True, "allow_nonprivate_language_models": True,
    }  # fmt: skip
    assert set(values) == {item.name for item in fields(PolicyRule)}
    policy = Policy(max_epsilon={"hearts": 2.0}, published_constructions_only=True, rules=(PolicyRule(**values),))
    assert policy.select("hearts", "ada", "psi") == Policy(max_epsilon={"hearts": 2.0}, **values)


@pytest.mark.parametrize(
    ("rule", "error"),
    [
        ('submitters = ["ada"]\ndata = ["lungs"]\nprotocols = ["fedprox"]', r"line 15: .*rules\[2\] never applies"),
        ('submitters = ["bob"]\ndata = []', "line 17: .*data must list the names"),
        ('submitters = ["bob"]', "needs the setting 'data'"),
        ('submitters = ["Bob"]\ndata = ["*"]', "line 16: .*'Bob', which is not a valid name"),
        ('submitters = ["bob"]\ndata = ["*"]\nmin_parties = 0', "line 18: .*min_parties must be at least 1"),
        ('submitters = ["bob"]\ndata = ["*"]\nrequire_stages = ["clap"]', "line 18: .*no stage is named 'clap'"),
        ('submitters = ["bob"]\ndata = ["*"]\nmax_epsilon = { hearts = 9 }', "line 18: .*max_epsilon.*all submitters"),
    ],
)
def test_invalid_rule_is_rejected_with_its_line(rule, error):
    with pytest.raises(ConfigError, match=error):
        load(f"{HEAD}{RULES}[[policy.rules]]\n{rule}\n")


def test_policy_of_rules_alone_is_not_reported_as_empty():
    assert find_empty_allowlists(load(HEAD + RULES)) == []
    assert find_empty_allowlists(load(HEAD.replace('["softmax"]', "[]") + RULES)) == ["learners"]


def test_policy_for_queries_alone_needs_no_learners():
    rule = '[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["hearts"]\nprotocols = ["analysis"]\n'

    assert find_empty_allowlists(load(HEAD.replace('["softmax"]', "[]") + rule)) == []


@pytest.mark.parametrize("name", sorted(ENTRIES["protocols"]))
def test_empty_learners_are_reported_only_if_the_protocol_needs_one(name):
    try:
        uses = registry.find("protocols", name).uses
    except MissingExtra as error:
        pytest.skip(str(error))

    # Where `uses` is a property, only these two can return a set without the learner.
    needs_learner = name not in ("driver", "fleet_statistics") if isinstance(uses, property) else "learner" in uses
    policy = Policy(submitters=("ada",), data=("hearts",), protocols=(name,))

    assert find_empty_allowlists(policy) == (["learners"] if needs_learner else [])


@pytest.mark.parametrize(("protocol", "empty"), [("fedavg", ["aggregators"]), ("d_psgd", []), ("psi", []), ("*", [])])
def test_empty_aggregators_are_reported_only_if_every_run_has_a_server(protocol, empty):
    policy = Policy(submitters=("ada",), data=("hearts",), protocols=(protocol,), learners=("*",), aggregators=())

    assert find_empty_allowlists(policy) == empty


def test_unbound_datasets_are_warned_about_and_do_not_stop_the_node():
    policy = load(
        HEAD + 'data = ["livers"]\nmax_epsilon = { heart = 2.0, "*" = 9.0 }\n' + RULES.replace("lungs", "lung")
    )
    warnings = list(describe_unbound(policy, ("hearts", "lungs")))
    assert [warning.split(": ")[0] for warning in warnings] == [f"node.toml line {line}" for line in (8, 9, 15)]
    assert "max_epsilon has no effect for 'heart'" in warnings[1] and "did you mean 'hearts'" in warnings[1]
