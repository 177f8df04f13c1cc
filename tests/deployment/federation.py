"""An in-process federation: a hub and its nodes over real mutual TLS, on ephemeral loopback ports.

Certificates are issued once per session and homes are copied, so startup is fast::

    async def scenario() -> None:
        async with federation(tmp_path) as fed:                 # four nodes with non-IID iris, inline workers
            run = await fed.submit(PLAN.format(name="fedavg"))  # keywords set api.Submit fields: least=3, server="a"
            view = await fed.end(run)                           # waits for a terminal state
            assert view.status == "completed", view.cause
            model = fed.model(run)                              # the server's result, wherever it ran

    drive(scenario())                                           # asyncio.run with a timeout

``data`` is any :class:`~hansa.data.federated.FederatedData`. Its party names become the node names, so
``hansa.simulate(plan, data)`` is the oracle. ``processes=True`` runs programs in real workers, on :func:`iris`.

``stop_node``, ``start_node``, ``stop_hub`` and ``start_hub`` inject failures. ``crash=True`` discards uncommitted
changes and skips the graceful shutdown, which approximates SIGKILL. ``fed.caller`` is the operator's client, and
``fed.person("ada", "submitter")`` yields another member's. ``fed.workers[name]`` executes a machine's programs (the
hub's name is ``"hub"``). ``await fed.until(condition)`` polls for up to :data:`PATIENCE` seconds.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import re
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

import hansa
from hansa.core.examples import Examples, Shard
from hansa.core.message import decode
from hansa.core.params import Params
from hansa.data import Dirichlet, split_for_unit
from hansa.data.federated import FederatedData
from hansa.data.site.request import AS_BOUND
from hansa.deployment.guard.policy import Policy
from hansa.deployment.hub.bootstrap import create
from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.service import serving
from hansa.deployment.identity import Credentials, SealingKeys
from hansa.deployment.identity.authority import Authority
from hansa.deployment.identity.certificates import read
from hansa.deployment.identity.csr import make_request, read_request
from hansa.deployment.identity.keys import make_tls_key
from hansa.deployment.identity.names import MemberKind
from hansa.deployment.machine.settings import HubSettings, NodeLimits, NodeSettings
from hansa.deployment.machine.supervisor import Workers as AnyWorkers
from hansa.deployment.node.node import Node
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import OTHER, Metrics
from hansa.deployment.store import TERMINAL, Database, MemberTable
from hansa.deployment.store.backends.sqlite import SQLite
from hansa.deployment.transport.hub_client import Caller, calling
from hansa.deployment.wire import api
from hansa.deployment.wire.worker_messages import Result
from hansa.deployment.worker.data.binding import REQUEST, Binding
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.process import Workers
from hansa.errors import ConfigError, MessageError, TrustError
from hansa.monitoring.spans import AddSpan
from tests.deployment.store.databases import open_sqlite

PATIENCE = 120.0
"""Timeout for a hanging test, in seconds. Generous, because a busy machine can be very slow."""
DATA = "iris"
"""The dataset name that nodes bind."""
ANYTHING = Policy(
    protocols=("*",), learners=("*",), submitters=("*",), data=("*",), aggregators=("*",), min_parties=1,
    approval="automatic", min_key_level="toy", expressions="any", published_constructions_only=False,
    hold_retraining=False, allow_exact_histograms=True, allow_nonprivate_language_models=True,
)  # fmt: skip
PLAN = """
name = "trial"
seed = 7
[protocol]
name = "{name}"
rounds = 3
cohort = 4
[learner]
name = "softmax"
batch_size = 8
optimizer = {{ name = "sgd", learning_rate = 0.1 }}
"""
MEAN = '[[aggregation]]\nname = "mean"\n'
"""The ending of a plan whose clients send their updates in the clear, and so need not know each other."""


def drive[T](scenario: Coroutine[Any, Any, T], patience: float = PATIENCE) -> T:
    """Run a scenario with a timeout, and return its result."""

    async def bounded() -> T:
        async with asyncio.timeout(patience):
            return await scenario

    return asyncio.run(bounded())


def refusal(call: Callable[..., object], *arguments: object) -> str:
    """Return the error message with which ``call`` rejects a message, or an empty string if it accepts it."""
    try:
        call(*arguments)
    except (MessageError, TrustError) as error:
        return str(error)
    return ""


def rename_parties(data: FederatedData, names: Sequence[str]) -> FederatedData:
    """Rename the parties of ``data`` in place, and return it."""
    data.names = tuple(names)
    return data


@cache
def iris(parties: int = 4) -> FederatedData:
    """Return a non-IID partition of iris, in which party ``i`` is ``node-i``."""
    partition = hansa.data.load("sklearn:iris").partition(Dirichlet(2.0), parties=parties, seed=3, test=0.2)
    return rename_parties(partition, [f"node-{number}" for number in range(parties)])


iris()  # import scikit-learn before any timeout starts; on a busy machine that can take 25 s
TWO = iris(2)
"""A two-party partition, for tests that need no more."""


def bindings(parties: int = 4) -> dict[str, Binding]:
    """Return the data bindings that reproduce :func:`iris` in worker processes."""
    return {
        f"node-{number}": Binding(
            "sklearn:iris", partition=Dirichlet(2.0), parties=parties, party=number, seed=3, test=0.2
        )
        for number in range(parties)
    }


@cache
def _template(federation: str, names: tuple[str, ...]) -> Path:
    """Create enrolled homes for a hub, its operator and its nodes, once; each federation copies them."""
    folder = Path(tempfile.mkdtemp(prefix="federation-"))
    atexit.register(shutil.rmtree, folder, True)
    create(folder / "hub", federation, "operator", HubSettings(), time.time())
    for name in names:
        enrol(folder / "hub", folder / name, name, "node")
        open_sqlite(folder / name / "node.db").close()  # create the schema once, not in every test
    return folder


def enrol(hub: Path, home: Path, name: str, kind: MemberKind, seconds: float = 86400.0) -> Credentials:
    """Enrol ``name`` in a stopped hub, without a network."""
    with contextlib.closing(Database(hub / "hub.db")) as database, database.transaction():
        return certify(hub, MemberTable(database), home, name, kind, seconds)


def certify(
    hub: Path, members: MemberTable, home: Path, name: str, kind: MemberKind, seconds: float = 86400.0
) -> Credentials:
    """Issue and store credentials for ``name``, as an enrolment would."""
    authority, now = Authority.open(hub / "authority"), time.time()
    key, sealing = make_tls_key(), SealingKeys.make()
    pem = authority.issue_member(read_request(make_request(name, key, sealing)), kind, name, now, seconds)
    members.add_certificate(name, kind, read(pem, authority.certificate_pem, now).serial, pem, now)
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    return Credentials.save_new(home, authority.certificate_pem, pem, key, sealing, ("127.0.0.1:1",), now)


@dataclass
class Federation:
    """The running federation that :func:`federation` yields.

    Args:
        folder: contains the homes: ``hub``, and one named after each node.
        data: all parties' data.
        policy, limits: the nodes' default policy and limits.
        hub_settings: the hub's settings.
        processes: the nodes' data bindings for worker processes; None runs programs inline.
        clock: returns the POSIX time on every machine.
        add_span: receives every machine's spans.
    """

    folder: Path
    data: FederatedData
    policy: Policy
    limits: NodeLimits
    hub_settings: HubSettings
    processes: Mapping[str, Binding] | None
    clock: Callable[[], float]
    add_span: AddSpan | None = None
    nodes: dict[str, Node] = field(default_factory=dict)
    workers: dict[str, AnyWorkers] = field(default_factory=dict)
    metrics: dict[str, Metrics] = field(default_factory=dict)
    ended: dict[str, BaseException | None] = field(default_factory=dict)
    address: Address = field(default_factory=lambda: Address("127.0.0.1", 0))
    _hub: Hub | None = None
    _caller: Caller | None = None
    _open: dict[str, contextlib.AsyncExitStack] = field(default_factory=dict)
    _running: dict[str, asyncio.Task[None]] = field(default_factory=dict)

    @property
    def hub(self) -> Hub:
        """The running hub."""
        assert self._hub is not None
        return self._hub

    @property
    def caller(self) -> Caller:
        """A client authenticated as the operator."""
        assert self._caller is not None
        return self._caller

    @property
    def names(self) -> list[str]:
        """The nodes' names, in order."""
        return list(self.data.names)

    # Machines.

    async def start_hub(self, settings: HubSettings | None = None) -> Hub:
        """Start the hub, on its previous port if it had one."""
        self.hub_settings = settings or self.hub_settings
        self.metrics["hub"] = Metrics()
        hub = Hub(
            self.folder / "hub", self.hub_settings, self._workers("hub"), Log("hub"), self.metrics["hub"], self.clock,
            self.add_span,
        )  # fmt: skip
        await hub.start()
        stack = self._open["hub"] = contextlib.AsyncExitStack()
        self.address = await stack.enter_async_context(serving(hub, self.address))
        self._hub = hub
        home = self.folder / "hub" / "operator"
        operator = replace(Credentials.load(home, self.clock()), addresses=(str(self.address),))
        self._caller = await stack.enter_async_context(calling(operator))
        return hub

    async def stop_hub(self, crash: bool = False) -> None:
        """Stop the hub gracefully, or simulate a crash."""
        hub, self._hub, self._caller = self.hub, None, None
        if crash:
            hub.draining = True
            _simulate_crash(hub.database)
            for stream in list(hub._streams.values()):
                stream.close("")
                await stream.closed.wait()
        await self._open.pop("hub").aclose()
        await hub.close()

    async def start_node(self, name: str, settings: NodeSettings | None = None, connect: bool = True) -> Node:
        """Start a node, and wait until it is connected."""
        self.metrics[name] = Metrics()
        node = Node(
            self.folder / name, settings or self.settings(name), self._workers(name), Log(name), self.metrics[name],
            self.clock, self.add_span,
        )  # fmt: skip
        node.credentials = replace(node.credentials, addresses=(str(self.address),))
        self.nodes[name] = node
        await node.start()
        self._running[name] = asyncio.create_task(self._run(node), name=f"node {name}")
        if connect:
            await self.until(lambda: node.connected.is_set() and self.hub.connected(name), f"{name} connects")
        return node

    async def _run(self, node: Node) -> None:
        self.ended.pop(node.name, None)
        # As in the daemon, a storage failure stops the node immediately.
        serving, failed = asyncio.ensure_future(node.run()), asyncio.ensure_future(node.disk_failure())
        try:
            await asyncio.wait((serving, failed), return_when=asyncio.FIRST_COMPLETED)
            if failed.done():
                raise failed.result()
            await serving
        except asyncio.CancelledError:
            raise
        except Exception as error:
            self.ended[node.name] = error
        finally:
            serving.cancel()
            failed.cancel()
            await asyncio.gather(serving, failed, return_exceptions=True)

    async def cut(self, name: str) -> None:
        """Disconnect a node until :meth:`dial` is called."""
        running = self._running.pop(name)
        running.cancel()
        await asyncio.wait([running])
        if self._hub is not None:
            await self.until(lambda: not self.hub.connected(name), f"{name} is seen to be gone")

    async def dial(self, name: str) -> None:
        """Reconnect a node after :meth:`cut`."""
        node = self.nodes[name]
        node.credentials = replace(node.credentials, addresses=(str(self.address),))
        self._running[name] = asyncio.create_task(self._run(node), name=f"node {name}")
        await self.until(lambda: node.connected.is_set() and self.hub.connected(name), f"{name} connects")

    async def stop_node(self, name: str, crash: bool = False) -> None:
        """Stop a node gracefully, or simulate a crash."""
        node = self.nodes.pop(name)
        if crash:
            _simulate_crash(node.database)
        if name in self._running:
            await self.cut(name)
        await node.close()

    def settings(self, name: str, policy: Policy | None = None, limits: NodeLimits | None = None) -> NodeSettings:
        """Return a node's settings."""
        bound = (self.processes or bindings(len(self.names))).get(name, Binding("sklearn:iris"))
        return NodeSettings(data={DATA: bound}, policy=policy or self.policy, limits=limits or self.limits)

    def _workers(self, name: str) -> AnyWorkers:
        if self.processes is not None:
            self.workers[name] = Workers()
        elif name not in self.workers:
            self.workers[name] = InlineWorkers(_make_loader(self.data, name))
        return self.workers[name]

    # Users.

    @contextlib.asynccontextmanager
    async def person(self, name: str, kind: MemberKind) -> AsyncIterator[Caller]:
        """Yield a client authenticated as ``name``, enrolling that member if needed."""
        home = self.folder / f"home of {name}"
        credentials = (
            Credentials.load(home, self.clock())
            if home.exists()
            else certify(self.folder / "hub", self.hub.members, home, name, kind)
        )
        self.hub.database.commit()
        async with calling(replace(credentials, addresses=(str(self.address),))) as caller:
            yield caller

    async def submit(self, plan: str, by: Caller | None = None, **fields: Any) -> str:
        """Submit a run, and return its ID."""
        n_parties = len(fields.get("parties") or self.names)
        request = api.Submit(_fit_default_aggregation(plan, n_parties), **{"data": DATA, **fields})
        return (await (by or self.caller).ask(request, api.Submitted)).run

    async def view(self, run: str) -> api.RunView:
        """Return the operator's view of a run."""
        listing = await self.caller.ask(api.ListRuns(), api.RunList)
        return next(view for view in listing.runs if view.run == run)

    async def end(self, run: str) -> api.RunView:
        """Wait until a run ends, and check that the hub's metrics classify any failure."""
        async for _ in self.caller.events(run):
            pass
        view = await self.view(run)
        assert view.status in TERMINAL
        assert self.hub.metrics.failures.value(OTHER) == 0, view.cause
        return view

    async def run(self, plan: str, **fields: Any) -> Params:
        """Submit a run, assert that it completes, and return its model."""
        run = await self.submit(plan, **fields)
        view = await self.end(run)
        assert view.status == "completed", (view.status, view.cause, view.party, view.remedy)
        return self.model(run)

    async def events(self, run: str, kind: str = "") -> list[api.Event]:
        """Return a run's events so far, optionally of one kind."""
        return [event async for event in self.caller.events(run, follow=False) if kind in ("", event.kind)]

    def models(self, run: str) -> dict[str, Params]:
        """Return the final models of the self-starting parties, from the hub and the nodes."""
        models = {}
        record = self.hub.runs.table.get(run)
        assert record is not None
        if record.result is not None:
            models["server"] = _decode_params(record.result, self.hub)
        for node in self.nodes.values():
            models.update({party: _decode_params(body, node) for party, body in node.runs.results(run).items()})
        return models

    def model(self, run: str) -> Params:
        """Return the model of a run that has exactly one result."""
        (model,) = self.models(run).values()
        return model

    async def until(self, condition: Callable[[], object], what: str = "it happens") -> None:
        """Poll until ``condition`` holds; fail if a node exits unexpectedly or the timeout expires."""
        end = time.monotonic() + PATIENCE
        while not condition():
            for name, error in self.ended.items():
                if error is not None and f"{name} ends" not in what:
                    raise AssertionError(f"{name} ended while waiting until {what}") from error
            assert time.monotonic() < end, f"waited {PATIENCE:g} s until {what}"
            # Poll, since not every condition has a notification; the sleep avoids a busy loop.
            await asyncio.sleep(0.0005)

    async def close(self) -> None:
        """Stop the nodes and the hub."""
        for name in list(self.nodes):
            await self.stop_node(name)
        if self._hub is not None:
            await self.stop_hub()


