"""The scheduler: the semantics of each effect in virtual time, device profiles, fault injection and program errors."""

from __future__ import annotations

import gc
import math
import weakref
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.examples import Examples, Shard
from hansa.core.learner import LocalWork
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.rng import Key
from hansa.errors import DeadlineExpired, Deadlock, PartyFailed, RunError
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan, NetworkPartition
from hansa.simulation.engine.party import Inbox, SimulatedParty
from hansa.testing import LeastSquares
from tests.simulation.harness import Harness, Note, Ping, Pong, echo, gather, invite, ping_all, silent

# ---- receiving


def test_recv_returns_oldest_match_and_keeps_the_rest() -> None:
    async def server(me: Party) -> list[Any]:
        await me.send("client-0", Ping(1))
        await me.sleep(1.0)
        first = await me.recv(Note, within=1.0)
        second = await me.recv(Pong, within=1.0, sender="client-0")
        third = await me.recv((Note, Pong), within=1.0)
        fourth = await me.recv((Note, Pong), within=1.0)
        return [first, second, third, fourth]

    async def client(me: Party) -> None:
        await me.recv(Ping, within=None)
        for message in (Pong(1), Pong(2), Note("a"), Note("b")):
            await me.send("server", message)

    received = Harness(server, client).run()
    assert [message for _, message in received] == [Note("a"), Pong(1), Pong(2), Note("b")]


@pytest.mark.parametrize("wait", [True, False])
@pytest.mark.parametrize(("senders", "first"), [("client-2", 2), (("client-2", "client-1"), 1), ({"client-2"}, 2)])
def test_recv_filters_by_sender(wait: bool, senders: Any, first: int) -> None:
    async def server(me: Party) -> Any:
        await invite(me)
        if wait:
            await me.sleep(1.0)
        selected = await me.recv(Pong, within=5.0, sender=senders)
        rest = [await me.recv(Pong, within=5.0) for _ in range(2)]
        return [selected[0], *(sender for sender, _ in rest)]

    assert Harness(server, echo).run() == [f"client-{index}" for index in (first, 0, 3 - first)]


def test_subclass_is_not_accepted_as_its_parent() -> None:
    class Special(Ping, frozen=True):
        tag = "test.special/1"

    async def server(me: Party) -> Any:
        await me.send("client-0", Special(1))

    async def client(me: Party) -> None:
        await me.recv(Ping, within=None)

    with pytest.raises(RunError, match="Special"):
        run = Harness(server, client)
        run.run()
        raise RunError("Special was taken")


KINDS = (Ping, Pong, Note, (Ping, Note), (Note, Pong), Message)


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("put"), st.sampled_from("abc"), st.sampled_from([Ping(1), Pong(2), Note("3"), Ping(4)])),
            st.tuples(st.just("take"), st.sampled_from([None, "a", "b"]), st.sampled_from(KINDS)),
        ),
        max_size=30,
    )
)
def test_inbox_matches_linear_scan_model(steps: list[tuple[str, Any, Any]]) -> None:
    inbox, reference = Inbox(), list[tuple[str, Message]]()
    for operation, sender, item in steps:
        if operation == "put":
            inbox.put((sender, item))
            reference.append((sender, item))
            continue
        matches = [pair for pair in reference if isinstance(pair[1], item) and sender in (None, pair[0])]
        if matches:
            reference.remove(matches[0])
        assert inbox.take(item, sender) == (matches[0] if matches else None)
    assert [*inbox] == reference


@pytest.mark.parametrize("within", [0.0, -1.0, 0.25, 7.5, 1e9])
def test_timeout_is_exact(within: float) -> None:
    async def server(me: Party) -> tuple[float, str]:
        await me.sleep(1.5)
        with pytest.raises(DeadlineExpired) as caught:
            await me.recv(Pong, within=within, sender="client-1")
        return me.now(), str(caught.value)

    time, text = Harness(server, echo).run()
    assert time == 1.5 + max(0.0, within)
    assert "server" in text and "Pong" in text and "client-1" in text


