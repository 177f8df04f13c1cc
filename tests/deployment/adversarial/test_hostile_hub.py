"""Under a malicious hub, a node runs only what its owner approved and keeps working."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import msgspec
import pytest

from hansa.core.message import Message, decode, encode
from hansa.deployment.audit_log.reader import records
from hansa.deployment.identity import Credentials, SealingKeys, make_request, make_tls_key, read_request
from hansa.deployment.identity.authority import Authority
from hansa.deployment.machine.settings import NodeLimits
from hansa.deployment.node import node as dialling
from hansa.deployment.node.node import Node
from hansa.deployment.transport import rpc
from hansa.deployment.wire import packets
from hansa.deployment.wire.charges import History, ReadHistory
from hansa.deployment.wire.packets import (
    Answer,
    End,
    Hello,
    Offer,
    Recall,
    Received,
    Refused,
    Sending,
    Start,
    Trouble,
    Welcome,
)
from hansa.deployment.wire.sealing import Envelope, seal
from hansa.deployment.wire.worker_messages import Described
from hansa.deployment.worker.description import describe
from tests.deployment.adversarial.helpers import (
    FEDAVG_PLAN,
    assert_no_traceback,
    capture_logs,
    forge_frame,
    sending,
    unbatch,
)
from tests.deployment.federation import ANYTHING, MEAN, Federation, drive, federation

RUN = "00000000000000aa"
EPOCH = "e" * 32


class MaliciousHub:
    """A scripted server with the hub's own certificate, standing in for a compromised hub."""

    def __init__(self, fed: Federation, credentials: Credentials, authority: Authority) -> None:
        self.fed = fed
        self.credentials = credentials
        self.authority = authority
        self.stream: Any = None
        self.numbers: dict[str, int] = {}
        self.received: list[Message] = []
        self.answers: list[Message] = []
        self.connected = asyncio.Event()
        self.write_lock = asyncio.Lock()
        self.welcome = Welcome(packets.PROTOCOL, "0", "trial", fed.clock(), EPOCH, [])

    async def link(self, _: object, stream: Any) -> None:
        decode(await stream.read(), Hello)
        await stream.write(encode(self.welcome))
        self.stream = stream
        self.connected.set()
        while (packet := await stream.read()) is not grpc.aio.EOF:
            for message in unbatch(packet):
                self.received.append(message)
                if isinstance(message, Sending) and not message.run:
                    self.answers.append(decode(message.inline or b"", packets.TO_HUB))
                    await self.send(Received(message.run, message.seq))
        if self.stream is stream:
            self.stream = None
            self.connected.clear()

    async def call(self, request: bytes, _: object) -> bytes:
        """Answer the one request of a node that connects: the hub lists no earlier runs."""
        decode(request, ReadHistory)
        return encode(History((), (), 0.0))

    async def send(self, packet: bytes | Message) -> None:
        async with self.write_lock:  # gRPC writes one packet at a time
            await self.stream.write(packet if isinstance(packet, bytes) else encode(packet))

    async def parcel(self, run: str, **fields: Any) -> None:
        self.numbers[run] = number = self.numbers.get(run, 0) + 1
        await self.send(sending(run=run, **{"seq": number, **fields}))

    async def control(self, message: Message) -> None:
        frame = encode(message)
        await self.parcel("", kind=message.tag, size=len(frame), inline=frame)

    async def answer(self, kind: type[Message]) -> Any:
        """Wait for the node's next control message of this type."""
        await self.fed.until(
            lambda: any(isinstance(message, kind) for message in self.answers), f"{kind.__name__} is received"
        )
        match = next(message for message in self.answers if isinstance(message, kind))
        self.answers.remove(match)
        return match

    async def refused(self) -> str:
        await self.fed.until(lambda: any(isinstance(message, Refused) for message in self.received), "it is refused")
        match = next(message for message in self.received if isinstance(message, Refused))
        self.received.remove(match)
        return match.reason


