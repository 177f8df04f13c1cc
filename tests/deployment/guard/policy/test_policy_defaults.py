"""A policy has the safe defaults for whatever it omits, and weaker settings are reported."""

import shutil
import time
from dataclasses import fields, replace

import pytest

from hansa.core.disclosure import DisclosureRules
from hansa.deployment.daemon.node import gateway_settings
from hansa.deployment.guard.policy import Policy, PolicyRule, comparison
from hansa.deployment.guard.policy.comparison import list_relaxed_settings
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.machine.settings import load_node, template_node
from hansa.deployment.operations.backup import take
from hansa.deployment.operations.doctor.policy import check_policy
from hansa.deployment.operations.restore import restore
from hansa.deployment.store import Database
from tests.deployment.federation import _template


@pytest.fixture
def home(tmp_path):
    """Return the home of a node that has just joined."""
    return shutil.copytree(_template("trial", ("node-0", "node-1")) / "node-0", tmp_path / "node")


def load(home, text=""):
    (home / "node.toml").write_text(text)
    return load_node(home / "node.toml")


def test_defaults_are_safe():
    policy = Policy()

    assert not policy.trust_hub and not policy.allow_split_learning
    assert policy.published_constructions_only and policy.check_every_delta and policy.hold_retraining
    assert policy.disclosure == DisclosureRules()
    assert policy.disclosure.check_training and policy.disclosure.check_complements


@pytest.mark.parametrize("text", ["", "[policy]\n", "[policy.disclosure]\n", '[policy]\ndefaults = "0.3"\n'])
def test_file_has_the_defaults_of_the_class(home, tmp_path, text):
    assert load(home, text).policy == Policy()
    assert load(tmp_path, text).policy == Policy()


def test_written_value_wins(home):
    policy = load(home, "[policy]\ntrust_hub = true\npublished_constructions_only = false\n").policy
    assert policy == Policy(trust_hub=True, published_constructions_only=False)


def test_defaults_survive_a_new_invitation_and_a_restore(home, tmp_path):
    Credentials.load(home, time.time()).joined_by("2a")
    Database(home / "node.db").close()
    take(home, tmp_path / "node.tar", time.time())
    restore(tmp_path / "node.tar", tmp_path / "restored", time.time())
    assert load(tmp_path / "restored").policy == Policy()


def list_doctor_warnings(home, text):
    text = f'[data.x]\nsource = "csv:x"\n[policy]\nprotocols = ["analysis"]\nlearners = ["softmax"]\n{text}'
    return [found.text for found in check_policy(load(home, text)) if found.verdict == "warning"]


def test_doctor_lists_the_weaker_settings_of_the_policy_and_its_rules(home):
    rule = '[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["x"]\n'
    assert list_doctor_warnings(home, rule) == []

    warnings = list_doctor_warnings(home, f"trust_hub = true\n{rule}disclosure = {{ max_levels = 0 }}\n")
    assert [text.partition(" (")[0] for text in warnings] == [
        "node.toml line 6: trust_hub = true",
        "node.toml line 10: disclosure.max_levels = 0",
    ]


@pytest.mark.parametrize("header", ["", "[[policy.rules]]"])
def test_doctor_names_a_dataset_that_is_not_offered(home, header):
    text = f'{header}\nsubmitters = ["ada"]\ndata = ["x"]\n[data.waves]\nsource = "csv:waves"\n'
    (warning,) = list_doctor_warnings(home, text)
    assert "'waves' to nobody" in warning
    assert list_doctor_warnings(home, text.replace('["x"]', '["*"]')) == []


@pytest.mark.parametrize("line", ["", 'defaults = "0.8"\n'])
def test_unedited_home_becomes_a_gateway(home, line):
    load(home, template_node().replace("[policy]\n", f"[policy]\n{line}"))
    assert "fleet" in gateway_settings(home, "127.0.0.1:0").policy.protocols


def test_every_setting_is_compared():
    names = {field.name for field in fields(Policy)}
    names -= {"lines", "rules", "disclosure"}
    names |= {f"disclosure.{field.name}" for field in fields(DisclosureRules)}
    assert names == comparison._SETTINGS.keys()


@pytest.mark.parametrize(
    ("setting", "strict", "relaxed"),
    [
        ("trust_hub", False, True),
        ("min_rows", 20, 10),
        ("max_rounds", 10, 0),
        ("max_epsilon", {"*": 2.0}, {"*": 2.0, "hearts": 3.0}),
        ("max_queries", {"hearts": 5}, {}),
        ("submitters", ("ada",), ("*",)),
        ("forbid_stages", ("top_k",), ()),
        ("peers", {"north": "ab" * 16}, {}),
        ("approval", "manual", "automatic"),
    ],
)
def test_only_a_relaxation_is_reported(setting, strict, relaxed):
    before = Policy(**{setting: strict})
    after = Policy(**{setting: relaxed})
    assert list_relaxed_settings(before, after) == [setting]
    assert list_relaxed_settings(after, before) == []


def test_removing_a_strict_rule_is_a_relaxation():
    lenient = Policy(submitters=("*",), data=("*",), protocols=("*",))
    strict = replace(lenient, rules=(PolicyRule(submitters=("ada",), data=("hearts",), min_rows=20),))
    assert list_relaxed_settings(strict, lenient) == ["min_rows"]
    assert list_relaxed_settings(lenient, strict) == []
