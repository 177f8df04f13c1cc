"""The homes and backups of a new release's archive. Their keys protect nothing."""

from __future__ import annotations

import contextlib
import json
import sqlite3
import time
from functools import partial
from pathlib import Path
from typing import Final

import hansa as hs
from hansa.deployment.identity import Authority, make_invitation
from tests.releases.archive_fleet import GATEWAY, store_fleet
from tests.releases.archive_runs import (
    BUNDLED_SCRIPT,
    CLIP,
    CREDITS,
    MEAN,
    MLP,
    SECURE_SUM,
    SOFTMAX,
    make_edition_plan,
    make_plan,
)
from tests.releases.harness import (
    Table,
    ask_json,
    get_run,
    hash_tensors,
    list_metrics,
    require_same,
    run_command,
    run_machine,
    wait_for,
    wait_for_run,
    write_text,
)

NODES: Final = ("north", "south")
PROFILES: Final = {"north": "", "south": 'profile = "trusted"'}
"""Each node's line in ``[policy]``. Without a profile, north has a new node's rules, and remembers the rows of its answers."""

# TLS and the hub's timeouts read the real clock, and the files are opened years from now. So all limits are a century.
HUB_TOML: Final = """listen = "127.0.0.1:0"

[certificates]
authority = "36500d"
hub = "36500d"
node = "36500d"
person = "36500d"

[limits]
run = "36500d"
approval = "36500d"
pause_timeout = "36500d"

[data.patients]
source = "csv:../../tables/rows/coast.csv?target=ill"
"""
NODE_TOML: Final = """[data.patients]
source = "csv:../../tables/rows/{name}.csv"
options = {{ target = "ill" }}
publish = true
description = "Synthetic patients"

[data.shares]
source = "csv:../../tables/visits/{name}.csv?target=ill"
person = "mrn"

[data.scans]
source = "site:"

[data.registry]
source = "csv:../../tables/people/{name}.csv"
person = "mrn"
tables.labs = "csv:../../tables/labs/{name}.csv"

[bundles]
enabled = true
launcher = {{ command = ["{{python}}", "{{entry}}"] }}

[policy]
{profile}
approval = "automatic"
submitters = ["ada"]
data = ["patients"]
protocols = ["fedavg"]
learners = ["softmax", "mlp"]
servers = ["hub", "north"]
require = [{{ stage = "clip", most = {{ bound = 10.0 }} }}]
digests = {digests}
most_deadline = 4e9

[[policy.rules]]
submitters = ["ada"]
data = ["scans"]
learners = ["script"]
digests = []
approval = "manual"

[[policy.rules]]
submitters = ["ada"]
data = ["registry"]
protocols = ["analysis"]
require = []
digests = []

[[policy.rules]]
submitters = ["ada"]
data = ["shares"]
min_parties = 1
per_site_output = true
require = []
digests = []

[[policy.rules]]
submitters = ["ada"]
data = ["phones"]
protocols = ["fleet"]
allowed_models = ["sha256:*"]
require = []
digests = []

[limits]
run = "36500d"
"""


def store_federation(store_table: str = "") -> tuple[Table, str]:
    """Store the homes of a hub, two nodes, a gateway and a submitter, with runs in every state, and two backups.

    Args:
        store_table: the ``[store]`` table of ``hub.toml``; empty for SQLite.

    Returns:
        What the current code finds in the homes, and the address on which the hub listened.
    """
    _write_plans()
    write_text("homes/hub/hub.toml", HUB_TOML + store_table)

    with run_machine("hub", "homes/hub", "--federation", "released") as address:
        _enrol_members()
        with run_machine("node", "homes/north"), run_machine("node", "homes/south"):
            found = _store_ended_runs()
            found["fleet"] = store_fleet()
            found["approvals"] = ask_json("approvals", "--home", "homes/north")
            wait_for(Path("homes/north/hub.head").exists, "a head of the hub's log, which takes up to a minute")
            found["members"] = _list_members()
            found["catalogue"] = list_datasets()
            assert all(found["catalogue"][name] for name in NODES), found["catalogue"]
            found["heads of backups"] = _store_backups()

            running = _start_long_run()
            waiting = _submit("federated.toml")
            wait_for(lambda: _is_waiting_for_nodes(waiting), "the busy nodes to answer")
        wait_for(lambda: _is_paused(running), "the hub to pause the run whose nodes have stopped")
        found["under way"] = {"view": get_run(running)}
        found["waiting"] = {"view": get_run(waiting)}

    found["logs"] = {}
    for name in ("hub", *NODES):
        found["logs"][name] = {"head": _get_head(name), "summary": ask_json("audit", "--home", f"homes/{name}")}

    # Logs of machines and of scripts name folders of this machine.
    for file in [*Path("homes").glob("*.log"), *Path("homes").glob("*.ready"), *Path("homes").glob("*/logs/*/*.log")]:
        file.unlink()
    return found, address


