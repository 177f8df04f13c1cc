"""A new node's home has the safe defaults whatever its node.toml omits, and weaker settings are reported."""

import json
import shutil
import time
from dataclasses import fields, replace

import pytest

from hansa.config.spellings import renames_of
from hansa.core.disclosure import DisclosureRules
from hansa.core.editions import LATEST_EDITION
from hansa.deployment.daemon.node import gateway_settings
from hansa.deployment.guard.policy import Policy, PolicyRule, comparison
from hansa.deployment.guard.policy.comparison import list_relaxed_settings, list_weaker_settings
from hansa.deployment.guard.policy.defaults import SAFE_POLICY
from hansa.deployment.identity.credentials import Credentials, read_defaults_edition
from hansa.deployment.machine.settings import load_node, template_node
from hansa.deployment.operations.backup import take
from hansa.deployment.operations.doctor.policy import check_policy
from hansa.deployment.operations.restore import restore
from hansa.deployment.store import Database
from hansa.errors import ConfigError, HansaError
from tests.deployment.federation import _template
from tests.releases.harness import ROOT

NEW_RULES = DisclosureRules(max_parameters_per_row=0.33, hide_empty_cells=False, check_implied_counts=False)


@pytest.fixture
def home(tmp_path):
    """Return the home of a node that has just joined."""
    return shutil.copytree(_template("trial", ("node-0", "node-1")) / "node-0", tmp_path / "node")


@pytest.fixture
def old_home(home):
    """Return a home as release 0.3.0 wrote it."""
    remove_edition(home)
    (home / "identity/format").write_text("hansa.home/1\n")
    return home


def remove_edition(home):
    file = home / "identity/hub.json"
    hub = json.loads(file.read_text())
    del hub["defaults"]
    file.write_text(json.dumps(hub))


def set_edition(home, edition):
    file = home / "identity/hub.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"defaults": edition}))


def load(home, text=""):
    (home / "node.toml").write_text(text)
    return load_node(home / "node.toml")


@pytest.mark.parametrize("text", ["", "[policy]\n", "[policy.disclosure]\n"])
def test_new_home_has_the_safe_defaults(home, text):
    policy = load(home, text).policy
    assert policy == SAFE_POLICY
    assert (policy.trust_hub, policy.published_constructions_only, policy.disclosure) == (
        False,
        True,
        NEW_RULES,
    )


def test_written_value_wins_in_either_spelling(home):
    policy = load(home, "[policy]\ntrust_hub = true\npublished_only = false\n").policy
    assert policy == replace(SAFE_POLICY, trust_hub=True, published_constructions_only=False)
    assert load(home, '[policy]\ndefaults = "0.3"\n').policy == Policy()


def test_old_home_keeps_its_defaults_until_it_opts_in(old_home):
    Credentials.load(old_home, time.time()).joined_by("2a")
    assert load(old_home).policy == Policy()
    assert load(old_home, f'[policy]\ndefaults = "{LATEST_EDITION}"\n').policy == SAFE_POLICY
    assert load(old_home, '[policy]\ndefaults = "0.4"\n').policy.disclosure.max_parameters_per_row == 0.1


@pytest.mark.parametrize("value", ['"9.9"', "0.4", '["0.4"]'])
def test_unknown_edition_is_an_error(home, value):
    with pytest.raises(ConfigError, match=r'line 2: \[policy\] defaults must be "0.3" or "0.4"'):
        load(home, f"[policy]\ndefaults = {value}\n")


def test_edition_survives_a_new_invitation_and_a_restore(home, tmp_path):
    Credentials.load(home, time.time()).joined_by("2a")
    Database(home / "node.db").close()
    take(home, tmp_path / "node.tar", time.time())
    restore(tmp_path / "node.tar", tmp_path / "restored", time.time())
    assert load(tmp_path / "restored").policy == SAFE_POLICY


@pytest.mark.parametrize(
    ("lose", "rules", "evaluates"),
    [(remove_edition, DisclosureRules(), False), (lambda home: (home / "identity/format").unlink(), NEW_RULES, True)],
)
def test_edition_survives_the_loss_of_one_record(home, lose, rules, evaluates):
    lose(home)
    assert load(home).policy == replace(
        SAFE_POLICY,
        disclosure=rules,
        allow_evaluation=evaluates,
        allow_checkpoints=evaluates,
        allow_vertical_models=evaluates,
        allow_split_learning=not evaluates,
        allow_okamoto_uchiyama=evaluates,
        allow_shared_noise=evaluates,
        hold_retraining=evaluates,
    )


def test_missing_record_is_an_error_that_names_its_file(home):
    (home / "identity/hub.json").unlink()
    with pytest.raises(HansaError, match=r"hub\.json"):
        load(home)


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


def test_doctor_tells_an_old_home_how_to_opt_in(old_home):
    *settings, remedy = list_doctor_warnings(old_home, 'submitters = ["ada"]\ndata = ["x"]\n')
    assert len(settings) == len(list_weaker_settings(Policy())) > 3

    advice = f'the safe defaults, write defaults = "{LATEST_EDITION}"'
    assert advice in remedy

    guide = (ROOT / "docs/reference/upgrading.md").read_text(encoding="utf-8")
    assert advice in " ".join(guide.replace("`", "").split())


def test_home_of_0_5_keeps_its_edition_without_a_warning(home):
    assert read_defaults_edition(home) == LATEST_EDITION
    set_edition(home, "0.5")
    Credentials.load(home, time.time()).joined_by("2a")

    policy = load(home).policy
    assert (policy.edition, policy.trust_hub, policy.disclosure.max_parameters_per_row) == ("0.5", False, 0.33)
    assert policy.disclosure == DisclosureRules(max_parameters_per_row=0.33)
    assert {"disclosure.hide_empty_cells", "disclosure.check_implied_counts"} < set(
        list_relaxed_settings(policy, SAFE_POLICY)
    )
    assert list_doctor_warnings(home, 'submitters = ["ada"]\ndata = ["x"]\n') == []


@pytest.mark.parametrize("edition", ["9.9", "0.3"])
def test_home_with_an_unknown_edition_is_rejected(home, edition):
    set_edition(home, edition)
    with pytest.raises(HansaError, match=rf"hub\.json names the unknown edition '{edition}'.*upgrade Hansa"):
        load(home)


@pytest.mark.parametrize("edition", ["0.5", LATEST_EDITION])
def test_unedited_home_becomes_a_gateway_whenever_it_joined(home, edition):
    set_edition(home, edition)
    load(home, template_node().replace(LATEST_EDITION, edition))
    assert "fleet" in gateway_settings(home, "127.0.0.1:0").policy.protocols


def test_every_setting_is_compared():
    names = {renames_of(Policy).standard(field.name) for field in fields(Policy)}
    names -= {"lines", "edition", "rules", "disclosure"}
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


@pytest.mark.parametrize(("edition", "is_weaker"), [("0.5", True), ("0.6", False)])
def test_visible_zeros_are_a_weakness_only_where_any_zero_is_shown(home, edition, is_weaker):
    policy = load(home, f'[policy]\ndefaults = "{edition}"\ndisclosure.hide_empty_cells = false\n').policy
    assert ("disclosure.hide_empty_cells" in [each.name for each in list_weaker_settings(policy)]) == is_weaker