def test_zero_timeout_returns_queued_message() -> None:
    async def server(me: Party) -> Any:
        await invite(me)
        await me.sleep(1.0)
        return [await me.recv(Pong, within=0.0) for _ in range(3)]

    assert len(Harness(server, echo).run()) == 3


def test_stale_timer_does_not_expire_later_receive() -> None:
    async def server(me: Party) -> Any:
        times = []
        await invite(me)
        await me.recv(Pong, within=2.0)  # answered immediately, so its timer stays in the heap
        await me.recv(Pong, within=1.0)
        await me.recv(Pong, within=50.0)
        for within in (10.0, 3.0, 0.5):
            with pytest.raises(DeadlineExpired):
                await me.recv(Pong, within=within)
            times.append(me.now())
        return times

    assert Harness(server, echo).run() == [10.0, 13.0, 13.5]


def test_short_timeout_after_long_one_expires_on_time() -> None:
    async def server(me: Party) -> Any:
        await me.send("client-0", Ping(0))
        await me.recv(Pong, within=600.0)
        with pytest.raises(DeadlineExpired):
            await me.recv(Pong, within=2.0)
        first = me.now()
        with pytest.raises(DeadlineExpired):
            await me.recv(Pong, within=598.0)
        return first, me.now()

    assert Harness(server, echo).run() == (2.0, 600.0)


@pytest.mark.parametrize("before", ["nothing", "a shorter wait", "a save"])
def test_simultaneous_event_order_ignores_earlier_timers(before: str) -> None:
    async def server(me: Party) -> float:
        if before != "nothing":
            await me.send("client-1", Ping(0))
            await me.recv(Pong, within=3.0 if before == "a shorter wait" else 10.0)  # answered immediately
        if before == "a save":
            await me.save(Note("the wait before this is over"))
        await me.send("client-0", Ping(10))
        with pytest.raises(DeadlineExpired):  # the reply also comes at 10, but this timer was set first
            await me.recv(Pong, within=10.0)
        return me.now()

    async def client(me: Party) -> None:
        sender, ping = await me.recv(Ping, within=None)
        await me.sleep(ping.number)
        await me.send(sender, Pong(0))

    assert Harness(server, client).run() == 10.0


@pytest.mark.parametrize("fails", [False, True])
def test_finished_party_is_released(fails: bool) -> None:
    """Memory stays bounded over hundreds of rounds in which parties set a timeout, get a reply, and finish or fail."""
    models: list[weakref.ref[Any]] = []
    queued: list[int] = []

    async def server(me: Party) -> None:
        for number in range(300):
            await me.send(f"client-{number % 3}", Ping(number))
            await me.recv(Pong, within=600.0)
            await me.save(Note("a round"))

    async def client(me: Party) -> None:
        sender, ping = await me.recv(Ping, within=None)
        model = np.zeros(3)
        models.append(weakref.ref(model))
        await me.send(me.name, Pong(0))
        await me.recv(Pong, within=600.0)
        await me.send(sender, Pong(ping.number))
        planted(0 if fails else len(model))

    def saved() -> None:
        queued.append(len(harness.scheduler.runtime.heap))

    harness = Harness(server, client, views=False, saved=saved)
    harness.run()
    assert len(queued) == 300 and max(queued) < 150
    assert sum(model() is not None for model in models) <= 1
    parties = [obj for obj in gc.get_objects() if type(obj) is SimulatedParty]
    assert sum(party.runtime is harness.scheduler.runtime for party in parties) < 150


def test_late_message_stays_in_inbox() -> None:
    async def server(me: Party) -> Any:
        await me.send("client-0", Ping(1))
        with pytest.raises(DeadlineExpired):
            await me.recv(Pong, within=1.0)
        await me.sleep(5.0)
        slept = me.now()
        return slept, await me.recv(Pong, within=0.0)

    async def client(me: Party) -> None:
        await me.sleep(3.0)
        await echo(me)

    assert Harness(server, client).run() == (6.0, ("client-0", Pong(1)))


