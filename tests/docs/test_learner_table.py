"""The generated tables of "Choose a learner" cover the learners, and agree with what a plan accepts."""

from pathlib import Path

import pytest

import hansa as hs
from docs.tools import learner_table
from hansa.config import registry
from hansa.errors import ConfigError, PlanError

PAGE = Path(__file__).parents[2] / "docs" / "train" / "models.md"


def is_accepted(protocol, learner):
    try:
        hs.Plan(protocol, learner).for_parties(3)
    except ConfigError, PlanError:
        return False
    return True


def test_only_trees_and_variants_of_listed_learners_are_left_out():
    left_out = set(registry.names("learners")) - set(learner_table.build_learners())
    assert left_out == {"boosted_trees", "xgboost", "lightgbm", "linear", "softmax", "pretrained"}


@pytest.mark.slow
def test_page_ticks_exactly_the_combinations_that_a_plan_accepts():
    page = learner_table.on_page_markdown(PAGE.read_text(encoding="utf-8"))
    protocols = [learner_table.build_protocol(name) for name in learner_table.ALGORITHMS]

    for name, learner in learner_table.build_learners().items():
        row = next(line for line in page.splitlines() if line.startswith(f"| `{name}` |"))
        ticks = [cell.strip() == "✓" for cell in row.split("|")[2:-1]]
        assert ticks == [is_accepted(protocol, learner) for protocol in protocols], name


def test_dp_sgd_column_tells_managed_learners_from_users_loops():
    learners = learner_table.build_learners()
    column = {name: learner_table.describe_dp_sgd(learner) for name, learner in learners.items()}

    supported = {name: text for name, text in column.items() if text != "no"}
    assert supported == {"script": "with Opacus", "torch_loop": "with Opacus", "torch": "yes", "mlp": "yes"}
