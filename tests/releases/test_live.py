"""Running programs of 0.1.0 and 0.2.0 beside today's: they work together, or both sides name the two versions."""

import subprocess
import sys

import pytest

from hansa.deployment.wire.packets import SOFTWARE
from tests.deployment.bundles.projects import write_project
from tests.releases.harness import TIMEOUT, wait_for
from tests.releases.live import CURRENT, LEARNER, NODES, SECURE_SUM, Federation, extract_release, make_fedavg

pytestmark = pytest.mark.slow

DPSGD = f'seed = 7\n[protocol]\nname = "dpsgd"\nrounds = 3\ntopology = "ring"\n{LEARNER}'
EARLY_PEER = "takes part in no run with this node"


@pytest.fixture(scope="module")
def v1():
    return extract_release("0.1.0")


@pytest.fixture(scope="module")
def v2():
    return extract_release("0.2.0")


@pytest.fixture
def federation(tmp_path):
    with Federation(tmp_path) as federation:
        yield federation


def check_runs_and_commands(federation, commands, nodes):
    run = federation.submit(commands, make_fedavg())
    federation.assert_fetched_model(commands, "ada", run, federation.simulate(make_fedavg()).params)
    assert run[:8] in federation.output(commands, "ada", "runs", "--all")
    assert "completed" in federation.output(commands, "ada", "logs", run)
    assert set(NODES) <= set(federation.output(commands, "hub", "members").split())

    # 0.2.0 does not know the standard spelling, so today's command must translate it.
    plan = DPSGD.replace("dpsgd", "d_psgd") if commands == CURRENT else DPSGD
    run = federation.submit(commands, plan)
    simulated = federation.simulate(plan)
    for name in ("north", "west"):
        federation.assert_fetched_model(nodes[name], name, run, simulated.results[name])
    assert "connected directly" in federation.read_log("north")


def test_extracted_release_runs_its_own_code_and_metadata(v2):
    code = "import hansa, importlib.metadata as m; print(hansa.__version__, m.version('hansa'))"
    printed = subprocess.run([sys.executable, "-c", code], env=v2.env, capture_output=True, text=True, check=True)
    assert printed.stdout.split() == ["0.1.0", "0.1.0"]


@pytest.mark.essential
def test_current_hub_with_node_and_commands_of_0_2(federation, v2):
    nodes = dict.fromkeys(NODES, CURRENT) | {"north": v2}
    federation.start(CURRENT, v2, nodes)
    check_runs_and_commands(federation, v2, nodes)
    assert federation.list_versions(v2) == dict.fromkeys(NODES, SOFTWARE) | {"north": "0.2.0"}
    assert "0.2.0" in federation.output(CURRENT, "hub", "members")

    # The hub's probe is silent. A peer may dial before the run's start has reached this node, and then dials again.
    refusals = [line for line in federation.read_log("north").splitlines() if "refused" in line]
    assert [line for line in refusals if EARLY_PEER not in line] == []

    refusal = f"north runs Hansa 0.2.0 and the hub {SOFTWARE}; secure aggregation needs protocol 2"
    secure = make_fedavg(cohort=3, aggregation=SECURE_SUM)
    failed = federation.wait_for_run(federation.submit(v2, secure))
    assert (failed.status, failed.round) == ("failed", None)
    assert refusal in failed.cause

    bundled = federation.ask(CURRENT, "ada", "submit", write_project(federation.folder) / "plan.toml")["run"]
    federation.wait_for_run(bundled)
    assert refusal.replace("secure aggregation", "a code bundle") in federation.output(v2, "ada", "logs", bundled)

    # The offer to a node that is away waits in the mailbox, and is withdrawn when the node connects.
    federation.stop("north")
    without = federation.submit(v2, secure, "--least", 3)
    federation.start_nodes({"north": v2})
    assert federation.wait_for_run(without).status == "completed"
    assert refusal in federation.output(v2, "ada", "logs", without)
    assert [run for run in (failed.run, without) if run in federation.read_audit_log("north")] == []


