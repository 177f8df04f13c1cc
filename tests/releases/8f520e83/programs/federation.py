"""A federation on 127.0.0.1, used through hs.connect and through the commands of 0.3.0."""

import contextlib
import subprocess
import sys
import time
from pathlib import Path

import hansa as hs
from hansa.analytics import Statistics
from hansa.errors import ConfigError, RunError
from support.commands import RecordedKeys, run
from support.tables import write_table

ask = RecordedKeys("federation.json").ask

NODES = ("north", "south")
NODE = """
[data.patients]
source = "csv:rows.csv?target=ill"
classes = ["no", "yes"]
publish = true
description = "Synthetic patients"

[policy]
approval = "automatic"
submitters = ["ada"]
data = ["patients"]
protocols = ["fedavg", "analysis"]
learners = ["softmax"]
servers = ["hub"]
forbid = ["top_k"]

[[policy.rules]]
submitters = ["ben"]
data = ["patients"]
require = [{ stage = "clip", most = { bound = 10.0 } }]
approval = "manual"
"""


def wait_for(condition):
    deadline = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def start(stack, kind, name, *flags):
    ready = Path(f"homes/{name}.ready")
    command = [sys.executable, "-m", "hansa", kind, "--home", f"homes/{name}", "--ready-file", ready, *flags]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    stack.callback(process.wait)
    stack.callback(process.terminate)
    wait_for(lambda: ready.exists() or process.poll() is not None)
    assert ready.exists(), f"{name} does not start"


def error_of(action, kind):
    try:
        action()
    except kind as error:
        return error
    raise AssertionError(f"no {kind.__name__} was raised")


def plan_with(aggregation):
    return hs.Plan(hs.FedAvg(rounds=2, cohort=2, quorum=1.0), hs.learners.Softmax(), aggregation)


with contextlib.ExitStack() as stack:
    Path("homes").mkdir()
    start(stack, "hub", "hub", "--federation", "released", "--listen", "127.0.0.1:0")
    for name in (*NODES, "ada", "ben"):
        kind = "node" if name in NODES else "submitter"
        token = ask("invite", "invite", name, "--kind", kind, "--home", "homes/hub")["token"]
        run("join", token, "--home", f"homes/{name}")
    for seed, name in enumerate(NODES):
        write_table(f"homes/{name}/rows.csv", 40, seed)
        Path(f"homes/{name}/node.toml").write_text(NODE, encoding="utf-8")
        start(stack, "node", name)

    # The catalogue.
    ada = hs.connect("homes/ada")
    wait_for(lambda: [len(node.datasets) for node in ada.nodes()] == [1, 1])
    (dataset,) = ada.nodes()["north"].datasets
    assert (dataset.name, [column.name for column in dataset.columns]) == ("patients", ["a", "b", "c", "ill"])
    ask("data", "data", "--home", "homes/ada")
    assert ada.check(plan_with(hs.mean()), "patients") == []
    error_of(lambda: ada.ask(Statistics(columns=("unknown",)), "patients", aggregation=hs.mean()), ConfigError)

    # A run and a query.
    job = ada.submit(plan_with(hs.mean()), "patients", parties=NODES, min_parties=2, join_timeout=600)
    result = job.result(progress=False)
    assert ada.job(job.id).status == "completed" and len(ada.jobs()) == 1
    assert len(result.predict("homes/north/rows.csv")) == 40
    answer = ada.ask(Statistics(columns=("a",)), "patients", aggregation=hs.mean(), row_noise=None, progress=False)
    assert answer["count"]["a"] == 80 and answer["deviation"]["a"] > 0
    ask("runs", "runs", "--all", "--home", "homes/ada")
    ask("members", "members", "--home", "homes/hub")

    # The policy refuses a forbidden stage, and a clip norm above its maximum.
    ben = hs.connect("homes/ben")
    for member, aggregation in ((ada, hs.top_k(share=0.5) | hs.mean()), (ben, hs.clip(bound=20.0) | hs.mean())):
        refused = member.submit(plan_with(aggregation), "patients")
        assert error_of(lambda: refused.result(progress=False), RunError).remedy

    # An owner refuses.
    waiting = ben.submit(plan_with(hs.clip(bound=5.0) | hs.mean()), "patients")
    wait_for(lambda: waiting.id in run("pending", "--json", "--home", "homes/north"))
    ask("pending", "pending", "--home", "homes/north")
    ask("refuse", "refuse", waiting.id, "--reason", "not this week", "--home", "homes/north")
    assert "not this week" in str(error_of(lambda: waiting.result(progress=False), RunError))

    # Nobody is in quarantine, so nobody can be released.
    assert ask("quarantine", "logs", job.id, "--quarantine", "--home", "homes/ada") == {}
    run("resume", job.id, "--party", "north", "--home", "homes/hub", codes=(2,))

    # The audit log.
    proof = ask("audit prove", "audit", "prove", 2, "--home", "homes/hub")["proof"]
    Path("homes/proof").write_text(proof, encoding="utf-8")
    ask("audit check", "audit", "check", "homes/proof", "--home", "homes/hub")

    # Without --party, forget deletes the run at the hub.
    ask("forget", "forget", job.id, "--home", "homes/hub")
    error_of(job.fetch, hs.errors.HansaError)
