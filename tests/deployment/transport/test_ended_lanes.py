"""Each side deletes a run's lanes when it learns that the run ended. Nothing is lost, duplicated or mistaken for a rollback."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.deployment.machine.settings import HubSettings
from hansa.deployment.wire import api
from tests.deployment.federation import PLAN, Federation, drive, federation
from tests.deployment.hub.runs import wait_for_round
from tests.deployment.store.tables.mailboxes import Machine

RUN, OTHER = "00000000000000aa", "00000000000000bb"
FEDAVG = PLAN.format(name="fedavg")
LONG = FEDAVG.replace("rounds = 3", "rounds = 40")


ACTIONS = ("deliver", "end", "reconnect", "write", "send", "receive", "hear", "crash a", "crash b")


class LaneModel:
    """A model in which A sends to B over several attempts at one run. The hub ends each attempt; the node learns later.

    Like real streams, these are ordered and lose everything in flight when they break. The control lane is durable,
    so the hub resends the End on the next stream, and the node its answer.
    """

    def __init__(self, folder: Path, hub: str) -> None:
        self.a, self.b, self.hub = Machine(folder / "a"), Machine(folder / "b"), hub
        self.attempts, self.open = {"a": 1, "b": 1}, True
        self.count, self.past = 0, 0
        self.put: dict[int, list[int]] = {1: []}
        self.taken: dict[int, list[int]] = {1: []}
        self.down: list[tuple[str, int, int]] = []
        self.up: list[tuple[str, int]] = []
        self.reconnect()

    def reconnect(self) -> None:
        self.a.database.commit()
        self.b.database.commit()
        received = self.b.mailbox.lanes("a", 10).get(RUN, 0)
        assert received <= self.a.mailbox.sent("b", RUN), "this would look like a rollback"
        self.a.mailbox.acknowledge("b", RUN, received)
        self.past, self.down, self.up = received, [], []
        if self.hub == "a" and self.attempts["b"] < self.attempts["a"]:
            self.down.append(("end", self.attempts["a"], 0))
        if self.hub == "b" and self.attempts["a"] < self.attempts["b"]:
            self.up.append(("end", self.attempts["b"]))
        elif self.hub == "b" and not self.open:
            self.down.append(("answer", self.attempts["a"], 0))

    def end(self) -> None:
        """End the run at the hub, and resume it."""
        machine = self.a if self.hub == "a" else self.b
        machine.mailbox.end_run(RUN)
        machine.database.commit()
        attempt = self.attempts[self.hub] = self.attempts[self.hub] + 1
        if self.hub == "a":
            self.put[attempt] = []
            self.down.append(("end", attempt, 0))
        else:
            self.open, self.taken[attempt] = False, []
            self.up.append(("end", attempt))

    def write(self) -> None:
        self.count += 1
        self.a.mailbox.put("b", RUN, "x", "y", self.a.body(self.count, large=False))
        self.a.database.commit()
        self.put[self.attempts["a"]].append(self.count)

    def send(self) -> None:
        parcel = self.a.mailbox.next("b", RUN, self.past)
        if parcel is not None:
            self.past = parcel.seq
            self.down.append(("message", parcel.seq, int(parcel.body.inline or b"")))

    def receive(self) -> None:
        if not self.down:
            return
        kind, number, text = self.down.pop(0)
        if kind == "end":
            self.b.mailbox.end_run(RUN)
            self.attempts["b"], self.taken[number] = number, []
        elif kind == "answer":
            self.open = number == self.attempts["b"]
        elif self.open or self.b.mailbox.has_lane("a", RUN):  # as a link treats rejected messages
            if self.b.mailbox.accept("a", RUN, number) and self.open:
                self.taken[self.attempts["b"]].append(text)
            self.up.append(("got", number))
        else:
            self.up.append(("got", number))
        self.b.database.commit()

    def hear(self) -> None:
        if not self.up:
            return
        kind, number = self.up.pop(0)
        if kind == "got":
            self.a.mailbox.acknowledge("b", RUN, number)
        elif number > self.attempts["a"]:
            self.a.mailbox.end_run(RUN)
            self.attempts["a"], self.put[number] = number, []
            self.down.append(("answer", number, 0))
        self.a.database.commit()

    def deliver(self) -> None:
        """Deliver a new message and everything in flight before it, without delivering the acknowledgements."""
        self.write()
        self.send()
        while self.down:
            self.receive()

    def crash(self, machine: Machine) -> None:
        machine.crash()
        self.reconnect()


@pytest.mark.slow
@given(st.sampled_from("ab"), st.lists(st.sampled_from(ACTIONS), min_size=10, max_size=80))
def test_messages_arrive_once_and_in_order_per_attempt(hub: str, actions: list[str]) -> None:
    folder = Path(tempfile.mkdtemp())
    try:
        world = LaneModel(folder, hub)
        for action in actions:
            if action.startswith("crash"):
                world.crash(world.a if action == "crash a" else world.b)
            else:
                getattr(world, action)()
            for attempt, texts in world.taken.items():
                assert texts == world.put.get(attempt, [])[: len(texts)]
        world.reconnect()
        for _ in range(4):
            while world.down or world.up:
                world.receive()
                world.hear()
            for _ in range(world.count):
                world.send()
        assert world.attempts["a"] == world.attempts["b"]
        assert world.taken[world.attempts["a"]] == world.put[world.attempts["a"]]
        for machine in (world.a, world.b):
            machine.mailbox.end_run(RUN)
            assert machine.database.read("SELECT * FROM lanes") == []
            assert machine.database.read("SELECT * FROM outbox") == []
            machine.database.close()
    finally:
        shutil.rmtree(folder)


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path / "a")


def write(machine: Machine, run: str, peer: str = "b") -> int:
    machine.mailbox.put(peer, run, "x", "y", machine.body(1, large=False))
    return machine.mailbox.sent(peer, run)


def test_new_lanes_number_above_deleted_ones(machine: Machine) -> None:
    assert [write(machine, RUN) for _ in range(3)] == [1, 2, 3]
    assert [write(machine, OTHER) for _ in range(2)] == [1, 2]
    machine.mailbox.end_run(RUN)
    assert write(machine, OTHER) == 3  # an open lane keeps its numbering
    machine.mailbox.end_run(OTHER)
    machine.mailbox.end_run(OTHER)
    assert write(machine, RUN) == 4
    assert write(machine, OTHER) == 4
    assert write(machine, "") == 1  # the control lane never ends
    assert write(machine, RUN, "c") == 1  # numbering is per peer
    machine.database.close()


def test_lane_opened_by_peer_numbers_above_deleted_ones(machine: Machine) -> None:
    for _ in range(3):
        write(machine, RUN)
    machine.mailbox.end_run(RUN)
    assert machine.mailbox.accept("b", RUN, 9)
    assert machine.mailbox.sent("b", RUN) == 3
    assert write(machine, RUN) == 4
    machine.database.close()


def test_deleting_shorter_lane_keeps_high_water_mark(machine: Machine) -> None:
    for _ in range(5):
        write(machine, RUN)
    write(machine, OTHER)
    machine.mailbox.end_run(RUN)
    machine.mailbox.end_run(OTHER)
    assert write(machine, OTHER) == 6
    machine.database.close()


def test_reset_restarts_numbering(machine: Machine) -> None:
    for _ in range(5):
        write(machine, RUN)
    machine.mailbox.end_run(RUN)
    machine.mailbox.reset("b")
    assert write(machine, RUN) == 1
    machine.database.close()


def test_envelope_sequences_are_deleted_per_run(machine: Machine) -> None:
    for run in (RUN, OTHER):
        for attempt in (1, 2):
            machine.mailbox.next_number(f"{run}/{attempt}", "x", "y")
    machine.mailbox.end_run(RUN)
    assert {run for (run,) in machine.database.read("SELECT run FROM sequences")} == {f"{OTHER}/1", f"{OTHER}/2"}
    machine.database.close()


def leftover_runs(fed: Federation) -> dict[str, list[str]]:
    """Return, per machine, the runs that still have lanes or sequence numbers."""
    machines = {"hub": fed.hub.database, **{name: node.database for name, node in fed.nodes.items()}}
    query = "SELECT run FROM lanes WHERE run != '' UNION SELECT run FROM sequences"
    return {name: [run for (run,) in database.read(query)] for name, database in machines.items()}


@pytest.mark.slow
@pytest.mark.parametrize("server", ["hub", "node-1"])
def test_ended_runs_leave_no_lanes(tmp_path: Path, server: str) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            for _ in range(2):
                assert (await fed.end(await fed.submit(FEDAVG, server=server))).status == "completed"
            stopped = await fed.submit(LONG, server=server)
            await wait_for_round(fed, stopped, 2)
            assert all(runs for runs in leftover_runs(fed).values())
            await fed.caller.ask(api.StopRun(stopped), api.Done)
            await fed.until(lambda: not any(leftover_runs(fed).values()), "nothing is left")
            # A resumed run still works after its lanes were deleted.
            baseline = await fed.run(LONG, server=server)
            for _ in range(2):
                await fed.caller.ask(api.ResumeRun(stopped), api.Submitted)
                await fed.until(lambda: fed.hub.runs.table.get(stopped).status == "running", "it runs")  # type: ignore[union-attr]
                await fed.caller.ask(api.StopRun(stopped), api.Done)
            await fed.caller.ask(api.ResumeRun(stopped), api.Submitted)
            view = await fed.end(stopped)
            assert view.status == "completed", view.cause
            np.testing.assert_array_equal(fed.model(stopped).flat, baseline.flat)
            await fed.until(lambda: not any(leftover_runs(fed).values()), "nothing is left")

    drive(scenario(), 60.0)


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True])
def test_node_offline_at_run_end_reconnects_with_stale_lane(tmp_path: Path, crash: bool) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            baseline = await fed.run(LONG)
            run = await fed.submit(LONG)
            await wait_for_round(fed, run, 3)
            await fed.stop_node("node-0", crash=crash)
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert leftover_runs(fed)["hub"] == []
            # The hub and the node now have different lane state, and reconnect after a hub restart.
            await fed.stop_hub(crash=crash)
            await fed.start_hub(HubSettings(data=fed.hub_settings.data))
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            node = await fed.start_node("node-0")
            for name in fed.names[1:]:
                await fed.cut(name)
                await fed.dial(name)
            view = await fed.end(run)
            assert view.status == "completed", (view.cause, view.party)
            np.testing.assert_array_equal(fed.model(run).flat, baseline.flat)
            assert "node-0" not in fed.ended and node.connected.is_set()
            await fed.until(lambda: not any(leftover_runs(fed).values()), "nothing is left")

    drive(scenario(), 60.0)
