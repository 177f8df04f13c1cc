"""Real network faults between three network namespaces: partitions, packet loss, low bandwidth and high latency."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import hansa as hs
from hansa.deployment.process.address import Address
from hansa.deployment.wire import api
from tests.deployment.faults import homes as testbed
from tests.deployment.faults import memory_cluster
from tests.deployment.faults.homes import Homes
from tests.deployment.faults.process_cluster import ProcessCluster, process_cluster

pytestmark = pytest.mark.slow

TWO = ("ada", "bela")
NET = f"10.231.{os.environ.get('PYTEST_XDIST_WORKER', 'gw0')[2:]}"
"""Each parallel test worker uses its own subnet."""
HUB = f"{NET}.1"


def ip(*arguments: str, check: bool = True) -> str:
    process = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
    if check and process.returncode != 0:
        pytest.skip(f"ip {' '.join(arguments)}: {process.stderr.strip()}")
    return process.stdout


class Net:
    """Namespaces for a hub and two nodes, joined by a bridge in the hub's."""

    def __init__(self) -> None:
        self.tag = f"hn{os.getpid()}"

    def space(self, name: str) -> str:
        return f"{self.tag}-{name}"

    def make(self) -> None:
        for name in ("hub", *TWO):
            ip("netns", "add", self.space(name))
            ip("-n", self.space(name), "link", "set", "lo", "up")
        hub = self.space("hub")
        ip("-n", hub, "link", "add", "br0", "type", "bridge")
        ip("-n", hub, "addr", "add", f"{HUB}/24", "dev", "br0")
        ip("-n", hub, "link", "set", "br0", "up")
        for number, name in enumerate(TWO, 2):
            ip("-n", hub, "link", "add", f"to-{name}", "type", "veth", "peer", "name", "up0", "netns", self.space(name))
            ip("-n", hub, "link", "set", f"to-{name}", "master", "br0", "up")
            ip("-n", self.space(name), "addr", "add", f"{NET}.{number}/24", "dev", "up0")
            ip("-n", self.space(name), "link", "set", "up0", "up")

        # Connect the test process, which acts as the operator.
        ip("link", "add", self.tag, "type", "veth", "peer", "name", "to-test", "netns", hub)
        ip("-n", hub, "link", "set", "to-test", "master", "br0", "up")
        ip("addr", "add", f"{NET}.254/24", "dev", self.tag)
        ip("link", "set", self.tag, "up")

    def remove(self) -> None:
        ip("link", "del", self.tag, check=False)  # deleting the namespace would remove it only later
        for name in ("hub", *TWO):
            ip("netns", "del", self.space(name), check=False)

    def partition(self, name: str) -> None:
        ip("-n", self.space("hub"), "link", "set", f"to-{name}", "down")

    def heal(self, name: str) -> None:
        ip("-n", self.space("hub"), "link", "set", f"to-{name}", "up")

    def bytes(self, name: str) -> int:
        """Return the number of bytes that a node has received."""
        text = ip("netns", "exec", self.space(name), "cat", "/sys/class/net/up0/statistics/rx_bytes")
        return int(text)

    def shape(self, name: str, *arguments: str) -> None:
        """Apply a qdisc to the traffic towards a node."""
        self._run("hub", "tc", "qdisc", "add", "dev", f"to-{name}", "root", *arguments)

    def lose(self, name: str, every: int) -> None:
        """Drop one in ``every`` packets to and from a node."""
        for chain, way in (("INPUT", "-i"), ("OUTPUT", "-o")):
            which = ("-m", "statistic", "--mode", "nth", "--every", str(every), "--packet", "0")
            self._run(name, "iptables", "-A", chain, way, "up0", *which, "-j", "DROP")

    def lost(self, name: str) -> int:
        """Return the number of dropped packets to a node."""
        return int(self._run(name, "iptables", "-L", "INPUT", "-v", "-x").splitlines()[2].split()[0])

    def _run(self, name: str, *command: str) -> str:
        process = subprocess.run([*self.prefix(name), *command], capture_output=True, text=True, check=False)
        if process.returncode != 0:
            pytest.skip(f"{' '.join(command)}: {process.stderr.strip()}")
        return process.stdout

    def prefix(self, name: str) -> tuple[str, ...]:
        return ("ip", "netns", "exec", self.space(name))


@pytest.fixture
def net() -> Iterator[Net]:
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "tc", "iptables"))):
        pytest.skip("network namespaces need root, and the tools ip, tc and iptables")
    network = Net()
    try:
        network.make()
        yield network
    finally:
        network.remove()


def make_homes(tmp_path: Path, **table: int) -> Homes:
    folder = tmp_path / "league"
    folder.mkdir()
    return testbed.make(folder, Address(HUB, 7400), TWO, **table)