def store_invitation(address: str) -> None:
    """Store an open invitation as the hub would, but for a century: ``hansa invite`` gives 30 days at most."""
    now = time.time()
    lifetime = 36000 * 86400.0
    authority = Authority.open(Path("homes/hub/authority"))
    token, serial = make_invitation(authority, address, "node", "coast", now, lifetime)

    with contextlib.closing(sqlite3.connect("homes/hub/hub.db")) as database, database:
        statement = "INSERT INTO invitations (serial, name, kind, expires) VALUES (?, 'coast', 'node', ?)"
        database.execute(statement, (f"{serial:x}", now + lifetime))
    write_text("invitation", token)


def _write_plans() -> None:
    settings = "cohort = 2\nquorum = 1.0\ndeadline = 3.2e9"
    short = f"rounds = 2\n{settings}"
    wide_mlp = MLP.replace("[6]", "[2800]")  # more than 64 KiB, so that it lies in the spool and not in the database

    on_patients = {
        "federated": make_plan("fedavg", short, wide_mlp, CLIP, MEAN),
        "long": make_plan("fedavg", f"rounds = 10000\n{settings}", SOFTMAX, CLIP, MEAN),
        "unclipped": make_plan("fedavg", short, SOFTMAX, MEAN),
    }
    for name, text in on_patients.items():
        write_text(f"{name}.toml", f'name = "patients"\n{text}')

    bundled = make_plan("fedavg", short, BUNDLED_SCRIPT, CLIP, MEAN)
    write_text("bundled.toml", f'name = "scans"\ncode = "bundle"\n{bundled}')

    shares = make_edition_plan("fedavg", f"rounds = 2\n{CREDITS}", SOFTMAX, MEAN)
    write_text("shares.toml", f'name = "shares"\n{shares}')

    latest = '[variables]\nlatest = { table = "labs", take = "last", value = "c", time = "day" }\n'
    query = make_edition_plan("analysis", 'query = { name = "statistics", columns = ["latest"] }', SECURE_SUM, latest)
    write_text("query.toml", f'name = "registry"\npurpose = "Describe the last measurement"\n{query}')


def _enrol_members() -> None:
    kinds = dict.fromkeys((*NODES, GATEWAY, "former"), "node") | {"ada": "submitter"}
    for name, kind in kinds.items():
        invitation = ask_json("invite", name, "--kind", kind, "--home", "homes/hub")
        run_command("join", invitation["token"], "--home", f"homes/{name}")
    run_command("revoke", "former", "--home", "homes/hub")

    digests = [hs.Plan.load(plan).digest for plan in ("federated.toml", "long.toml")]
    for name in NODES:
        settings = NODE_TOML.format(name=name, digests=json.dumps(digests), profile=PROFILES[name])
        write_text(f"homes/{name}/node.toml", settings)


