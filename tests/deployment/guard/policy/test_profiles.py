from dataclasses import replace
from pathlib import Path

import pytest

from hansa.analytics import Statistics
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.guard.policy import Policy, PolicyRule
from hansa.deployment.guard.policy.comparison import list_relaxed_settings, list_weaker_settings
from hansa.deployment.guard.policy.profiles import describe_promise
from hansa.deployment.machine.reloading import Reload
from hansa.deployment.machine.settings import NodeSettings, parse, template_node
from hansa.errors import ConfigError
from tests.deployment.federation import drive
from tests.generated.disclosure.hospitals import POLICY, make_plan, make_tables
from tests.generated.disclosure.real_nodes import read_answer, start_hospitals

pytestmark = pytest.mark.essential


def test_one_word_in_a_new_file_selects_the_trusted_profile():
    text = template_node() + 'profile = "trusted"\ndisclosure = { max_levels = 9, hide_empty_cells = true }'
    policy = parse(NodeSettings, text, Path("node.toml")).policy

    checker = policy.output_checker
    assert (checker.min_rows, checker.check_inference, checker.allows_per_site_output) == (5, False, False)
    assert (checker.rules.max_parameters_per_row, checker.rules.max_levels, checker.checks_training) == (0, 9, True)
    assert checker.rules.hide_empty_cells
    assert list_weaker_settings(policy) == []
    assert "profile" in list_relaxed_settings(Policy(), policy)


def test_the_trusted_profile_keeps_a_written_rule_that_equals_the_default():
    text = (
        template_node() + 'profile = "trusted"\ndisclosure = { max_parameters_per_row = 0.33, check_dominance = true }'
    )
    rules = parse(NodeSettings, text, Path("node.toml")).policy.disclosure

    assert (rules.max_parameters_per_row, rules.check_dominance) == (0.33, True)
    assert (rules.max_levels, rules.check_complements) == (0, False)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"data": ("*",), "max_epsilon": {"hearts": 2.0}},
        {"max_epsilon": {"hearts": 2.0}, "rules": (PolicyRule(submitters=("ada",), data=("lungs",)),)},
    ],
)
def test_private_profile_leaves_no_dataset_without_a_budget(settings):
    with pytest.raises(ConfigError, match="max_epsilon"):
        Policy(profile="private", **settings)


@pytest.mark.parametrize(
    ("policy", "name"),
    [
        (Policy(), "Training"),
        (Policy(profile="trusted"), "Trusted"),
        (Policy(profile="checked", disclosure=DisclosureRules(check_training=False)), "Trusted"),
        (Policy(profile="checked", min_rows=1), "Unchecked"),
        (Policy(profile="private", max_epsilon={"*": 2.0}), "Private"),
    ],
)
def test_promise_follows_the_settings(policy, name):
    assert describe_promise(policy, "hearts").startswith(name)


def test_checked_profile_promises_nothing_about_training():
    promise = describe_promise(Policy(), "hearts")
    unchecked, checked = promise.split("can reveal individual people's records")
    assert "exact queries" in checked and "Checked" not in promise
    assert all(subject in unchecked for subject in ("Training", "vertical", "other code"))


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["", "checked", "trusted"])
def test_open_sums_are_refused_under_every_profile_until_the_owner_admits_them(tmp_path, profile):
    policy = replace(POLICY, approval="automatic", profile=profile, allow_open_sums=False)
    plan = make_plan(Statistics(("age",)), False).to_toml()

    async def scenario():
        async with start_hospitals(tmp_path, make_tables(0, None, "plain"), policy) as fed:
            refused = await fed.end(await fed.submit(plan))
            assert refused.status == "failed" and "allow_open_sums" in refused.cause

            for node in fed.nodes.values():
                admitting = replace(node.settings, policy=replace(policy, allow_open_sums=True))
                node.reload(Reload(admitting, ("policy",), ""))
            return await read_answer(fed, await fed.submit(plan))

    assert drive(scenario(), patience=120.0)["count"]["age"] == 360
