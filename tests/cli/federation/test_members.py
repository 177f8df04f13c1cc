"""The federation commands, end to end, with the hub and the nodes as separate processes."""

from __future__ import annotations

import contextlib
import http.client
import io
import json
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from safetensors.numpy import load_file

from hansa.cli import main
from hansa.deployment.machine import test_issuer
from hansa.deployment.machine.settings import template_hub
from tests.cli.federation.processes import DATASET, PLAN, POLICY, Federation, Process
from tests.deployment.faults.process_cluster import free_port

pytest.importorskip("grpc")

MEASUREMENT: Final = "ab" * 48


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    place = tmp_path_factory.mktemp("federation")
    place.chmod(0o700)
    cluster = Federation(place)
    issuer = [str(place / "issuer.key"), MEASUREMENT]
    key, program = test_issuer.answer(issuer), [sys.executable, "-m", test_issuer.__name__, *issuer]
    settings = template_hub().replace(":7400", ":0", 1) + f"[attestation]\nprogram = {json.dumps(program)}"
    cluster.home("hub").mkdir(mode=0o700)
    (cluster.home("hub") / "hub.toml").write_text(f'{settings}\n[data.digits]\nsource = "sklearn:digits"\n')
    try:
        evidence = f"""
[policy.require_attestation]
platform = "test-issuer"
measurements = ["{MEASUREMENT}"]
issuer = "{key}"
"""
        cluster.start("hub", "--federation", "hearts", "--operator", "ada")
        for party, approval in enumerate(("automatic", "manual")):
            name = f"hospital-{'ab'[party]}"
            token = cluster.ask("invite", name)
            joined = cluster.ask("join", "-", home=name, stdin=token)
            assert "key fingerprint" in joined and "hansa node" in joined
            policy = POLICY.format(approval=approval) + (evidence if party == 0 else "")
            (cluster.home(name) / "node.toml").write_text(DATASET.format(party=party) + policy)
            cluster.start(name)
        (place / "plan.toml").write_text(PLAN)
        yield cluster
    finally:
        for process in cluster.running.values():
            process.end()


@pytest.mark.slow
def test_submit_approve_fetch_and_audit(federation: Federation) -> None:
    members = {row["name"]: row for row in json.loads(federation.ask("members", "--json"))}
    kinds = {name: members[name]["kind"] for name in ("ada", "hospital-a", "hospital-b")}
    assert kinds == {"ada": "operator", "hospital-a": "node", "hospital-b": "node"}
    assert members["hospital-a"]["state"] == "connected"

    run = federation.ask("submit", "plan.toml").strip()
    watching = Process(
        federation.place / "watch.log", "watch", run[:8], "--json", "--home", str(federation.home("hub"))
    )
    approval_event = watching.until("hansa approve")
    assert json.loads(approval_event)["party"] == "hospital-b"
    (waiting,) = json.loads(federation.ask("pending", "--json", home="hospital-b"))
    assert (waiting["run"], waiting["submitter"]) == (run, "operator/ada")
    assert "fedavg" in federation.ask("pending", run[:6], home="hospital-b")
    federation.ask("approve", run[:6], home="hospital-b")
    ended = json.loads(watching.until('"event":"end"'))
    assert (ended["status"], ended["run"]) == ("completed", run)
    assert watching.ended() == 0

    assert "No run awaits your approval" in federation.ask("pending", home="hospital-b")
    listed = json.loads(federation.ask("runs", "--json"))[0]
    assert (listed["run"], listed["status"], listed["round"]) == (run, "completed", 3)
    assert "round 3" in federation.ask("logs", run)
    federation.ask("fetch", run, "--out", "got")
    assert sum(tensor.size for tensor in load_file(federation.place / "got" / "model.safetensors").values()) == 650
    assert "</html>" in (federation.place / "got" / "report.html").read_text()
    assert "choose another with --out" in federation.ask("fetch", run, "--out", "got", code=2)
    assert f"run {run}: completed at round 3 of 3" in federation.ask("doctor", run)

    assert "from this node, which frees" in federation.ask("delete", run[:8], home="hospital-a")
    assert f"Deleted {run}" in federation.ask("delete", run[:8])
    assert "no run that you may see" in federation.ask("delete", run, code=2)
    assert run not in [listed["run"] for listed in json.loads(federation.ask("runs", "--json", "--all"))]
    assert not (federation.home("hub") / "runs" / run).exists()

    flows = json.loads(federation.ask("audit", "--json", home="hospital-a"))
    assert not any("update" in flow["discloses"] for flow in flows)
    masked_sums = sum(flow["messages"] for flow in flows if "masked vector" in flow["discloses"])
    assert masked_sums >= 3  # one for each round, and those of the evaluation
    head = federation.ask("audit", "head", home="hospital-a").strip()
    assert "log intact" in federation.ask("audit", "verify", "--head", head, home="hospital-a")
    (federation.place / "record.proof").write_text(federation.ask("audit", "prove", "1", home="hospital-a"))
    assert "hansa.audit/2" in federation.ask("audit", "verify-proof", "record.proof", home="hospital-a")
    number, digest = head.split(":")
    forged = f"{number}:{digest[::-1]}"
    assert "not the one that was noted" in federation.ask(
        "audit", "verify", "--head", forged, home="hospital-a", code=2
    )


