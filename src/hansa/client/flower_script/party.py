"""A party's run of a script: as far as the call that names its client, which then answers the party's tasks."""

from __future__ import annotations

import builtins
import dataclasses
import io
import json
import os
import re
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest.mock import patch

import numpy as np
from flwr.server.history import History

from hansa.client.flower_api import legacy
from hansa.client.flower_app import CONTENT, STATE_FILE, Request, answer_task, derive_node_id
from hansa.client.flower_script import calls
from hansa.client.flower_script.variables import apply_changes
from hansa.client.session import get_session
from hansa.client.task import Task

_PLACEHOLDER: Final = re.compile(r"(?<!\$)\{([\w-]+)\}")
"""Matches ``{name}``, but not Hydra's ``${name}``."""
_CALL_FILE: Final = "call"
"""The file in a party's state that holds the number of the call from which ``context.state`` stems."""


def serve_script(script: str) -> None:
    """Answer the node's tasks with the clients of a script, until the run ends."""
    task = get_session().fetch()
    if task is not None:
        _PartyRun(script, task).run()


class _PartyRun:
    """One run of the script. In a simulation, it may answer for all parties."""

    def __init__(self, script: str, first_task: Task) -> None:
        self._script = script
        self._first_request, _, self._first_call = _read_task(first_task)
        self._finished_calls = 0
        self._protection = ExitStack()

    def run(self) -> None:
        """Run the script."""
        try:
            self._run_script()
        except Exception as error:
            if self._first_request.seed is None or not self._first_request.is_whole:
                raise

            # Launching the script again for each further message of a simulation would only repeat the error.
            def fail(*_: Any, cause: Exception = error) -> None:
                raise cause

            traceback.print_exc()
            while (task := get_session().fetch()) is not None:
                answer_task(fail, task, *_read_task(task)[:2])

    def _run_script(self) -> None:
        request = self._first_request
        args = [_substitute(argument, request.node_config) for argument in request.args]
        calls.redirect_hydra(os.environ["HANSA_OUTPUT"])
        self._protect_files()

        # The clients of start_server are programs of their own, whose random numbers must differ.
        is_own_program = self._first_call["name"] not in calls.SIMULATIONS
        seed = self._draw_own_seed() if is_own_program else calls.derive_seed(self._first_call["seed"])
        calls.run_script(self._script, args, seed, self._serve_call)

        if get_session().task is not None:
            expected = " or ".join(calls.CLIENTS) if is_own_program else self._first_call["name"]
            raise RuntimeError(f"{self._script} has ended without the call of {expected} that the server waits for")

    def _serve_call(self, call: calls.Call) -> Any:
        """Answer the tasks that belong to this call, and return what it has returned to the server's run."""
        server_name = self._first_call["name"]
        if call.name not in (calls.CLIENTS if server_name == "start_server" else (server_name,)):
            raise RuntimeError(
                f"the server calls {server_name}, but the nodes' script calls {call.name}; --client is for the script"
                " that calls start_client, if the server calls start_server"
            )

        app = _make_app(call)
        self._protection.close()
        _assign_one_core()
        calls.seed_everything(self._draw_own_seed())  # the script's seed is public, and the client may draw DP noise

        while (task := get_session().fetch()) is not None:
            request, arrays, server_call = _read_task(task)
            if call.name in calls.SIMULATIONS and len(server_call["histories"]) > self._finished_calls:
                self._finished_calls += 1
                self._protect_files()
                return _restore_history(server_call["histories"][self._finished_calls - 1])

            if request.seed is not None:  # on a node, the server must not change what the owner has approved
                apply_changes(call.get("client_fn"), server_call["variables"])
            _discard_earlier_state(task, self._finished_calls)
            answer_task(app, task, request, arrays)

        if call.name in calls.SIMULATIONS:
            os._exit(0)  # the code after the call is the server's
        return None

    def _draw_own_seed(self) -> bytes:
        seed = self._first_request.seed
        return os.urandom(32) if seed is None else calls.derive_seed(seed)

    def _protect_files(self) -> None:
        """Keep the script's own code from overwriting what the server's run has written, if both share a folder."""
        is_simulated = self._first_request.seed is not None
        if is_simulated and self._first_call["name"] in calls.SIMULATIONS:
            self._protection.enter_context(_keep_existing_files())