@pytest.mark.essential
def test_hub_of_0_2_with_current_nodes_and_commands(federation, v2):
    nodes = dict.fromkeys(NODES, CURRENT) | {"north": v2}
    federation.start(v2, CURRENT, nodes)
    check_runs_and_commands(federation, CURRENT, nodes)
    assert "0.1.0 or 0.2.0" in federation.output(CURRENT, "hub", "members")
    assert "the hub has Hansa 0.2.0" in federation.run(CURRENT, "west", "doctor").stdout

    failed = federation.wait_for_run(federation.submit(CURRENT, make_fedavg(aggregation=SECURE_SUM)))
    assert (failed.status, failed.round) == ("failed", None)
    assert f"the hub runs Hansa 0.2.0 and west {SOFTWARE}; secure aggregation needs protocol 2" in failed.cause

    refused = federation.run(CURRENT, "ada", "submit", write_project(federation.folder) / "plan.toml")
    assert "the hub runs Hansa 0.2.0" in refused.stderr and "a code bundle needs protocol 2" in refused.stderr


def test_plain_run_continues_while_machines_are_upgraded_one_by_one(federation, v2):
    federation.start(v2, v2, dict.fromkeys(NODES, v2))
    run = federation.submit(v2, make_fedavg(rounds=100))
    federation.wait_for_run(run, round=2)
    federation.stop("east")  # each round needs every node, so the run waits for it
    federation.stop("hub")
    federation.start_hub(CURRENT)
    reached = federation.wait_for_run(run, round=2)
    assert reached.status == "running"
    federation.start_nodes({"east": CURRENT})
    federation.wait_for_run(run, round=reached.round + 2)
    federation.stop("north")
    federation.start_nodes({"north": CURRENT})
    federation.assert_fetched_model(CURRENT, "ada", run, federation.simulate(make_fedavg(rounds=100)).params)


def test_secure_run_never_mixes_rules_while_machines_are_upgraded(federation, v2):
    federation.start(v2, v2, dict.fromkeys(NODES, v2))
    run = federation.submit(v2, make_fedavg(rounds=10_000, aggregation=SECURE_SUM))
    assert federation.wait_for_run(run, round=2).status == "running"
    federation.stop("hub", "east")
    federation.start_hub(CURRENT)
    federation.start_nodes({"east": CURRENT})
    assert f"east was upgraded from Hansa 0.2.0 to {SOFTWARE}" in federation.read_log("east")
    failed = federation.wait_for_run(run)
    assert failed.status == "failed"
    assert f"runs Hansa 0.2.0 and the hub {SOFTWARE}" in failed.cause
    assert f"the hub was upgraded from Hansa 0.2.0 to {SOFTWARE}" in federation.output(v2, "ada", "logs", run)

    federation.stop(*NODES[1:])
    federation.start_nodes(dict.fromkeys(NODES[1:], CURRENT))
    assert federation.ask(CURRENT, "ada", "resume", run)["run"] == run
    resumed = federation.wait_for_run(run, round=failed.round + 2)
    assert resumed.status == "running", resumed.cause

    # Under the new rules, a restart of the hub continues the same attempt.
    federation.stop("hub")
    federation.start_hub(CURRENT)
    assert federation.wait_for_run(run, round=federation.wait_for_run(run, round=1).round + 2).status == "running"
    assert "upgraded" not in federation.read_log("hub")


def assert_refused(done, sentence):
    assert (done.returncode, done.stderr.strip()) == (2, f"hansa: {sentence}")


def start_psi_nodes(federation, hub, nodes, n_ids):
    """Start nodes with consecutive ids, each beginning one later than the previous node's."""
    federation.enrol(hub, CURRENT, nodes)
    for first, name in enumerate(nodes):
        rows = "".join(f"c{number},{number},{number % 2}\n" for number in range(first, first + n_ids))
        (federation.folder / name / "ids.csv").write_text(f"id,x,y\n{rows}", encoding="utf-8")
        federation.extend_settings(name, '[data.guest]\nsource = "csv:ids.csv?ids=id&target=y"\n')
        federation.extend_settings(name, '[data.host]\nsource = "csv:ids.csv?ids=id&drop=y"\n')
    federation.start_nodes(nodes)