@contextlib.asynccontextmanager
async def with_malicious_hub(
    tmp_path: Path, policy: Any = ANYTHING, **args: Any
) -> AsyncIterator[tuple[MaliciousHub, Node]]:
    """Replace the hub with a malicious one, and connect node-0 to it."""
    async with federation(tmp_path, start=[], policy=policy, **args) as fed:
        credentials, authority = fed.hub.credentials, fed.hub.authority
        hub = MaliciousHub(fed, credentials, authority)
        await fed.stop_hub()
        server = grpc.aio.server(options=rpc.SERVER_OPTIONS)
        handlers: dict[str, Any] = {
            "Link": grpc.stream_stream_rpc_method_handler(hub.link),
            "Call": grpc.unary_unary_rpc_method_handler(hub.call),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(rpc.SERVICE, handlers),))
        server.add_secure_port(str(fed.address), rpc.server_credentials(lambda: credentials))
        await server.start()
        with capture_logs() as lines:
            node = await fed.start_node("node-0", connect=False)
            await asyncio.wait_for(hub.connected.wait(), 10)
            yield hub, node
            assert "node-0" not in fed.ended, fed.ended
            await server.stop(0)
        assert_no_traceback([line for line in lines if line[0] != "grpc._cython.cygrpc" and line[0] != "grpc"])


PLAN = FEDAVG_PLAN.replace("cohort = 2", "cohort = 2\nquorum = 1.0") + MEAN


@cache
def describe_plan() -> Described:
    match = describe(PLAN)
    assert isinstance(match, Described)
    return match


CLIENT, SERVER = "client", "server"


def offer(
    hub: MaliciousHub, names: tuple[str, ...] = ("node-0", "node-1"), server: str = "hub", **changed: Any
) -> Offer:
    """Return a valid offer to node-0, with ``changed`` overriding its fields."""
    hosts = {SERVER: server, **{name: name for name in names}}
    plan = msgspec.structs.replace(describe_plan(), cast={SERVER: SERVER, **dict.fromkeys(names, CLIENT)})
    certificates = {
        name: Credentials.load(hub.fed.folder / name, hub.fed.clock()).certificate.pem.decode()
        for name in plan.partners(plan.roles_at("node-0", hosts), hosts) - {"hub", "node-0"}
    }
    certificates["hub"] = hub.credentials.certificate.pem.decode()
    defaults = Offer(
        RUN, 1, "trial", plan.plan, plan.summary.digest, "ada", "iris", {SERVER: (SERVER,), CLIENT: names},
        hosts, certificates, 60.0,
    )  # fmt: skip
    return msgspec.structs.replace(defaults, **changed)


def start(run_offer: Offer, **changed: Any) -> Start:
    return msgspec.structs.replace(
        Start(run_offer.run, run_offer.attempt, run_offer.roles, {}, None, {"node-1": EPOCH}), **changed
    )


def forge_certificate(hub: MaliciousHub, name: str, kind: Any = "node") -> str:
    """Issue a certificate from the hub's CA for fresh keys that the hub controls."""
    request = read_request(make_request(name, make_tls_key(), SealingKeys.make()))
    return hub.authority.issue_member(request, kind, name, hub.fed.clock()).decode()


def with_node_1(hub: MaliciousHub, pem: str) -> Offer:
    """Return an offer in which node-1 is the server and has this certificate."""
    return offer(hub, server="node-1", certificates={**offer(hub).certificates, "node-1": pem})


def with_both_servers(hub: MaliciousHub) -> Offer:
    """Return an offer in which the hub hosts both servers of two-server aggregation."""
    stages = '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[[aggregation]]\nname = "two_server_sum"\n'
    plan, honest, second = (
        describe(PLAN.replace("cohort = 2", "cohort = 3").replace(MEAN, stages)),
        offer(hub),
        "second_server",
    )
    assert isinstance(plan, Described)
    roles, hosts = {**honest.roles, second: (second,)}, {**honest.hosts, second: "hub"}
    return offer(hub, plan=plan.plan, digest=plan.summary.digest, roles=roles, hosts=hosts)


