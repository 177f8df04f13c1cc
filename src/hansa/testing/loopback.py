"""An in-process federation: a hub and one node per party, connected over mutual TLS on the loopback interface.

It tests that a protocol behaves over a network as it does in simulation. The hub and nodes are the production ones,
except that programs run inline instead of in worker processes and data is loaded from memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple, final

import msgspec
import numpy as np

from hansa.config.checkpoints import locate
from hansa.config.schema import type_name
from hansa.core.assessment import OwnComparison
from hansa.core.disclosure import OutputChecker
from hansa.core.examples import Examples, LocalData, Shard
from hansa.core.message import Message, decode, encode
from hansa.core.params import Params
from hansa.core.patterns.progress import decode_progress
from hansa.core.pipeline import stages
from hansa.core.protocol import Progress, Role
from hansa.core.protocol.role import list_result_messages
from hansa.core.table import Reading
from hansa.data import FederatedData
from hansa.data.forms import add_table, convert_form, prepare_for, select_study
from hansa.data.lazy.choice import reads_lazily
from hansa.data.lazy.deferred import DeferredParties
from hansa.data.read_context import WITHOUT_DP
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import split_and_convert
from hansa.data.site.request import AS_BOUND
from hansa.deployment.guard.policy import HubPolicy, Policy
from hansa.deployment.hub.bootstrap import create
from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.service import serving
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.invitation import read_invitation
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.settings import HubSettings, NodeSettings
from hansa.deployment.node.node import Node
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.transport.hub_client import Caller, calling, join
from hansa.deployment.wire import api
from hansa.deployment.wire.bodies import read
from hansa.deployment.wire.data_shape import shape_of, shape_of_reading
from hansa.deployment.wire.worker_messages import Body, CompareAlone, Described, Measured, Receiver, Result, Setup
from hansa.deployment.worker.data.binding import REQUEST
from hansa.deployment.worker.inline import InlineWorker, InlineWorkers
from hansa.errors import ConfigError, RunError
from hansa.plan import Plan
from hansa.plan.plan import pin_checkpoints
from hansa.simulation.parties import resolve_for_data

TIMEOUT: Final = 60.0
"""Timeout for a run, in seconds."""
_DATA: Final = "data"
_LOCAL: Final = Address("127.0.0.1", 0)
_ALL: Final = ("*",)
_ALL_MODELS: Final = ("hf:*", "sha256:*")
_PERMISSIVE_POLICY: Final = Policy(
    protocols=_ALL,
    learners=_ALL,
    submitters=_ALL,
    data=_ALL,
    allowed_imports=_ALL,
    allowed_models=_ALL_MODELS,
    aggregators=_ALL,
    min_parties=1,
    min_rows=1,
    per_site_output=True,
    max_rounds=0,
    max_deadline=1e9,
    approval="automatic",
    expressions="any",
    min_key_level="toy",
    allow_nonprivate_language_models=True,
    published_constructions_only=False,
    check_every_delta=False,
    hold_retraining=False,
)


class _NodeData(NamedTuple):
    """The data that a node holds: a role, and the position of the node's party in that role's data."""

    role: str
    party_index: int


def run(
    plan: Plan,
    data: FederatedData | Mapping[str, FederatedData],
    folder: Path,
    server: str = "hub",
    earlier: Plan | None = None,
    asked: Mapping[str, tuple[Sequence[Message], type[Message]]] | None = None,
    *,
    reports: list[Progress] | None = None,
    checker: OutputChecker | None = None,
) -> dict[str, Params | Message]:
    """Run a plan on an in-process federation and return the results of the starting programs, by party.

    Args:
        plan: sent as TOML, so its protocol, learner and stages must have registered names.
        data: the parties' data, keyed by role if several roles own data. Nodes are named after the parties.
        folder: an empty directory for the hub's and the nodes' homes.
        server: where a role without data runs: ``"hub"`` or a node name.
        earlier: a plan to run first, with the same data and roles, which ``plan`` takes as input.
        asked: per party, the owner requests to send one at a time and the response type. The last response becomes the
            party's result.
        checker: the disclosure rules of the nodes, as in a rehearsal; None for no rules.
        reports: a list to which the report of each round is appended.

    Raises:
        HansaError: the hub or a node rejects the plan.
        RunError: the run did not complete.
        TimeoutError: the run took longer than :data:`TIMEOUT` seconds.
    """
    # A hub accepts a pretrained model only with its digest, which `hansa submit` would add.
    plan = resolve_for_data(pin_checkpoints(plan), data)
    if earlier is not None:
        earlier = resolve_for_data(pin_checkpoints(earlier), data)

    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    role_data = data if isinstance(data, Mapping) else {name: data for name, role in roles.items() if role.owns_data}
    plans = [plan] if earlier is None else [earlier, plan]
    for each in plans:
        _require_registered(each)

    role_data = {role: _select_lazy_form(plans, population) for role, population in role_data.items()}
    kinds = list_result_messages(roles.values())

    machines = _name_nodes(roles, role_data)
    if plan.protocol.driver and server == "hub":  # a hub runs no driver
        server = next(iter(machines))
    placements = _place_roles(roles, role_data, machines, server)
    exchanges = asked or {}
    uploads = {digest: locate(name, digest) for each in plans for name, digest in each.checkpoints.items()}

    policy = _PERMISSIVE_POLICY
    if checker is not None:
        policy = replace(
            policy, min_rows=checker.min_rows, disclosure=checker.rules, per_site_output=checker.allows_per_site_output
        )

    async def run_federation() -> dict[str, Params | Message]:
        async with asyncio.timeout(TIMEOUT), _federation(role_data, machines, folder, policy) as (hub, nodes, caller):
            request = api.Submit(plan.to_toml(), data=_DATA, server=server, roles=placements)
            if earlier is not None:
                await _submit_and_wait(caller, msgspec.structs.replace(request, plan=earlier.to_toml()), uploads)

            # The requests wait for the run to start, so they are scheduled before it is submitted.
            answering = asyncio.gather(
                *(_send_owner_requests(nodes, party, requests, kind) for party, (requests, kind) in exchanges.items())
            )
            run_name = await _submit_and_wait(caller, request, uploads, reports)
            results = _collect_results(run_name, hub, nodes, kinds)
            responses = await answering
            return results | dict(zip(exchanges, responses, strict=True))

    return asyncio.run(run_federation())


def _require_registered(plan: Plan) -> None:
    """Raise ``ConfigError`` if the plan's TOML could not name one of its components."""
    components: list[tuple[str, object]] = [("protocols", plan.protocol)]
    if "learner" in plan.protocol.uses:
        components.append(("learners", plan.learner))
    components.extend(("stages", stage) for stage in stages(plan.aggregation))

    for group, component in components:
        kind = type(component)
        if type_name(kind) is None and not kind.__module__.startswith("hansa."):
            raise ConfigError(
                f"a hub sends a plan as TOML, in which {kind.__name__} has no name; install its package with an entry point"
                f' in the group "hansa.{group}", such as {kind.__name__.lower()} = "your_package:{kind.__name__}"'
            )