def _read_task(task: Task) -> tuple[Request, dict[str, Any], dict[str, Any]]:
    """Return a task's request and arrays as an app expects them, and what the driver has added about its call."""
    request = Request(**task.header["flower"])
    arrays = dict(task.tensors)
    config = dict(request.config)
    if request.is_whole:
        text, _, content = arrays[CONTENT].tobytes().partition(b"\n")
        arrays[CONTENT] = np.frombuffer(content, np.uint8)
    else:
        text = config.pop(calls.CONFIG_KEY)
    call = json.loads(text)

    # A node has no partition of its own, unless its owner has set one.
    position = call["nodes"].index(derive_node_id(request.party))
    node_config = {"partition-id": position, **request.node_config, "num-partitions": len(call["nodes"])}
    return dataclasses.replace(request, config=config, node_config=node_config), arrays, call


def _substitute(argument: str, node_config: Mapping[str, Any]) -> str:
    return _PLACEHOLDER.sub(lambda match: str(node_config.get(match[1], match[0])), argument)


def _make_app(call: calls.Call) -> Any:
    """Return the ``ClientApp`` that answers for the clients of a call."""
    if call.name == "run_simulation":
        return call.get("client_app")
    if call.get("client") is not None:
        client = legacy.to_client(call.get("client"))
        return legacy.make_client_app(lambda _: client)
    if call.get("clients_ids"):
        return legacy.make_client_app(lambda cid: call.get("client_fn")(call.get("clients_ids")[int(cid)]))
    return legacy.make_client_app(call.get("client_fn"))


def _assign_one_core() -> None:
    """Answer the question for a client's cores that Flower's early examples put to Ray, which does not run here."""
    worker = getattr(sys.modules.get("ray"), "worker", None)
    if worker is not None:
        worker.get_resource_ids = lambda: {"CPU": [(0, 1.0)]}


def _restore_history(fields: Mapping[str, Any] | None) -> Any:
    if fields is None:
        return None

    history = History()
    vars(history).update(fields)
    return history


def _discard_earlier_state(task: Task, number: int) -> None:
    """Remove the ``context.state`` of an earlier call, because each of Flower's simulations starts with new nodes."""
    marker = task.state / _CALL_FILE
    if number and not (marker.exists() and marker.read_text() == str(number)):
        (task.state / STATE_FILE).unlink(missing_ok=True)
        marker.write_text(str(number))


@contextmanager
def _keep_existing_files() -> Iterator[None]:
    """Discard what ``open`` and ``torch.save`` would write into existing files, and let ``mkdir`` accept existing folders."""
    real_open = builtins.open
    real_mkdir = os.mkdir
    created: set[str] = set()

    def divert(file: Any) -> Any:
        if not isinstance(file, str | os.PathLike):
            return file

        path = os.path.abspath(file)
        if not os.path.isfile(path) or not os.path.getsize(path):
            created.add(path)
        return file if path in created else os.devnull

    def open_or_divert(file: Any, mode: str = "r", *arguments: Any, **keywords: Any) -> Any:
        is_diverted = is_active and bool(set(mode) & set("wa"))
        return real_open(divert(file) if is_diverted else file, mode, *arguments, **keywords)

    def make_folder(path: Any, *arguments: Any, **keywords: Any) -> None:
        if not (is_active and os.path.isdir(path)):
            real_mkdir(path, *arguments, **keywords)

    # A module that is imported meanwhile may keep a reference to the replacement.
    is_active = True
    with ExitStack() as stack:
        stack.enter_context(patch.object(builtins, "open", open_or_divert))
        stack.enter_context(patch.object(io, "open", open_or_divert))
        stack.enter_context(patch.object(os, "mkdir", make_folder))
        if "torch" in sys.modules:  # it opens its file outside Python
            save = sys.modules["torch"].save
            stack.enter_context(
                patch("torch.save", lambda obj, f, *more, **named: save(obj, divert(f), *more, **named))
            )
        try:
            yield
        finally:
            is_active = False
