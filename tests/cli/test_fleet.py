"""``hansa fleet``, with a mock gateway."""

import json
import math
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hansa.cli.app import main
from hansa.deployment import daemon
from hansa.deployment.identity import Credentials
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.device.statistics import Mean
from hansa.device.task import Work
from hansa.fleet.gateway.tokens import TokenVerifier, load_keys
from tests.cli.invocation import ran
from tests.device.documents import TRUST, make_privacy
from tests.device.mock_gateway import MockGateway, serve
from tests.fleet.gateway.running import SECRET

PLAN = """
[protocol]
name = "fleet_statistics"
population = "sensors"
cohort = 2
means = { age = [0, 100] }

[data]
source = "csv:people.csv?target=y&party=device"
test = 0.0
"""


@pytest.fixture(autouse=True)
def _inside(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(PLAN)
    Path("people.csv").write_text("device,age,y\na,10,0\na,30,1\nb,70,0\nb,90,1\n")
    Path("token-secret").write_bytes(SECRET)


@pytest.fixture
def gateway() -> Iterator[MockGateway]:
    with serve() as mock:
        mock.offer(work=Work(None, None, (Mean("age", 0, 100),), 1.0), privacy=make_privacy(min_reports=2))
        mock.retry_after = 3600
        yield mock


def read_error(capfd: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit, match="2"):
        main(arguments)
    return capfd.readouterr().err


def make_command(gateway: MockGateway, *options: str) -> list[str]:
    keys = ["--federation-key", TRUST.federation_key.hex(), "--helper-key", TRUST.helper_key.hex()]
    return [
        "fleet",
        "simulate",
        "plan.toml",
        "--gateway",
        gateway.url,
        *keys,
        "--token-secret",
        "token-secret",
        *options,
    ]


@pytest.mark.slow
def test_devices_take_the_parties_in_turn(gateway: MockGateway, capfd: pytest.CaptureFixture[str]) -> None:
    answer = gateway.answer

    def end_the_run_after_three_reports(request: object) -> object:
        if len(gateway.list_requests("tasks")) == 3:
            gateway.task = None
        return answer(request)

    gateway.answer = end_the_run_after_three_reports
    gateway.retry_after = 0
    options = ["--devices", "3", "--concurrency", "1", "--policy", "min_reports=2", "--idle", "0", "--json"]
    output = json.loads(ran(capfd, *make_command(gateway, *options)))

    assert output["outcomes"][0] == {"kind": "reported", "code": "accepted", "times": 3, "message": ""}
    vectors = [gateway.open_report(upload) for upload in gateway.list_requests("tasks")]
    assert [50 + 50 * math.sqrt(2) * vector[1] for vector in vectors] == pytest.approx([20, 80, 20], abs=1e-3)


@pytest.mark.slow
def test_refusals_are_counted_and_fail_the_command(gateway: MockGateway, capfd: pytest.CaptureFixture[str]) -> None:
    gateway.retry_after = 0
    answer = gateway.answer

    def offer_once(request: object) -> object:
        reply = answer(request)
        gateway.task = None
        return reply

    gateway.answer = offer_once
    output = ran(capfd, *make_command(gateway, "--concurrency", "1", "--idle", "0"), code=1)
    assert "refused batch_too_small 1" in " ".join(output.split())


@pytest.mark.slow(except_for=["options1-allow_no_privacy"])
@pytest.mark.parametrize(
    ("options", "name"),
    [
        (["--policy", "min_report=2"], "min_reports"),
        (["--policy", "allow_no_privacy=yes"], "allow_no_privacy"),
        (["--load-test"], "--devices"),
        (["--dropout", "2"], "dropout"),
        (["--rate", "0"], "rate"),
        (["--token-secret", "missing"], "--token-secret"),
        (["--helper-key", "abc"], "helper_key"),
    ],
)
def test_invalid_option_is_named(
    gateway: MockGateway, capfd: pytest.CaptureFixture[str], options: list[str], name: str
) -> None:
    assert name in read_error(capfd, *make_command(gateway, *options))
    assert not gateway.requests


def test_key_is_the_one_that_signs(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    home = tmp_path / "hub"
    daemon.found_federation(home, "sensors", "ada", daemon.hub_settings(home, "127.0.0.1:0"))

    key = Credentials.load(home, time.time()).sealing.sign.public_key().public_bytes_raw()
    assert ran(capfd, "fleet", "key", "--home", "hub").strip() == key.hex()
    assert "signs no tasks" in read_error(capfd, "fleet", "key", "--home", "hub/operator")


def test_token_admits_its_subject(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    command = ["fleet", "token", "sensors", "my-laptop", "--home", "."]
    assert "node.toml" in read_error(capfd, *command)

    Path("node.toml").write_text('[gateway]\nlisten = "127.0.0.1:0"\nmax_token_lifetime = 4000\n')
    verifier = TokenVerifier(load_keys(tmp_path, GatewaySettings()), max_lifetime=4000)
    assert verifier.verify(ran(capfd, *command).strip(), "sensors", time.time()).subject == "my-laptop"
    assert "max_token_lifetime" in read_error(capfd, *command, "--seconds", "5000")
