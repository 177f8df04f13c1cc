"""A link protocol violation closes the offender's stream with a specific error and has no other effect."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.message import Message, encode
from hansa.core.protocol import Progress
from hansa.deployment.identity import Credentials
from hansa.deployment.transport import handshake, link, rpc
from hansa.deployment.wire import packets
from hansa.deployment.wire.packets import Hello, Probe, Received, Refused, Sending
from hansa.errors import LinkError
from tests.deployment.adversarial.helpers import (
    FEDAVG_PLAN,
    ScriptedNode,
    assert_no_traceback,
    assert_still_serving,
    capture_logs,
    channel,
    forge_frame,
    hello,
    scripted_node,
    sending,
    tls_identity,
)
from tests.deployment.federation import Federation, drive, federation

RUN = "00000000000000ff"
BIG = (1 << 63) - 1


def control(message: Message, seq: int = 1) -> bytes:
    frame = encode(message)
    return sending(kind=message.tag, seq=seq, size=len(frame), inline=frame)


async def snapshot(fed: Federation) -> list[Any]:
    """Return the contents of the hub's state tables."""
    tables = ("runs", "seats", "lanes", "outbox", "blobs", "deliveries", "members", "invitations", "results")
    return [fed.hub.database.read(f"SELECT * FROM {table}") for table in tables]


@contextlib.asynccontextmanager
async def rogue_federation(tmp_path: Path, run: bool = False) -> Any:
    """Run two honest nodes, and give the test node-3's identity."""
    async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
        identity = tls_identity(Credentials.load(fed.folder / "node-3", fed.clock()))
        with capture_logs() as lines:
            yield fed, identity, lines
            await assert_still_serving(fed)
        assert_no_traceback(lines)


INVALID_PACKETS: list[tuple[str, bytes, str]] = [
    ("empty", b"", "MessageError"),
    ("no frame", b"\x00" * 64, "MessageError"),
    ("too long for its header", encode(hello()) + b"x", "MessageError"),
    ("a hello twice", encode(hello()), "after the handshake"),
    ("a welcome", encode(packets.Welcome(1, "0", "trial", 0.0, "e" * 32, [])), "after the handshake"),
    (
        "an unknown class",
        forge_frame(type("X", (Message,), {"tag": "no.such/1", "discloses": "-"}), a=1),
        "not accepted here",
    ),
    ("acknowledges what was never sent", encode(Received("", BIG)), "invalid acknowledgement"),
    ("refuses what was never sent", encode(Refused(RUN, 5, "no")), "invalid acknowledgement"),
    ("a piece never announced", packets.piece(RUN, 1, 0, b"abc"), "without its header"),
    ("a piece without data", packets.piece(RUN, 1, 0, b""), "malformed piece"),
    ("truncated piece", b"HNSP" + b"\x00" * 9, "malformed piece"),
    ("size differs from body", sending(size=2), "body size mismatch"),
    ("a size of 2**63", sending(size=1 << 63, inline=None), "hansa.link.sending/1"),
    ("a size of -1", sending(size=-1), "hansa.link.sending/1"),
    ("number 0", sending(seq=0), "hansa.link.sending/1"),
    ("number -1", sending(seq=-1), "hansa.link.sending/1"),
    ("number 2**63", sending(seq=1 << 63), "hansa.link.sending/1"),
    ("a run that is a path", sending(run="../../../../etc"), "hansa.link.sending/1"),
    ("run ID with a newline", sending(run=RUN + "\n"), "hansa.link.sending/1"),
    ("a run in capitals", sending(run=RUN.upper()), "hansa.link.sending/1"),
    ("a long name", sending(sender="x" * 1_000_000), "hansa.link.sending/1"),
    ("a long tag", sending(kind="x" * 1_000_000), "hansa.link.sending/1"),
    ("large control", sending(size=1 << 20, inline=None), "control"),
    ("empty body", sending(run=RUN, size=0, inline=None), "invalid large body"),
    ("unknown field", sending(more=1), "hansa.link.sending/1"),
    ("negative acknowledgement", forge_frame(Received, run="", seq=-5), "hansa.link.received/1"),
]