@pytest.mark.slow
def test_model_on_node_is_fetched_only_by_its_owner(federation: Federation) -> None:
    run = federation.ask("submit", "plan.toml", "--server", "hospital-a").strip()
    watching = Process(federation.place / "watch.log", "watch", run, "--json", "--home", str(federation.home("hub")))
    watching.until("hansa approve")
    federation.ask("approve", run, home="hospital-b")
    assert json.loads(watching.until('"event":"end"'))["status"] == "completed"
    assert watching.ended() == 0
    for home in ("hub", "hospital-b"):
        output = federation.ask("fetch", run, "--out", f"without-{home}", home=home)
        assert f"the model stays on hospital-a: run hansa fetch {run[:6]} there" in output
        assert not (federation.place / f"without-{home}" / "model.safetensors").exists()
    assert "stays on" not in federation.ask("fetch", run, "--out", "owned", home="hospital-a")
    assert sum(tensor.size for tensor in load_file(federation.place / "owned" / "model.safetensors").values()) == 650
    assert (federation.place / "owned" / "report.html").exists()


@pytest.mark.slow
def test_refusal_fails_run_and_names_party(federation: Federation) -> None:
    run = federation.ask("submit", "plan.toml").strip()
    watching = Process(federation.place / "watch.log", "watch", run, "--json", "--home", str(federation.home("hub")))
    watching.until("hansa approve")
    federation.ask("reject", run, "--reason", "not in August", home="hospital-b")
    ended = json.loads(watching.until('"event":"end"'))
    assert (ended["status"], ended["party"]) == ("failed", "hospital-b")
    assert watching.ended() == 1
    output = federation.ask("doctor", run, code=1)
    assert "warning  hospital-b: refused: not in August" in output and f"problem  run {run}" in output
    assert "has already failed" in federation.ask("stop", run, code=2)
    assert "no pending run ID starts with" in federation.ask("approve", run, home="hospital-b", code=2)


@pytest.mark.slow
def test_owner_decides_interactively_and_a_run_is_found_by_name(federation: Federation, monkeypatch, capfd) -> None:
    run = federation.ask("submit", "plan.toml", "--set", 'name="unique"', "--data", "digits").strip()
    watching = Process(
        federation.place / "watch.log", "watch", "unique", "--json", "--home", str(federation.home("hub"))
    )
    watching.until("hansa approve")
    assert "in a terminal" in federation.ask("approve", home="hospital-b", stdin="yes\n", code=2)
    for answer, pending in (("\n", True), ("maybe\n", True), ("no\n", False)):
        keyboard = io.StringIO(answer)
        keyboard.isatty = lambda: True
        monkeypatch.setattr(sys, "stdin", keyboard)
        with pytest.raises(SystemExit):
            main(["approve", "--home", str(federation.home("hospital-b"))])
        assert "WHAT LEAVES THIS SITE" in capfd.readouterr().err
        assert (run in federation.ask("pending", home="hospital-b")) == pending
    assert json.loads(watching.until('"event":"end"'))["status"] == "failed" and watching.ended() == 1


@pytest.mark.slow
def test_stop_ends_run(federation: Federation) -> None:
    run = federation.ask("submit", "plan.toml").strip()
    federation.ask("stop", run[:10])
    assert federation.ask("watch", run, "--json", code=1).splitlines()[-1].count('"stopped"') == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("submit", "absent.toml"), "absent.toml: cannot be read"),
        (("submit", "plan.toml", "--set", "protocol.name=fedvag"), "did you mean 'fedavg'?"),
        (("submit", "plan.toml", "--parties", "hospital-z"), "unknown node 'hospital-z'"),
        (("watch", "ffffffff"), "no run that you may see has the name or ID prefix 'ffffffff'"),
        (("watch", ""), "no run that you may see has the name or ID prefix ''"),
        (("invite", "../etc"), "cannot be used"),
        (("invite", "x", "--kind", "king"), "unknown member kind"),
        (("invite", "hospital-a"), "is already a member"),
        (("invite", "x", "--expires-in", "-5"), "more than 0 and at most 2,592,000 seconds, not -5"),
        (("hub", "--operator", "eve"), "the operator in"),
        (("revoke", "nobody"), "no member or invitation is named 'nobody'"),
        (("join", "hansa1-abc"), "invitation checksum mismatch"),
        (("audit", "verfy"), "did you mean 'verify'?"),
        (("audit", "verify", "--head", "12"), "invalid tree head"),
    ],
)
def test_invalid_input_prints_short_message(federation: Federation, arguments: tuple[str, ...], message: str) -> None:
    output = federation.ask(*arguments, code=2)
    assert message in output
    assert output.startswith("hansa: ") and len(output.strip().splitlines()) <= 2


