"""Runs a ``ServerApp`` on the driver's grid until it starts a strategy, for ``hansa import flower``.

    python -m hansa.client.driver.flower.conversion SCRATCH

The folder ``SCRATCH`` holds ``request.json``. It receives either ``rejection.txt``, or ``arrays.npz`` and ``result.json``
with the fields of :class:`hansa.learners.flower.observation.Observation`.

The app is never stopped with an exception, because its ``finally`` blocks would run as if training had ended. The
process ends instead.
"""

from __future__ import annotations

import inspect
import json
import os
import pkgutil
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, Final, NoReturn

import numpy as np
from flwr.app import Context, Message, RecordDict
from flwr.common import GetParametersIns, GetParametersRes

from hansa.client.driver.flower.components import is_flower_file
from hansa.client.driver.flower.grid import Exchange, HansaGrid
from hansa.client.driver.flower.remaining_code import list_remaining_code
from hansa.client.driver.flower.server import make_context
from hansa.client.driver.flower.starts import StartReader, intercept_starts
from hansa.client.flower_api import legacy
from hansa.client.flower_app import derive_node_id
from hansa.client.flower_models import declare_roles, read_arrays, record_modules

_RUN_ID: Final = 1
_DEFAULT_NODES: Final = 2
_MAX_WAITS: Final = 1000
_CHANGED_PATHS: Final = {"open": 1, "os.remove": 1, "os.truncate": 1, "os.rename": 2}
"""The audit events that can change a file, and how many of their first arguments are paths."""


