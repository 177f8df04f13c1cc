"""On new nodes, each stable protocol's shortest plan is either protected or refused.

The owners approve whatever they are asked, and admit nothing. The protection is judged by the messages that the machines have
counted, and by the constructions of the plan that ran. A completed run must also give the result of its oracle.
"""

import json
import tomllib

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.config.toml import to_toml
from tests.generated.protocols.cluster import until
from tests.generated.protocols.recipes import get_family
from tests.generated.stable import stable_protocol
from tests.generated.usefulness import tasks
from tests.generated.usefulness.plans import NAMES, get_choices, list_sites, write_plan
from tests.generated.usefulness.results import TABLES, NodeRun, check_usefulness, fetch, run_on_nodes
from tests.generated.usefulness.tasks import GUEST

pytestmark = pytest.mark.slow

NEED_SINGLE_UPDATES = {"fedbuff", "d_psgd", "cross_site"}
"""The protocols that cannot work without showing one site's model or update to another machine."""
OPEN_MESSAGES = {"Contribution", "SiteMoments", "LeafTask"}
"""One site's own update or sums, and the request for exact histograms."""


def submit_and_approve(nodes, name):
    """Return the submitter's view of a run once it has ended, or for a service once every site has approved it."""
    model = get_choices(name).model
    model_run = run_on_nodes(nodes, model).run if model else ""
    nodes.consent([])
    run = nodes.hansa("ada", "submit", write_plan(nodes.folder, name, model_run))[0].strip()
    waiting = set(list_sites(name))

    def approve_until_ended():
        view = next(view for view in json.loads(nodes.hansa("ada", "runs", "--json")[0]) if view["run"] == run)
        if view["ended"] is not None or (name == "prediction_service" and not waiting):
            return view

        for site in sorted(waiting):
            if any(request["run"] == run for request in json.loads(nodes.hansa(site, "pending", "--json")[0])):
                nodes.hansa(site, "approve", run)
                waiting.remove(site)
        return None

    return until(approve_until_ended, "the run ends")


def check_protection(nodes, name, run):
    if get_family(name) == "vertical":
        statement = hs.read_run(fetch(nodes, GUEST, run)).statement
        assert not [used.name for used in statement.constructions if "Okamoto" in used.name]
        return

    # The edges of a hierarchy send the sums of their regions, so only the sites' own counts show what they have sent.
    member = GUEST if name == "hierarchical" else "ada"
    kinds = set(json.loads((fetch(nodes, member, run) / "messages.json").read_text()))
    assert "Masked" in kinds
    assert not kinds & OPEN_MESSAGES


def check_table(nodes, name, run):
    loans, accounts, _ = tasks.split_customers()
    shared = loans.merge(accounts[["customer"]])
    if name == "analysis":
        sites, _, _ = tasks.split_digits()
        table = pd.read_csv(fetch(nodes, "ada", run) / "result-server.csv")
        assert table["mean"].item() == pytest.approx(pd.concat(sites.values())["x20"].mean())
        return

    table = pd.read_csv(fetch(nodes, GUEST, run) / "result-guest.csv")
    if name == "psi":
        assert set(loans["customer"].iloc[table["row"]]) == set(shared["customer"])
        return

    # The guest's table has the correlation of each pair of its own and the host's columns.
    expected = shared[[*tasks.GUEST_COLUMNS, *tasks.HOST_COLUMNS]].corr().loc[tasks.GUEST_COLUMNS, tasks.HOST_COLUMNS]
    published = table.select_dtypes("number").to_numpy().ravel()
    for correlation in expected.to_numpy().ravel():
        assert np.nanmin(np.abs(published - correlation)) < 1e-3


def check_equals_plain_mean(nodes, name, run):
    plan = write_plan(nodes.folder, name)
    plan.write_text(to_toml(tomllib.loads(plan.read_text()) | {"aggregation": [{"name": "mean"}]}))
    plain = hs.simulate(plan, progress=False)

    deployed = hs.read_run(fetch(nodes, "ada", run))
    np.testing.assert_allclose(deployed.params.flat, plain.params.flat, atol=1e-3)


@pytest.mark.essential(keep=["fedavg", "fedbuff"])
@pytest.mark.parametrize("name", [name for name in NAMES if stable_protocol(name)])
def test_shortest_plan_is_protected_or_refused(nodes, name):
    if not nodes.machines:
        nodes.start()

    view = submit_and_approve(nodes, name)
    run = view["run"]
    if name in NEED_SINGLE_UPDATES:
        assert view["status"] == "failed" and "does not allow" in json.dumps(view)
        return

    if name != "prediction_service":  # it runs until its check has stopped it
        assert view["status"] == "completed", view["cause"]
    if name in TABLES:
        check_table(nodes, name, run)
    elif name != "unbalanced_psi":  # its sets of IDs are only the input of later runs
        check_usefulness(NodeRun(nodes, name, run))

    check_protection(nodes, name, run)
    if name in ("fedavg", "fedsgd", "fedprox"):
        check_equals_plain_mean(nodes, name, run)