@contextlib.asynccontextmanager
async def federation(
    folder: Path,
    data: FederatedData | None = None,
    *,
    policy: Policy = ANYTHING,
    limits: NodeLimits = NodeLimits(max_concurrent_runs=8),  # noqa: B008 - a value
    hub: HubSettings | None = None,
    processes: bool = False,
    start: Sequence[str] | None = None,
    clock: Callable[[], float] = time.time,
    add_span: AddSpan | None = None,
) -> AsyncIterator[Federation]:
    """Run a federation for the duration of the context; see the module docstring.

    Args:
        folder: an empty directory.
        data: all parties' data; defaults to :func:`iris`.
        policy, limits: the nodes' policy and limits.
        hub: the hub's settings. Its data binding is always replaced by the central test set.
        processes: whether programs run in worker processes, which requires the :func:`iris` data.
        start: the nodes to start; defaults to all.
        clock: returns the POSIX time on every machine.
        add_span: receives every machine's spans.
    """
    data = data or iris()
    names = tuple(data.names)
    for home in ("hub", *names):
        shutil.copytree(_template("trial", names) / home, folder / home)
    bound = bindings(len(names)) if processes else None
    central = replace(bound[names[0]], party=0) if bound else Binding("sklearn:iris")
    settings = replace(hub or HubSettings(), data={DATA: central})
    fed = Federation(folder, data, policy, limits, settings, bound, clock, add_span)
    try:
        await fed.start_hub()
        await asyncio.gather(*(fed.start_node(name) for name in (names if start is None else start)))
        yield fed
    finally:
        await fed.close()


