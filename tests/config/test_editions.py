"""An edition fills the settings that a plan leaves open, and what users start from names the newest one."""

import re

import pytest

import hansa as hs
from hansa.core.editions import LATEST_EDITION
from hansa.core.pipeline import stages
from hansa.deployment.guard.policy import defaults as policy_defaults
from hansa.errors import PlanError
from hansa.plan import parse
from hansa.plan.defaults import table as editions
from tests.releases.harness import ROOT

NAMED_EDITION = r'defaults\s*=\s*"(\d+\.\d+)"'
PLAN = """
defaults = "test"
protocol = {{ name = "fedavg", cohort = 4 }}
learner = {{ name = "softmax" }}
aggregation = [{{ name = "clip", clip_norm = 1.0 }}, {{ name = "secure_sum"{settings} }}]
"""


@pytest.fixture(autouse=True)
def edition(monkeypatch):
    rows = (editions.Default("aggregation", ("secure_sum",), {"bits": 24}),)
    monkeypatch.setitem(editions.EDITIONS, "test", editions.Edition(rows))


@pytest.mark.parametrize(("settings", "bits"), [("", 24), (", bits = 16", 16), (", bits = 32", 32)])
def test_a_stage_in_a_file_gets_the_values_that_its_table_lacks(settings, bits):
    plan, _ = parse(PLAN.format(settings=settings), {})
    assert stages(plan.aggregation) == [hs.clip(1.0), hs.secure_sum(bits=bits)]


@pytest.mark.parametrize(("settings", "bits"), [({}, 24), ({"bits": 16}, 16), ({"bits": 32}, 32)])
def test_a_stage_object_gets_the_values_that_it_was_not_given(settings, bits):
    aggregation = hs.clip(1.0) | hs.secure_sum(**settings)
    plan = hs.Plan(hs.FedAvg(cohort=4), hs.learners.Softmax(), aggregation, defaults="test")
    assert stages(plan.aggregation) == [hs.clip(1.0), hs.secure_sum(bits=bits)]


def test_plans_and_policies_end_with_the_same_edition():
    assert max(editions.EDITIONS.keys() - {"test"}) == max(policy_defaults.EDITIONS) == LATEST_EDITION


def test_unknown_edition_names_the_known_ones():
    with pytest.raises(PlanError, match=r'defaults must be "0.5" or "0.6" or "0.7" or "0.8"'):
        parse(PLAN.format(settings="").replace('"test"', '"0.4"'), {})


def test_source_examples_and_pages_name_the_latest_edition():
    patterns = ("src/**/*.toml", "src/**/*.tmpl", "src/**/*.py", "src/**/*.html", "docs/**/*.md", "README.md")
    patterns += ("examples/*/*.toml", "examples/*/*/*.toml", "examples/*/*.py", "examples/*/*.md")
    files = {file for pattern in patterns for file in ROOT.glob(pattern)}

    named = {
        (str(file.relative_to(ROOT)), edition)
        for file in files
        for edition in re.findall(NAMED_EDITION, file.read_text(encoding="utf-8"))
    }
    assert len(named) > 50
    assert {file for file, edition in named if edition != LATEST_EDITION} == set()
