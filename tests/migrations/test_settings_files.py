"""A plan, node.toml or hub.toml with former keys and names reads as if it had today's."""

import json
import tomllib
from pathlib import Path

import pytest

from hansa.deployment import HubSettings, NodeSettings
from hansa.deployment.guard import policy as policies
from hansa.deployment.machine import settings as machine
from hansa.errors import ConfigError, PlanError, PolicyRefused
from hansa.migrations import settings_files, stored_plan
from hansa.migrations.settings_files import upgrade_plan
from hansa.plan import parse
from tests.migrations.former_spellings import ALIAS, BESIDE, HUB, NODE, PLANS, spell_formerly, spell_today

RECORDED = json.loads(Path(__file__).with_name("recorded_plans.json").read_text(encoding="utf-8"))
"""The texts that releases 0.2.0 and 0.3.0 stored for the cases of ``PLANS``."""


def read_plan(text):
    return parse(text, {})[0]


def test_cases_have_every_former_spelling():
    renames = tomllib.loads(Path(settings_files.__file__).with_name("former_keys.toml").read_text(encoding="utf-8"))
    tables = [*renames["names"].values(), *(entry["renamed"] for entry in renames["keys"])]
    tables += [values for settings in renames["values"].values() for values in settings.values()]
    expected = {(today, former) for table in tables for former, today in table.items()}

    covered = set(ALIAS.findall("".join([*PLANS.values(), *BESIDE.values(), NODE, HUB])))

    assert not expected - covered


@pytest.mark.parametrize("case", PLANS)
def test_plan_reads_as_todays(case):
    assert read_plan(spell_formerly(PLANS[case])) == read_plan(spell_today(PLANS[case]))


@pytest.mark.parametrize("case", RECORDED)
def test_stored_plan_opens(case):
    plan = read_plan(stored_plan.upgrade_text(RECORDED[case]["text"]))

    assert type(plan.protocol) is type(read_plan(spell_today(PLANS[case])).protocol)


def test_stored_null_is_none():
    text = 'learner = "softmax"\n[protocol]\nname = "dpsgd"\nrounds = 1\nsteps = null\n'

    assert read_plan(stored_plan.upgrade_text(text)).protocol.steps is None


@pytest.mark.parametrize("case", BESIDE)
def test_table_beside_a_plan_reads_as_todays(case):
    former, today = (tomllib.loads(spell(BESIDE[case])) for spell in (spell_formerly, spell_today))

    assert upgrade_plan(former) == upgrade_plan(today) == today


@pytest.mark.parametrize(("kind", "template"), [(NodeSettings, NODE), (HubSettings, HUB)], ids=["node", "hub"])
def test_machine_settings_read_as_todays(tmp_path, kind, template):
    file = tmp_path / "settings.toml"

    assert machine.parse(kind, spell_formerly(template), file) == machine.parse(kind, spell_today(template), file)


def test_free_form_tables_and_plugins_are_unchanged():
    tables = {
        "name": "align",
        "protocol": {"name": "mine", "trees": {"top": 1}, "codec": "one_bit"},
        "learner": {"name": "torch", "options": {"name": "one_bit", "codec": "one_bit", "private": True}},
        "aggregation": [{"name": "my_clip", "bound": 1.0}],
        "data": {"source": "python:mine:load?task=real", "options": {"missing": "refuse"}},
    }

    assert upgrade_plan(tables) == tables


@pytest.mark.parametrize("protocol", ['"dpsgd"', '{ name = "dpsgd", rounds = 2 }'])
def test_dpsgd_without_a_topology_may_mean_differential_privacy(protocol):
    with pytest.raises(PlanError, match=r"For DP-SGD, .* write d_psgd"):
        read_plan(f'protocol = {protocol}\nlearner = "softmax"')


@pytest.mark.parametrize("lines", ["least = 1\nmin_intersection = 2", "min_intersection = 2\nleast = 1"])
def test_setting_in_both_spellings_is_rejected(tmp_path, lines):
    with pytest.raises(PlanError, match="has no setting 'least'"):
        read_plan(f'[protocol]\nname = "psi"\n{lines}')

    policy = lines.replace("least", "least_common")
    with pytest.raises(ConfigError, match="has no setting 'least_common'"):
        machine.parse(NodeSettings, f"[policy]\n{policy}", tmp_path / "node.toml")


@pytest.mark.parametrize(
    ("case", "lines", "refusal"),
    [
        ("signsgd", 'require = ["one_bit"]', None),
        ("powersgd", 'require = ["one_bit"]', "requires the stage signsgd"),
        ("signsgd", 'forbid = ["one_bit"]', "does not allow the stage signsgd"),
        ("signsgd", 'forbid = ["One-Bit"]', "does not allow the stage signsgd"),
        ("powersgd", 'require = [{ stage = "low_rank", most = { rank = 2 } }]', "rank of at most 2, not 3"),
        ("secure_sum", 'require = [{ stage = "clip", most = { bound = 1.0 } }]', None),
        ("secure_sum", 'require = [{ stage = "clip", least = { bound = 2.0 } }]', "clip_norm of at least 2, not 1"),
        ("torch", 'code = ["models:other"]', "allowed_imports does not allow"),
        ("signsgd", "least_parties = 5", "min_parties = 5"),
        ("signsgd", "largest_epsilon = { d = 1.0 }", "max_epsilon = 1"),
        ("psi", "least_common = 7", None),
        ("psi", "least_common = 8", "min_intersection = 8"),
        ("signsgd", '[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["d"]\nforbid = ["one_bit"]', "stage signsgd"),
    ],
)
def test_policy_forbids_and_requires_what_it_did(tmp_path, case, lines, refusal):
    allowed = (
        'protocols = ["align", "fedavg"]\nlearners = ["*"]\nsubmitters = ["*"]\ndata = ["*"]\n'
        "trust_hub = true\npublished_only = false\nallow_open_sums = true"
    )
    node = machine.parse(NodeSettings, f"[policy]\n{allowed}\n{lines}", tmp_path / "node.toml")
    plan = read_plan(spell_today(PLANS[case]))
    request = policies.RunRequest("r", plan.digest, "ada", "d", tuple("abcd"), "" if case == "psi" else "hub")

    if refusal is None:
        policies.check(node.policy, plan, request)
    else:
        with pytest.raises(PolicyRefused, match=refusal):
            policies.check(node.policy, plan, request)