def _select_lazy_form(plans: Sequence[Plan], data: FederatedData) -> FederatedData:
    """Return the parties' own datasets and loaders if real nodes would read those, and otherwise ``data`` itself."""
    if isinstance(data, DeferredParties) and all(reads_lazily(plan, data.prefers_arrays) for plan in plans):
        return data.lazy
    return data


def _name_nodes(roles: Mapping[str, Role], role_data: Mapping[str, FederatedData]) -> dict[str, _NodeData]:
    """Return one node for each party that owns data, keyed by the node's name."""
    machines = {}
    for role_name, population in role_data.items():
        for index, party in enumerate(population.names):
            # A single-party role gives the party its name, so the node needs a different one.
            node_name = party if roles[role_name].multi_party else f"{role_name}-node"
            machines[node_name] = _NodeData(role_name, index)
    return machines


def _place_roles(
    roles: Mapping[str, Role], data_roles: Collection[str], machines: dict[str, _NodeData], server: str
) -> dict[str, api.RolePlacement]:
    """Return the nodes on which each role runs. The roles that are omitted run on ``server``."""
    placements: dict[str, api.RolePlacement] = {}
    for name in data_roles:
        hosts = tuple(machine for machine, node_data in machines.items() if node_data.role == name)
        placements[name] = api.RolePlacement(hosts)

    # A role that must not be co-located with the server goes on any other machine.
    for name, role in roles.items():
        if any(not roles[other].owns_data for other in role.separate_from):
            host = next(machine for machine in reversed(machines) if machine != server)
            placements[name] = api.RolePlacement((host,))

    return placements


async def _submit_and_wait(
    caller: Caller, request: api.Submit, uploads: Mapping[str, Path], reports: list[Progress] | None = None
) -> str:
    """Submit a plan with its checkpoints, collect its rounds' reports until the run ends, and return the run's name."""
    run = (await caller.submit(request, uploads)).run
    async for event in caller.events(run):  # the stream ends with the run
        if reports is not None and event.progress is not None:
            reports.append(decode_progress(event.progress))

    (view,) = (await caller.ask(api.ListRuns(begins=run), api.RunList)).runs
    if view.status != "completed":
        raise RunError(view.cause, party=view.party, round=view.round, remedy=view.remedy)
    return run


async def _send_owner_requests(
    nodes: list[Node], party: str, requests: Sequence[Message], kind: type[Message]
) -> Message:
    """Send the owner requests to a party's program in order and return the last response."""
    matches = [
        (run, node)
        for node in nodes
        for run, part in node.active.items()
        if part.spec.hosts.get(party) == node.name and requests[0].tag in part.discloses
    ]
    if not matches:  # the run has not started yet
        await asyncio.sleep(0.01)
        return await _send_owner_requests(nodes, party, requests, kind)

    ((run, node),) = matches
    answers = [await node.owner_requests.ask(run, request.tag, encode(request)) for request in requests]
    return decode(answers[-1], kind)