def _store_ended_runs() -> Table:
    found = {}
    found["completed"] = _finish(_submit("federated.toml"), fetcher="ada", folder="fetched/ada")
    found["at a node"] = _finish(
        _submit("federated.toml", "--server", "north"), fetcher="north", folder="fetched/north"
    )

    bundled = _submit("bundled.toml")
    _approve(bundled, "--runs", "10", "--vary", "rounds")  # without --days, so that it holds when the archive is opened
    found["bundled"] = _finish(bundled, fetcher="ada", folder="fetched/bundled")

    found["credits"] = _finish(_submit("shares.toml"), fetcher="ada", folder="fetched/credits")

    query = _submit("query.toml")
    _approve(query, "--definitions")
    answer = read_answer(query)
    found["query"] = _describe_run(query) | {"answer": answer}

    refused = _submit("unclipped.toml")
    assert wait_for_run(refused)["status"] == "failed"
    found["refused"] = _describe_run(refused)

    stopped = _start_long_run()
    run_command("stop", stopped, "--home", "homes/ada")
    found["stopped"] = _describe_run(stopped)
    return found


def _submit(plan: str, *flags: str) -> str:
    return str(ask_json("submit", plan, "--parties", ",".join(NODES), *flags, "--home", "homes/ada")["run"])


def _start_long_run() -> str:
    run = _submit("long.toml")
    view = wait_for_run(run, round=3)
    assert view["status"] == "running", view
    return run


def _approve(run: str, *flags: str) -> None:
    for name in NODES:
        wait_for(partial(is_pending, run, name), f"{name} to ask its owner")
        run_command("approve", run, *flags, "--home", f"homes/{name}")


def is_pending(run: str, node: str) -> bool:
    """Return whether a node asks its owner about a run."""
    return run in run_command("pending", "--json", "--home", f"homes/{node}")


def read_answer(run: str) -> Table:
    """Wait for a run of ``query.toml``, and return the count and the mean that it has found."""
    view = wait_for_run(run)
    require_same("completed", view["status"], f"status ({view['cause']})")

    answer = hs.connect("homes/ada").job(run).result(progress=False).answer
    return {statistic: float(answer[statistic]["latest"]) for statistic in ("count", "mean")}


def _is_waiting_for_nodes(run: str) -> bool:
    answers = [seat["answer"] for seat in get_run(run)["participants"]]
    return answers.count("pending") == len(NODES)


def _is_paused(run: str) -> bool:
    return "paused" in run_command("logs", run, "--home", "homes/ada")


def _finish(run: str, fetcher: str, folder: str) -> Table:
    """Wait for a run to complete, let a member fetch it, and return its description with its model and metrics."""
    view = wait_for_run(run)
    assert view["status"] == "completed", view

    found = _describe_run(run)
    run_command("fetch", run, "--out", folder, "--home", f"homes/{fetcher}")
    found["tensors"] = hash_tensors(Path(folder))
    found["metrics"] = list_metrics(hs.read_run(folder).records)
    return found


def _describe_run(run: str) -> Table:
    """Return a run's state and events, apart from what changes when machines restart."""
    view = get_run(run)
    for seat in view["participants"]:
        del seat["connected"]
    return {"view": view, "events": ask_json("logs", run, "--home", "homes/ada")}


def _list_members() -> Table:
    members = ask_json("members", "--home", "homes/hub")
    return {member["name"]: {"kind": member["kind"], "fingerprint": member["fingerprint"]} for member in members}


def list_datasets() -> dict[str, dict[str, list[str]]]:
    """Return the catalogue: the columns of each node's published datasets."""
    catalogue = {}
    for node in hs.connect("homes/ada").nodes():
        catalogue[node.name] = {dataset.name: [column.name for column in dataset.columns] for dataset in node.datasets}
    return catalogue


def _store_backups() -> dict[str, str]:
    """Back up the hub and one node, and return the head of each one's audit log before the backup."""
    Path("backups").mkdir()
    heads = {}
    for name in ("hub", "north"):
        heads[name] = _get_head(name)
        run_command("backup", f"backups/{name}.tar", "--home", f"homes/{name}")
    return heads


def _get_head(name: str) -> str:
    return str(ask_json("audit", "head", "--home", f"homes/{name}")["head"])