@pytest.mark.slow
def test_node_cannot_invite_stop_or_delete_an_unknown_run(federation: Federation) -> None:
    assert "may not invite members" in federation.ask("invite", "friend", home="hospital-a", code=2)
    run = federation.ask("submit", "plan.toml").strip()
    assert "may not stop it" in federation.ask("stop", run, home="hospital-a", code=2)
    federation.ask("stop", run)
    assert "stores no run" in federation.ask("delete", "0" * 16, home="hospital-a", code=2)


@pytest.mark.slow
def test_invitation_is_single_use(federation: Federation) -> None:
    token = federation.ask("invite", "eve", "--kind", "observer")
    federation.ask("join", token, home="eve")
    assert "already used" in federation.ask("join", token, home="thief", code=2)
    federation.ask("revoke", "eve")
    assert "was revoked" in federation.ask("runs", home="eve", code=2)


@pytest.mark.slow
def test_doctor_reports_healthy_then_broken_home(federation: Federation) -> None:
    output = federation.ask("doctor", home="hospital-a")
    assert "718 training and 180 test examples of 64 features" in output and "problem" not in output
    assert "this hub is running" in federation.ask("doctor")
    home = federation.home("hospital-a")
    file = home / "node.toml"
    good = file.read_text()
    try:
        file.write_text(good.replace("sklearn:digits", "csv:absent.csv").replace('"fedavg"', ""))
        home.chmod(0o755)
        rows = json.loads(federation.ask("doctor", "--json", home="hospital-a", code=1))
    finally:
        file.write_text(good)
        home.chmod(0o700)
    verdicts = {row["about"]: row["verdict"] for row in rows}
    assert (verdicts["data.digits"], verdicts["policy"], verdicts["home"]) == ("problem", "warning", "warning")


@pytest.mark.slow
def test_home_lock_rejects_second_process(federation: Federation) -> None:
    assert "in use by another process" in federation.ask("node", home="hospital-a", code=1)
    assert "in use by another process" in federation.ask("hub", code=1)
    federation.ask("pending", home="hospital-a")


@pytest.mark.slow
def test_second_dataset_is_offered_beside_the_running_node(federation, tmp_path):
    file = federation.home("hospital-a") / "node.toml"
    original = file.read_text()
    command = ("node", "--data", f"waves=site:{tmp_path}")
    try:
        federation.ask(*command, home="hospital-a")
        assert "[data.waves]" in file.read_text()

        # With nothing to change, the command is a second start.
        assert "in use by another process" in federation.ask(*command, home="hospital-a", code=1)
    finally:
        file.write_text(original)


@pytest.mark.slow
def test_killed_hub_restarts_on_same_address(federation: Federation) -> None:
    before = (federation.home("hub") / "address").read_text()
    federation.running["hub"].end(signal.SIGKILL)
    run = federation.ask("runs", code=1)
    assert "cannot be reached" in run
    assert before.strip() in federation.start("hub")
    ready = federation.place / "ready"
    federation.running["hospital-a"].end(signal.SIGKILL)
    federation.start("hospital-a", "--ready-file", str(ready))
    assert ready.read_text() == before


