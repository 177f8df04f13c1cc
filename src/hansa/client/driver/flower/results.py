"""Copies a ``ServerApp``'s own metrics and its final model into the run's record.

An app returns nothing. Its strategies, however, collect what they aggregate in a ``Result`` or, with the legacy server,
in a ``History``. The newest of these objects is watched, so the run shows exactly the numbers that the app computed.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Iterator
from contextlib import suppress
from numbers import Real
from typing import Any, Final

from flwr.server import Server
from flwr.server.history import History

from hansa.client.driver.channel import Channel
from hansa.client.flower_api import VERSION
from hansa.client.flower_api.legacy import pack_parameters

_MAX_METRICS: Final = 50
"""The most metrics that one report adds to a round's record, whose size is limited."""


class ResultWatcher:
    """Notes each ``Result``, ``History`` and ``Server`` that the app creates from now on."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._collections: list[Any] = []
        self._model_holders: list[Any] = []
        self._reported: set[tuple[int, str, int]] = set()

        if VERSION >= (1, 21):
            result_kind = importlib.import_module("flwr.serverapp.strategy").Result
            _record_instances(result_kind, self._collections, self._model_holders)
        _record_instances(History, self._collections)
        _record_instances(Server, self._model_holders)

    def report(self) -> None:
        """Log the metrics that the app has aggregated since the last report."""
        metrics: dict[str, float] = {}
        for index, collection in enumerate(self._collections):
            entries = _list_history(collection) if isinstance(collection, History) else _list_result(collection)
            for prefix, name, round, value in entries:
                full_name = prefix + name.removeprefix("eval_").removeprefix(prefix)
                if (index, full_name, round) not in self._reported:
                    self._reported.add((index, full_name, round))
                    metrics |= _flatten(full_name, value)

        note = f"only {_MAX_METRICS} of {len(metrics)} metrics are recorded" if len(metrics) > _MAX_METRICS else ""
        if metrics:
            self._channel.call("log", metrics=dict(list(metrics.items())[:_MAX_METRICS]), note=note)

    def find_model(self, context: Any) -> dict[str, Any] | None:
        """Return the arrays of the last model that a strategy aggregated; None if there is none, or it is opaque."""
        records = [context.state.array_records.get("parameters", None)]  # where Flower's workflows keep theirs
        for holder in self._model_holders:
            with suppress(TypeError):  # a server of the user's own may keep its model in another form
                records.append(pack_parameters(holder.parameters) if isinstance(holder, Server) else holder.arrays)

        return read_numeric_arrays(next((record for record in reversed(records) if record), {}))


def read_numeric_arrays(record: Any) -> dict[str, Any] | None:
    """Return an ``ArrayRecord`` as NumPy arrays; None if it is empty or holds anything else, such as serialized trees."""
    try:
        arrays = {name: array.numpy() for name, array in record.items()}
    except (TypeError, ValueError, EOFError):
        return None

    kinds = {array.dtype.kind for array in arrays.values()}
    return arrays if "f" in kinds and kinds <= set("biuf") else None


def _record_instances(kind: Any, *lists: list[Any]) -> None:
    initialize = kind.__init__

    @functools.wraps(initialize)
    def initialize_and_record(instance: Any, *arguments: Any, **keywords: Any) -> None:
        initialize(instance, *arguments, **keywords)
        for instances in lists:
            instances.append(instance)

    kind.__init__ = initialize_and_record


def _list_result(result: Any) -> Iterator[tuple[str, str, int, Any]]:
    """Yield the prefix, name, round and value of the latest metrics in a ``Result``."""
    groups = {
        "train_": result.train_metrics_clientapp,
        "party_": result.evaluate_metrics_clientapp,
        "test_": result.evaluate_metrics_serverapp,
    }
    for prefix, by_round in groups.items():
        if by_round:
            round = max(by_round)
            for name, value in (by_round[round] or {}).items():
                yield prefix, name, round, value


def _list_history(history: Any) -> Iterator[tuple[str, str, int, Any]]:
    """Yield the same for a ``History``."""
    groups = {
        "train_": getattr(history, "metrics_distributed_fit", {}),  # new in flwr 1.4
        "party_": {"loss": history.losses_distributed, **history.metrics_distributed},
        "test_": {"loss": history.losses_centralized, **history.metrics_centralized},
    }
    for prefix, by_name in groups.items():
        for name, series in by_name.items():
            if series:
                round, value = series[-1]
                yield prefix, name, round, value


def _flatten(name: str, value: Any) -> dict[str, float]:
    """Return a metric's numbers by name. A list gives ``name_0``, ``name_1`` and so on."""
    items = {f"{name}_{index}": item for index, item in enumerate(value)} if isinstance(value, list) else {name: value}
    return {key: float(item) for key, item in items.items() if isinstance(item, Real)}
