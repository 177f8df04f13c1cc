"""Commands run in the wrong kind of home, node startup warnings, and ``hansa doctor``."""

from __future__ import annotations

import contextlib
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("grpc")

from hansa.cli import main
from hansa.deployment import daemon
from hansa.deployment.client import credentials_at
from hansa.deployment.guard.ledger.owner_messages import BudgetList, DatasetBudget
from hansa.deployment.guard.policy import Policy
from hansa.deployment.hub.bootstrap import create
from hansa.deployment.machine.settings import HubSettings, NodeSettings, template_hub, template_node
from hansa.deployment.node import owner_socket
from hansa.deployment.operations import doctor
from hansa.deployment.process.address import Route
from hansa.errors import ConfigError, MissingExtra, Unreachable
from tests.deployment.federation import enrol

DATASETS = """
log_format = "text"
[data.hearts]
source = "csv:mnt/hearts.csv"
options = { test = "mnt/test.csv" }
[data.scans]
source = "npz:mnt/*.npz"
[data.iris]
source = "sklearn:iris"
"""
POLICY = """
[policy]
submitters = ["ada"]
data = ["hearts"]
protocols = ["fedavg"]
learners = ["softmax"]
"""


@pytest.fixture
def homes(tmp_path: Path) -> Path:
    create(tmp_path / "hub", "hearts", "operator", HubSettings(), time.time())
    enrol(tmp_path / "hub", tmp_path / "clinic", "clinic", "node")
    enrol(tmp_path / "hub", tmp_path / "ada", "ada", "submitter")
    return tmp_path


def run_invalid(capfd: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit) as exit_info:
        main(list(arguments))
    assert exit_info.value.code == 2
    return capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("pending",), ("approve", "ab12"), ("reject", "ab12"), ("release",), ("withhold", "ab12")]
)
@pytest.mark.parametrize(
    ("home", "whose"), [("ada", "submitter 'ada' of federation 'hearts'"), ("hub", "hub 'hub' of federation 'hearts'")]
)
def test_approval_commands_require_node_home(
    homes: Path, capfd: pytest.CaptureFixture[str], command: tuple[str, ...], home: str, whose: str
) -> None:
    output = run_invalid(capfd, *command, "--home", str(homes / home))
    assert f"{homes / home} is the home of {whose}; only a node's owner approves" in output
    assert "hansa node" not in output