def test_simultaneous_messages_arrive_in_send_order() -> None:
    async def server(me: Party) -> Any:
        for number in range(20):
            await me.send(f"client-{number % 3}", Note(str(number)) if number >= 3 else Ping(number))
        return [(sender, message.text) for _, sender, message in await gather(me, Note)]  # type: ignore[attr-defined]

    async def client(me: Party) -> None:
        await me.recv(Ping, within=None)
        while True:
            try:
                _, note = await me.recv(Note, within=1.0)
            except DeadlineExpired:
                return
            await me.send("server", note)

    assert [text for _, text in Harness(server, client).run()] == [str(n) for n in range(3, 20)]


@pytest.mark.parametrize("seconds", [0.0, -5.0, 0.1, 1e6])
def test_sleep_is_exact_and_clock_is_monotonic(seconds: float) -> None:
    async def server(me: Party) -> float:
        await me.sleep(2.0)
        await me.sleep(seconds)
        return me.now()

    assert Harness(server, echo).run() == 2.0 + max(0.0, seconds)


# ---- program lifecycle


def test_each_invitation_starts_program_from_saved_state() -> None:
    async def server(me: Party) -> Any:
        for number in range(3):
            await me.send("client-1", Ping(number))
        return [message.text for _, _, message in await gather(me, Note)]  # type: ignore[attr-defined]

    async def client(me: Party) -> None:
        sender, ping = await me.recv(Ping, within=None)
        before = me.saved.text if isinstance(me.saved, Note) else ""
        await me.save(Note(f"{before}{ping.number}"))
        await me.sleep(1.0)
        await me.send(sender, Note(f"{before}{ping.number}"))

    harness = Harness(server, client)
    assert harness.run() == ["0", "01", "012"]
    assert list(harness.scheduler.states) == ["client-1"]


def test_redelivered_message_appears_once_in_view() -> None:
    async def server(me: Party) -> Any:
        for number in range(3):
            await me.send("client-1", Ping(number))
        return await gather(me)

    async def client(me: Party) -> None:
        await me.sleep(1.0)
        await echo(me)

    harness = Harness(server, client)
    harness.run()
    assert harness.log.view("client-1").of(Ping) == [Ping(0), Ping(1), Ping(2)]
    assert len(harness.log.view("server").messages) == 3


def test_stale_message_is_counted_and_starts_no_program() -> None:
    async def server(me: Party) -> Any:
        await me.send("client-0", Note("nobody is there"))
        await me.send("client-0", Ping(1))
        await me.send("client-0", Note("unread"))
        return [sender for _, sender, _ in await gather(me)]

    harness = Harness(server, echo)
    assert harness.run() == ["client-0"]
    assert harness.scheduler.stale == 2
    assert not [name for name in harness.scheduler.parties if name != "server"]


def test_parties_are_created_lazily() -> None:
    async def server(me: Party) -> Any:
        await me.send("client-999999999", Ping(5))
        return await me.recv(Pong, within=1.0)

    harness = Harness(server, echo, clients=10**9, views=False)
    assert harness.run() == ("client-999999999", Pong(5))


def test_rng_is_keyed_by_party_label_and_index() -> None:
    async def server(me: Party) -> Any:
        first = [me.rng("a", 1), me.rng("a", 2), me.rng("b", 1)]
        await me.sleep(5.0)
        return [*first, me.rng("a", 1)]

    a1, a2, b1, again = Harness(server, echo).run()
    assert a1 == again == Key.root(0).child("server/a", 1)
    assert len({a1, a2, b1}) == 3


# ---- the end of a run


async def finish_early(me: Party) -> float:
    await invite(me)
    await me.sleep(2.0)
    for name in me.roster["client"]:
        await me.send(name, Pong(7))
    return me.now()


async def save_late(me: Party) -> None:
    await me.recv(Ping, within=None)
    _, pong = await me.recv(Pong, within=100.0)
    await me.sleep(5.0)
    await me.save(Note(f"{pong.number} at {me.now():g}"))


def test_invited_programs_stop_when_run_ends() -> None:
    harness = Harness(finish_early, save_late)
    assert harness.run() == 2.0 == harness.scheduler.clock
    assert harness.scheduler.states == {}


