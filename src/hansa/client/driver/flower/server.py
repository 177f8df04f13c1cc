"""The main function of a ``ServerApp``'s process."""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from hansa.client.driver.channel import Channel, serve_in_process
from hansa.client.driver.generators import seed_generators
from hansa.client.flower import SERVER_NODE_ID, derive_node_id, derive_run_id


def serve(reference: str) -> None:
    """Run the ``ServerApp`` ``"package.module:name"`` in this launched process."""
    serve_in_process(partial(_run_app, reference))


def _run_app(reference: str, channel: Channel, start: Mapping[str, Any]) -> dict[str, Any] | None:
    """Run the app to its end, and return the arrays of its final model, if it has one."""
    # These import flwr. If that is missing, the error reaches the user as the run's cause.
    from hansa.client.driver.flower.aggregates import AggregateExchange
    from hansa.client.driver.flower.grid import HansaGrid
    from hansa.client.driver.flower.legacy import adapt_legacy_server
    from hansa.client.driver.flower.relay import RelayExchange
    from hansa.client.driver.flower.results import ResultWatcher

    run_id = derive_run_id(start["run"])
    context = make_context(run_id, dict(start["run_config"]))
    parties = {derive_node_id(name): name for name in start["parties"]}

    watcher = ResultWatcher(channel)
    is_relayed = start["visibility"] == "replies"
    exchange = RelayExchange(channel, parties) if is_relayed else AggregateExchange(channel, parties, start)
    grid = HansaGrid(run_id, list(parties), exchange, before_send=watcher.report)
    adapt_legacy_server(grid)

    seed_generators(start["seed"])
    pkgutil.resolve_name(reference)(grid, context)

    grid.flush()
    watcher.report()
    if isinstance(exchange, RelayExchange):
        exchange.require_any_success()
    return watcher.find_model(context)


def make_context(run_id: int, run_config: dict[str, Any]) -> Any:
    """Return a ``ServerApp``'s context, and set the IDs that flwr puts into each new message."""
    from flwr.app import Context, RecordDict

    with suppress(ImportError):  # earlier versions have no such setting
        from flwr.supercore.task_identity import TaskIdentity

        TaskIdentity.run_id = run_id
        TaskIdentity.node_id = SERVER_NODE_ID
        TaskIdentity.task_id = 1

    return Context(run_id, SERVER_NODE_ID, {}, RecordDict(), run_config)