@contextlib.asynccontextmanager
async def _federation(
    data: Mapping[str, FederatedData], machines: Mapping[str, _NodeData], folder: Path, policy: Policy
) -> AsyncIterator[tuple[Hub, list[Node], Caller]]:
    """Yield a running hub, one connected node per data-owning party, and an operator client."""
    bindings = {_DATA: Binding("memory:")}
    settings = HubSettings(data=bindings, policy=HubPolicy(_ALL, allowed_models=_ALL_MODELS))
    now = time.time()
    create(folder / "hub", "loopback", "operator", settings, now)

    hub = Hub(
        home=folder / "hub",
        settings=settings,
        workers=_Workers(next(iter(data.values())), 0),
        log=Log("hub"),
        metrics=Metrics(),
    )
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(hub.close)
        await hub.start()
        address = str(await stack.enter_async_context(serving(hub, _LOCAL)))
        operator = replace(Credentials.load(folder / "hub" / "operator", now), addresses=(address,))
        caller = await stack.enter_async_context(calling(operator))

        async def start_node(name: str) -> Node:
            """Enrol a node, start it, and wait until it has connected to the hub."""
            invited = await caller.ask(api.Invite(name), api.Invited)
            await join(folder / name, read_invitation(invited.token), now)

            node_settings = NodeSettings(data=bindings, policy=policy)
            role, index = machines[name]
            node = Node(
                home=folder / name,
                settings=node_settings,
                workers=_Workers(data[role], index),
                log=Log(name),
                metrics=Metrics(),
            )

            stack.push_async_callback(node.close)
            await node.start()
            running = asyncio.create_task(node.run(), name=f"node {name}")
            stack.push_async_callback(_cancel_and_wait, running)
            await node.connected.wait()

            return node

        nodes = await asyncio.gather(*map(start_node, machines))
        yield hub, list(nodes), caller


async def _cancel_and_wait(running: asyncio.Task[None]) -> None:
    running.cancel()
    await asyncio.wait([running])


def _collect_results(
    run: str, hub: Hub, nodes: list[Node], kinds: Sequence[type[Message]]
) -> dict[str, Params | Message]:
    """Collect the parties' results from the machines that store them."""
    # Each entry holds a party, its encoded result, and the spool of the machine that stores the result.
    stored: list[tuple[str, Body, Any]] = []
    record = hub.runs.table.get(run)
    if record is not None and record.result is not None:
        # The hub stores one result, that of the self-starting party among those that it hosts.
        plan = record.described
        hub_parties = (seat.party for seat in hub.runs.table.seats(run) if seat.host == HUB)
        starting_party = next(party for party in hub_parties if plan.roles[plan.role_of(party)].starts)
        stored.append((starting_party, record.result, hub.spool))

    for node in nodes:
        for party, body in node.runs.results(run).items():
            stored.append((party, body, node.spool))

    by_party: dict[str, Params | Message] = {}
    for party, body, spool in stored:
        result = read(body, (Result,), spool)[0]
        assert isinstance(result, Result)
        if result.params is not None or result.frame:
            by_party[party] = result.params or decode(result.frame, kinds)

    return by_party


@final
class _Workers:
    """One machine's worker pool, which runs programs in the current event loop on in-memory data.

    Args:
        data: the dataset of the machine's role.
        index: the index of the machine's party in ``data``.
    """

    def __init__(self, data: FederatedData, index: int) -> None:
        self._data = data
        self._index = index
        self._inline = InlineWorkers(self._load)

    async def describe(self, plan: str, code: Collection[str] = ()) -> Described:
        # As in a simulation, the caller's data replaces the plan's source, so no node has that source's options to apply.
        described = await self._inline.describe(plan, code)
        return msgspec.structs.replace(described, stated_source=msgspec.UNSET)

    async def measure(self, data: Mapping[str, Any]) -> Measured:
        if self._data.origin.raw.error:  # only a query can read it
            return Measured(shape_of_reading(Reading()))
        return Measured(shape_of(self._data), self._data.mixed_by)

    async def measure_in_isolation(self, data: Mapping[str, Any]) -> Measured:
        return await self.measure(data)

    async def compare_alone(self, request: CompareAlone) -> OwnComparison:
        return OwnComparison("impossible", reason="a loopback federation's nodes have no data of their own")

    async def start(self, setup: Setup, receive: Receiver) -> InlineWorker:
        return await self._inline.start(setup, receive)

    async def close(self) -> None:
        await self._inline.close()

    def _load(self, table: Mapping[str, Any], owns: bool) -> Shard:
        """Return the party's shard if its role ``owns`` data, and otherwise only the central test set."""
        request = table.get(REQUEST, AS_BOUND)
        study = request.study
        prepared = self._data if request.form == "table" else prepare_for(self._data, study, WITHOUT_DP)

        data = split_and_convert(prepared, request, is_whole=not owns)
        if request.form == "table":
            data = select_study(data, study)
        if owns and request.with_table:
            query_data = select_study(convert_form(prepared, "table"), study)
            return add_table(data.shard(self._index), query_data.shard(self._index))
        if owns:
            return data.shard(self._index)

        central = data.central_test
        no_rows = np.zeros(0, np.int64)
        if isinstance(central, LocalData):
            return Shard(central.subset(no_rows), central)
        return Shard(Examples(*central.base, no_rows), central)
