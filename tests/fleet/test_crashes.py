"""``kill -9`` of each process of a fleet, in each phase of a round.

The runs have so little noise that their model must equal the simulator's, which a lost or repeated report would change.
The noise still changes the bytes of a release, so a second release with other noise would show.
"""

import json
import os
import signal
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import product
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.core.protocol import Progress
from hansa.fleet.intake.folder import IntakeFolder
from hansa.fleet.protocols.messages import (
    KeyedPublication,
    MaskedSum,
    MaskRelease,
    ProofVerdicts,
    Selection,
    SignedTask,
    Tally,
)
from tests.deployment.faults.process_cluster import children
from tests.fleet.federation import HELPER, SUBMITTER, federation
from tests.fleet.phones import COHORT, PROTOCOL, Phones, report_together, simulate, write_plan
from tests.generated.protocols.cluster import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("equal_rounding")]

AGGREGATION = [
    {"name": "clip", "clip_norm": 1.0},
    {"name": "helper_sum"},
    {"name": "gaussian", "noise_multiplier": 1e-4},
]
TOLERANCE = 1e-3  # far above that noise, and far below one report's share of the model
WORKER = "hansa.deployment.worker"
VICTIMS = {
    "gateway": ("gateway-1", ""),
    "gateway-worker": ("gateway-1", WORKER),
    "gateway-http": ("gateway-1", "hansa.fleet.gateway"),
    "helper": (HELPER, ""),
    "helper-worker": (HELPER, WORKER),
    "hub": ("hub", ""),
    "hub-worker": ("hub", WORKER),
}
"""The machine of each victim, and the module of its child processes if those are killed."""
PHASES = {
    "task-issued": ("server", KeyedPublication, True),
    "reports-arriving": ("helper", ProofVerdicts, True),
    "closed": ("helper", Tally, True),
    "sum-sent": ("gateway-1", MaskedSum, True),
    "selection-sent": ("server", Selection, True),
    "release-uncommitted": ("helper", MaskRelease, False),
    "released": ("helper", MaskRelease, True),
    "applied": ("server", Progress, True),
}
"""The sender and the message at which each phase is held, and whether its machine has committed that message."""
FIXED_KILLS = [
    "helper-worker-task-issued",
    "gateway-http-reports-arriving",
    "gateway-closed",
    "hub-sum-sent",
    "gateway-worker-selection-sent",
    "helper-worker-release-uncommitted",
    "helper-released",
    "hub-worker-applied",
]
"""Cases that have each victim and each phase."""


@pytest.fixture(scope="module")
def fed(tmp_path_factory):
    with federation(tmp_path_factory.mktemp("fleet"), gateways=2) as running:
        yield running


@pytest.fixture(autouse=True)
def without_leftover_runs(fed):
    yield
    fed.stop_runs()


@pytest.fixture(scope="module")
def expected(tmp_path_factory, equal_rounding):
    """The simulator's model."""
    return simulate(write_noisy_plan(tmp_path_factory.mktemp("plan"), "phones")).params.flat


def write_noisy_plan(folder, population, **settings):
    """Each test has its own population, so that its devices get no task of an earlier test's run."""
    protocol = PROTOCOL | {"population": population, "min_separation": 2} | settings
    return write_plan(folder, protocol=protocol, aggregation=AGGREGATION)


def kill(fed, name, module=""):
    """Kill one of the federation's machines, or its children that run a module."""
    process = fed.machines[name].process
    if not module:
        process.kill()
        return

    victims = [pid for pid in children(process.pid) if module in Path(f"/proc/{pid}/cmdline").read_text()]
    assert victims
    for pid in victims:
        os.kill(pid, signal.SIGKILL)


def kill_in_phase(fed, victim):
    """Wait until a machine holds the run in its phase, kill the victim, and let the run go on."""
    paused = fed.observations / "paused"
    until(paused.exists, "the phase is reached")
    paused_id = int(paused.read_text())
    paused.unlink()
    (paused_process,) = [machine.process for machine in fed.machines.values() if machine.process.pid == paused_id]
    until(lambda: Path(f"/proc/{paused_id}/stat").read_text().rpartition(")")[2].split()[0] == "T", "it has stopped")

    kill(fed, *VICTIMS[victim])
    paused_process.send_signal(signal.SIGCONT)


def check_single_versions(fed, run, rounds):
    """Check that the helper has signed one task and made one release in each of these rounds, and in no other."""
    for kind in (SignedTask, MaskRelease):
        digests = defaultdict(set)
        for sent in fed.list_sent(run, kind):
            digests[sent["round"]].add(sent["digest"])
        assert {round: len(versions) for round, versions in digests.items()} == dict.fromkeys(rounds, 1)


