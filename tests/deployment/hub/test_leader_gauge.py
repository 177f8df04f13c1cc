"""A hub serves valid metrics whether or not it leads, and its gauge says which."""

import contextlib
import socket
import time
import urllib.request

import pytest
from prometheus_client.parser import text_string_to_metric_families

from hansa.cli.demo.processes import start, wait_for_line
from hansa.deployment.identity.files import private_folder, write_private

pytestmark = pytest.mark.slow


def wait_for_gauge(address, expected):
    """Scrape the hub until its gauge has the expected value. Prometheus' own parser must accept every answer."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with opener.open(f"http://{address}/metrics", timeout=60) as response:
            families = {family.name: family for family in text_string_to_metric_families(response.read().decode())}

        (sample,) = families["hansa_hub_leader"].samples
        if sample.value == expected:
            return families
        time.sleep(0.1)

    pytest.fail(f"the gauge never became {expected}")


def test_gauge_follows_an_outage_of_the_database(postgresql, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"

    home = private_folder(tmp_path / "hub")
    settings = f'listen = "127.0.0.1:0"\nmetrics_listen = "{address}"\n[store]\nurl = "{postgresql.fresh()}"\n'
    write_private(home / "hub.toml", settings.encode())

    with contextlib.ExitStack() as processes:
        hub = start(processes, home, "hub", "--home", str(home), "--federation", "league", "--operator", "ada")
        wait_for_line(hub, "listens at")
        assert "hansa_nodes_connected" in wait_for_gauge(address, 1)

        postgresql.stop()
        try:
            assert list(wait_for_gauge(address, 0)) == ["hansa_hub_leader"]
        finally:
            postgresql.start()

        assert "hansa_nodes_connected" in wait_for_gauge(address, 1)
