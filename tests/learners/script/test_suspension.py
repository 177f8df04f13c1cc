"""A simulation keeps no more scripts alive than a round has clients."""

import sys

import pytest

import hansa as hs
from tests.learners.script.scripts import simulate

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

PARTIES = {name: {"target": index + 1} for index, name in enumerate("abcde")}

# Each process locks a file for as long as it lives, and counts the locked files when it starts.
START = """
import fcntl, glob, os, sys
import numpy as np
from hansa import client

def is_locked(path):
    try:
        fcntl.flock(open(path), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return True
    return False

own = open(f"{os.getpid()}.lock", "w")
fcntl.flock(own, fcntl.LOCK_EX)
print("ALIVE", sum(map(is_locked, glob.glob("*.lock"))))
model, target = {"w": np.zeros(2)}, float(sys.argv[1])

def train(task):
    visits = task.state / "visits"
    visits.write_text((visits.read_text() if visits.exists() else "") + "x")
    model["w"] += (target - model["w"]) / (1 + len(visits.read_text()))
    client.send(model, examples=target)
"""
LOOPS = {
    "rounds": """
for task in client.rounds(model, evaluate=lambda: (1, {"loss": model["w"][0]})):
    train(task)
print("FINAL", model["w"][0])
""",
    "receive": """
while task := client.receive():
    model["w"][:] = task.params["w"]
    if task.kind == "train":
        train(task)
    else:
        client.send(examples=1, metrics={"loss": model["w"][0]})
print("FINAL", model["w"][0])
""",
}


def read_values(folder, mark):
    lines = [line for log in folder.glob("run/logs/*.log") for line in log.read_text().splitlines()]
    return [float(line.split()[1]) for line in lines if line.startswith(mark)]


@pytest.mark.parametrize("loop", LOOPS)
def test_sampled_clients_are_suspended_and_continue_from_their_state(loop, tmp_path, monkeypatch):
    # Where a log record goes depends on the handlers that earlier tests have installed.
    notices = []
    monkeypatch.setattr(
        "hansa.learners.script.suspension._log.warning", lambda text, *values: notices.append(text % values)
    )

    def run_in(folder):
        folder.mkdir()
        protocol = hs.FedAvg(rounds=5, cohort=2, evaluation=hs.Evaluation(parties_every=3))
        return simulate(folder, source=START + LOOPS[loop], parties=PARTIES, protocol=protocol).raise_if_failed()

    limited = run_in(tmp_path / "limited")
    monkeypatch.setattr("hansa.learners.script.learner.make_room", lambda processes, site, model: None)
    unlimited = run_in(tmp_path / "unlimited")

    assert max(read_values(tmp_path / "limited", "ALIVE")) == 2
    assert max(read_values(tmp_path / "unlimited", "ALIVE")) == 5
    assert limited.params.flat.tolist() == unlimited.params.flat.tolist()
    assert limited.metrics["party_loss"] == unlimited.metrics["party_loss"]
    assert read_values(tmp_path / "limited", "FINAL") == pytest.approx([limited.params.flat[0]] * 5)
    assert ["only 2 of the 5 scripts stay alive" in notice for notice in notices] == [True]


@pytest.mark.parametrize(
    "protocol",
    [hs.FedAvg(rounds=2, cohort=3), hs.FedAvg(rounds=2, cohort=2, over_selection=1.5), hs.horizontal.Cyclic(rounds=2)],
    ids=["all", "over-selection", "cyclic"],
)
def test_clients_of_every_round_keep_their_processes(protocol, tmp_path):
    parties = dict(list(PARTIES.items())[:3])
    simulate(tmp_path, source=START + LOOPS["rounds"], parties=parties, protocol=protocol).raise_if_failed()
    assert sorted(read_values(tmp_path, "ALIVE")) == [1, 2, 3]