@pytest.mark.slow
def test_members_log_in_to_hub_console(tmp_path: Path) -> None:
    pytest.importorskip("uvicorn")
    cluster, port = Federation(tmp_path), free_port()
    url = f"http://127.0.0.1:{port}"

    def ask(method: str, path: str, body: str = "", **headers: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        connection.request(method, path, body, headers)
        answer = connection.getresponse()
        answer.read()
        connection.close()
        return answer

    try:
        cluster.start("hub", "--federation", "hearts", "--operator", "ada", "--listen", "127.0.0.1:0")
        cluster.running["hub"].end()
        file = cluster.home("hub") / "hub.toml"
        file.write_text(f'metrics_listen = "127.0.0.1:{port}"\nconsole = "{url}"\n{file.read_text()}')
        cluster.start("hub")
        end = time.monotonic() + 90
        while time.monotonic() < end:  # the console starts after the hub
            with contextlib.suppress(http.client.HTTPException, ConnectionError):
                if ask("GET", "/login").status == 200:
                    break
            time.sleep(0.05)
        secret = cluster.ask("console", "--login", url).strip().partition("#")[2]
        assert ask("POST", "/login", secret, Origin="http://evil.example").status == 403
        opened = ask("POST", "/login", secret, Origin=url)
        assert opened.status == 200 and ask("POST", "/login", secret, Origin=url).status == 403
        cookie = opened.headers["set-cookie"].partition(";")[0]
        for path, status in (("/", 200), ("/members", 200), ("/audit", 200), ("/requests", 403), ("/healthz", 200)):
            assert ask("GET", path, Cookie=cookie).status == status, path
        assert ask("GET", "/members").status == 403 and ask("GET", "/healthz").status == 200
    finally:
        cluster.running["hub"].end()
    assert not [*cluster.home("hub").glob("*.sock")]


def test_first_hub_start_requires_federation_name(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(["hub", "--home", str(tmp_path / "h")])
    assert exit_info.value.code == 2 and "create one with: hansa hub --federation NAME" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--listen", "127.0.0.1:7400"), "has no federation; create one"),
        (("--federation", "Hearts!", "--operator", "ada"), "cannot be used"),
        (("--federation", "hearts", "--operator", "Ada"), "cannot be used"),
        (("--federation", "hearts", "--listen", "0.0.0.0:7400"), "set address to the one"),
        (("--federation", "hearts", "--address", "hub.example.org"), "invalid address"),
    ],
)
def test_invalid_hub_arguments_leave_no_files(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], arguments: tuple[str, ...], message: str
) -> None:
    """A leftover hub.toml would carry the invalid value into the corrected command."""
    with pytest.raises(SystemExit) as exit_info:
        main(["hub", "--home", str(tmp_path / "h"), *arguments])
    assert exit_info.value.code == 2 and message in capfd.readouterr().err
    assert not (tmp_path / "h").exists()


def test_port_in_use_prints_one_line(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(SystemExit) as exit_info:
            main(["hub", "--home", str(tmp_path / "h"), "--federation", "hearts", "--listen", address])
    output = capfd.readouterr().err
    assert exit_info.value.code == 2 and output.count("\n") == 1
    assert f"cannot listen on {address}: Address already in use" in output
    assert f'listen = "{address}"' in (tmp_path / "h" / "hub.toml").read_text()


def test_audit_rejects_home_without_log(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    for subcommand in ("summary", "verify", "head"):
        with pytest.raises(SystemExit) as exit_info:
            main(["audit", subcommand, "--home", str(tmp_path)])
        assert exit_info.value.code == 2 and "no hub and no node has run there" in capfd.readouterr().err


IMPORT_PROBE = """
import os, sys
from hansa.cli import main
WATCHED = "numpy rich hansa.plan hansa.learners hansa.simulation hansa.deployment.hub.hub grpc asyncio sqlite3 opentelemetry".split()
for command in ("--help", "runs --home .", "simulate plan.toml"):
    if os.fork():
        os.wait()
        continue
    try:
        main(command.split())
    except SystemExit:
        print("imported", command.split()[0], *(name for name in WATCHED if name in sys.modules), file=sys.stderr)
    os._exit(0)
"""


@pytest.mark.slow
def test_commands_import_only_what_they_need(tmp_path: Path) -> None:
    process = subprocess.run(
        [sys.executable, "-c", IMPORT_PROBE], capture_output=True, text=True, check=True, timeout=60, cwd=tmp_path
    )
    rows = [line.split()[1:] for line in process.stderr.splitlines() if line.startswith("imported ")]
    assert rows == [
        ["--help"],
        ["runs", "numpy", "hansa.plan", "grpc", "asyncio"],
        ["simulate", "numpy", "rich", "hansa.plan", "hansa.learners", "hansa.simulation"],
    ]


@pytest.mark.slow
def test_missing_extra_is_named() -> None:
    code = (
        "import importlib.util, sys\nfind = importlib.util.find_spec\n"
        "importlib.util.find_spec = lambda name, *rest: None if name == 'grpc' else find(name, *rest)\n"
        "from hansa.cli import main\nmain(['runs'])"
    )
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False, timeout=60)
    assert process.returncode == 2
    assert process.stderr.startswith("hansa: hansa runs needs the 'site' extra, which this machine lacks: ")
