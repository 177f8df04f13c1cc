"""The text that a submitter sends for a plan."""

import pytest

import hansa as hs
from hansa.config.toml import tables_of
from hansa.plan.plan import format_resolved
from hansa.remote.plan_source import read_source


@pytest.mark.parametrize("stated", [{}, {"deadline": 30.0, "quorum": 1.0}])
def test_plan_of_an_earlier_run_leaves_its_default_deadline_and_quorum_to_the_hub(tmp_path, stated):
    plan = hs.Plan(hs.FedAvg(rounds=2, **stated), hs.learners.Softmax())
    file = tmp_path / "plan.toml"
    file.write_text(format_resolved(plan))

    for given in (file, hs.Plan.load(file)):
        text = read_source(given, [], print).text
        protocol = tables_of(text)["protocol"]

        assert {key: protocol[key] for key in ("deadline", "quorum") if key in protocol} == stated
        assert hs.plan.parse(text, {})[0].digest == plan.digest