@pytest.mark.grid(keep=FIXED_KILLS)
@pytest.mark.parametrize(("victim", "phase"), list(product(VICTIMS, PHASES)))
def test_run_is_unchanged_by_a_kill(fed, expected, tmp_path, victim, phase):
    plan_file = write_noisy_plan(tmp_path, f"{victim}-{phase}")
    phones = Phones(fed, plan_file, list(fed.gateway_urls.values()))
    party, kind, is_committed = PHASES[phase]

    # The second round is interrupted, because every party has a state from the first by then.
    run = fed.submit(plan_file)
    point = {"message": {"run": run, "party": party, "tag": kind.tag, "round": 2}, "is_committed": is_committed}
    (fed.observations / "pause").write_text(json.dumps(point))
    with ThreadPoolExecutor(1) as pool:
        killing = pool.submit(kill_in_phase, fed, victim)
        phones.report(run, 1)
        cohort = phones.get_cohort(2)
        report_together(cohort[:2], run, 2)  # so that the first verdicts cannot fill the round
        report_together(cohort[2:], run, 2)
        killing.result()

    fed.wait(run)
    fetched = hs.read_run(fed.fetch(run))
    np.testing.assert_allclose(fetched.params.flat, expected, atol=TOLERANCE)
    assert [record.metrics["reports_accepted"] for record in fetched.records[1:]] == [COHORT, COHORT]
    check_single_versions(fed, run, rounds=(1, 2))


def report_past_the_deadline(fed, folder, population):
    """Start a run with a deadline that every round misses, and let two devices report in its first round."""
    plan_file = write_noisy_plan(folder, population, deadline=0.5, quorum=1.0, over_selection=2.0)
    phones = Phones(fed, plan_file, [fed.gateway_urls["gateway-1"]])
    run = fed.submit(plan_file)

    report_together(phones.get_cohort(1)[:1], run, 1)
    time.sleep(0.5)
    report_together(phones.get_cohort(1)[1:2], run, 1)
    return run, phones


@pytest.mark.parametrize("victim", ["gateway", "helper", "hub"])
def test_overdue_round_stays_open_across_a_restart(fed, expected, tmp_path, victim):
    run, phones = report_past_the_deadline(fed, tmp_path, f"overdue-{victim}")

    kill(fed, *VICTIMS[victim])
    report_together(phones.get_cohort(1)[2:], run, 1)
    fed.wait_until_closed(run, 1)
    phones.report(run, 2)
    fed.wait(run)

    np.testing.assert_allclose(hs.read_run(fed.fetch(run)).params.flat, expected, atol=TOLERANCE)


def test_round_that_every_gateway_has_lost_is_skipped(fed, tmp_path):
    run, phones = report_past_the_deadline(fed, tmp_path, "lost")

    for name in fed.gateway_urls:
        with closing(IntakeFolder(fed.folder / name)) as folder:
            folder.execute("UPDATE boot SET id = 'before a power failure'")
        kill(fed, name)

    until(lambda: any(sent["round"] == 2 for sent in fed.list_sent(run, KeyedPublication)), "the second round opens")
    phones.report(run, 2)
    fed.wait(run)
    assert ["contributors" in record.metrics for record in hs.read_run(fed.fetch(run)).records] == [False, False, True]


def test_run_goes_on_while_one_gateway_is_down(fed, expected, tmp_path):
    plan_file = write_noisy_plan(tmp_path, "one-gateway-down", over_selection=2.0)
    phones = Phones(fed, plan_file, [fed.gateway_urls["gateway-2"]])
    run = fed.submit(plan_file)
    until(lambda: fed.list_sent(run, KeyedPublication), "the first round is open")

    down = fed.machines["gateway-1"]
    down.may_restart.clear()
    try:
        kill(fed, "gateway-1")
        phones.report(run, 1, 2)
        fed.wait(run)
    finally:
        down.may_restart.set()

    np.testing.assert_allclose(hs.read_run(fed.fetch(run)).params.flat, expected, atol=TOLERANCE)


def test_resumed_run_skips_the_interrupted_round(fed, tmp_path):
    plan_file = write_noisy_plan(tmp_path, "resumed", rounds=3, min_separation=1)
    phones = Phones(fed, plan_file, list(fed.gateway_urls.values()))
    run = fed.submit(plan_file)
    phones.report(run, 1)
    report_together(phones.get_cohort(2)[:2], run, 2)

    fed.hansa(SUBMITTER, "stop", run)
    fed.hansa(SUBMITTER, "resume", run)
    for url in fed.gateway_urls.values():  # until then, a gateway may still hand out the interrupted round's task
        observer = fed.make_device("observer", "resumed", gateway=url, examples=lambda _: None)
        until(lambda observer=observer: observer.run_once().round == 3, "the third round is open")
    phones.report(run, 3)
    fed.wait(run)

    assert {sent["round"] for sent in fed.list_sent(run, MaskRelease)} == {1, 3}
    assert len(fed.list_sent(run, MaskRelease)) == 2
    records = hs.read_run(fed.fetch(run)).records
    assert {record.round: record.metrics.get("reports_accepted") for record in records} == {
        0: None,
        1: COHORT,
        2: None,
        3: COHORT,
    }
