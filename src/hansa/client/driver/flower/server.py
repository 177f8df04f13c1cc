"""The main function of the process that runs a ``ServerApp``, or the server's side of a script."""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from hansa.client.driver.channel import Channel, serve_in_process
from hansa.client.flower_app import SERVER_NODE_ID, derive_node_id, derive_run_id, is_script
from hansa.client.flower_versions import require_version
from hansa.client.seeding import seed_generators


def serve(reference: str) -> None:
    """Run the ``ServerApp`` ``"package.module:name"``, or the script of this path, in this launched process."""
    serve_in_process(partial(_run_app, reference))


def _run_app(reference: str, channel: Channel, start: Mapping[str, Any]) -> dict[str, Any] | None:
    """Run the app to its end, and return the arrays of its final model, if it has one."""
    # The modules below import flwr. If that is missing or too old, the error reaches the user as the run's cause.
    require_version("run a script" if is_script(reference) else "run an app")

    from hansa.client.driver.flower.aggregates import AggregateExchange
    from hansa.client.driver.flower.grid import HansaGrid, forward_strategy_timeouts
    from hansa.client.driver.flower.legacy import adapt_legacy_server
    from hansa.client.driver.flower.relay import RelayExchange
    from hansa.client.driver.flower.results import ResultWatcher
    from hansa.client.driver.flower.script import ScriptChannel, ServerRun

    run_id = derive_run_id(start["run"])
    context = make_context(run_id, dict(start["run_config"]))
    parties = {derive_node_id(name): name for name in start["parties"]}

    if is_script(reference):
        channel = ScriptChannel(channel, start["is_simulated"])
    watcher = ResultWatcher(channel)
    is_relayed = start["visibility"] == "replies"
    exchange = RelayExchange(channel, parties) if is_relayed else AggregateExchange(channel, parties, start)
    grid = HansaGrid(run_id, list(parties), exchange, before_send=watcher.report)
    adapt_legacy_server(grid)
    forward_strategy_timeouts()

    def finish() -> None:
        grid.flush()
        watcher.report()
        if isinstance(exchange, RelayExchange):
            exchange.require_any_success()

    if isinstance(channel, ScriptChannel):
        ServerRun(channel, grid, start, context, finish).run(reference)
    else:
        seed_generators(start["seed"])
        pkgutil.resolve_name(reference)(grid, context)
        finish()
    return watcher.find_model(context)


def make_context(run_id: int, run_config: dict[str, Any]) -> Any:
    """Return a ``ServerApp``'s context, and set the IDs that flwr puts into each new message."""
    from hansa.client import flower_api as api

    with suppress(ImportError):  # earlier versions have no such setting
        from flwr.supercore.task_identity import TaskIdentity

        TaskIdentity.run_id = run_id
        TaskIdentity.node_id = SERVER_NODE_ID
        TaskIdentity.task_id = 1

    return api.make_context(run_id, SERVER_NODE_ID, {}, api.RecordDict(), run_config)
