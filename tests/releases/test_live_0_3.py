"""Hubs, nodes and commands of 0.3.0 work together with today's, in both directions.

Starting a federation takes longer than its runs, so each direction starts one and takes it through all the checks.
"""

import pytest

import hansa as hs
from hansa.deployment.wire.packets import SOFTWARE
from tests.releases.harness import wait_for, write_text
from tests.releases.live import CURRENT, LEARNER, NODES, Federation, extract_release, make_fedavg
from tests.releases.live_checks import (
    OUTLIER,
    check_refusals,
    check_secure_training,
    check_upgrade,
    list_waits,
    make_query,
    start,
)

pytestmark = pytest.mark.slow

QUARANTINE = '[[aggregation]]\nname = "quarantine"\nstrikes = 1.5\nfar = 2.5\n[[aggregation]]\nname = "median"\n'
BUNDLE = {
    "plan.toml": """code = "."
protocol = { name = "fedavg", rounds = 2, cohort = 4, quorum = 1.0 }
learner = { name = "script", program = "train.py", initial = "initial:build" }
""",
    "initial.py": """import numpy as np
def build():
    return {"w": np.zeros(1, np.float32)}
""",
    "train.py": """from hansa import client
while task := client.receive():
    client.send({"w": task.tensors["w"] + 1}, examples=1)
""",
}


@pytest.fixture(scope="module")
def v3():
    return extract_release("0.3.0")


@pytest.fixture
def federation(tmp_path):
    with Federation(tmp_path) as federation:
        yield federation


def test_current_hub_with_nodes_and_commands_of_0_3(federation, v3):
    nodes = dict.fromkeys(NODES, v3) | {"east": CURRENT}
    start(federation, hub=CURRENT, commands=v3, nodes=nodes)
    assert federation.list_versions(v3) == dict.fromkeys(NODES, "0.3.0") | {"east": SOFTWARE}
    check_everything(federation, v3, nodes)


def test_hub_of_0_3_with_current_nodes_and_commands(federation, v3):
    nodes = dict.fromkeys(NODES, CURRENT) | {"east": v3}
    start(federation, hub=v3, commands=CURRENT, nodes=nodes)
    assert federation.list_versions(CURRENT) == dict.fromkeys(NODES, SOFTWARE) | {"east": "0.3.0"}
    quarantined_run = check_everything(federation, CURRENT, nodes)
    check_upgrade(federation)

    # Today's hub serves the verdicts that 0.3.0 stored.
    assert OUTLIER in federation.ask(CURRENT, "ada", "logs", quarantined_run, "--quarantine")


def check_everything(federation, commands, nodes):
    """Run all checks, and return the name of a run that has a party in quarantine."""
    check_secure_training(federation, commands)
    check_corrected_algorithms(federation, commands)
    check_query(federation, commands)
    check_bundle(federation, commands, nodes)
    check_refusals(federation, commands)
    check_busy_nodes(federation, commands)
    return check_quarantine(federation, commands)


def check_corrected_algorithms(federation, commands):
    """Machines of 0.3.0 share a run whose result is the same in both releases, and are kept out of one whose result is not."""
    for algorithm in ('name = "fedprox", mu = 0.1', 'name = "scaffold"'):
        plan = make_plan(algorithm)
        run = federation.submit(commands, plan)
        federation.assert_fetched_model(commands, "ada", run, federation.simulate(plan).params)

    # FedSAM of 0.3.0 would ignore the learner's batch size.
    refused = federation.wait_for_run(federation.submit(commands, make_plan('name = "fedsam"'), "--no-check"))
    assert (refused.status, refused.round) == ("failed", None)
    assert "fedsam with these settings needs protocol 3" in refused.cause


def make_plan(algorithm):
    return f"seed = 7\nprotocol = {{ {algorithm}, rounds = 2, cohort = 4, quorum = 1.0 }}\n{LEARNER}"


def check_query(federation, commands):
    """The nodes' catalogue entries arrive, and so does a query's answer, with the column names of 0.3.0."""
    member = hs.connect(federation.folder / "ada")
    wait_for(lambda: all(node.datasets for node in member.nodes()))
    assert "skewed" in federation.output(commands, "ada", "data")

    run = federation.submit(commands, make_query(min_rows=1))
    answer = member.job(run).result(progress=False).answer
    assert answer["count"]["a"] == 240
    assert answer["deviation"]["a"] == pytest.approx(1.0, abs=0.2)

    # Machines of 0.3.0 have no output checker, so they cannot keep the promise of a higher min_rows.
    refused = federation.wait_for_run(federation.submit(commands, make_query(min_rows=5), "--no-check"))
    assert (refused.status, refused.round) == ("failed", None)
    assert "an exact query with min_rows above 1 needs protocol 3" in refused.cause


def check_bundle(federation, commands, nodes):
    for name, text in BUNDLE.items():
        write_text(federation.folder / "bundle" / name, text)
    run = federation.ask(commands, "ada", "submit", "bundle/plan.toml", "--data", "scans")["run"]

    job = hs.connect(federation.folder / "ada").job(run)
    wait_for(lambda: list_waits(job) == {"approval": NODES})
    for name, release in nodes.items():
        federation.output(release, name, "approve", run)
    assert job.result(progress=False).params["w"].tolist() == [2.0]


def check_busy_nodes(federation, commands):
    """A run counts as waiting for busy nodes, not for their owners, and starts once they are free."""
    first = federation.submit(commands, make_fedavg(rounds=10_000))
    federation.wait_for_run(first, round=1)

    second = federation.submit(commands, make_fedavg(rounds=1))
    job = hs.connect(federation.folder / "ada").job(second)
    wait_for(lambda: not {"checking", "queued"} & set(list_waits(job)))
    assert list_waits(job) == {"busy": NODES}
    assert "busy" in federation.output(commands, "ada", "runs")

    federation.output(commands, "ada", "stop", first)
    assert federation.wait_for_run(second).status == "completed"


def check_quarantine(federation, commands):
    """Commands of one release read the verdicts of the other's server, and release the party."""
    run = federation.submit(commands, make_fedavg(rounds=10_000, aggregation=QUARANTINE), data="skewed")
    federation.wait_for_run(run, round=4)
    assert federation.ask(commands, "ada", "logs", run, "--quarantine")[OUTLIER]["since"] == 2
    assert federation.ask(commands, "hub", "resume", run, "--party", OUTLIER)["released"] == OUTLIER
    federation.output(commands, "ada", "stop", run)

    # A server on a node sends its verdicts through the other release's hub.
    plan = make_fedavg(rounds=4, aggregation=QUARANTINE)
    at_node = federation.submit(commands, plan, "--server", "north", data="skewed")
    assert federation.wait_for_run(at_node).status == "completed"
    assert federation.ask(commands, "ada", "logs", at_node, "--quarantine")[OUTLIER]["since"] == 2
    return at_node