class _RunConfig(dict[str, Any]):
    """A run config that records the keys that are read. Listing or copying it reads all of them."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        super().__init__(values)
        self.read: set[str] = set()

    def __getitem__(self, key: str) -> Any:
        self.read.add(key)
        return super().__getitem__(key)

    def __iter__(self) -> Iterator[str]:
        # With this method overridden, dict(config) and **config go through __getitem__.
        return super().__iter__()

    def get(self, key: str, default: Any = None) -> Any:
        self.read.add(key)
        return super().get(key, default)

    def pop(self, key: str, *default: Any) -> Any:
        self.read.add(key)
        return super().pop(key, *default)

    def items(self) -> Any:
        return dict(self).items()

    def values(self) -> Any:
        return dict(self).values()


class _GrowingGrid(HansaGrid):
    """The grid of the plan's simulation. Without a number of parties, nodes connect for as long as the app waits.

    Attributes:
        shown: the number of nodes that the app has last listed.
    """

    def __init__(self, parties: int | None, exchange: Exchange, reject: Callable[[str], NoReturn]) -> None:
        super().__init__(_RUN_ID, [], exchange, before_send=lambda: None)
        self.shown = 0
        self._parties = parties
        self._reject = reject
        self._waits = 0
        self._has_just_listed = False
        self._sleep = time.sleep

    def get_node_ids(self) -> list[int]:
        # One pause need not be a wait for nodes, so only the later ones add a node.
        self.shown = self._parties or _DEFAULT_NODES + max(0, self._waits - 1)
        self._has_just_listed = True
        return [_derive_simulated_id(index) for index in range(self.shown)]

    def sleep(self, seconds: float) -> None:
        """Replace ``time.sleep``. A pause that follows a look at the nodes takes no time."""
        if not self._has_just_listed:
            self._sleep(seconds)
            return

        self._has_just_listed = False
        self._waits += 1
        if self._waits > _MAX_WAITS:
            self._reject(f"it waits for more than {self.shown} nodes, so raise --parties")


class _Conversion:
    """One run of the ``ServerApp``. It is also the exchange of the app's grid."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._request = json.loads((scratch / "request.json").read_text(encoding="utf-8"))
        self._run_config = _RunConfig(self._request["run_config"])
        self._grid = _GrowingGrid(self._request["parties"], self, self._reject)

    def run(self) -> NoReturn:
        """Call the app. One that fails before its start leaves only its traceback."""
        sys.addaudithook(self._protect_project)
        vars(time)["sleep"] = self._grid.sleep
        context = make_context(_RUN_ID, self._run_config)
        server = pkgutil.resolve_name(self._request["serverapp"])
        self._client = pkgutil.resolve_name(self._request["clientapp"])

        # The patches come after the app's imports, so that they find torch and the app's subclasses of strategies.
        self._modules = record_modules()
        intercept_starts(lambda read_start: _exit_after(self._write_result, read_start))

        server(self._grid, context)
        self._grid.flush()
        self._reject("it starts no strategy")

    def send(self, messages: Sequence[Any], timeout: float | None) -> NoReturn:
        """Reject the app, because no plan holds a message that it sends before its strategy starts."""
        self._reject(f"it sends {messages[0].metadata.message_type} messages of its own, outside a strategy")

    def _write_result(self, read_start: StartReader) -> None:
        self._grid.flush()
        start = read_start()
        model = start.pop("model")
        arrays = read_arrays(self._ask_client_for_parameters() if model is None else model)
        arrays, roles = declare_roles(arrays, self._modules, named=not start["legacy"])
        np.savez(self._scratch / "arrays.npz", *arrays.values())

        stack = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
        callers = takewhile(lambda frame: frame.f_code is not _Conversion.run.__code__, stack)
        app_frames = [frame for frame in callers if _is_app_file(frame.f_code.co_filename)]
        remaining_code, further_starts = list_remaining_code(app_frames, self._grid)

        result = {
            "start": {**start, "names": list(arrays), "roles": roles},
            "nodes": self._grid.shown,
            "config_keys": [key for key in self._request["run_config"] if key in self._run_config.read],
            "remaining_code": remaining_code,
            "further_starts": further_starts,
        }
        (self._scratch / "result.json").write_text(json.dumps(result, default=_reject_value), encoding="utf-8")

    def _ask_client_for_parameters(self) -> Any:
        """Return the parameters of one client, as Flower does for a strategy without ``initial_parameters``."""
        node_id = _derive_simulated_id(0)
        node_config = {"partition-id": 0, "num-partitions": self._request["parties"] or _DEFAULT_NODES}
        context = Context(_RUN_ID, node_id, node_config, RecordDict(), self._request["run_config"])

        content = legacy.pack(GetParametersIns, GetParametersIns({}))
        reply = self._client(Message(content, node_id, "get_parameters", group_id="0"), context)
        return legacy.unpack(GetParametersRes, reply.content).parameters

    def _protect_project(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Stop an app that would change the user's own project, through an absolute path or a link in the copy."""
        if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
            return

        names = [name for name in arguments[: _CHANGED_PATHS.get(event, 0)] if not isinstance(name, int)]
        for name in names:
            path = Path(os.fsdecode(name)).resolve()
            is_original = path.is_relative_to(self._request["project"]) and not path.is_relative_to(self._scratch)

            # Building the model may fill caches and take locks, so only existing content is protected.
            if is_original and path.is_file() and path.stat().st_size:
                self._reject(f"it would change {path}")

    def _reject(self, reason: str) -> NoReturn:
        _exit_after((self._scratch / "rejection.txt").write_text, reason, "utf-8")


def _derive_simulated_id(index: int) -> int:
    """Return the ``context.node_id`` of a party in the plan's simulation."""
    return derive_node_id(f"client-{index}")


def _is_app_file(file: str) -> bool:
    return not is_flower_file(file) and Path(file).parent != Path(__file__).parent


def _reject_value(value: Any) -> NoReturn:
    raise TypeError(f"a train or evaluate config holds a {type(value).__name__} value, which a plan cannot store")


def _exit_after(function: Callable[..., object], *arguments: Any) -> NoReturn:
    """Call a function, and end the process without running any more of the app."""
    try:
        function(*arguments)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    _exit_after(_Conversion(Path(sys.argv[1])).run)
