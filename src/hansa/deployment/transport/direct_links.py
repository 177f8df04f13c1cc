"""Direct node-to-node streams, used when at least one of the two nodes has a reachable address.

Messages are sealed exactly as if the hub relayed them, so a direct stream changes only who can observe the traffic.
The node without an address dials; if both have one, the node whose name sorts first does.

A :class:`~hansa.deployment.transport.link.Link` holds the message queues with one peer, and outlives the gRPC *streams*
that carry it. A node's *epoch* identifies its database, and so reveals in the handshake that it was restored from a backup.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias, final

import grpc
import grpc.aio

from hansa.core.message import encode
from hansa.deployment.identity.certificates import Certificate, read
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.files import write_private
from hansa.deployment.process.address import Address
from hansa.deployment.process.background import report_failure, spawn
from hansa.deployment.process.logs import Log
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox
from hansa.deployment.transport import rpc
from hansa.deployment.transport.handshake import lanes_received, open_stream, read_hello, welcome
from hansa.deployment.transport.idle_connections import IdleConnections
from hansa.deployment.transport.link import Ingress, Link, Read
from hansa.deployment.transport.send_slots import SendSlots
from hansa.deployment.wire import packets
from hansa.deployment.wire.packets import Hello, Welcome
from hansa.deployment.wire.versions import require_same_protocol
from hansa.errors import ConfigError, HansaError, IdentityError, LinkError

INITIAL_BACKOFF = 0.1
"""Seconds before the first attempt to reconnect."""
MAX_BACKOFF = 10.0
"""Longest backoff between attempts to reconnect, in seconds."""
MAX_PEERS: Final = 1000
"""Maximum number of nodes that may connect to this one."""
PORT_FILE: Final = "listen.port"
"""The file in a node's home that records the port that the system chose."""
_PEER: Final = "/hansa.Peer/Link"

Context: TypeAlias = "grpc.aio.ServicerContext[bytes, bytes]"


def _read_port(file: Path | None) -> int:
    """Return the port recorded in a file, or 0 if there is none."""
    if file is None:
        return 0

    try:
        port = file.read_text(encoding="ascii").strip()
        return Address.of(f"localhost:{port}").port
    except OSError, ValueError, ConfigError:
        return 0


