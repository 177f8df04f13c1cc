"""The hub reports each lasting change of a node's condition once, also across its own restarts."""

import time

import pytest

from hansa.deployment.daemon.lifecycle import scrape_metrics
from hansa.deployment.machine.settings import load_hub
from hansa.deployment.operations.notifications.node_monitor import NodeMonitor
from hansa.deployment.store.tables.health_reports import HealthTable
from hansa.deployment.wire.health import ReportHealth
from tests.deployment.federation import TWO, drive, federation
from tests.deployment.hub.runs import FEDAVG

pytestmark = pytest.mark.slow


class Channel:
    """Collects a monitor's notifications, under a clock that a test moves."""

    def __init__(self):
        self.offset = 0.0

    def clock(self):
        return time.time() + self.offset

    def attach(self, hub):
        self.monitor = NodeMonitor(hub, lambda event, key, text, data: self.sent.append((event, data["node"])))

    def after(self, seconds):
        self.offset += seconds
        self.sent = []
        self.monitor.check()
        return self.sent


def test_only_a_lasting_absence_of_an_enrolled_node_is_reported(tmp_path):
    channel = Channel()

    async def scenario():
        async with federation(tmp_path, TWO, clock=channel.clock) as fed:
            channel.attach(fed.hub)
            assert channel.after(600) == []
            await fed.cut("node-0")
            assert channel.after(60) == []
            await fed.dial("node-0")
            assert channel.after(600) == []

            await fed.cut("node-1")
            await fed.hub.revoke("node-1", "admin")
            for _ in range(2):
                await fed.cut("node-0")
                assert channel.after(121) == [("node.offline", "node-0")]
                assert channel.after(600) == []
                assert 'hansa_nodes_unready{reason="offline"} 1.0' in scrape_metrics(fed.hub)

                await fed.dial("node-0")
                assert channel.after(1) == [("node.online", "node-0")]
                assert 'hansa_nodes_unready{reason="offline"} 0.0' in scrape_metrics(fed.hub)

    drive(scenario())


@pytest.mark.parametrize("crash", [False, True])
def test_restarted_hub_reports_only_the_node_that_stays_away(tmp_path, crash):
    channel = Channel()

    async def restart(fed, connected):
        fed.hub.database.commit()
        await fed.stop_hub(crash)
        for name in connected:
            await fed.cut(name)
        channel.offset += 900
        channel.attach(await fed.start_hub())
        assert channel.after(30) == []
        await fed.dial("node-0")

    async def scenario():
        async with federation(tmp_path, TWO, clock=channel.clock) as fed:
            await restart(fed, ["node-0", "node-1"])
            assert channel.after(121) == [("node.offline", "node-1")]

            await restart(fed, ["node-0"])
            assert channel.after(121) == []
            await fed.dial("node-1")
            assert channel.after(1) == [("node.online", "node-1")]

    drive(scenario())


def test_failed_check_is_reported_when_it_begins_or_gets_worse(tmp_path):
    channel = Channel()
    steps = [  # seconds, warnings, problems, whether a notification follows
        (300, ("certificate", "hub-audit-log"), (), False),
        (300, ("disk",), (), True),
        (300, (), ("disk",), True),
        (300, (), ("disk",), False),
        (300, ("disk",), (), False),
        (300, (), (), False),
        (300, (), ("disk",), True),
        (1, (), ("hub-audit-log",), False),
        (300, (), ("hub-audit-log",), True),
    ]

    async def scenario():
        async with federation(tmp_path, TWO, clock=channel.clock) as fed:
            for seconds, warnings, problems, is_reported in steps:
                channel.attach(fed.hub)  # a new monitor remembers what the last one has reported
                report = ReportHealth(channel.clock(), 0, None, warnings, problems)
                HealthTable(fed.hub.database).put("node-0", report, channel.clock())
                assert channel.after(seconds) == ([("node.unhealthy", "node-0")] if is_reported else [])
                assert f'hansa_nodes_unready{{reason="unhealthy"}} {len(problems)}.0' in scrape_metrics(fed.hub)

    drive(scenario())


@pytest.mark.parametrize(
    ("table", "is_sent"),
    [
        ('format = "slack"', True),
        ('format = "slack", events = ["approval.pending", "run.finished", "certificate.expiring"]', False),
        ('format = "standard"', True),
        ('events = ["node.offline"]', True),
    ],
)
def test_node_events_are_sent_unless_a_list_omits_them(tmp_path, table, is_sent):
    (tmp_path / "hub.toml").write_text(f"notifications = {{ {table} }}")
    assert load_hub(tmp_path / "hub.toml").notifications.includes("node.offline") == is_sent


def test_hub_counts_the_bytes_that_it_sends(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO) as fed:
            await fed.run(FEDAVG)
            received = sum(node.metrics.bytes.value("in") for node in fed.nodes.values())
            assert 0 < fed.hub.metrics.bytes.value("out") <= received

    drive(scenario())