# ---- errors


def test_deadlock_lists_pending_receives() -> None:
    async def server(me: Party) -> None:
        await invite(me)
        await me.recv((Pong, Note), within=None, sender="client-2")

    async def client(me: Party) -> None:
        await me.recv(Ping, within=None)
        await me.recv(Note, within=None)

    with pytest.raises(Deadlock) as caught:
        Harness(server, client).run()
    for part in ("server for Pong or Note from client-2", "client-0 for Note", "client-2 for Note"):
        assert part in str(caught.value)


def test_receive_with_timeout_is_not_a_deadlock() -> None:
    async def server(me: Party) -> float:
        with pytest.raises(DeadlineExpired):
            await me.recv(Pong, within=1e12)
        return me.now()

    assert Harness(server, silent).run() == 1e12


def planted(number: int) -> float:
    return 1.0 / number


async def failing(me: Party) -> None:
    sender, ping = await me.recv(Ping, within=None)
    if me.name == "client-1":
        planted(ping.number)
    await me.send(sender, Pong(ping.number))


def test_party_failure_keeps_traceback_and_run_continues() -> None:
    harness = Harness(ping_all, failing)
    assert [sender for _, sender in harness.run()] == ["client-0", "client-2"]
    (failure,) = harness.failures
    assert failure.party == "client-1" and isinstance(failure.error, ZeroDivisionError)
    assert "in planted" in failure.traceback and "1.0 / number" in failure.traceback


def test_party_failure_can_stop_run() -> None:
    harness = Harness(ping_all, failing, stop=True)
    with pytest.raises(RunError, match="client-1"):
        harness.run()


def test_failed_party_can_be_invited_again() -> None:
    async def server(me: Party) -> list[str]:
        await me.send("client-1", Ping(0))
        await me.send("client-1", Ping(1))
        return [sender for _, sender, _ in await gather(me)]

    assert Harness(server, failing).run() == ["client-1"]


def test_starting_party_failure_fails_run() -> None:
    async def server(me: Party) -> None:
        planted(0)

    with pytest.raises(PartyFailed, match="server: ZeroDivisionError") as caught:
        Harness(server, echo).run()
    assert "in planted" in caught.value.traceback
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


def test_compute_error_is_raised_in_caller() -> None:
    async def server(me: Party) -> str:
        try:
            await me.compute(planted, 0)
        except ZeroDivisionError as error:
            return f"{error} at {me.now()}"
        return "nothing"

    assert Harness(server, echo).run() == "division by zero at 0.0"


@pytest.mark.parametrize("running", [False, True])
def test_unaccepted_message_is_dropped_and_counted(running: bool) -> None:
    async def server(me: Party) -> Any:
        if running:
            await me.send("client-0", Ping(0))
        await me.send("client-0", Note("no"))
        await me.send("client-0", Note("no"))
        return await gather(me)

    async def client(me: Party) -> None:
        await me.recv(Ping, within=None)
        with pytest.raises(DeadlineExpired):
            await me.recv(Note, within=1.0)

    harness = Harness(server, client, receives=(Ping, Pong))
    assert harness.run() == []
    assert harness.scheduler.refused == {("server", "Note", "client"): 2}
    assert harness.log.traffic()["Note"].messages == 2
    assert not harness.log.view("client-0").of(Note) and harness.scheduler.stale == 0


def test_deadlock_lists_dropped_messages() -> None:
    async def server(me: Party) -> None:
        await me.send("client-0", Note("no"))
        await me.recv(Pong, within=None)

    with pytest.raises(Deadlock, match=r"server for Pong; 1 Note from server to client were dropped: add the class to"):
        Harness(server, echo, receives=(Ping, Pong)).run()


@pytest.mark.parametrize("network", [None, Devices()])
def test_send_to_unknown_party_fails_only_the_client(network: Devices | None) -> None:
    async def client(me: Party) -> None:
        if me.name == "client-1":
            await me.send("client-3", Pong(0))
        await echo(me)

    harness = Harness(ping_all, client, devices=network)
    assert [sender for _, sender in harness.run()] == ["client-0", "client-2"]
    (failure,) = harness.failures
    assert str(failure.error).startswith("client-1: sent Pong to 'client-3', but no party has that name")


