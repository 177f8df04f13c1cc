"""The fleet of a new release's archive: a gateway's home, the hub's released models, and the devices' state folders."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from hansa.device import Device, Policy
from hansa.fleet.gateway.tokens import issue_token
from tests.releases.archive_runs import ROWS, SOFTMAX, make_edition_plan
from tests.releases.harness import Table, ask_json, run_command, run_machine, wait_for, wait_for_run, write_text

GATEWAY: Final = "edge"
HELPER: Final = "south"
POPULATION: Final = "phones"
DEVICES: Final = ("first", "second")
FEATURES: Final = [[1.0, 1.0, 0.0, 0.0], [-1.0, -1.0, 0.0, 0.0]]
LABELS: Final = [1, 0]

SETTINGS: Final = f'population = "{POPULATION}"\nrounds = 1\ncohort = {len(DEVICES)}\nquorum = 1.0'
TABLES: Final = f"""[privacy]
epsilon = 3.0
delta = 1e-8

[deployment.roles]
helper.nodes = ["{HELPER}"]
gateway.nodes = ["{GATEWAY}"]
"""


def store_fleet() -> Table:
    """Release two models, roll back to the first, have a third held back, and return what the current code finds.

    The hub and the helper must be running.
    """
    write_text("phones.toml", make_edition_plan("fleet", SETTINGS, SOFTMAX, TABLES, ROWS, edition="0.5"))
    # One round allows no comparison with the served model, and so editions after "0.5" hold the new model back.
    write_text("held.toml", make_edition_plan("fleet", SETTINGS, SOFTMAX, TABLES, ROWS))
    keys = [run_command("fleet", "key", "--home", f"homes/{name}").strip() for name in ("hub", HELPER)]

    with run_gateway() as url:
        devices = [open_device(name, url, keys) for name in DEVICES]
        first_run = _train("phones.toml", devices)
        _train("phones.toml", devices)
        _train("held.toml", devices)

        run_command("fleet", "release", first_run, "--home", "homes/hub")
        for device in devices:
            wait_for_model(device, first_run)

    return {
        "keys": keys,
        "releases": ask_json("fleet", "release", "--home", "homes/hub"),
        "devices": {name: describe_device(device) for name, device in zip(DEVICES, devices, strict=True)},
    }


@contextlib.contextmanager
def run_gateway() -> Iterator[str]:
    """Run the gateway on a free port, and yield its URL."""
    with run_machine("gateway", f"homes/{GATEWAY}", "--listen", "127.0.0.1:0"):
        log = Path("homes", f"{GATEWAY}.log")
        yield wait_for(lambda: re.search(r"http://127\.0\.0\.1:\d+", log.read_text(encoding="utf-8")), "its URL")[0]


def open_device(name: str, url: str, keys: list[str]) -> Device:
    """Return the device whose state is in ``devices/NAME``. ``keys`` are those of the hub and of the helper."""
    federation_key, helper_key = keys
    secret = Path("homes", GATEWAY, "token-secret").read_bytes().strip()

    # A budget without a period never renews, so the ledger's totals do not depend on the day of the check.
    policy = Policy(min_reports=len(DEVICES), max_total_epsilon=10, budget_period_days=float("inf"))
    return Device(
        gateway=url,
        population=POPULATION,
        federation_key=federation_key,
        helper_key=helper_key,
        token=lambda: issue_token(secret, POPULATION, name, 3600),
        state=Path("devices", name),
        examples=lambda _: (FEATURES, LABELS),
        policy=policy,
    )


def describe_device(device: Device) -> Table:
    """Return what a device has stored: its model, and the privacy that it has spent."""
    model = device.latest_model(offline=True)
    spent = device.privacy_spent()
    return {
        "model": model.run,
        "predictions": model.predict(FEATURES).tolist(),
        "runs": list(spent.runs),
        "epsilon": spent.epsilon,
    }


def wait_for_model(device: Device, run: str) -> None:
    """Wait until a device has downloaded the model of a run."""
    wait_for(lambda: getattr(device.latest_model(), "run", None) == run, f"the gateway to serve the model of {run}")


def _train(plan: str, devices: list[Device]) -> str:
    run = str(ask_json("submit", plan, "--home", "homes/ada")["run"])
    for device in devices:
        _report(device)

    view = wait_for_run(run)
    assert view["status"] == "completed", view
    return run


def _report(device: Device) -> None:
    def has_reported() -> bool:
        outcome = device.run_once()
        assert outcome.kind in ("waiting", "failed", "reported"), outcome
        time.sleep(0.6)  # the gateway limits the rate of each device's requests
        return outcome.kind == "reported"

    wait_for(has_reported, "a device to report")
