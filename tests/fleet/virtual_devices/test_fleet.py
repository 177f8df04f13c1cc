"""Virtual devices against a mock gateway."""

import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.device import Policy
from hansa.device.local_work import AppData
from hansa.device.task import NEVER
from hansa.errors import DataError
from hansa.fleet.gateway.tokens import TokenVerifier, load_keys
from hansa.fleet.virtual_devices.devices import VirtualApp, VirtualDevices
from hansa.fleet.virtual_devices.fleet import VirtualFleet
from hansa.fleet.virtual_devices.schedule import Schedule
from tests.device.documents import POPULATION, RUN, TRUST
from tests.device.linear_model import X, Y
from tests.device.mock_gateway import MockGateway, make_error, serve
from tests.fleet.gateway.running import SECRET, wait_until


@pytest.fixture
def gateway() -> Iterator[MockGateway]:
    with serve() as mock:
        mock.offer()
        mock.retry_after = 3600
        yield mock


def make_app(gateway: MockGateway, **changes: Any) -> VirtualApp:
    arguments = {"get_data": lambda device: AppData(examples=lambda _: (X, Y))} | changes
    return VirtualApp(gateway=gateway.url, trust=TRUST, token_secret=SECRET, **arguments)


def make_devices(gateway: MockGateway, **changes: Any) -> VirtualDevices:
    return VirtualDevices(make_app(gateway, **changes), 3, threading.Event(), lambda event: None)


def count_outcomes(fleet: VirtualFleet) -> Counter[str]:
    return Counter({count.code: count.times for count in fleet.list_counts()})


@pytest.mark.slow
def test_each_device_reports_with_its_own_token_and_then_keeps_the_pace(gateway: MockGateway, tmp_path: Path) -> None:
    with VirtualFleet(make_app(gateway), 12, concurrency=4) as fleet:
        wait_until(lambda: count_outcomes(fleet).total() >= 12)

    assert count_outcomes(fleet) == {"accepted": 12}
    assert len(gateway.list_requests("check-in")) == 12
    assert len(gateway.list_requests("blobs")) == 3

    (tmp_path / "token-secret").write_bytes(SECRET)
    verifier = TokenVerifier(load_keys(tmp_path, GatewaySettings()), max_lifetime=3600)
    tokens = [request.headers["Authorization"].split()[1] for request in gateway.list_requests("tasks")]
    assert len({verifier.verify(token, POPULATION, time.time()).subject for token in tokens}) == 12


def test_each_device_has_its_own_limits(gateway: MockGateway) -> None:
    devices = make_devices(gateway)

    def check_in(round: int, *numbers: int) -> list[str]:
        gateway.offer(round)
        return [devices.check_in(number).code for number in numbers]

    assert check_in(1, 0, 0) == ["accepted", "resting"]
    assert check_in(2, 0, 1) == ["resting", "accepted"]
    assert check_in(4, 0, 1, 2) == ["accepted", "resting", "accepted"]
    assert check_in(9, 0, 1) == ["resting", "accepted"]


def test_refusals_and_failures_are_remembered_by_device(gateway: MockGateway) -> None:
    devices = make_devices(gateway, policy=Policy(max_epsilon=1))
    for number in (0, 1, 0):
        assert devices.check_in(number).code == "epsilon_too_large"
    check_ins = gateway.list_requests("check-in")
    assert [json.loads(request.body)["eligible_from"] for request in check_ins] == [{}, {}, {RUN: NEVER}]

    gateway.faults["check-in"] = [make_error(503, "busy")] * 4
    delays = [devices.check_in(number).retry_after for number in (0, 0, 0, 1)]
    assert delays[2] >= 2 and delays[3] <= 1


def test_dropout_sends_nothing(gateway: MockGateway) -> None:
    assert make_devices(gateway, dropout=1.0).check_in(0).code == "dropout"
    assert [request.kind for request in gateway.requests] == ["check-in"]


def test_load_test_reports_masked_zeros_without_a_download(gateway: MockGateway) -> None:
    assert make_devices(gateway, get_data=None).check_in(0).code == "accepted"
    assert [request.kind for request in gateway.requests] == ["check-in", "rounds", "tasks"]
    assert any(gateway.requests[-1].body[80:]) and not gateway.open_last_report().any()


def test_failed_training_is_counted(gateway: MockGateway) -> None:
    app = make_app(gateway, get_data=lambda device: AppData(examples=lambda _: (X * np.nan, Y)))
    with VirtualFleet(app, 1) as fleet:
        wait_until(lambda: count_outcomes(fleet)["accepted"])
    assert count_outcomes(fleet) == {"accepted": 1, "computation_failed": 1}


def test_misshapen_examples_stop_the_fleet(gateway: MockGateway) -> None:
    app = make_app(gateway, get_data=lambda device: AppData(examples=lambda _: (X.T, Y)))
    with pytest.raises(DataError), VirtualFleet(app, 5) as fleet:
        assert fleet.wait(30)


def test_idle_time_counts_only_after_a_round(gateway: MockGateway) -> None:
    task = gateway.task
    gateway.task = None
    gateway.retry_after = 0

    with VirtualFleet(make_app(gateway), 1) as fleet:
        wait_until(lambda: count_outcomes(fleet)["no_round"] >= 2)
        assert fleet.idle_seconds == 0

        gateway.task = task
        wait_until(lambda: count_outcomes(fleet)["accepted"])
        gateway.task = None
        wait_until(lambda: fleet.idle_seconds > 0)


def test_schedule_orders_by_time_and_keeps_the_rate() -> None:
    schedule = Schedule(4, rate=2)
    assert [schedule.take(now) for now in (0, 0.4, 0.5, 1.1, 1.5)] == [0, None, 1, 2, 3]

    for device, due in enumerate((9.0, 3.0, 5.0, 4.0)):
        schedule.put(device, due)
    assert [schedule.take(now) for now in (2.9, 20, 20, 20, 20.5, 21, 99)] == [None, 1, 3, None, 2, 0, None]