@pytest.mark.slow
def test_invalid_packet_closes_stream_without_state_change(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with rogue_federation(tmp_path) as (fed, identity, lines):
            before = await snapshot(fed)
            for name, packet, expected_text in INVALID_PACKETS:
                lines.clear()
                async with scripted_node(fed, identity) as rogue:
                    await rogue.send(packet)
                    error = await rogue.read_abort()
                    assert expected_text in error, (name, error)
                logged = [fields for who, event, fields in lines if (who, event) == ("hub", "refused")]
                assert any(entry["peer"] == "node-3" and str(entry["reason"]) in error for entry in logged), name
            assert before[:5] == (await snapshot(fed))[:5]

    drive(scenario())


INVALID_LANES: list[tuple[str, list[Any]]] = [
    ("10,000 lanes", [{"run": f"{n:016x}", "received": 0, "partial": 0, "offset": 0} for n in range(10_000)]),
    ("lane ID not hexadecimal", [{"run": "zz", "received": 0, "partial": 0, "offset": 0}]),
    ("a path", [{"run": "../../../../../..", "received": 0, "partial": 0, "offset": 0}]),
    ("negative", [{"run": "", "received": -1, "partial": 0, "offset": 0}]),
    ("2**63", [{"run": "", "received": 1 << 63, "partial": 0, "offset": 0}]),
    ("never sent", [{"run": RUN, "received": 7, "partial": 0, "offset": 0}]),
    ("never sent on control", [{"run": "", "received": BIG, "partial": 0, "offset": 0}]),
    ("negative offset", [{"run": "", "received": 0, "partial": 1, "offset": -1}]),
]


INVALID_FIRST_PACKETS: list[bytes] = [
    b"",
    b"garbage",
    encode(Probe(1)),
    packets.piece(RUN, 1, 0, b"x"),
    encode(hello())[:-3],
    b"HNSA" + b"\xff" * 30,
]


@pytest.mark.slow
def test_invalid_hello_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with rogue_federation(tmp_path) as (fed, identity, _):
            hello_fields = {"protocol": 8, "oldest": 8, "software": "0", "instance": "odd", "epoch": "e" * 32}
            hello_fields |= {"known": fed.hub.mailbox.epoch}
            for name, lanes in INVALID_LANES:
                async with scripted_node(fed, identity, forge_frame(Hello, **hello_fields, lanes=lanes)) as rogue:
                    text = await rogue.read_abort()
                    assert "hansa.link.hello/1" in text or "set back" in text, (name, text)
                await fed.until(lambda: not fed.hub.connected("node-3"))
            for first in INVALID_FIRST_PACKETS:
                async with scripted_node(fed, identity, first) as rogue:
                    assert await rogue.read_abort(), first
                assert not fed.hub.connected("node-3")
            with monkeypatch.context() as patched:
                patched.setattr(handshake, "HELLO_TIMEOUT", 0.1)
                async with channel(fed, identity) as connection:
                    stream: Any = connection.stream_stream(rpc.LINK)()
                    assert "no Hello within" in await ScriptedNode(stream).read_abort()

    drive(scenario())


def test_peer_that_reads_no_responses_is_disconnected(tmp_path: Path) -> None:
    async def ask() -> bytes:
        await asyncio.sleep(0)
        return encode(Probe(1))

    async def full(_: bytes) -> None:
        await asyncio.Event().wait()

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            hub = fed.hub
            end = link.Link("node-3", hub.database, hub.mailbox, hub.spool, hub, 1000, 1000)
            with pytest.raises(LinkError, match="not reading its replies"):
                await end.serve(ask, full, [])
            assert len(end._messages) <= 2000

    drive(scenario())


@pytest.mark.slow
def test_rpc_methods_reject_garbage(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with rogue_federation(tmp_path) as (fed, identity, _), channel(fed, identity) as opened:
            connection: Any = opened
            import grpc.aio

            from hansa.core.message import decode
            from hansa.deployment.wire import api

            for frame in (
                b"",
                b"\x00" * 100,
                encode(hello()),
                encode(api.Done()),
                forge_frame(api.Submit, plan=1),
                b"HNSA" * 9,
            ):
                answer = decode(await connection.unary_unary(rpc.CALL)(frame), api.Problem)
                assert answer.kind in ("MessageError", "LinkError"), answer
                for method in (rpc.WATCH, rpc.FETCH):
                    with pytest.raises(grpc.aio.AioRpcError) as raised:
                        async for _ in connection.unary_stream(method)(frame):
                            pass
                    assert raised.value.code() is grpc.StatusCode.ABORTED, raised.value
            for method in ("/hansa.Hub/Shell", "/hansa.Hub/", "/grpc.reflection.v1.ServerReflection/X", "/../../x"):
                with pytest.raises(grpc.aio.AioRpcError) as raised:
                    await connection.unary_unary(method)(b"")
                assert raised.value.code() is grpc.StatusCode.UNIMPLEMENTED
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await connection.unary_unary(rpc.CALL, request_serializer=None)(b"\x00" * (packets.MAX_PACKET + 1))
            assert raised.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED

    drive(scenario())


async def join_run(fed: Federation, rogue: ScriptedNode) -> str:
    """Start a run with node-0 and the scripted node as its parties."""
    run = await fed.submit(FEDAVG_PLAN, parties=("node-0", "node-3"), least=2)
    while True:
        message = await rogue.receive(Sending)
        assert isinstance(message, Sending)
        if message.kind == packets.Offer.tag:
            break
    await rogue.send(control(packets.Answer(run, 1, "accepted")))
    await fed.until(lambda: fed.hub.runs.running.seat_of(run, "node-3"), "the run begins")
    return run


def parcel(run: str, **changed: Any) -> bytes:
    return sending(run=run, **{"sender": "node-3", "receiver": "server", **changed})


FORBIDDEN_MESSAGES: list[tuple[str, Callable[[str, int], bytes], str]] = [
    ("impersonates a peer", lambda run, n: parcel(run, seq=n, sender="node-0"), "not hosted on this node"),
    ("impersonates the server", lambda run, n: parcel(run, seq=n, sender="server"), "not hosted on this node"),
    ("to nobody", lambda run, n: parcel(run, seq=n, receiver="nobody"), "no such party"),
    ("to the observer", lambda run, n: parcel(run, seq=n, receiver="observer"), "no such party"),
    ("foreign run", lambda _, n: parcel(RUN, seq=n), "no such party"),
    ("sealed for the hub", lambda run, n: parcel(run, seq=n, sealed=True), "must be sealed"),
    ("unsealed for a peer", lambda run, n: parcel(run, seq=n, receiver="node-0"), "must be sealed"),
    ("too large", lambda run, n: parcel(run, seq=n, size=1 << 62, inline=None), "message too large"),
    ("hub-to-node message", lambda run, n: control(packets.End(run, 1, "completed", ""), n), "not accepted here"),
    ("control that is garbage", lambda _, n: sending(seq=n), "header"),
    ("failure of a peer", lambda run, n: control(packets.Trouble(run, 1, "node-0", "X", "", fatal=True), n), "not hosted on this node"),
    ("finishes the server", lambda run, n: control(packets.Finished(run, 1, "server"), n), "not hosted on this node"),
    ("finishes a passive role", lambda run, n: control(packets.Finished(run, 1, "node-3"), n), "not a self-starting party"),
    ("report from a passive role",
     lambda run, n: control(packets.Report(run, "node-3", encode(Progress(9, {}))), n), "not a self-starting party"),
    ("report in the server's name",
     lambda run, n: control(packets.Report(run, "server", encode(Progress(9, {}))), n), "not hosted on this node"),
    ("an answer for a run of others",
     lambda _, n: control(packets.Answer(RUN, 1, "accepted"), n), "this run does not exist"),
]  # fmt: skip


@pytest.mark.slow
def test_forbidden_messages_are_rejected_and_run_continues(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with rogue_federation(tmp_path) as (fed, identity, lines), scripted_node(fed, identity) as rogue:
            run = await join_run(fed, rogue)
            for number, (name, make_packet, expected_text) in enumerate(FORBIDDEN_MESSAGES, 2):
                before = len(lines)
                await rogue.send(make_packet(run, number))
                message = await rogue.receive(Refused)
                assert isinstance(message, Refused) and expected_text in message.reason, (name, message)
                assert (await fed.view(run)).status == "running", name
                logged = any(
                    expected_text in str(entry.get("reason")) or event == "spoofed sender"
                    for _, event, entry in lines[before:]
                )
                assert (
                    logged or "sealed" in expected_text or "party" in expected_text or "too large" in expected_text
                ), name
            # Valid messages are still accepted, and repeated refusals are logged once.
            await rogue.send(control(packets.Trouble(run, 1, "node-3", "Quirk", "nothing much"), 99))
            await fed.until(lambda: fed.hub.runs.table.events(run, kind="trouble"), "the event is recorded")
            events = await fed.events(run, "trouble")
            assert "Quirk" in events[0].text
            for _ in range(20):
                await rogue.send(Refused("", 1, "no"))
            await rogue.send(Probe(7))
            await rogue.receive(Probe)
            assert len([line for line in lines if line[1] == "node rejected a message"]) <= 1
            fed.hub.runs.stop(run, "the test")

    drive(scenario())


@pytest.mark.slow
def test_piece_at_wrong_offset_closes_stream_and_leaves_no_file(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with rogue_federation(tmp_path) as (fed, identity, _):
            run = ""
            for offset, data in ((5, b"abc"), (0, b"x" * 200_000), (1 << 40, b"abc")):
                async with scripted_node(fed, identity) as rogue:
                    run = run or await join_run(fed, rogue)
                    await rogue.send(parcel(run, seq=1, size=100_000, inline=None))
                    await rogue.send(packets.piece(run, 1, offset, data))
                    assert "piece offset mismatch" in await rogue.read_abort()
            # An incomplete body keeps its spool file only until the run ends.
            async with scripted_node(fed, identity) as rogue:
                await rogue.send(parcel(run, seq=1, size=100_000, inline=None))
                await rogue.send(packets.piece(run, 1, 0, b"x" * 1000))
                await rogue.send(Probe(7))
                await rogue.receive(Probe)
            spool = fed.hub.spool.folder
            fed.hub.runs.stop(run, "the test")
            await fed.until(
                lambda: not [file for file in spool.iterdir() if file.suffix == ".part"], "the file is gone"
            )

    drive(scenario())


@pytest.mark.slow
def test_rejected_messages_are_not_stored(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with rogue_federation(tmp_path) as (fed, identity, _), scripted_node(fed, identity) as rogue:
            before = await snapshot(fed)
            for number in range(80):
                await rogue.send(sending(run=f"{number:016x}", sender="node-3", receiver="server"))
                await rogue.send(
                    sending(run=f"{number + 1000:016x}", sender="node-3", receiver="server", size=9, inline=None)
                )
                for _ in range(2):
                    await rogue.receive(Refused)
            assert await snapshot(fed) == before
            assert len(fed.hub._links["node-3"]._incoming) <= 64

    drive(scenario())


@pytest.mark.slow
def test_fuzzed_packets_only_close_stream(tmp_path: Path) -> None:
    rng = random.Random(0)

    async def scenario() -> None:
        async with rogue_federation(tmp_path) as (fed, identity, _):
            before = await snapshot(fed)
            valid_packets = [
                encode(Received("", 1)), encode(Refused(RUN, 1, "no")), encode(Probe(3)), sending(), packets.piece(RUN, 1, 0, b"abc"),
                sending(run=RUN, sender="node-3", receiver="server"), control(packets.Answer(RUN, 1, "accepted")),
                control(packets.Report(RUN, "node-3", encode(Progress(1, {"loss": 0.5})))),
                control(packets.Trouble(RUN, 1, "node-3", "X", "y", 2, "z", True)), control(packets.Finished(RUN, 1, "node-3")),
            ]  # fmt: skip
            for _ in range(25):
                async with scripted_node(fed, identity) as rogue:
                    with contextlib.suppress(Exception):
                        for _ in range(6):
                            packet = bytearray(rng.choice(valid_packets))
                            for _ in range(rng.randint(1, 4)):
                                offset = rng.randrange(len(packet))
                                packet[offset] ^= 1 << rng.randrange(8)
                            del packet[rng.choice([len(packet), rng.randrange(len(packet))]) :]
                            await rogue.send(bytes(packet))
            await fed.until(lambda: not fed.hub.connected("node-3"))
            after = await snapshot(fed)
            for table in (0, 1, 3, 4, 5, 6, 7, 8):
                old, new = before[table], after[table]
                assert [row[:2] for row in new] == [row[:2] for row in old]

    drive(scenario(), 60)


@given(data=st.binary(max_size=400))
def test_fuzz_piece_parser(data: bytes) -> None:
    from hansa.errors import MessageError

    with contextlib.suppress(MessageError):
        piece = packets.read_piece(b"HNSP" + data)
        assert piece.offset >= 0
        assert len(piece.data) > 0
