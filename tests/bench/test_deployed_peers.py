"""The harness that compares deployment runtimes, without installing a peer."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from bench.figure import Disagreement, Unavailable
from bench.peers.deployed import hansa_runtime
from bench.peers.deployed.job import Job, time_job
from bench.peers.deployed.services import make_peer_variables, open_services

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the harness needs /proc")

JOB = Job(sites=2, features=4, outputs=3, rounds=3)
# It leaves an orphan in another session, as the peers' job processes are.
DAEMONIZE = "(setsid sleep 600 & echo $! > orphan.new); mv orphan.new orphan; "


def submit_to_fake_runtime(job, folder):
    np.save(folder / "final.npy", job.compute_final_model())
    np.savetxt(folder / "0.arrivals", [10.0, 13.0, 15.0])
    np.savetxt(folder / "1.arrivals", [11.0, 12.0, 17.0])
    return 9.0


def test_round_runs_between_the_arrivals_at_the_last_site():
    timing = time_job("fake", submit_to_fake_runtime, JOB, JOB.compute_final_model())
    assert (timing.total, timing.round) == (9.0, 3.0)


def test_model_that_lacks_a_round_is_rejected():
    longer = Job(JOB.sites, JOB.features, JOB.outputs, JOB.rounds + 1)
    with pytest.raises(Disagreement, match="from fake"):
        time_job("fake", submit_to_fake_runtime, JOB, longer.compute_final_model())


def test_descendants_end_with_the_services():
    with open_services({}) as services:
        services.start("server", "sh", "-c", DAEMONIZE + "sleep 600")
        services.wait_until("server", (services.folder / "orphan").exists)
        orphan = Path("/proc", (services.folder / "orphan").read_text().strip())
        assert orphan.exists()

    assert not orphan.exists()


def test_failed_command_is_reported_and_leaves_no_descendant():
    with open_services({}) as services:
        with pytest.raises(Unavailable, match="submitter has ended: no route"):
            services.run("submitter", "sh", "-c", DAEMONIZE + "echo no route; exit 3")
        assert not Path("/proc", (services.folder / "orphan").read_text().strip()).exists()


def test_peer_that_binds_all_interfaces_gets_the_loopback_interface():
    program = "import socket; sock = socket.socket(); sock.bind(('', 0)); print(sock.getsockname()[0])"
    variables = make_peer_variables(Path(sys.executable)) | {"PYTHONDONTWRITEBYTECODE": "1"}
    output = subprocess.check_output([sys.executable, "-c", program], env=variables, text=True)
    assert output.strip() == "127.0.0.1"


@pytest.mark.slow
@pytest.mark.parametrize("is_secure", [False, True])
def test_hansa_reaches_the_model_of_the_plain_loop(is_secure):
    job = Job(sites=3, features=4, outputs=3, rounds=3)
    with hansa_runtime.start(job.sites, is_secure=is_secure) as submit:
        timing = time_job("hansa", submit, job, job.compute_final_model())
    assert 0 < timing.round < timing.total
