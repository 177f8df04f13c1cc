"""Hubs, nodes and commands of 0.4.0 and of later releases work together with today's, in both directions.

Bundles, busy nodes and quarantine have had the same messages since 0.3.0, so the tests of that release cover them.
"""

import json

import numpy as np
import pytest

import hansa as hs
from tests.releases.harness import run_command, wait_for
from tests.releases.live import CURRENT, NODES, SECURE_SUM, Federation, extract_release, make_fedavg
from tests.releases.live_checks import (
    check_refusals,
    check_secure_training,
    check_upgrade,
    list_waits,
    make_query,
    start,
)
from tests.releases.versions import COMMITS, PREVIOUS

pytestmark = pytest.mark.slow

VERSIONS = list(COMMITS)[list(COMMITS).index("0.4.0") :]
BOOSTING = f"""seed = 7
protocol = {{ name = "boosting", rounds = 3 }}
learner = {{ name = "boosted_trees", max_depth = 3 }}
{SECURE_SUM}"""


@pytest.fixture
def former(version):
    return extract_release(version)


@pytest.mark.essential(keep=[PREVIOUS])
@pytest.mark.parametrize("version", VERSIONS)
def test_current_hub_with_former_nodes_and_commands(tmp_path, version, former):
    with Federation(tmp_path) as federation:
        start(federation, hub=CURRENT, commands=former, nodes=dict.fromkeys(NODES, former) | {"east": CURRENT})
        assert federation.list_versions(former)["north"] == version
        check_everything(federation, former, version)

        if version == "0.4.0":  # which does not know a plan's purpose
            unreadable = federation.wait_for_run(federation.submit(CURRENT, f'purpose = "A trial."\n{make_fedavg()}'))
            assert "(it needs an upgrade" in unreadable.cause and version in unreadable.cause


@pytest.mark.essential(keep=[PREVIOUS])
@pytest.mark.parametrize("version", VERSIONS)
def test_former_hub_with_current_nodes_and_commands(tmp_path, version, former):
    with Federation(tmp_path) as federation:
        start(federation, hub=former, commands=CURRENT, nodes=dict.fromkeys(NODES, CURRENT) | {"east": former})
        check_everything(federation, CURRENT, version)
        check_upgrade(federation)


def check_everything(federation, commands, version):
    check_secure_training(federation, commands)
    check_refusals(federation, commands, version)

    # Both releases have an output checker, so they share an exact query with min_rows above 1.
    query = federation.submit(commands, make_query(min_rows=5))
    assert hs.connect(federation.folder / "ada").job(query).result(progress=False).answer["count"]["a"] == 240

    # East has the hub's release. Without it, all parties have the other release, and with it the roster is mixed.
    check_secure_boosting(federation, commands, parties=("north", "south", "west"))
    check_secure_boosting(federation, commands, parties=NODES)

    if version != "0.4.0":  # which has no editions of plans
        check_starter_plan(federation, version)


def check_secure_boosting(federation, commands, parties):
    """The releases grow the trees of today's simulation. Histograms that they laid out differently would not add up to them."""
    run = federation.submit(commands, BOOSTING, "--parties", ",".join(parties))
    federation.assert_fetched_model(commands, "ada", run, federation.simulate(BOOSTING, parties).params)


def check_starter_plan(federation, version):
    """Today's starter runs beside a former release, although that may not know its edition."""
    federation.output(CURRENT, "ada", "init", "starter.toml", "--data", "rows.csv", "--target", "ill")
    starter = (federation.folder / "starter.toml").read_text(encoding="utf-8")

    overrides = ["--set", "protocol.rounds=10"]
    if version in ("0.5.0", "0.6.0"):  # which know neither a positive class nor proposed trees
        assert starter.count("positive_class") == 1
        starter = starter.replace("positive_class", "# positive_class")
        check_proposed_trees_are_refused(federation, starter)
        overrides += ["--set", "protocol.propose_trees=false"]

    run = federation.submit(CURRENT, starter, *overrides)
    job = hs.connect(federation.folder / "ada").job(run)

    # A node asks its owner about a plan that names its own target, even under automatic approval.
    wait_for(lambda: list_waits(job) == {"approval": NODES})
    for name in NODES:
        run_command("approve", run, "--home", federation.folder / name)

    view = federation.wait_for_run(run)
    assert view.status == "completed", view.cause
    assert job.result(progress=False).metrics["party_roc_auc"] > 0.9


def check_proposed_trees_are_refused(federation, starter):
    (federation.folder / "starter.toml").write_text(starter, encoding="utf-8")

    attempt = federation.run(CURRENT, "ada", "submit", "starter.toml", "--data", "patients", "--json")
    refusal = attempt.stderr if attempt.returncode else federation.wait_for_run(json.loads(attempt.stdout)["run"]).cause
    assert "upgrade" in refusal and "propose_trees" in refusal, refusal


@pytest.mark.parametrize("version", ["0.7.0"])
@pytest.mark.parametrize("outdated", ["the hub", "north"])
def test_evaluation_without_bands_is_refused_by_name(tmp_path, former, outdated):
    hub, north = (former, CURRENT) if outdated == "the hub" else (CURRENT, former)
    plan = f'protocol = {{ name = "evaluate" }}\nlearner = {{ name = "softmax" }}\n{SECURE_SUM}'
    with Federation(tmp_path) as federation:
        federation.start(hub, former, {"east": CURRENT, "north": north})
        failed = federation.wait_for_run(federation.submit(former, plan))

    assert failed.status == "failed"
    assert f"{outdated} runs Hansa 0.7.0" in failed.cause and "bands of ten people" in failed.cause


@pytest.mark.parametrize("version", ["0.4.0"])
def test_session_keys_begin_after_the_last_upgrade_and_survive_a_kill(tmp_path, former):
    plan = make_fedavg(rounds=60, aggregation=SECURE_SUM)
    with Federation(tmp_path) as federation:
        federation.start(CURRENT, CURRENT, dict.fromkeys(NODES, CURRENT) | {"east": former})
        mixed = federation.submit(CURRENT, make_fedavg(aggregation=SECURE_SUM))
        assert federation.wait_for_run(mixed).status == "completed"
        assert "session-key" not in federation.read_audit_log("north")

        federation.stop("east")
        federation.start_nodes({"east": CURRENT})
        run = hs.connect(tmp_path / "ada").job(name := federation.submit(CURRENT, plan))
        assert federation.wait_for_run(name, round=3).status == "running"
        federation.processes["east"].kill()
        federation.processes["east"].wait()
        federation.start_nodes({"east": CURRENT})

        model = run.result(progress=False).params
        np.testing.assert_allclose(model.flat, federation.simulate(plan).params.flat, atol=1e-4)
        federation.stop("north")

        # Keys are agreed at the start, and after the restart. If east had not yet masked its input, its interrupted sum
        # needs keys too, which it may not keep. tests/deployment/worker/test_session_keys.py tries every such moment.
        assert federation.read_audit_log("north").count("secure-sum.session-key/") in (2, 3)
