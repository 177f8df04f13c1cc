"""Starts hubs and nodes on the homes and backups of a release, and checks their runs.

``expected`` is the table that ``archive_federation.store_federation`` returned at that release. The catalogue and the
runs 'bundled', 'refused' and 'waiting' exist from 0.3.0 on. The runs 'credits' and 'query', the standing approvals and
the fleet exist from 0.5.0 on.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import re
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

import hansa as hs
from hansa.migrations.home.unfinished_runs import CAUSE as ENDED_BY_UPGRADE
from tests.releases.archive_federation import is_pending, list_datasets, read_answer
from tests.releases.harness import (
    Breaks,
    Broken,
    Table,
    ask_json,
    get_run,
    hash_tensors,
    list_metrics,
    read_json,
    require_same,
    run_command,
    run_machine,
    wait_for,
    wait_for_run,
    write_text,
)
from tests.releases.stored_fleet import check_fleet

ENDED_RUNS: Final = ("completed", "at a node", "stopped", "bundled", "refused", "credits", "query")
CHECKSUM_BYTES: Final = 8


def check_homes(expected: Table, breaks: Breaks) -> None:
    """Check the homes of a federation as they were left, and then those that its backups give."""
    for name, log in expected["logs"].items():
        with breaks.step(f"homes/{name}: its audit log"):
            run_command("audit", "verify", "--head", log["head"], "--home", f"homes/{name}")
            require_same(log["summary"], ask_json("audit", "--home", f"homes/{name}"), "summary")

    with breaks.step("homes/hub, and so all that needs it"), run_machine("hub", "homes/hub") as address:
        check_hub(expected, "homes/hub", address, breaks)

        with breaks.step("the invitation"):
            token = Path("invitation").read_text(encoding="ascii")
            write_text("invitation", _readdress_invitation(token, address))
            require_same({"name": "coast"}, ask_json("join", "invitation", "--home", "homes/coast"))

        with breaks.step("the homes of the nodes"):
            check_nodes(expected, breaks)

    _check_backups(expected, breaks)


def check_hub(expected: Table, home: str, address: str, breaks: Breaks) -> None:
    """Check the members, the catalogue and the ended runs of the hub that listens on ``address``."""
    readdress_homes(address)

    with breaks.step(f"{home}: its members"):
        members = {member["name"]: member for member in ask_json("members", "--home", home)}
        require_same(expected["members"], members, "members")
        require_same("revoked", members["former"]["state"], "the revoked member")

    if "catalogue" in expected:
        with breaks.step(f"{home}: its catalogue"):
            require_same(expected["catalogue"], list_datasets(), "catalogue")

    for key in filter(expected.__contains__, ENDED_RUNS):
        with breaks.step(f"{home}: the run '{key}'"):
            run = expected[key]["view"]["run"]
            require_same(expected[key]["view"], get_run(run), "run")
            require_same(expected[key]["events"], ask_json("logs", run, "--home", "homes/ada"), "events")

    for key in filter(expected.__contains__, ("completed", "bundled")):
        with breaks.step(f"{home}: the model of the run '{key}'"):
            _check_fetch(expected[key], "homes/ada")


def check_nodes(expected: Table, breaks: Breaks) -> None:
    """Start the nodes beside a running hub, and check that unfinished runs have ended and new ones start."""
    for settings in Path("homes").glob("*/node.toml"):
        _admit_stored_plans(settings)

    with run_machine("node", "homes/north"), run_machine("node", "homes/south"):
        with breaks.step("homes/north: the model of the run 'at a node'"):
            _check_fetch(expected["at a node"], "homes/north")

        with breaks.step("the run 'under way', which the upgrade has ended"):
            _check_ended(expected["under way"]["view"])

        with breaks.step("a new run of a stored plan file"):
            _check_completes(_submit("federated.toml"))

        if "approvals" in expected:
            with breaks.step("homes/north: its standing approvals"):
                for approval in expected["approvals"]:
                    approval.get("version", {}).pop("predates_0_5", None)  # a flag for resuming, not a term
                require_same(expected["approvals"], ask_json("approvals", "--home", "homes/north"), "approvals")

        if "bundled" in expected:
            with breaks.step("a new run of a bundle that the owners have approved"):
                _check_asks_again(_submit("bundled.toml"))

        if "query" in expected:
            with breaks.step("the nodes' memory of the run 'query'"):
                _check_answered_rows(expected["query"]["answer"])

        if "fleet" in expected:
            check_fleet(expected["fleet"], breaks)


def _admit_stored_plans(settings: Path) -> None:
    """Edit a node's policy as the changelog tells an owner who wants to go on running the same plan files."""
    text = settings.read_text(encoding="utf-8")

    # A plan file gets today's defaults and so another digest, which an owner who lists digests has to admit anew.
    text = re.sub(r"(?m)^(plan_)?digests = .*\n", "", text)

    # The stored plans state the plain mean.
    text = re.sub(r"(?m)^\[policy\]\n", "[policy]\nallow_open_sums = true\n", text)
    write_text(settings, text)