def ecdh_psi(guest, *hosts):
    roles = f'guest = {{ nodes = ["{guest}"], data = "guest" }}\nhost = {{ nodes = {list(hosts)}, data = "host" }}\n'
    return f'[protocol]\nname = "psi"\nmethod = "ecdh"\n[deployment.roles]\n{roles}'


def test_ecdh_psi_uses_x25519_only_among_current_nodes(federation, v2):
    start_psi_nodes(federation, v2, {"east": CURRENT, "north": v2, "south": CURRENT}, 1100)
    for parties in (["north", "east"], ["east", "north", "south"], ["east", "south"]):
        view = federation.wait_for_run(federation.submit(CURRENT, ecdh_psi(*parties)))
        assert view.status == "completed", view.cause
        assert ("blinded-x25519" in federation.read_audit_log("east")) == ("north" not in parties)


def test_ecdh_psi_continues_after_its_nodes_are_upgraded(federation, v2):
    nodes = ("east", "south")
    start_psi_nodes(federation, CURRENT, dict.fromkeys(nodes, v2), 30_000)
    run = federation.submit(CURRENT, ecdh_psi(*nodes))
    wait_for(lambda: all("hansa.blinded/1" in federation.read_audit_log(name) for name in nodes))
    federation.stop(*nodes)
    assert "hansa.common/1" not in federation.read_audit_log("east"), "the run ended before the upgrade"
    federation.start_nodes(dict.fromkeys(nodes, CURRENT))
    view = federation.wait_for_run(run)
    assert view.status == "completed", view.cause
    federation.output(CURRENT, "east", "fetch", run, "--out", "fetched")
    _, *rows = (federation.folder / "fetched" / "result-guest.csv").read_text(encoding="utf-8").split()
    assert sorted(map(int, rows)) == list(range(1, 30_000))


def test_current_hub_names_versions_to_0_1(federation, v1):
    federation.start(CURRENT, v1, {"north": v1})
    sentence = (
        f"node 'north' runs Hansa 0.1.0, which cannot work with Hansa {SOFTWARE} at the hub: upgrade node 'north'"
    )
    assert federation.processes["north"].wait(TIMEOUT) == 2
    assert sentence in federation.read_log("north")
    wait_for(lambda: sentence in federation.read_log("hub"))
    assert federation.list_versions(CURRENT) == {"north": "0.1.0"}

    run = federation.submit(CURRENT, make_fedavg(cohort=1), "--within", 0.5)
    assert "north runs Hansa 0.1.0" in federation.wait_for_run(run).cause
    sentence = f"the client runs Hansa 0.1.0, which cannot work with Hansa {SOFTWARE} at the hub: upgrade the client"
    assert_refused(federation.run(v1, "ada", "submit", "plan.toml"), sentence)
    assert_refused(federation.run(v1, "ada", "fetch", run, "--out", "fetched"), sentence)
    assert sentence in federation.read_log("hub")


def test_hub_of_0_1_is_named_by_current_node_and_commands(federation, v1):
    federation.start(v1, CURRENT, {"north": CURRENT})
    federation.join(v1, "south")
    sentence = f"the hub runs Hansa 0.1.0, which cannot work with Hansa {SOFTWARE} at this machine: upgrade the hub"
    assert federation.processes["north"].wait(TIMEOUT) == 2
    assert sentence in federation.read_log("north")
    assert f"Hansa {SOFTWARE} cannot work with this hub's 0.1.0" in federation.read_log("hub")

    run = federation.submit(v1, make_fedavg(cohort=1), "--within", 0.5)
    for home, *words in (
        ("ada", "submit", "plan.toml"),
        ("ada", "logs", run),
        ("ada", "fetch", run, "--out", "fetched"),
        ("hub", "members"),
    ):
        assert_refused(federation.run(CURRENT, home, *words), sentence)
    assert sentence in " ".join(federation.run(CURRENT, "ada", "doctor").stdout.split())
    assert run[:8] in federation.output(CURRENT, "ada", "runs", "--all")

    # The package was upgraded, and the node was not restarted.
    federation.start_nodes({"south": v1})
    pending = federation.run(CURRENT, "south", "pending")
    assert pending.returncode == 2
    assert f"(such as 0.1.0) that is incompatible with this command's Hansa {SOFTWARE}" in pending.stderr