@final
class DirectLinks:
    """A node's direct streams.

    Args:
        database, mailbox, spool: the node's storage.
        ingress: receives incoming messages.
        credentials: returns the node's current credentials.
        shares_run: returns whether another node shares a run with this one.
        runs_with: returns the runs that started with a given epoch of a node.
        instance: this process's random ID.
        spool_capacity: the spool's capacity, in bytes.
        log: receives the events.
        clock: returns the POSIX time.
    """

    def __init__(
        self,
        database: Database,
        mailbox: Mailbox,
        spool: Spool,
        ingress: Ingress,
        credentials: Callable[[], Credentials],
        shares_run: Callable[[str], bool],
        runs_with: Callable[[str, str], frozenset[str]],
        instance: str,
        spool_capacity: int,
        log: Log,
        clock: Callable[[], float],
    ) -> None:
        self._database = database
        self._mailbox = mailbox
        self._spool = spool
        self._ingress = ingress
        self._credentials = credentials
        self._shares_run = shares_run
        self._runs_with = runs_with
        self._instance = instance
        self._spool_capacity = spool_capacity
        self._log = log
        self._clock = clock

        self._links: dict[str, Link] = {}
        self._send_slots = SendSlots()

        # For each peer that this node dials, the task that keeps a stream open, and the peer's latest address.
        self._dial_tasks: dict[str, asyncio.Task[None]] = {}
        self._addresses: dict[str, str] = {}

        # For each peer that has dialled this node, the task that serves its stream.
        self._streams: dict[str, asyncio.Task[str]] = {}

        # listen() sets these.
        self._server: grpc.aio.Server | None = None
        self._idle_connections: IdleConnections | None = None
        self._idle_watcher: asyncio.Future[None] | None = None
        self.address: Address | None = None

    async def listen(self, address: Address, *, port_file: Path | None = None) -> None:
        """Accept streams from other nodes, on ``address`` only.

        Args:
            address: where to listen.
            port_file: records the port that the system chose for port 0. A run keeps the addresses that it started with,
                so a restarted node binds that port again if it is free.

        Raises:
            ConfigError: the address cannot be bound.
        """
        max_connections = rpc.reserve_connections(MAX_PEERS)
        server = grpc.aio.server(options=rpc.server_options(max_connections))
        self._idle_connections = IdleConnections(max_connections)
        method: grpc.RpcMethodHandler[bytes, bytes] = grpc.stream_stream_rpc_method_handler(self._handle_call)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("hansa.Peer", {"Link": method}),))

        port = self._bind(server, Address(address.host, address.port or _read_port(port_file)))
        if port == 0 and address.port == 0:  # the recorded port is taken, so the system chooses another
            port = self._bind(server, address)
        if port == 0:
            raise ConfigError(f"this node cannot listen on {address}; check that the port is not in use")

        if address.port == 0 and port_file is not None:
            write_private(port_file, str(port).encode(), replace=True)

        await server.start()
        self._idle_watcher = spawn("connections", self._idle_connections.watch(port))
        self._server = server
        self.address = Address(address.host, port)

    def _bind(self, server: grpc.aio.Server, address: Address) -> int:
        """Return the bound port, or 0 if the address cannot be bound."""
        try:
            return server.add_secure_port(str(address), rpc.server_credentials(self._credentials))
        except RuntimeError:
            return 0

    async def close(self) -> None:
        """Close all direct streams."""
        tasks: list[asyncio.Task[None] | asyncio.Task[str]] = [*self._dial_tasks.values(), *self._streams.values()]
        for task in tasks:
            task.cancel()

        await asyncio.gather(*tasks, return_exceptions=True)
        if self._idle_watcher is not None:
            self._idle_watcher.cancel()
        if self._server is not None:
            await self._server.stop(0.5)

    def cut(self, peer_name: str) -> None:
        """Close the streams with a node. It cannot reconnect until a new run with it starts."""
        for task in (self._dial_tasks.pop(peer_name, None), self._streams.get(peer_name)):
            if task is not None:
                task.cancel()

    def forget(self, run: str) -> None:
        """Abort the large transfers of a finished run."""
        for link in self._links.values():
            link.forget(run)

    def connect(self, name: str, addresses: Mapping[str, str], peers: set[str]) -> None:
        """Dial the peers for which this node is the dialling side.

        Args:
            name: this node's name.
            addresses: the address of each node that has one.
            peers: the nodes in the run.
        """
        for peer_name in peers - {name}:
            address = addresses.get(peer_name)
            should_dial = name not in addresses or name < peer_name
            if address is None or not should_dial:
                continue
            self._addresses[peer_name] = address
            if peer_name not in self._dial_tasks or self._dial_tasks[peer_name].done():
                self._dial_tasks[peer_name] = asyncio.ensure_future(self._dial(peer_name))

    @staticmethod
    def is_direct(me: str, peer_name: str, addresses: Mapping[str, str]) -> bool:
        """Return whether two nodes of a run exchange messages without the hub."""
        return me != peer_name and (me in addresses or peer_name in addresses)

    async def _dial(self, peer_name: str) -> None:
        """Maintain a stream to a peer's latest address while any run needs it, reconnecting with jittered backoff."""
        backoff = INITIAL_BACKOFF
        while self._shares_run(peer_name):
            address = self._addresses[peer_name]
            try:
                async with rpc.channel_of(self._credentials(), address, node=peer_name) as channel:
                    await open_stream(
                        channel,
                        method=_PEER,
                        address=address,
                        instance=self._instance,
                        link=self._get_link(peer_name),
                        accept=partial(self._accept_welcome, peer_name),
                    )
                backoff = INITIAL_BACKOFF
            except HansaError as error:
                self._log.warning("no direct link", peer=peer_name, address=address, reason=str(error))
            except Exception as error:
                # Log and retry even unexpected errors: without this stream the run would hang.
                report_failure("connections", "no direct link", error, peer=peer_name, address=address)

            jitter = 0.5 + secrets.randbelow(1000) / 1000
            await asyncio.sleep(backoff * jitter)
            backoff = min(MAX_BACKOFF, backoff * 2)

    def _accept_welcome(self, peer_name: str, answer: Welcome) -> None:
        """Check the ``Welcome`` of a peer that this node has dialled."""
        require_same_protocol(answer, sender=f"node '{peer_name}'", receiver="this node")
        if answer.federation != self._credentials().identity.federation:
            raise IdentityError(f"federation mismatch: peer '{peer_name}' belongs to '{answer.federation}'")
        self._greet(self._get_link(peer_name), answer.epoch)
        self._log.info("connected directly", peer=peer_name)

    def _greet(self, link: Link, epoch: str) -> None:
        """Tell a link its peer's epoch, from either side of a handshake."""
        # The hub reports which runs the peer lost; here we only reset the link's sequence numbers.
        has_new_epoch = link.greet(epoch, keep=self._runs_with(link.peer, epoch))
        if has_new_epoch:
            self._log.warning("peer was restored from a backup", peer=link.peer)

    async def _handle_call(self, _: object, context: Context) -> None:
        """Serve an incoming stream from a peer, in place of any earlier stream from it."""
        try:
            peer_name = self._authenticate(context).identity.name
            reader = rpc.reader(context.read)
            hello = await read_hello(reader)
            own_name = self._credentials().identity.name
            require_same_protocol(hello, sender=f"node '{peer_name}'", receiver=f"node '{own_name}'")

            await self._close_stream(peer_name)
            serving = asyncio.ensure_future(self._serve_stream(peer_name, hello, reader, context))
            self._streams[peer_name] = serving
            await self._wait_for_stream(peer_name, serving)
        except HansaError as error:
            self._log.warning("peer refused", address=context.peer(), kind=type(error).__name__, reason=str(error))
            await context.abort(grpc.StatusCode.ABORTED, rpc.error_text(error))

    async def _close_stream(self, peer_name: str) -> None:
        """Cancel the incoming stream from a peer, and wait until it has none."""
        while peer_name in self._streams:  # another caller may connect during this wait
            previous = self._streams[peer_name]
            previous.cancel()
            await asyncio.gather(previous, return_exceptions=True)
            if self._streams.get(peer_name) is previous:
                del self._streams[peer_name]

    async def _serve_stream(self, peer_name: str, hello: Hello, reader: Read, context: Context) -> str:
        """Welcome a peer, and exchange messages with it until the stream ends."""
        link = self._get_link(peer_name)
        self._greet(link, hello.epoch)
        answer = welcome(self._credentials().identity.federation, self._clock(), link)
        await context.write(encode(answer))
        self._log.info("connected directly", peer=peer_name)

        return await link.serve(reader, context.write, lanes_received(hello, link))

    async def _wait_for_stream(self, peer_name: str, serving: asyncio.Task[str]) -> None:
        """Wait until an incoming stream ends, and then forget it.

        Raises:
            LinkError: this node closed the stream.
        """
        try:
            await serving
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise  # the peer disconnected, or this node is shutting down
            raise LinkError("this node closed the stream") from None
        finally:
            serving.cancel()
            if self._streams.get(peer_name) is serving:
                del self._streams[peer_name]

    def _authenticate(self, context: Context) -> Certificate:
        """Authenticate the calling peer, and return its certificate.

        Raises:
            IdentityError: the caller is not a node of this federation, or shares no run with this node.
        """
        if self._idle_connections is not None:
            self._idle_connections.count(context)

        pems = list(context.auth_context().get("x509_pem_cert", ()))
        if len(pems) != 1:
            raise IdentityError("no client certificate; join the federation first")

        certificate = read(pems[0], self._credentials().authority_pem, self._clock())
        identity = certificate.identity
        if identity.kind != "node" or not self._shares_run(identity.name):
            raise IdentityError(f"{identity} shares no run with this node")
        return certificate

    def _get_link(self, peer_name: str) -> Link:
        """Return the link with a peer, which is created on first use."""
        link = self._links.get(peer_name)
        if link is None:
            link = Link(
                peer=peer_name,
                database=self._database,
                mailbox=self._mailbox,
                spool=self._spool,
                ingress=self._ingress,
                largest=packets.LARGEST,
                room=self._spool_capacity,
                send_slots=self._send_slots,
            )
            self._links[peer_name] = link

        return link