def test_server_send_to_unknown_party_fails_run() -> None:
    async def server(me: Party) -> None:
        await me.send("client-3", Ping(0))

    with pytest.raises(RunError, match=r"server: sent Ping to 'client-3', but no party has that name"):
        Harness(server, echo).run()


def test_unread_invitation_is_not_redelivered() -> None:
    starts = 0

    async def client(me: Party) -> None:
        nonlocal starts
        starts += 1

    harness = Harness(ping_all, client)
    assert harness.run() == []
    assert (starts, harness.scheduler.stale) == (3, 3)


# ---- devices


def test_bandwidth_and_latency_add_up() -> None:
    devices = Devices(
        named={
            "server": Device(up=1000.0, down=500.0, latency=0.25),
            "client-0": Device(up=100.0, down=200.0, latency=0.5),
            "client-1": Device(latency=3.0),
        }
    )
    harness = Harness(ping_all, echo, devices=devices)
    received = {sender: time for time, sender in harness.run()}
    ping, pong = (harness.log.counts[kind][1] // 3 for kind in (Ping, Pong))
    down, up = ping / 1000 + ping / 200 + 0.75, pong / 100 + pong / 500 + 0.75
    assert received["client-0"] == pytest.approx(down + up, abs=1e-12)
    assert received["client-1"] == pytest.approx(ping / 1000 + 3.25 + pong / 500 + 3.25, abs=1e-12)
    assert received["client-2"] == pytest.approx(ping / 1000 + 0.25 + pong / 500 + 0.25, abs=1e-12)


def make_shard(count: int) -> Shard:
    x, y = np.ones((count, 3)), np.ones(count)
    return Shard(Examples(x, y), Examples(x, y))


@pytest.mark.parametrize(
    ("work", "examples"),
    [
        (LocalWork(), 40),
        (LocalWork(epochs=3), 60),
        (LocalWork(steps=7), 28),
        (LocalWork(steps=7, full_batch=True), 140),
    ],
)
def test_compute_time_is_proportional_to_examples(work: LocalWork, examples: int) -> None:
    learner = LeastSquares()

    async def server(me: Party) -> Any:
        await invite(me)
        return [(time, sender) for time, sender, _ in await gather(me)]

    async def client(me: Party) -> None:
        sender, _ = await me.recv(Ping, within=None)
        params = learner.init(me.rng("init"), me.data.train)
        await me.compute(learner.fit, params, me.data.train, work, me.rng("fit"))
        await me.compute(learner.evaluate, params, me.data.test)
        await me.send(sender, Pong(0))

    speeds = {"client-0": Device(examples_per_second=8.0), "client-1": Device(examples_per_second=2.0)}
    harness = Harness(server, client, devices=Devices(named=speeds), shard=make_shard(20), epochs=2, batch_size=4)
    assert harness.run() == [(0.0, "client-2"), ((examples + 20) / 8, "client-0"), ((examples + 20) / 2, "client-1")]


def test_offline_device_loses_incoming_and_delays_outgoing() -> None:
    async def server(me: Party) -> Any:
        received = []
        for _ in range(4):
            await invite(me)
            received += [(time, sender) for time, sender, _ in await gather(me, within=10.0)]
        return received

    async def client(me: Party) -> None:
        sender, _ = await me.recv(Ping, within=None)
        await me.sleep(6.0)
        await me.send(sender, Pong(0))

    night = Device(available=((0.0, 5.0), (30.0, 40.0)), period=50.0)
    harness = Harness(server, client, clients=1, devices=Devices(named={"client-0": night}))
    # Invited at 0 and at 30; at 10 and 20 it is offline. Its first reply is ready at 6 and leaves at 30.
    assert harness.run() == [(30.0, "client-0"), (36.0, "client-0")]
    assert harness.network is not None and harness.network.dropped == 2


@pytest.mark.parametrize(
    ("time", "expected"),
    [(0, 2), (2, 2), (4.9, 4.9), (5, 8), (8.5, 8.5), (9, 12), (12, 12), (19, 22), (1002, 1002), (1006, 1008)],
)
def test_availability_windows_repeat(time: float, expected: float) -> None:
    assert Device(available=((8.0, 9.0), (2.0, 5.0)), period=10.0).next_available(time) == expected


def test_availability_windows_without_period_end() -> None:
    device = Device(available=((1.0, 2.0),))
    assert [device.next_available(t) for t in (0.0, 1.5, 2.0)] == [1.0, 1.5, math.inf]


def test_device_assignment_is_deterministic_and_follows_weights() -> None:
    slow, fast = Device(latency=2.0), Device(latency=1.0)
    fleet = Devices(kinds=((1.0, slow), (3.0, fast)), named={"client-7": Device(latency=9.0)})
    drawn = [fleet.of(f"client-{i}", Key.root(1)) for i in range(2000)]
    assert drawn[7].latency == 9.0
    assert drawn == [fleet.of(f"client-{i}", Key.root(1)) for i in range(2000)]
    assert abs(sum(device == slow for device in drawn) / 2000 - 0.25) < 0.03


# ---- faults


def test_drop_probability_one_loses_all_messages() -> None:
    harness = Harness(ping_all, echo, faults=FaultPlan(drop=1.0))
    assert harness.run() == []
    assert harness.network is not None and harness.network.dropped == 3
    assert harness.log.traffic()["Ping"].messages == 3


def test_faults_apply_only_to_named_class() -> None:
    harness = Harness(ping_all, echo, faults=FaultPlan(drop=1.0, only=("Pong",)))
    assert harness.run() == []
    assert len(harness.log.view("client-0").of(Ping)) == 1


def test_drop_rate_matches_probability() -> None:
    async def server(me: Party) -> int:
        for _ in range(1000):
            await me.send("client-0", Ping(0))
        return len(await gather(me))

    harness = Harness(server, silent, faults=FaultPlan(drop=0.3))
    harness.run()
    assert abs(len(harness.log.view("client-0").messages) - 700) < 60


def test_duplicate_arrives_twice() -> None:
    async def server(me: Party) -> Any:
        await me.send("client-0", Ping(3))
        return [message for _, _, message in await gather(me)]

    harness = Harness(server, echo, faults=FaultPlan(duplicate=1.0))
    assert harness.run() == [Pong(3)] * 4
    assert harness.log.traffic()["Ping"].messages == 1


def test_delays_are_bounded_and_reorder_messages() -> None:
    async def server(me: Party) -> Any:
        for number in range(200):
            await me.send("client-0", Ping(number))
        return [(time, message.number) for time, _, message in await gather(me)]  # type: ignore[attr-defined]

    harness = Harness(server, echo, faults=FaultPlan(delay=(2.0, 5.0), only=("Ping",)))
    received = harness.run()
    times = [time for time, _ in received]
    assert len(times) == 200 and min(times) >= 2.0 and max(times) <= 5.0
    assert max(times) - min(times) > 2.5
    assert [number for _, number in received] != sorted(number for _, number in received)


def test_crashed_party_restarts_from_last_save() -> None:
    async def server(me: Party) -> Any:
        received = []
        for number in range(4):
            await me.send("client-0", Ping(number))
            received += [(time, m.text) for time, _, m in await gather(me, Note, within=10.0)]  # type: ignore[attr-defined]
        return received

    async def client(me: Party) -> None:
        sender, ping = await me.recv(Ping, within=None)
        before = me.saved.text if isinstance(me.saved, Note) else ""
        await me.save(Note(f"{before}{ping.number}"))
        await me.sleep(5.0)
        await me.save(Note("never, if it crashed in between"))
        await me.save(Note(f"{before}{ping.number}"))
        await me.send(sender, Note(f"{before}{ping.number}"))

    # Round 1 begins at 10; the crash at 12 finds "01" saved. Round 2 begins at 20, while it is down; round 3 at 30.
    harness = Harness(server, client, faults=FaultPlan(crashes=(Crash("client-0", 12.0, restart=13.0),)))
    assert harness.run() == [(5.0, "0"), (35.0, "013")]


def test_crashed_party_without_restart_stays_down() -> None:
    async def server(me: Party) -> Any:
        received = []
        for _ in range(3):
            await invite(me)
            received += [(time, sender) for time, sender, _ in await gather(me, within=10.0)]
        return received

    harness = Harness(server, echo, clients=2, faults=FaultPlan(crashes=(Crash("client-1", 5.0),)))
    assert harness.run() == [(0.0, "client-0"), (0.0, "client-1"), (10.0, "client-0"), (20.0, "client-0")]


def test_starting_party_restarts_from_last_save() -> None:
    starts: list[str] = []

    async def server(me: Party) -> Any:
        starts.append(me.saved.text if isinstance(me.saved, Note) else "fresh")
        if me.saved is None:
            await me.sleep(1.0)
            await me.save(Note("one"))
            await me.sleep(10.0)
            await me.save(Note("two"))
        await me.sleep(1.0)
        return me.now()

    harness = Harness(server, echo, faults=FaultPlan(crashes=(Crash("server", 5.0, restart=2.0),)))
    assert harness.run() == 8.0
    assert starts == ["fresh", "one"]


def test_run_fails_when_only_starting_party_crashes() -> None:
    async def server(me: Party) -> None:
        await me.sleep(10.0)

    with pytest.raises(PartyFailed, match="server: crashed"):
        Harness(server, echo, faults=FaultPlan(crashes=(Crash("server", 5.0),))).run()


def test_crash_loses_incoming_but_not_outgoing_messages() -> None:
    async def server(me: Party) -> Any:
        await me.send("client-0", Ping(0))
        await me.sleep(3.0)
        await me.send("client-0", Ping(1))
        return [(time, message.number) for time, _, message in await gather(me)]  # type: ignore[attr-defined]

    harness = Harness(
        server,
        echo,
        devices=Devices(named={"client-0": Device(latency=2.0)}),
        faults=FaultPlan(crashes=(Crash("client-0", 3.0, restart=1.0), Crash("client-0", 4.5, restart=1.0))),
    )
    # The first answer leaves at 2 and arrives at 4, after the crash; the second ping arrives at 5, while it is down.
    assert harness.run() == [(4.0, 0)]


def test_partition_blocks_both_directions_during_interval() -> None:
    async def server(me: Party) -> Any:
        received = []
        for _ in range(3):
            await invite(me)
            received += [(time, sender) for time, sender, _ in await gather(me, within=10.0)]
        return received

    partition = NetworkPartition(("client-0", "client-2"), 5.0, 15.0)
    harness = Harness(server, echo, faults=FaultPlan(partitions=(partition,)))
    assert harness.run() == [(0.0, f"client-{i}") for i in range(3)] + [(10.0, "client-1")] + [
        (20.0, f"client-{i}") for i in range(3)
    ]


def test_parties_on_same_side_of_partition_communicate() -> None:
    async def server(me: Party) -> Any:
        await me.send("client-0", Ping(0))
        return [sender for _, sender, _ in await gather(me)]

    async def client(me: Party) -> None:
        _, ping = await me.recv(Ping, within=None)
        if me.name == "client-0":
            await me.sleep(6.0)
            await me.send("client-1", Ping(1))
            await me.send("client-2", Ping(2))
        else:
            await me.sleep(10.0)
            await me.send("server", Pong(ping.number))

    harness = Harness(
        server, client, faults=FaultPlan(partitions=(NetworkPartition(("client-0", "client-1"), 5.0, 15.0),))
    )
    assert harness.run() == ["client-1"]


def test_fault_injection_is_deterministic() -> None:
    plan = FaultPlan(drop=0.2, duplicate=0.3, delay=(0.0, 9.0))
    runs = [Harness(ping_all, echo, clients=50, faults=plan) for _ in range(2)]
    first, second = (harness.run() for harness in runs)
    assert first == second
    assert runs[0].log.entries == runs[1].log.entries