def _check_ended(stored_view: Table) -> None:
    """Check that a run keeps its records and its last model."""
    run = stored_view["run"]
    require_same(ENDED_BY_UPGRADE, get_run(run)["cause"], "cause")

    folder = Path(tempfile.mkdtemp(dir="fetched"), "run")
    with contextlib.suppress(Broken):  # the exit code says that the run has not completed
        run_command("fetch", run, "--out", folder, "--home", "homes/ada")

    fetched = hs.read_run(folder)
    require_same(True, fetched.records[-1].round >= stored_view["round"], "whether it has its last round")
    require_same(True, fetched.params.size > 0, "whether it has a model")

    refusal = ""
    try:
        run_command("resume", run, "--home", "homes/ada")
    except Broken as error:
        refusal = " ".join(str(error).split())
    require_same(True, "submit its plan again" in refusal, "whether hansa resume names the remedy")


def _check_backups(expected: Table, breaks: Breaks) -> None:
    for name, head in expected["heads of backups"].items():
        with breaks.step(f"backups/{name}.tar"):
            run_command("restore", f"backups/{name}.tar", "--home", f"restored/{name}")
            run_command("audit", "verify", "--head", head, "--home", f"restored/{name}")

    if not Path("restored/hub").exists():
        return
    with breaks.step("restored/hub"), run_machine("hub", "restored/hub") as address:
        check_hub(expected, "restored/hub", address, breaks)
        with breaks.step("restored/north"), run_machine("node", "restored/north"):
            _check_fetch(expected["at a node"], "restored/north")


def _submit(plan: str) -> str:
    return str(ask_json("submit", plan, "--parties", "north,south", "--home", "homes/ada")["run"])


def _check_answered_rows(answer: Table) -> None:
    """Check that a node notices an erasure since its answer, which takes the stored sketch, and repeats it without one."""
    table = Path("tables/people/north.csv")
    lines = table.read_text(encoding="utf-8").splitlines(keepends=True)
    write_text(table, "".join(lines[:-1]))

    run = _submit("query.toml")
    try:
        wait_for(
            lambda: is_pending(run, "north") or get_run(run)["status"] in ("completed", "failed"), "north's answer"
        )
        require_same(True, is_pending(run, "north"), "whether north asks its owner after an erasure")
    finally:
        write_text(table, "".join(lines))
        with contextlib.suppress(Broken):
            run_command("stop", run, "--home", "homes/ada")

    require_same(answer, read_answer(_submit("query.toml")), "answer")


def _check_asks_again(run: str) -> None:
    """Check that a plan file which gets other defaults than its approved run had waits for the owners, and then completes."""
    for node in ("north", "south"):
        wait_for(partial(is_pending, run, node), f"the question to the owner of {node}")
        run_command("approve", run, "--home", f"homes/{node}")
    _check_completes(run)


def _check_completes(run: str) -> None:
    view = wait_for_run(run)
    require_same("completed", view["status"], f"status ({view['cause']})")


def _check_fetch(expected: Table, home: str) -> None:
    folder = Path(tempfile.mkdtemp(dir="fetched"), "run")
    run_command("fetch", expected["view"]["run"], "--out", folder, "--home", home)
    require_same(expected["tensors"], hash_tensors(folder), "tensors")
    require_same(expected["metrics"], list_metrics(hs.read_run(folder).records), "metrics")


def readdress_homes(address: str) -> None:
    """Tell every member the hub's new port, as docs/deploy/backups.md describes it for a hub that has moved."""
    for file in Path().glob("*/**/identity/hub.json"):
        hub = read_json(file)
        if hub["addresses"]:
            hub["addresses"] = [address]
            write_text(file, json.dumps(hub))


def _readdress_invitation(token: str, address: str) -> str:
    """Return an invitation with another address of the hub, and the same keys. specs/wire-protocol.md has the format."""
    prefix, _, encoded = token.strip().partition("-")
    padding = "=" * (-len(encoded) % 4)
    payload = base64.urlsafe_b64decode(encoded + padding)[:-CHECKSUM_BYTES]

    _, *other_fields = msgspec.msgpack.decode(payload)
    payload = msgspec.msgpack.encode([[address], *other_fields])

    checksum = hashlib.sha256(b"hansa invitation v1" + payload).digest()[:CHECKSUM_BYTES]
    encoded = base64.urlsafe_b64encode(payload + checksum).decode().rstrip("=")
    return f"{prefix}-{encoded}"