def _fit_default_aggregation(text: str, n_parties: int) -> str:
    """Fit the default secure sum of a query or of boosting to one or two sites, as ``hansa submit`` does.

    Other plans state their cohort, from which the hub derives the same.
    """
    if n_parties > 2 or "aggregation" in text or not re.search('name = "(analysis|boosting)"', text):
        return text

    try:
        plan, _ = hansa.plan.parse(text, {})
    except ConfigError:  # the test is about the hub's answer to this plan
        return text
    return plan.for_parties(n_parties).to_toml()


def _make_loader(data: FederatedData, name: str) -> Callable[[Mapping[str, Any], bool], Shard]:
    def load(table: Mapping[str, Any], many: bool) -> Shard:
        split = split_for_unit(data, table.get(REQUEST, AS_BOUND).dp_unit)
        if many:
            return split.shard(list(data.names).index(name))
        central = split.central_test
        return Shard(Examples(*central.base, np.zeros(0, np.int64)), central)

    return load


def _decode_params(body: Any, machine: Hub | Node) -> Params:
    frame = body.inline if body.inline is not None else bytes(machine.spool.map(body.blob))
    params = decode(frame, Result).params
    assert params is not None
    return params


def _simulate_crash(database: Database) -> None:
    """Roll back uncommitted changes and block further writes, as a crash would."""
    engine = database.engine
    assert isinstance(engine, SQLite)
    if database._open:
        engine._connection.execute("ROLLBACK")
    database._open = False
    database._waiting.clear()
    database.on_failure = lambda _: None
    engine._connection.execute("PRAGMA query_only=ON")
