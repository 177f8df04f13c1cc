"""The driver's run of a script, whose call of ``start_simulation``, ``run_simulation`` or ``start_server`` uses the grid."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

from hansa.client.driver.channel import Channel
from hansa.client.driver.flower.grid import HansaGrid
from hansa.client.driver.flower.legacy import run_server
from hansa.client.flower_api import VERSION, RecordDict
from hansa.client.flower_script import calls
from hansa.client.flower_script.variables import VariableWatcher


class ScriptChannel(Channel):
    """Adds to each message what a party needs to find its client in its own run of the script.

    Attributes:
        description: the script's current call.
        variables: the variables of that call's ``client_fn``.
    """

    def __init__(self, channel: Channel, is_simulated: bool) -> None:
        self._channel = channel
        self._is_simulated = is_simulated
        self.description: dict[str, Any] = {}
        self.variables = VariableWatcher(None)

    def call(self, method: str, **arguments: Any) -> Any:
        """Have the server role carry out a call, and return its result."""
        if method == "relay":
            first_line = self._describe_call().encode() + b"\n"
            arguments["contents"] = [first_line + item for item in arguments["contents"]]
        elif "config" in arguments:
            arguments["config"] = {**arguments["config"], calls.CONFIG_KEY: self._describe_call()}
        return self._channel.call(method, **arguments)

    def _describe_call(self) -> str:
        changes = self.variables.encode_changes()
        if changes and not self._is_simulated:
            raise RuntimeError(
                f"the server has changed the variables {list(changes)} of the client_fn, which nodes do not accept, because"
                " their owners have approved the script as it is; send the values in each message's config"
            )
        return json.dumps({**self.description, "variables": changes})


class ServerRun:
    """One run of the script.

    Args:
        channel: the driver's calls.
        grid: the grid of all of the run's nodes.
        start: the start message.
        context: the context for a ``ServerApp``.
        finish_call: completes the run's record after each of the script's calls, and raises if that has failed.
    """

    def __init__(
        self,
        channel: ScriptChannel,
        grid: HansaGrid,
        start: Mapping[str, Any],
        context: Any,
        finish_call: Callable[[], None],
    ) -> None:
        self._channel = channel
        self._grid = grid
        self._start = start
        self._context = context
        self._finish_call = finish_call
        self._node_ids = list(grid.node_ids)
        self._histories: list[dict[str, Any] | None] = []

    def run(self, script: str) -> None:
        """Run the script to its end."""
        calls.run_script(script, self._start["args"], calls.derive_seed(self._start["plan_seed"]), self._serve_call)
        if not self._histories:
            raise RuntimeError(f"{script} has ended without calling start_simulation, run_simulation or start_server")

    def _serve_call(self, call: calls.Call) -> Any:
        if call.name in calls.CLIENTS:
            raise RuntimeError(f"the server's script calls {call.name}; name the client's script with --client")

        self._grid.node_ids = self._select_nodes(call)
        self._channel.variables = VariableWatcher(call.get("client_fn"))
        self._channel.description = {
            "name": call.name,
            "seed": self._start["plan_seed"],
            "nodes": self._grid.node_ids,
            "histories": self._histories if call.name in calls.SIMULATIONS else [],
        }

        # The nodes know the plan's seed, but Flower's DP wrappers draw their noise from the global generators. In a
        # simulation they stay as they are, so that a script that seeds itself samples the clients that it does on Flower.
        if not self._start["is_simulated"]:
            calls.seed_everything(calls.derive_seed([self._start["seed"], len(self._histories)]))

        history = None
        if call.name == "run_simulation":
            self._context.state = RecordDict()
            call.get("server_app")(self._grid, self._context)
        else:
            components = {name: call.get(name) for name in ("server", "config", "strategy", "client_manager")}
            history = run_server(self._grid, client_ids=_name_clients(call), **components)

        self._finish_call()
        self._histories.append(None if history is None else json.loads(json.dumps(vars(history), default=_to_json)))
        return history

    def _select_nodes(self, call: calls.Call) -> list[int]:
        """Return the nodes that take the place of a call's clients."""
        count = call.client_count or len(self._node_ids)
        mismatch = f"the script simulates {count} clients, but the run has {len(self._node_ids)} nodes"
        if count == len(self._node_ids):
            return self._node_ids
        if count > len(self._node_ids) or self._start["visibility"] != "replies":
            raise ValueError(f"{mismatch}; change the script's number, or --parties")

        self._channel.call("log", metrics={}, note=f"{mismatch}, of which only the first take part")
        return self._node_ids[:count]


def _name_clients(call: calls.Call) -> list[str] | None:
    """Return the ``cid`` of each client of a call; None if that is its node ID, as in all simulations since flwr 1.10."""
    if call.get("clients_ids"):
        return list(call.get("clients_ids"))
    if call.name == "start_simulation" and VERSION < (1, 10):
        return [str(index) for index in range(call.client_count or 0)]
    return None


def _to_json(value: Any) -> Any:
    """Return the numbers of an array or a tensor in a ``History``, and None for any other object."""
    return value.tolist() if hasattr(value, "tolist") else None