def prefixes(net: Net) -> dict[str, tuple[str, ...]]:
    return {name: net.prefix(name) for name in ("hub", *TWO)}


async def submit(cluster: ProcessCluster, plan: str) -> str:
    await cluster.up()
    answer = await cluster.ask(api.Submit(plan, data="table"), api.Submitted)
    assert isinstance(answer, api.Submitted)
    return answer.run


async def wait_for_bytes(net: Net, name: str, count: int) -> None:
    """Wait until a node has received ``count`` bytes."""
    async with asyncio.timeout(60):
        while await asyncio.to_thread(net.bytes, name) < count:
            pass


def test_large_transfer_resumes_after_partition(net: Net, tmp_path: Path) -> None:
    homes = make_homes(tmp_path, features=400_000, rows=12)
    plan = testbed.plan(hs.FedAvg(rounds=1, cohort=2, quorum=1.0, deadline=300.0))
    baseline = memory_cluster.run_plan(homes, tmp_path / "plain", plan).models[0]
    size = len(baseline)
    net.shape("ada", "tbf", "rate", "20mbit", "burst", "64kb", "latency", "200ms")

    async def scenario(partition: bool) -> int:
        async with process_cluster(homes, 7400, prefixes=prefixes(net)) as cluster:
            await cluster.up()
            before = net.bytes("ada")
            run = await submit(cluster, plan)
            if partition:
                await wait_for_bytes(net, "ada", before + size * 3 // 4)
                net.partition("ada")
                hub = cluster.hub
                await hub.until(
                    lambda: any("node disconnected" in line and "ada" in line for line in hub.stderr_lines), 120
                )
                net.heal("ada")
            view = await cluster.wait_for_end(run, 200)
            assert (view.status, view.cause) == ("completed", "")
            total = net.bytes("ada") - before
            await cluster.stop()
            assert cluster.model(run) == baseline
            return total

    fault_free_bytes = asyncio.run(scenario(False))
    partitioned_bytes = asyncio.run(scenario(True))
    # Restarting the transfer would add 3/4 of a model. Resuming repeats only a 1 MiB piece and 1 MiB of buffered data.
    assert partitioned_bytes < fault_free_bytes + size // 2, (fault_free_bytes, partitioned_bytes, size)


def test_long_partition_only_excludes_partitioned_node(net: Net, tmp_path: Path) -> None:
    homes = make_homes(tmp_path, features=20_000)
    plan = testbed.plan(hs.FedAvg(rounds=4, cohort=2, quorum=0.5, deadline=3.0))

    # A round takes milliseconds, so all four could end before this process hears of the start. Over this link, the
    # model of 240 kB needs ten seconds, which leaves ample time to cut the link during the first transfer.
    net.shape("ada", "tbf", "rate", "200kbit", "burst", "16kb", "latency", "400ms")

    async def scenario() -> None:
        async with process_cluster(homes, 7400, prefixes=prefixes(net)) as cluster:
            run = await submit(cluster, plan)
            times, notes = {}, {}
            async for event in cluster.events(run):
                if event.kind == "status" and event.text.startswith("runs with"):
                    net.partition("ada")
                if event.kind == "round":
                    times[event.round], notes[event.round] = event.time, event.text
            view = await cluster.view(run)
            assert (view.status, view.cause, view.round) == ("completed", "", 4)
            assert all("ada" in notes[number] for number in (1, 2, 3, 4)), notes
            assert all("bela" not in note for note in notes.values())
            # Training and evaluation each have their own deadline.
            assert max(times[number] - times[number - 1] for number in (1, 2, 3, 4)) < 2 * 3.0 + 2.0

    asyncio.run(scenario())


@pytest.mark.parametrize("line", ["low-bandwidth", "high-latency"])
def test_slow_lossy_link_does_not_change_model(line: str, net: Net, tmp_path: Path) -> None:
    for name in TWO:
        if line == "low-bandwidth":  # packets queue behind each other
            net.shape(name, "tbf", "rate", "500kbit", "burst", "4kb", "latency", "400ms")
        else:  # constant delay
            net.shape(name, "netem", "delay", "40ms")
        net.lose(name, 10)
    homes = make_homes(tmp_path)
    plan = testbed.plan(hs.FedAvg(rounds=30, cohort=2, quorum=1.0))
    baseline = memory_cluster.run_plan(homes, tmp_path / "plain", plan).models[0]

    async def scenario() -> None:
        async with process_cluster(homes, 7400, prefixes=prefixes(net)) as cluster:
            run = await submit(cluster, plan)
            assert (await cluster.wait_for_end(run)).status == "completed"
            await cluster.stop()
            assert cluster.model(run) == baseline

    asyncio.run(scenario())
    assert min(map(net.lost, TWO)) > 0