INVALID_OFFERS: list[tuple[str, Callable[[MaliciousHub], Offer], str]] = [
    ("another digest", lambda hub: offer(hub, digest="0" * 64), "plan digest mismatch"),
    ("a plan that names code", lambda hub: offer(hub, plan=FEDAVG_PLAN.replace('"softmax"', '"os:system"')), ""),
    ("an invalid plan", lambda hub: offer(hub, plan="rm -rf /"), ""),
    ("other roles", lambda hub: offer(hub, roles={"boss": ("node-0",)}), "roles of its plan"),
    ("no roles", lambda hub: offer(hub, roles={}), "roles of its plan"),
    ("a party in two roles", lambda hub: offer(hub, roles={SERVER: ("node-0",), CLIENT: ("node-0", "node-1")}), "one role"),
    ("a party twice", lambda hub: offer(hub, roles={SERVER: (SERVER,), CLIENT: ("node-0", "node-0", "node-1")}), "one role"),
    ("a peer on the hub", lambda hub: offer(hub, hosts={SERVER: "hub", "node-0": "node-0", "node-1": "hub"}), "its own machine"),
    ("a host for an unknown party", lambda hub: offer(hub, hosts={**offer(hub).hosts, "x": "hub"}), "one role and one machine"),
    ("a path for a party", lambda hub: offer(hub, roles={SERVER: (SERVER,), CLIENT: ("node-0", "../../x")},
     hosts={SERVER: "hub", "node-0": "node-0", "../../x": "../../x"}), "invalid machine name"),
    ("certificate of a non-peer",
     lambda hub: offer(hub, certificates={**offer(hub).certificates, "node-1": forge_certificate(hub, "node-1")}), "certificates"),
    ("a part for others only", lambda hub: offer(hub, names=("node-1", "node-2")), "no party runs on this node"),
    ("no certificates", lambda hub: offer(hub, certificates={}), "certificates"),
    ("certificate of a non-participant",
     lambda hub: offer(hub, certificates={**offer(hub).certificates, "eve": forge_certificate(hub, "eve")}), "certificates"),
    ("another's certificate", lambda hub: with_node_1(hub, forge_certificate(hub, "eve")),
     "belongs to node 'eve'"),
    ("a user certificate",
     lambda hub: with_node_1(hub, forge_certificate(hub, "node-1", "submitter")), "certificate mismatch"),
    ("garbage for a certificate", lambda hub: with_node_1(hub, "x" * 9000), "certificate"),
    ("one machine for two servers", with_both_servers, "separate machines"),
    ("data that are not bound", lambda hub: offer(hub, data="secrets"), "no dataset named 'secrets'"),
    ("server with unnamed clients", lambda hub: offer(hub, server="node-0", others={CLIENT: 1}), "name all"),
    ("more than one server", lambda hub: offer(hub, others={SERVER: 1}), "name all"),
]  # fmt: skip


