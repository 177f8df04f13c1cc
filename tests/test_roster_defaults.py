"""A plan that names neither a cohort nor a quorum uses all sites, and new nodes admit it."""

import pytest

from hansa.deployment.guard.policy import RunRequest, list_obstacles
from hansa.deployment.machine.settings import load_new_node_policy
from hansa.deployment.wire.catalogue import NodeEntry
from hansa.deployment.wire.plan_summary import summary_of
from hansa.plan import parse
from hansa.remote.plan_source import read_source
from hansa.remote.roster import resolve_for_nodes

NEW = load_new_node_policy()
REQUIRED_SETTINGS = {
    **dict.fromkeys(("fedavg", "fedsgd", "qfedavg", "fedavgm"), ""),
    **dict.fromkeys(("fedadagrad", "fedadam", "fedyogi"), "server_learning_rate = 0.1"),
    "fedprox": "mu = 0.1",
    "boosting": '[[aggregation]]\nname = "secure_sum"',
}


def read_plan(protocol, settings=""):
    learner = "boosted_trees" if protocol == "boosting" else "softmax"
    return parse(f'learner = "{learner}"\n[protocol]\nname = "{protocol}"\nrounds = 3\n{settings}', {})[0]


@pytest.mark.parametrize("protocol", REQUIRED_SETTINGS)
@pytest.mark.parametrize("n_sites", [2, 3, 10])
def test_new_nodes_admit_the_default_cohort_and_quorum(protocol, n_sites):
    sites = tuple(f"site-{number}" for number in range(n_sites))
    plan = read_plan(protocol, REQUIRED_SETTINGS[protocol]).for_parties(n_sites)

    assert plan.protocol.terms().target_contributions(sites) == n_sites
    assert list_obstacles(NEW, plan, RunRequest("run", plan.digest, "ada", "rows", sites)) == []


def test_stated_quorum_is_unchanged():
    assert read_plan("fedavg", "quorum = 0.5").for_parties(2).protocol.quorum == 0.5


@pytest.mark.parametrize("settings", ["", "quorum = 0.5", "quorum = { fraction = 0.5 }", 'evaluation.parties = "all"'])
def test_submitted_text_is_the_plan_that_a_simulation_runs(tmp_path, settings):
    file = tmp_path / "plan.toml"
    file.write_text(f'learner = "softmax"\n[protocol]\nname = "fedavg"\nrounds = 3\n{settings}')
    source = read_source(file, [], print)
    submitted = resolve_for_nodes(source, [NodeEntry(name, True) for name in ("north", "south", "west")], print)

    assert parse(submitted.text, {})[0].digest == source.plan.for_parties(3).digest


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["fedavg", "boosting"])
@pytest.mark.parametrize("privacy", ["", "[privacy]\nepsilon = 3\n[codebook]\nage = { range = [0, 100] }"])
def test_new_nodes_admit_a_secure_sum_with_and_without_dp(protocol, privacy):
    for n_sites in (2, 3, 10):
        sites = tuple(f"site-{number}" for number in range(n_sites))
        plan = read_plan(protocol, f'[[aggregation]]\nname = "secure_sum"\n{privacy}').for_parties(n_sites)

        assert summary_of(plan).terms.min_parties <= n_sites
        assert list_obstacles(NEW, plan, RunRequest("run", plan.digest, "ada", "rows", sites)) == []
