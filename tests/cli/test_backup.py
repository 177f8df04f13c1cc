"""``hansa backup`` and ``hansa restore``, end to end: a hub process loses its disk and is restored."""

from __future__ import annotations

import json
import shutil
import stat
from pathlib import Path

import pytest
from safetensors.numpy import load_file

pytest.importorskip("grpc")

from tests.cli.federation.processes import DATASET, PLAN, POLICY, Federation

pytestmark = pytest.mark.slow


def test_nodes_reconnect_to_restored_hub(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    federation = Federation(tmp_path)
    (tmp_path / "plan.toml").write_text(PLAN)
    names = ("hospital-a", "hospital-b")
    try:
        federation.start("hub", "--federation", "hearts", "--operator", "ada", "--listen", "127.0.0.1:0")
        for party, name in enumerate(names):
            federation.ask("join", "-", home=name, stdin=federation.ask("invite", name))
            (federation.home(name) / "node.toml").write_text(
                DATASET.format(party=party) + POLICY.format(approval="automatic")
            )
            federation.start(name)
        token = federation.ask("invite", "late")
        gone = federation.ask("invite", "gone", "--kind", "observer")
        federation.ask("join", "-", home="gone", stdin=gone)
        first = json.loads(federation.ask("submit", "plan.toml", "--watch", "--json").splitlines()[-1])["run"]
        federation.ask("fetch", first, "--out", str(tmp_path / "before"))

        output = federation.ask("backup", str(tmp_path / "hub.tar"))
        assert "the hub of 'hearts' as of 2" in output and "the federation's CA" in output and "private keys" in output
        assert stat.S_IMODE((tmp_path / "hub.tar").stat().st_mode) == 0o600
        again = federation.ask("backup", str(tmp_path / "hub.tar"), code=2)
        assert "already exists; refusing to overwrite it" in again
        manifest = json.loads(federation.ask("backup", str(tmp_path / "node.tar"), "--json", home="hospital-a"))
        assert (manifest["kind"], manifest["name"], manifest["federation"]) == ("node", "hospital-a", "hearts")

        second = json.loads(federation.ask("submit", "plan.toml", "--watch", "--json").splitlines()[-1])
        assert second["status"] == "completed"
        federation.ask("revoke", "gone")
        assert "is not empty" in federation.ask("restore", str(tmp_path / "hub.tar"), code=2)
        federation.running.pop("hub").end()
        shutil.rmtree(federation.home("hub"))

        output = federation.ask("restore", str(tmp_path / "hub.tar"))
        for phrase in (
            "open invitations invalidated: 1",
            "Repeat the revocations",
            "must never run again",
        ):
            assert phrase in output
        assert "will reject the member once it starts" in federation.ask("revoke", "gone")
        federation.start("hub")
        third = json.loads(federation.ask("submit", "plan.toml", "--watch", "--json").splitlines()[-1])
        assert third["status"] == "completed", third
        runs = {row["run"] for row in json.loads(federation.ask("runs", "--json"))}
        assert runs == {first, third["run"]}
        federation.ask("fetch", first, "--out", str(tmp_path / "after"))
        model = "model.safetensors"
        assert (tmp_path / "before" / model).read_bytes() == (tmp_path / "after" / model).read_bytes()
        federation.ask("fetch", third["run"], "--out", str(tmp_path / "third"))
        for name, tensor in load_file(tmp_path / "third" / model).items():
            assert (tensor == load_file(tmp_path / "before" / model)[name]).all()
        assert "was revoked" in federation.ask("join", "-", home="late", stdin=token, code=2)
        states = {row["name"]: row["state"] for row in json.loads(federation.ask("members", "--json"))}
        assert states == {"ada": "member", "gone": "revoked", **dict.fromkeys(names, "connected")}
        assert "log intact" in federation.ask("audit", "verify")
    finally:
        for process in federation.running.values():
            process.end()