def test_invalid_offer_is_rejected_with_reason(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            for number, (name, make_offer, expected_text) in enumerate(INVALID_OFFERS):
                bad_offer = msgspec.structs.replace(make_offer(hub), run=f"{number:016x}")
                await hub.control(bad_offer)
                answer = await hub.answer(Answer)
                assert (answer.run, answer.verdict) == (bad_offer.run, "refused"), name
                assert expected_text in answer.reason, (name, answer.reason)
                await hub.control(start(bad_offer))
            # A valid offer is still accepted.
            await hub.control(offer(hub, server="node-1"))
            assert (await hub.answer(Answer)).verdict == "accepted"
            assert not node.supervisor.programs()

    drive(scenario())


def test_start_must_match_offer(tmp_path: Path) -> None:
    policy = replace(ANYTHING, min_parties=2, allow_open_sums=True)
    id_prefix = f"{0:015x}"
    changes: list[tuple[dict[str, Any], str]] = [
        ({"roles": {SERVER: (SERVER,), CLIENT: ("node-0",)}}, "min_parties"),
        ({"roles": {SERVER: (SERVER,), CLIENT: ("node-0", "eve")}}, "parties in role"),
        ({"roles": {SERVER: (SERVER,), CLIENT: ("node-1",)}}, "omits a party of this node"),
        ({"roles": {SERVER: ("node-0",), CLIENT: ("node-1",)}}, "parties in role"),
        ({"roles": {"boss": ("node-0",)}}, "roles differ from the offer"),
        ({"roles": {SERVER: (SERVER,), CLIENT: ("node-0", "node-1", "node-1")}}, "parties in role"),
        ({"addresses": {"eve": "127.0.0.1:1"}}, "unknown machines"),
        ({"others": {CLIENT: 1}}, "more parties than were offered"),
    ]

    async def scenario() -> None:
        async with with_malicious_hub(tmp_path, policy) as (hub, node):
            for number, (change, expected_text) in enumerate(changes, 1):
                good = offer(hub, run=id_prefix + str(number))
                await hub.control(start(good))  # before it was offered
                await hub.control(good)
                assert (await hub.answer(Answer)).verdict == "accepted"
                await hub.control(start(good, **change))
                trouble = await hub.answer(Trouble)
                assert trouble.fatal
                assert expected_text in trouble.cause
                assert not node.supervisor.programs()
                await hub.control(End(good.run, 1, "failed", ""))

    drive(scenario())


def test_unnamed_parties_count_towards_min_parties(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with with_malicious_hub(tmp_path, replace(ANYTHING, min_parties=2, allow_open_sums=True)) as (hub, node):
            await hub.control(offer(hub, names=("node-0",)))
            assert "min_parties" in (await hub.answer(Answer)).reason
            good = offer(hub, names=("node-0",), run="00000000000000bb", others={CLIENT: 3})
            await hub.control(good)
            assert (await hub.answer(Answer)).verdict == "accepted"
            await hub.control(start(good, epochs={}))  # and none of them takes part
            assert "min_parties" in (await hub.answer(Trouble)).cause
            again = msgspec.structs.replace(good, attempt=2)
            await hub.control(again)
            assert (await hub.answer(Answer)).verdict == "accepted"
            await hub.control(start(again, epochs={}, others={CLIENT: 1}))
            await hub.fed.until(node.supervisor.programs, "the run begins")

    drive(scenario())


async def start_run(hub: MaliciousHub, node: Node, server: str = "hub") -> Offer:
    good = offer(hub, server=server)
    await hub.control(good)
    assert (await hub.answer(Answer)).verdict == "accepted"
    await hub.control(start(good))
    await hub.fed.until(node.supervisor.programs, "the run begins")
    return good


def test_running_run_cannot_be_altered(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            good = await start_run(hub, node)
            work = node.active[RUN].spec
            await hub.control(msgspec.structs.replace(good, hosts={**good.hosts, SERVER: "node-1"}))
            assert "already offered" in await hub.refused()
            await hub.control(msgspec.structs.replace(good, attempt=2))
            assert "in progress" in await hub.refused()
            await hub.control(start(good, roles={SERVER: (SERVER,), CLIENT: ("node-0",)}))
            await hub.control(End(RUN, 9, "completed", ""))
            await hub.control(Recall(["../../x", "node-1", "nobody"]))
            await hub.control(offer(hub, run="00000000000000bb"))
            await hub.answer(Answer)
            assert node.active[RUN].spec is work

    drive(scenario())


def test_large_recall_is_audited_per_name(tmp_path: Path) -> None:
    names = [f"nobody-{number}" for number in range(500)]

    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            await start_run(hub, node)
            await hub.control(Recall(names))
            await hub.control(offer(hub, run="00000000000000bb"))
            assert (await hub.answer(Answer)).verdict == "accepted"
            match = [record.fields["name"] for record in records(node.audit.path) if record.kind == "recalled"]
            assert match == names

    drive(scenario())


def test_changed_peer_keys_are_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            await start_run(hub, node, server="node-1")
            await hub.control(End(RUN, 1, "stopped", ""))
            changed = with_node_1(hub, forge_certificate(hub, "node-1"))
            await hub.control(msgspec.structs.replace(changed, run="00000000000000bb"))
            answer = await hub.answer(Answer)
            assert answer.verdict == "refused"
            assert "pinned key mismatch" in answer.reason

    drive(scenario())


def test_forged_unsealed_replayed_and_redirected_messages_are_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            await start_run(hub, node, server="node-1")
            peer = Credentials.load(hub.fed.folder / "node-1", hub.fed.clock()).sealing
            node_key = node.credentials.sealing.public
            digest = node.runs.offer(RUN).digest

            def envelope(number: int, keys: SealingKeys = peer, **changed: Any) -> bytes:
                defaults = Envelope(
                    "trial",
                    f"{RUN}/1/{EPOCH}/{node.mailbox.epoch}/{digest}",
                    "node-1",
                    "node-0",
                    SERVER,
                    "node-0",
                    "t/1",
                    number,
                )
                return seal(replace(defaults, **changed), b"hello", keys, node_key)

            async def deliver(run: str = RUN, **fields: Any) -> None:
                body = fields.pop("body", b"x")
                defaults = {"sender": SERVER, "receiver": "node-0", "sealed": True, "inline": body, "size": len(body)}
                await hub.parcel(run, **{**defaults, **fields})

            last = envelope(1)
            for fields, expected_text in (
                ({"run": "00000000000000cc"}, "does not participate"),
                ({"sender": "eve"}, "no such party"),
                ({"receiver": "node-1"}, "no such party"),
                ({"sealed": False}, "must be sealed"),
                ({"body": b"garbage"}, "not an envelope"),
                ({"body": envelope(2)}, "2"),
                ({"body": envelope(1, SealingKeys.make())}, "key mismatch"),
                ({"body": envelope(1, run=f"{RUN}/2/{EPOCH}/{node.mailbox.epoch}/{digest}")}, "context mismatch"),
                ({"body": envelope(1, run=f"{RUN}/1/{EPOCH}/{EPOCH}/{digest}")}, "context mismatch"),
                ({"body": envelope(1, run=f"{RUN}/1/{EPOCH}/{node.mailbox.epoch}")}, "context mismatch"),
                (
                    {"body": envelope(1, run=f"{RUN}/1/{node.mailbox.epoch}/{node.mailbox.epoch}/{digest}")},
                    "context mismatch",
                ),
                ({"body": envelope(1, receiver="node-2")}, "context mismatch"),
                ({"body": envelope(1, federation="other")}, "context mismatch"),
                ({"body": envelope(1), "kind": "other/1"}, "context mismatch"),
                ({"body": bytes([*last[:-1], last[-1] ^ 1])}, "sign"),
            ):
                await deliver(**fields)
                reason = await hub.refused()
                assert any(message in reason for message in expected_text.split("|")), (fields, reason)
            first = envelope(1)
            await deliver(body=first)
            await hub.fed.until(
                lambda: Received(RUN, hub.numbers[RUN]) in hub.received, "the genuine message is accepted"
            )
            await deliver(body=first)
            assert "1" in await hub.refused()
            assert node.supervisor.programs()

    drive(scenario())


def test_messages_outside_protocol_topology_are_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            await start_run(hub, node)
            peer = Credentials.load(hub.fed.folder / "node-1", hub.fed.clock()).sealing
            envelope = Envelope(
                "trial", f"{RUN}/1/{EPOCH}/{node.mailbox.epoch}", "node-1", "node-0", "node-1", "node-0", "t/1", 1
            )
            body = seal(envelope, b"hello", peer, node.credentials.sealing.public)
            await hub.parcel(RUN, sender="node-1", receiver="node-0", sealed=True, inline=body, size=len(body))
            assert "not known" in await hub.refused()
            await hub.parcel(RUN, sender=SERVER, receiver="node-0", sealed=True, inline=body, size=len(body))
            assert "must not" in await hub.refused()
            assert node.supervisor.programs()

    drive(scenario())


def test_nothing_is_sent_to_recalled_keys(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            await start_run(hub, node, server="node-1")
            await hub.control(Recall(["node-1"]))
            await hub.fed.until(lambda: (RUN, "node-1") not in node.sealed_channel._keys, "it is recalled")
            from hansa.deployment.wire.worker_messages import Body

            with node.database.transaction():
                node.egress.send(node.active[RUN].spec, "node-0", SERVER, Body("t/1", 1, b"x"))
            assert node.mailbox.next("hub", RUN, 0) is None
            assert node.supervisor.programs()

    drive(scenario())


GARBAGE: list[bytes] = [
    b"", b"\x00" * 99, encode(Hello(1, 1, "0", "x", EPOCH, "", [])), encode(Received("", 1 << 62)), packets.piece(RUN, 1, 0, b"x"),
    sending(run="../x"), forge_frame(Recall, names=5), sending(size=1 << 63, inline=None), sending(sender="x" * 99),
]  # fmt: skip


def test_garbage_from_hub_triggers_reconnect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialling, "MAX_BACKOFF", 0.01)

    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            for packet in GARBAGE:
                first = hub.stream
                await hub.send(packet)
                await hub.fed.until(lambda first=first: hub.stream not in (None, first), "the node dials again")  # type: ignore[misc]
                await hub.fed.until(node.connected.is_set, "the node is connected")

    drive(scenario())


def test_node_stops_if_hub_disconnects_during_handshake(tmp_path: Path) -> None:
    """Between the node's Hello and the response, gRPC may mistake the node's cancellation for the end of the call."""

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            credentials = fed.hub.credentials
            await fed.stop_hub()
            greeted, never = asyncio.Event(), asyncio.Event()

            async def link(_: object, stream: Any) -> None:
                await stream.read()
                greeted.set()
                await never.wait()

            for _ in range(8):
                greeted.clear()
                server = grpc.aio.server(options=rpc.SERVER_OPTIONS)
                handlers: dict[str, Any] = {"Link": grpc.stream_stream_rpc_method_handler(link)}
                server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(rpc.SERVICE, handlers),))
                server.add_secure_port(str(fed.address), rpc.server_credentials(lambda: credentials))
                await server.start()
                await fed.start_node("node-0", connect=False)
                await greeted.wait()
                await server.stop(0)
                async with asyncio.timeout(5):
                    await fed.stop_node("node-0")

    drive(scenario())


def test_pending_offers_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from hansa.deployment.guard import offer_checks

    monkeypatch.setattr(offer_checks, "MAX_WAITING_RUNS", 5)

    async def scenario() -> None:
        async with with_malicious_hub(tmp_path, replace(ANYTHING, approval="manual")) as (hub, node):
            for number in range(8):
                await hub.control(offer(hub, run=f"{number:016x}"))
            assert "offer queue full" in await hub.refused()
            assert len(node.runs.all(("offered", "examined", "pending"))) <= 5

    drive(scenario())


def test_envelope_from_node_with_another_plan_is_rejected(tmp_path: Path) -> None:
    """Otherwise the hub could offer the server's node the clients' plan without its noise."""
    stages = '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[[aggregation]]\nname = "secure_sum"\n'
    plan = describe(PLAN.replace("cohort = 2", "cohort = 3").replace(MEAN, stages))

    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            homes = {f"node-{n}": Credentials.load(hub.fed.folder / f"node-{n}", hub.fed.clock()) for n in (1, 2, 3)}
            base = offer(hub, ("node-0", "node-2", "node-3"), "node-1", plan=plan.plan, digest=plan.summary.digest)
            certificates = {name: home.certificate.pem.decode() for name, home in homes.items()}
            secure = msgspec.structs.replace(base, certificates={**base.certificates, **certificates})
            await hub.control(secure)
            assert (await hub.answer(Answer)).verdict == "accepted"
            await hub.control(start(secure))
            await hub.fed.until(lambda: RUN in node.active, "it starts")

            async def deliver(suffix: str) -> None:
                context = f"{RUN}/1/{EPOCH}/{node.mailbox.epoch}{suffix}"
                envelope = Envelope("trial", context, "node-1", "node-0", SERVER, "node-0", "t/1", 1)
                body = seal(envelope, b"hello", homes["node-1"].sealing, node.credentials.sealing.public)
                await hub.parcel(RUN, sender=SERVER, receiver="node-0", sealed=True, inline=body, size=len(body))

            for suffix in ("", "/" + "0" * 64):
                await deliver(suffix)
                assert "context mismatch" in await hub.refused()
            await deliver(f"/{plan.summary.digest}")
            await hub.fed.until(lambda: node.mailbox.last_number(f"{RUN}/1", SERVER, "node-0") == 1, "it is opened")

    drive(scenario())


def test_reviewed_offer_cannot_be_swapped(tmp_path: Path) -> None:
    """Otherwise the owner could review one plan with ``hansa pending RUN`` and approve another."""

    async def scenario() -> None:
        async with with_malicious_hub(tmp_path, replace(ANYTHING, approval="manual")) as (hub, node):
            await hub.control(offer(hub))
            await hub.fed.until(node.offers.pending, "the owner is asked")
            await hub.control(End(RUN, 1, "stopped", ""))
            second = offer(hub, attempt=2)
            for changed in ({"plan": PLAN + "\n# more"}, {"submitter": "operator/eve"}, {"data": "genomes"}):
                await hub.control(msgspec.structs.replace(second, **changed))
                assert "different plan, submitter or dataset" in await hub.refused()
            for changed in ({"inputs": {"model": "00000000000000bb"}}, {"hosts": {**second.hosts, SERVER: "node-1"}}):
                await hub.control(msgspec.structs.replace(second, **changed))
                assert "other input runs, or with a party on another machine" in await hub.refused()
            await hub.control(second)
            await hub.fed.until(node.offers.pending, "the owner is asked again")

    drive(scenario())


@pytest.mark.parametrize("again", [False, True], ids=["ended", "ended and offered again"])
@pytest.mark.parametrize("step", ["describe", "measure"])
def test_offer_cancelled_during_examination_leaves_no_state(tmp_path: Path, step: str, again: bool) -> None:
    """Otherwise a hub could exhaust the node's memory with cancelled offers, or swap the approved plan."""

    async def scenario() -> None:
        async with with_malicious_hub(tmp_path, replace(ANYTHING, approval="manual")) as (hub, node):
            workers: Any = hub.fed.workers["node-0"]
            original, examining, go = getattr(workers, step), asyncio.Event(), asyncio.Event()

            async def slow(*what: Any) -> Any:
                setattr(workers, step, original)
                examining.set()
                await go.wait()
                return msgspec.structs.replace(await original(*what), **stale)

            stale: dict[str, Any] = {"plan": "stale"} if step == "describe" else {}
            setattr(workers, step, slow)
            await hub.control(offer(hub, server="node-1"))
            await examining.wait()
            await hub.control(End(RUN, 1, "stopped", ""))
            await hub.fed.until(lambda: node.runs.state(RUN) == "ended", "the node sees the run end")
            assert not node.sealed_channel._keys
            if again:
                await hub.control(offer(hub, server="node-1", attempt=2))
                await hub.fed.until(lambda: node.runs.state(RUN) == "pending", "the new offer is examined")
            go.set()
            await hub.control(offer(hub, run="00000000000000bb"))
            await hub.fed.until(lambda: node.runs.state("00000000000000bb") == "pending", "the next offer is examined")
            assert not node.sealed_channel._keys
            plan = node.runs.described(RUN)
            assert (plan is not None and plan.plan != "stale") if again else (plan is None or step == "measure")
            assert node.runs.shape(RUN) is None or again
            assert node.runs.state(RUN) == ("pending" if again else "ended")

    drive(scenario())


def test_unstarted_offers_leave_no_keys(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with with_malicious_hub(tmp_path) as (hub, node):
            for number, data in enumerate(("secrets", "iris", "secrets", "iris")):
                await hub.control(offer(hub, run=f"{number:016x}", server="node-1", data=data))
                assert (await hub.answer(Answer)).verdict == ("accepted" if data == "iris" else "refused")
            assert not node.sealed_channel._keys
            await start_run(hub, node, server="node-1")
            assert {run for run, _ in node.sealed_channel._keys} == {RUN}
            # A run whose start differs from its offer keeps neither its keys nor its slot.
            await hub.control(start(offer(hub, run=f"{1:016x}", server="node-1"), addresses={"eve": "127.0.0.1:1"}))
            await hub.answer(Trouble)
            assert {run for run, _ in node.sealed_channel._keys} == {RUN}
            assert node.runs.state(f"{1:016x}") == "ended"

    drive(scenario())


def test_run_time_limit_frees_slot(tmp_path: Path) -> None:
    limits = NodeLimits(max_run_time=0.05, max_concurrent_runs=1)

    async def scenario() -> None:
        async with with_malicious_hub(tmp_path, limits=limits) as (hub, node):
            for number in range(3):
                good = offer(hub, run=f"{number:016x}", server="node-1")
                await hub.control(good)
                while (answer := await hub.answer(Answer)).verdict == "pending":
                    continue  # the previous run still occupies the slot
                assert (answer.run, answer.verdict) == (good.run, "accepted")
                await hub.control(start(good))
                trouble = await hub.answer(Trouble)
                assert (trouble.run, trouble.kind, trouble.fatal) == (good.run, "Overdue", True)
                assert "exceeded this node's time limit" in trouble.cause
            assert not node.runs.all(("started",)) and not node.active and not node.sealed_channel._keys
            await hub.fed.until(lambda: not node.supervisor.programs(), "its programs end")
            # A late or duplicate End is harmless, and a new attempt is treated like a new run.
            await hub.control(End(f"{0:016x}", 1, "failed", "late"))
            await hub.control(offer(hub, run=f"{0:016x}", attempt=2, server="node-1"))
            assert (await hub.answer(Answer)).verdict == "accepted"

    drive(scenario())


def test_mismatched_start_frees_slot(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with with_malicious_hub(tmp_path, limits=NodeLimits(max_concurrent_runs=1)) as (hub, _):
            good = offer(hub)
            await hub.control(good)
            assert (await hub.answer(Answer)).verdict == "accepted"
            await hub.control(offer(hub, run="00000000000000bb"))
            assert (await hub.answer(Answer)).verdict == "pending"
            await hub.control(start(good, addresses={"eve": "127.0.0.1:1"}))
            await hub.answer(Trouble)
            answer = await hub.answer(Answer)
            assert (answer.run, answer.verdict) == ("00000000000000bb", "accepted")

    drive(scenario())