def test_pending_suggests_starting_stopped_node(homes: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(["pending", "--home", str(homes / "clinic")])
    assert exit_info.value.code == 1 and f"hansa node --home {homes / 'clinic'}" in capfd.readouterr().err


def test_pending_rejects_empty_home(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert "no federation was joined in" in run_invalid(capfd, "pending", "--home", str(tmp_path))


# Node startup warnings.


def start_node(home: Path, text: str, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Start a node with this node.toml, stop it before it connects, and return its warnings."""

    def abort(*_: object, **__: object) -> None:
        raise ConfigError("enough")

    (home / "node.toml").write_text(text)
    monkeypatch.setattr(daemon.node, "Node", abort)
    monkeypatch.setattr(daemon.node, "tune_for_packets", lambda: None)
    with pytest.raises(ConfigError, match="enough"):
        daemon.run_node(home, daemon.node_settings(home), lambda _: None)
    return [line for line in capfd.readouterr().err.splitlines() if "GPUs of the workers" not in line]


def test_node_warns_about_empty_policy(
    homes: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (line,) = start_node(homes / "clinic", "", capfd, monkeypatch)
    assert "warning node: this node allows no run" in line
    assert "[policy] submitters, data, protocols, learners in node.toml lists nothing" in line


def test_new_node_misses_no_dataset(
    homes: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (line,) = start_node(homes / "clinic", template_node(), capfd, monkeypatch)
    assert "this node allows no run" in line


@pytest.mark.parametrize(("member", "file"), [("clinic", "node.toml"), ("ada", "identity/hub.json")])
def test_doctor_names_the_file_that_decides_the_hub_address(
    homes: Path, monkeypatch: pytest.MonkeyPatch, member: str, file: str
) -> None:
    async def refuse(*_: object) -> None:
        raise Unreachable("connection refused")

    monkeypatch.setattr(doctor.network, "_greet", refuse)
    credentials = replace(credentials_at(homes / member), addresses=("127.0.0.1:1",), route=Route(no_proxy=("*",)))

    (finding,) = doctor.network.check_remote_hub(credentials)
    assert finding.text.endswith(str(homes / member / file))


@pytest.mark.parametrize("frozen", [(), ("max_epsilon",)])
def test_budget_offers_to_unfreeze_only_what_is_frozen(
    homes: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, frozen: tuple[str, ...]
) -> None:
    budgets = BudgetList((DatasetBudget("visits", 0.0, None, 0, None, frozen, "restored", ()),))
    monkeypatch.setattr(owner_socket, "ask", lambda *_: budgets)

    with contextlib.suppress(SystemExit):
        main(["budget", "--home", str(homes / "clinic")])

    output = capfd.readouterr().out
    assert "hansa budget confirm visits" in output
    assert ("unfreeze it" in output) == bool(frozen)


def test_node_warns_once_per_missing_dataset(
    homes: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    home = homes / "clinic"
    finding, two = start_node(home, DATASETS + POLICY, capfd, monkeypatch)
    assert "warning" in finding and "data=hearts" in finding
    assert str(home / "mnt/hearts.csv") in finding and str(home / "mnt/test.csv") in finding
    assert "warning" in two and "data=scans" in two and "*.npz" in two
    (home / "mnt").mkdir()
    for name in ("hearts.csv", "test.csv", "a.npz"):
        (home / "mnt" / name).write_bytes(b"")
    assert start_node(home, DATASETS + POLICY, capfd, monkeypatch) == []


# hansa doctor: clock skew, disk space and missing extras.


def test_doctor_distinguishes_clock_skew_from_expiry(homes: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_handshake(*_: object) -> Unreachable:
        return Unreachable("the hub's certificate is not valid yet: one of both clocks is wrong")

    now = time.time()
    monkeypatch.setattr(doctor.network, "diagnose_member", fail_handshake)
    monkeypatch.setattr(doctor.network, "is_free", lambda _: False)
    monkeypatch.setattr("time.time", lambda: now + 100 * 86400.0)
    output = {
        finding.about: finding.text for finding in doctor.diagnose(homes / "clinic") if finding.verdict == "problem"
    }
    assert "correct the clock, or start the node to renew it" in output.pop("identity")
    assert list(output.values()) == ["the hub's certificate is not valid yet: one of both clocks is wrong"]
    # The hub renews its local operator's certificate, so no invitation is needed.
    (homes / "hub" / "hub.toml").write_text(template_hub())
    output = {finding.about: finding.text for finding in doctor.diagnose(homes / "hub")}
    assert "start the hub to renew it" in output["identity"]
    assert "for remote nodes, set listen and address" in output["address"]
    assert "possibly by this hub" in output["port"] and "not valid at" in output["hub certificate"]


def test_doctor_reports_allowed_learner_without_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(_: str, name: str) -> None:
        if name == "torch":
            raise MissingExtra("Torch", "torch")

    monkeypatch.setattr("hansa.config.registry.find", missing)
    policy = Policy(submitters=("ada",), data=("*",), protocols=("*",), learners=("*", "softmax", "torch"))
    output = [str(finding) for finding in doctor.policy.check_policy(NodeSettings(policy=policy))]
    (warning,) = (line for line in output if "learners allows" in line)
    assert "needs the 'torch' extra" in warning


@pytest.mark.slow(except_for=['clinic-"1GB"-1500000000.0-'])
@pytest.mark.parametrize(
    ("home", "spool", "free", "warning"),
    [
        ("hub", '"100GB"', 50e9, ""),
        ("clinic", '"20GB"', 3e9, ""),
        ("hub", '"100GB"', 1e9, "1.0 GB are free at {home}, and in-flight messages need 2.1 GB"),
        ("clinic", '"20GB"', 1e9, "1.0 GB are free at {home}, and in-flight messages need 2.1 GB"),
        (
            "hub",
            '"50GB"',
            30e9,
            "30.0 GB are free at {home}, and [limits] spool is 50.0 GB; lower it or free up disk space",
        ),
        ("clinic", '"1GB"', 1.5e9, ""),
        ("clinic", '"1GB"', 0.5e9, "0.5 GB are free at {home}, and [limits] spool is 1.0 GB"),
    ],
)
def test_doctor_compares_free_disk_with_spool_limit(
    homes: Path, monkeypatch: pytest.MonkeyPatch, home: str, spool: str, free: float, warning: str
) -> None:
    home_dir, kind = homes / home, "hub" if home == "hub" else "node"
    template = template_hub() if kind == "hub" else template_node()
    (home_dir / f"{kind}.toml").write_text(f"{template}[limits]\nspool = {spool}")
    monkeypatch.setattr(doctor.network, "is_free", lambda _: True)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=int(free)))
    monkeypatch.setattr(doctor.home, "check_data", lambda *_, **__: iter(()))
    monkeypatch.setattr(doctor.home, "check_remote_hub", lambda _: iter(()))
    warnings = [
        finding.text for finding in doctor.diagnose(home_dir) if (finding.about, finding.verdict) == ("disk", "warning")
    ]
    assert [text.startswith(warning.format(home=home_dir)) for text in warnings] == ([True] if warning else []), (
        warnings
    )


@pytest.mark.slow
def test_doctor_imports_plan_code(tmp_path: Path) -> None:
    (tmp_path / "nets_beside.py").write_text("from torch import nn\n\n\ndef net():\n    return nn.Linear(4, 3)\n")
    text = '[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 2\n[learner]\nname = "torch"\nmodel = "nets_beside:{}"\n'
    for name, verdict, expected in (
        ("net", "ok", f"imported from {tmp_path / 'nets_beside.py'}"),
        ("nett", "problem", "has no such name; did you mean 'net'?"),
    ):
        (tmp_path / "plan.toml").write_text(text.format(name))
        first, last = doctor.examine_plan(tmp_path / "plan.toml")
        assert (first.verdict, expected in first.text) == (verdict, True), first
        assert f'allowed_imports = ["nets_beside:{name}"]' in last.text
    (finding,) = doctor.check_code(["hospital_models:Net"], "[policy] allowed_imports")
    assert finding.verdict == "problem" and "cannot be imported" in finding.text
