"""An edition's rows for stages fill the settings that a plan leaves open."""

import pytest

import hansa as hs
from hansa.core.pipeline import stages
from hansa.plan import editions, parse

PLAN = """
defaults = "test"
protocol = {{ name = "fedavg", cohort = 4 }}
learner = {{ name = "softmax" }}
aggregation = [{{ name = "clip", clip_norm = 1.0 }}, {{ name = "secure_sum"{settings} }}]
"""


@pytest.fixture(autouse=True)
def edition(monkeypatch):
    rows = (editions.Default("aggregation", ("secure_sum",), {"bits": 24}),)
    monkeypatch.setitem(editions.EDITIONS, "test", editions.Edition({}, rows))


@pytest.mark.parametrize(("settings", "bits"), [("", 24), (", bits = 16", 16), (", bits = 32", 32)])
def test_a_stage_in_a_file_gets_the_values_that_its_table_lacks(settings, bits):
    plan, _ = parse(PLAN.format(settings=settings), {})
    assert stages(plan.aggregation) == [hs.clip(1.0), hs.secure_sum(bits=bits)]


@pytest.mark.parametrize(("settings", "bits"), [({}, 24), ({"bits": 16}, 16)])
def test_a_stage_object_gets_the_values_that_it_left_at_their_defaults(settings, bits):
    aggregation = hs.clip(1.0) | hs.secure_sum(**settings)
    plan = hs.Plan(hs.FedAvg(cohort=4), hs.learners.Softmax(), aggregation, defaults="test")
    assert stages(plan.aggregation) == [hs.clip(1.0), hs.secure_sum(bits=bits)]
