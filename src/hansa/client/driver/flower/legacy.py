"""Adapts Flower's legacy server, which scripts and apps with a ``server_fn`` use, to a driver's blocking calls.

That server calls each client from a thread of its own, and lists the results in the order in which a set happens to hold
them. The parties would then train one after the other, and a replay would add their models in another order. So its two
functions for a round's clients are replaced by one that sends all messages as a batch.
"""

from __future__ import annotations

import importlib
import time
from collections.abc import Sequence
from functools import partial, partialmethod
from typing import Any

from flwr.common import Code, DisconnectRes
from flwr.server import Server, ServerConfig, SimpleClientManager
from flwr.server.client_proxy import ClientProxy

from hansa.client.driver.flower.grid import HansaGrid, NotEnoughNodes
from hansa.client.flower_api import VERSION, legacy


def adapt_legacy_server(grid: HansaGrid) -> None:
    """Patch flwr in this process. It must come before the app is imported, which may import the same functions."""
    server: Any = importlib.import_module("flwr.server.server")
    server.fit_clients = partial(_call_clients, grid, "train")
    server.evaluate_clients = partial(_call_clients, grid, "evaluate")

    # These versions register the nodes on a thread, while the first round may already be sampling them.
    if (1, 8) <= VERSION < (1, 17):
        server_app: Any = importlib.import_module("flwr.server.server_app")
        server_app.start_driver = run_server

    wait_for = SimpleClientManager.wait_for

    def wait_if_possible(manager: Any, num_clients: int, timeout: float | None = None) -> Any:
        node_count = len(grid.get_node_ids())
        if timeout is not None:
            return wait_for(manager, num_clients, timeout)
        if num_clients > node_count:  # the default timeout is a day
            raise NotEnoughNodes(node_count)
        return wait_for(manager, num_clients)

    SimpleClientManager.wait_for = wait_if_possible


def run_server(
    driver: HansaGrid, *, server: Any, config: Any, strategy: Any, client_manager: Any, client_ids: Any = None
) -> Any:
    """Run a legacy server with the grid's nodes as its clients, and return its ``History``.

    Args:
        driver: the grid, under its name before flwr 1.17.
        server, config, strategy, client_manager: the arguments of ``start_server``, each of which may be None.
        client_ids: each node's ``cid``; by default its node ID.
    """
    if server is None:
        manager = SimpleClientManager() if client_manager is None else client_manager
        server = Server(client_manager=manager, strategy=strategy)

    for index, node_id in enumerate(driver.node_ids):
        cid = str(node_id) if client_ids is None else client_ids[index]
        server.client_manager().register(_NodeProxy(driver, cid, node_id, index))

    if VERSION >= (1, 8):
        server.fit = partial(_fit_with_duration, server.fit)

    module = importlib.import_module("flwr.server.server" if VERSION >= (1, 8) else "flwr.server.app")
    run_rounds = module.run_fl if hasattr(module, "run_fl") else module._fl
    return run_rounds(server=server, config=config or ServerConfig())


def _fit_with_duration(fit: Any, *arguments: Any, **keywords: Any) -> Any:
    """Call a server's ``fit``. A subclass from before flwr 1.8 returns only its ``History``, and gets its duration added."""
    started = time.monotonic()
    result = fit(*arguments, **keywords)
    return result if isinstance(result, tuple) else (result, time.monotonic() - started)


class _NodeProxy(ClientProxy):  # type: ignore[misc]
    """The server's handle on one node, for the calls that it makes outside a batch."""

    def __init__(self, grid: HansaGrid, cid: str, node_id: int, partition_id: int) -> None:
        super().__init__(cid)
        self.node_id = node_id
        self.partition_id = partition_id
        self._grid = grid

    def _call(self, message_type: str, ins: Any, timeout: float | None = None, group_id: int | None = None) -> Any:
        (outcome,) = _exchange(self._grid, message_type, [(self, ins)], timeout, group_id)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    fit = partialmethod(_call, "train")
    evaluate = partialmethod(_call, "evaluate")
    get_parameters = partialmethod(_call, "get_parameters")
    get_properties = partialmethod(_call, "get_properties")

    def reconnect(self, *_: Any, **__: Any) -> Any:
        """Do nothing, since the nodes stay until the run ends."""
        return DisconnectRes(reason="")


def _call_clients(
    grid: HansaGrid,
    message_type: str,
    client_instructions: Sequence[tuple[Any, Any]],
    max_workers: int | None,
    timeout: float | None,
    group_id: int | None = None,
) -> tuple[list[Any], list[Any]]:
    """Return the results and the failures of a round's clients, as ``fit_clients`` and ``evaluate_clients`` do."""
    outcomes = _exchange(grid, message_type, client_instructions, timeout, group_id)

    results = []
    failures: list[Any] = []
    for (client, _), outcome in zip(client_instructions, outcomes, strict=True):
        if isinstance(outcome, Exception):
            failures.append(outcome)
        elif outcome.status.code == Code.OK:
            results.append((client, outcome))
        else:
            failures.append((client, outcome))

    return results, failures


def _exchange(
    grid: HansaGrid,
    message_type: str,
    client_instructions: Sequence[tuple[Any, Any]],
    timeout: float | None,
    group_id: int | None,
) -> list[Any]:
    """Send each client its instruction, and return for each one its result or an exception."""
    _, instruction_kind, result_kind = legacy.METHODS[message_type]
    messages = [
        grid.create_message(legacy.pack(instruction_kind, ins), message_type, client.node_id, str(group_id or ""))
        for client, ins in client_instructions
    ]
    replies = {reply.metadata.reply_to_message_id: reply for reply in grid.send_and_receive(messages, timeout=timeout)}

    outcomes = []
    for message in messages:
        reply = replies.get(message.metadata.message_id)
        if reply is None or reply.has_error():
            outcomes.append(ValueError("the node did not reply" if reply is None else reply.error.reason))
        else:
            outcomes.append(legacy.unpack(result_kind, reply.content))
    return outcomes
