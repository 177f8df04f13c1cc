"""Opens the fleet of a release. ``expected`` is the table that ``archive_fleet.store_fleet`` returned at that release."""

from __future__ import annotations

from tests.releases.archive_fleet import describe_device, open_device, run_gateway, wait_for_model
from tests.releases.harness import Breaks, Table, ask_json, require_same, run_command


def check_fleet(expected: Table, breaks: Breaks) -> None:
    """Check the released models of the running hub, the gateway's home, and the devices' state folders."""
    with breaks.step("the fleet's releases"):
        require_same(expected["releases"], ask_json("fleet", "release", "--home", "homes/hub"), "releases")

    with breaks.step("the gateway's home"), run_gateway() as url:
        devices = {name: open_device(name, url, expected["keys"]) for name in expected["devices"]}
        for name, device in devices.items():
            with breaks.step(f"devices/{name}"):
                require_same(expected["devices"][name], describe_device(device), "state")

        # The hub must still have the files of the model that was rolled back, and continue the sequence that devices know.
        with breaks.step("a new release of the replaced model"):
            replaced = next(model["run"] for model in expected["releases"] if not model["is_current"])
            run_command("fleet", "release", replaced, "--home", "homes/hub")
            for device in devices.values():
                wait_for_model(device, replaced)
