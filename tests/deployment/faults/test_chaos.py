"""Chaos test: under a seeded schedule of process and network faults, a run ends with the fault-free model."""

from __future__ import annotations

import asyncio
import os
import random
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

import hansa as hs
from hansa.deployment.process.address import Address
from hansa.deployment.wire import api
from tests.deployment.faults import homes as testbed
from tests.deployment.faults import memory_cluster
from tests.deployment.faults.homes import NAMES
from tests.deployment.faults.process_cluster import Machine, ProcessCluster, Proxy, free_port, process_cluster

pytestmark = pytest.mark.slow

FAULTS = 54
PLAN = testbed.plan(hs.FedAvg(rounds=FAULTS // 2 + 6, cohort=3, quorum=1.0, deadline=600.0))
PAUSE = 0.3
"""How long a transient fault lasts, in seconds."""


class Chaos:
    """A seeded random fault injector."""

    def __init__(self, cluster: ProcessCluster, proxy: Proxy, seed: int) -> None:
        self.cluster, self.proxy, self.random = cluster, proxy, random.Random(seed)
        self.counts: Counter[str] = Counter()
        self.kinds: list[tuple[int, Callable[[], str]]] = [
            (3, self.kill_hub), (4, self.kill_node), (4, self.kill_worker), (3, self.pause_node), (1, self.pause_hub),
            (4, self.cut), (2, self.cut_in_the_middle), (2, self.slow), (2, self.drip), (2, self.flap),
        ]  # fmt: skip

    def inject(self) -> None:
        """Inject one random fault."""
        kinds = [kind for weight, kind in self.kinds for _ in range(weight)]
        while not (name := self.random.choice(kinds)()):
            pass
        self.counts[name] += 1

    def kill_hub(self) -> str:
        return "hub killed" if self.cluster.hub.kill() else ""

    def kill_node(self) -> str:
        return "node killed" if self.node().kill() else ""

    def kill_worker(self) -> str:
        machine = self.random.choice(list(self.cluster.machines.values()))
        workers = machine.workers()
        if not workers:
            return ""
        try:
            os.kill(self.random.choice(sorted(workers)), signal.SIGKILL)
        except ProcessLookupError:
            return ""
        return "worker killed"

    def pause_node(self) -> str:
        return self.pause(self.node().name, "node stopped for a while")

    def pause_hub(self) -> str:
        return self.pause("hub", "hub stopped for a while")

    def cut(self) -> str:
        return "connections cut" if self.proxy.cut() else ""

    def cut_in_the_middle(self) -> str:
        self.proxy.cut_after = self.proxy.bytes + self.random.randrange(1, 5000)
        return "connection cut after some bytes"

    def slow(self) -> str:
        self.proxy.delay = 0.02
        self.later(self.heal)
        return "high latency"

    def drip(self) -> str:
        self.proxy.drip = 100
        self.later(self.heal)
        return "fragmented stream"

    def flap(self) -> str:
        machine = self.node()
        for times in range(3):
            self.later(self.proxy.cut, times / 3)
        machine.kill()
        return "node flaps"

    def node(self) -> Machine:
        return self.cluster.machines[self.random.choice(NAMES)]

    def heal(self) -> None:
        self.proxy.delay, self.proxy.drip = 0.0, 0

    def pause(self, name: str, what: str) -> str:
        machine = self.cluster.machines[name]
        if not machine.kill(signal.SIGSTOP):
            return ""
        process = machine.process
        assert process is not None

        def resume() -> None:
            if process.returncode is None:
                process.send_signal(signal.SIGCONT)

        self.later(resume)
        return what

    @staticmethod
    def later(action: Callable[[], object], share: float = 1.0) -> None:
        asyncio.get_running_loop().call_later(PAUSE * share, action)


@pytest.mark.parametrize("seed", [1])
def test_chaos_run_matches_fault_free_model(tmp_path: Path, seed: int) -> None:
    port = free_port()
    folder = tmp_path / "league"
    folder.mkdir()

    async def scenario(proxy_port: int) -> tuple[Counter[str], str]:
        async with (
            Proxy(Address("127.0.0.1", port), proxy_port) as proxy,
            process_cluster(homes, port, {"cleo": {"CLOCK": "3600"}, "bela": {"CLOCK": "-3600"}}) as cluster,
        ):
            await cluster.up()
            answer = await cluster.ask(api.Submit(PLAN, data="table"), api.Submitted)
            run = answer.run
            chaos = Chaos(cluster, proxy, seed)
            last, injected = -1, 0
            async with asyncio.timeout(300):
                view = await cluster.view(run)
                while view.status not in ("completed", "failed", "stopped"):
                    async for event in cluster.events(run):
                        assert event.kind != "trouble", event.text
                        if event.kind != "round":
                            continue
                        assert event.round == last + 1, "a round was reported twice or skipped"
                        last = event.round
                        for _ in range(2):
                            if injected < FAULTS:
                                chaos.inject()
                                injected += 1
                    view = await cluster.view(run)
                    assert view.status in ("running", "completed"), view
                    assert view.round is None or view.round >= last
            assert (view.status, view.cause, view.round) == ("completed", "", view.rounds)
            assert sum(chaos.counts.values()) >= 50
            await cluster.up()
            await cluster.stop()
            assert cluster.model(run) == baseline
            return chaos.counts, run

    proxy_port = free_port()
    homes = testbed.make(folder, Address("127.0.0.1", proxy_port))
    outcome = memory_cluster.run_plan(homes, tmp_path / "plain", PLAN)
    baseline = outcome.models[0]
    counts, _ = asyncio.run(scenario(proxy_port))
    assert len(counts) >= 8
