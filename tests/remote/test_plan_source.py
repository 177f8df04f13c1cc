"""The text that a submitter sends for a plan."""

from types import SimpleNamespace

import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.config.toml import tables_of
from hansa.plan.plan import format_resolved
from hansa.remote.plan_source import read_source
from hansa.remote.roster import fix_roster


@pytest.mark.parametrize("stated", [{}, {"deadline": 30.0, "quorum": 1.0}])
def test_plan_of_an_earlier_run_leaves_its_default_deadline_and_quorum_to_the_hub(tmp_path, stated):
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2, **stated), hs.learners.Softmax())
    file = tmp_path / "plan.toml"
    file.write_text(format_resolved(plan))

    for given in (file, hs.Plan.load(file)):
        text = read_source(given, [], print).text
        protocol = tables_of(text)["protocol"]

        assert {key: protocol[key] for key in ("deadline", "quorum") if key in protocol} == stated
        assert hs.plan.parse(text, {})[0].digest == plan.digest


def test_plan_that_invites_every_site_still_needs_them_all_when_it_is_submitted_again(tmp_path):
    file = tmp_path / "plan.toml"
    file.write_text(format_resolved(hs.Plan(hs.FedAvg(rounds=2), hs.learners.Softmax())))

    text = read_source(file, [], print).text
    assert hs.plan.parse(text, {})[0].protocol.quorum == 1.0


@pytest.mark.parametrize(
    "protocol", [hs.FedAvg(rounds=2), Analysis(query=Statistics(("age",)))], ids=["fedavg", "query"]
)
def test_default_aggregation_of_a_plan_object_is_fitted_to_a_single_site(monkeypatch, protocol):
    nodes = [SimpleNamespace(name="north", connected=True)]
    monkeypatch.setattr("hansa.deployment.client.list_nodes", lambda _: nodes)
    learner = {"learner": hs.learners.Softmax()} if "learner" in protocol.uses else {}
    plan = hs.Plan(protocol, **learner)

    source = fix_roster(None, read_source(plan, [], print), print)

    submitted, _ = hs.plan.parse(source.text, {})
    assert not submitted.aggregation.is_secure
    assert submitted.digest == plan.for_parties(1).digest
