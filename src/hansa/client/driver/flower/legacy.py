"""Adapts Flower's legacy server, which apps with a ``server_fn`` use, to a driver's blocking calls.

That server calls each client from a thread of its own, and lists the results in the order in which a set happens to hold
them. The parties would then train one after the other, and a replay would add their models in another order. So its two
functions for a round's clients are replaced by one that sends all messages as a batch.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from functools import partial
from typing import Any

from flwr.app import Message
from flwr.common import Code
from flwr.server.client_manager import SimpleClientManager

from hansa.client.driver.flower.grid import HansaGrid, NotEnoughNodes
from hansa.client.flower import import_compat


def adapt_legacy_server(grid: HansaGrid) -> None:
    """Patch flwr in this process. It must come before the app is imported, which may import the same functions."""
    server: Any = importlib.import_module("flwr.server.server")
    server.fit_clients = partial(_call_clients, grid, "train")
    server.evaluate_clients = partial(_call_clients, grid, "evaluate")

    wait_for = SimpleClientManager.wait_for

    def wait_if_possible(manager: Any, num_clients: int, timeout: float | None = None) -> Any:
        node_count = len(grid.get_node_ids())
        if timeout is not None:
            return wait_for(manager, num_clients, timeout)
        if num_clients > node_count:  # the default timeout is a day
            raise NotEnoughNodes(node_count)
        return wait_for(manager, num_clients)

    SimpleClientManager.wait_for = wait_if_possible


def _call_clients(
    grid: HansaGrid,
    message_type: str,
    client_instructions: Sequence[tuple[Any, Any]],
    max_workers: int | None,
    timeout: float | None,
    group_id: int,
) -> tuple[list[Any], list[Any]]:
    """Return the results and the failures of a round's clients, as ``fit_clients`` and ``evaluate_clients`` do."""
    compat = import_compat()
    is_training = message_type == "train"
    pack = compat.fitins_to_recorddict if is_training else compat.evaluateins_to_recorddict
    unpack = partial(compat.recorddict_to_fitres, keep_input=True) if is_training else compat.recorddict_to_evaluateres

    messages = [
        Message(pack(instructions, keep_input=True), client.node_id, message_type, group_id=str(group_id or ""))
        for client, instructions in client_instructions
    ]
    replies = {reply.metadata.reply_to_message_id: reply for reply in grid.send_and_receive(messages, timeout=timeout)}

    results = []
    failures: list[Any] = []
    for (client, _), message in zip(client_instructions, messages, strict=True):
        reply = replies.get(message.metadata.message_id)
        if reply is None or reply.has_error():
            failures.append(ValueError("the node did not reply" if reply is None else reply.error.reason))
            continue

        result = unpack(reply.content)
        if result.status.code == Code.OK:
            results.append((client, result))
        else:
            failures.append((client, result))

    return results, failures
