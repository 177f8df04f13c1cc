"""A script's connection to its node: waiting for tasks and answering them."""

from __future__ import annotations

import os
import sys
import threading
import time
import weakref
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

from hansa.client import exchange
from hansa.client.round_spec import Receipt, RoundSpec
from hansa.client.tensors import ModelView, to_array, to_torch

RANK_VARIABLES: Final = ("RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "LOCAL_RANK")
NOT_LAUNCHED: Final = "this script was not launched by Hansa"
_MAX_SILENCE: Final = 300.0
"""Seconds without a heartbeat after which the node counts as dead. Network file systems cache attributes for a minute."""


class Task:
    """One request from the run.

    Attributes:
        round: the round, from 1. In evaluation, the round whose model is evaluated.
        total_rounds: the plan's number of rounds; None if it has no limit.
        seed: a seed for this party and round, derived from the plan's.
        party: the party's name.
        config: the plan's ``config``, which all parties share.
        options: the options of the party's data, such as ``path``. They never leave the party.
        tensors: the global model, as NumPy arrays by name.
        state: a folder that is committed by ``send`` and handed to the next task, even after a crash. It never leaves
            the party. Changes during evaluation are discarded.
    """

    def __init__(
        self, header: Mapping[str, Any], tensors: dict[str, Any], state: Path, *, spec: RoundSpec | None = None
    ) -> None:
        self.header = header
        self.tensors = tensors
        self.state = state
        self.round: int = header["round"]
        self.total_rounds: int | None = header["total_rounds"]
        self.seed: int = header["seed"]
        self.party: str = header["party"]
        self.config: dict[str, Any] = header["config"]
        self.options: dict[str, Any] = header["options"]
        self.kind_was_read = False
        self.proximal_was_read = False
        self.spec = spec or RoundSpec()

        # The remaining attributes of NVFlare's FLModel. Its rounds count from 0.
        self.current_round = max(self.round - 1, 0)
        self.start_round = 0
        self.meta: dict[str, Any] = dict(self.config)
        self.params_type = "FULL"
        self.metrics = None
        self.optimizer_params = None
        as_torch = "torch" in sys.modules and self.config.get("params_format") != "numpy"
        self.params = to_torch(tensors) if as_torch else tensors

    def __repr__(self) -> str:
        return f"<Task: {self.header['kind']}, round {self.round}>"

    @property
    def kind(self) -> str:
        """``"train"`` or ``"evaluate"``. A script that never reads it gets no further evaluation tasks."""
        self.kind_was_read = True
        return str(self.header["kind"])

    @property
    def proximal_mu(self) -> float:
        """FedProx's ``mu``, or 0. The script adds ``mu / 2 * ||w - tensors||^2`` to its loss, or lets ``patch`` do so.

        Under FedProx, the node rejects the update of a script that neither read it nor stepped a patched optimizer.
        """
        self.proximal_was_read = True
        return self.spec.proximal_mu

    def state_dict(self) -> dict[str, Any]:
        """Return ``tensors`` as torch tensors, for ``load_state_dict``."""
        return to_torch(self.tensors)


def get_rank() -> int:
    """Return this process's global rank. Only rank 0 answers."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return int(distributed.get_rank())

    for name in RANK_VARIABLES:
        if os.environ.get(name):
            return int(os.environ[name])
    return 0


class Session:
    """The client state of one process. Every rank reads every task.

    Attributes:
        folder: the exchange folder; None if Hansa did not launch the script.
        task: the task that awaits an answer.
        last: the latest task, answered or not.
        model: the model, if the script has declared it.
        polls: whether the script loops on ``is_running``.
        kept: the objects whose ``state_dict`` is saved with each update.
        is_restored: whether this process has loaded the state that an earlier one saved.
        patched: the optimizers that were passed to ``patch``.
        hooks: the ``ScriptHooks`` that apply the current task's requests, if it has any.
    """

    def __init__(self, folder: Path | None) -> None:
        self.folder = folder
        self.task: Task | None = None
        self.last: Task | None = None
        self.model: ModelView | None = None
        self.polls = False
        self.kept: Sequence[Any] = ()
        self.is_restored = False
        self.patched: weakref.WeakSet[Any] = weakref.WeakSet()
        self.hooks: Any = None
        self._number = 0  # of the latest task
        if folder is not None:
            threading.Thread(target=_exit_with_node, args=(folder,), name="hansa heartbeat", daemon=True).start()

    def fetch(self, *, advance: bool = False) -> Task | None:
        """Return the unanswered task, or wait for the next one; None when the run is over.

        Args:
            advance: on ranks other than 0, which need not call ``send``, treat the current task as answered.

        Raises:
            RuntimeError: Hansa did not launch the script, or the run has no initial model and the script declares none.
        """
        if self.folder is None:
            raise RuntimeError(
                f"{NOT_LAUNCHED}, so it has no task to receive; run it with hs.learners.Script, in a simulation or on a node"
            )

        if advance and get_rank() != 0:
            self.task = None
            self.remove_hooks()

        # A request for the initial model is answered here, and the script gets the task after it.
        while self.task is None:
            task = self._wait(self.folder)
            if task is None:
                break

            self.task = task
            self.last = task
            if task.header["kind"] == "initialize":
                self._send_initial_model()

        return self.task

    def answer(self, tensors: Mapping[str, Any], examples: float, metrics: Mapping[str, Any], **header: Any) -> None:
        """Answer the current task.

        Raises:
            RuntimeError: there is none.
        """
        task = self.task
        self.task = None
        hooks = self.hooks
        self.remove_hooks()
        if self.folder is None or get_rank() != 0:
            return
        if task is None:
            raise RuntimeError("send() has no task to answer; call it once after each receive()")

        if task.header["kind"] == "evaluate":
            tensors = {}
        elif self.model is not None and task.header["kind"] == "train":
            tensors = _drop_unexchanged(tensors, self.model, task)

        receipt = Receipt() if hooks is None else hooks.make_receipt(tensors, is_delta=header.get("is_delta", False))
        receipt_entry, arrays = receipt.encode()

        converted = {name: to_array(tensor) for name, tensor in tensors.items()}
        header = {
            "examples": float(examples),
            "metrics": {str(name): float(to_array(value)[0].item()) for name, value in metrics.items()},
            "dtypes": {name: dtype for name, (_, dtype) in converted.items()},
            "evaluates": task.kind_was_read,
            "uses_proximal": task.proximal_was_read or "proximal_mu" in receipt.applied,
            "receipt": receipt_entry,
            **header,
        }
        arrays |= {name: array for name, (array, _) in converted.items()}
        exchange.write_message(self.folder / f"{self._number}.answer", header, arrays)

    def remove_hooks(self) -> None:
        """Stop applying the current task's requests."""
        if self.hooks is not None:
            self.hooks.remove()
            self.hooks = None

    def _wait(self, folder: Path) -> Task | None:
        """Wait for the next task's file and read it; return None if the node sends no more."""
        while True:
            stopped = (folder / exchange.STOP).exists()  # read first: the last task is written before it
            numbers = [number for number in _list_tasks(folder) if number > self._number]
            if numbers:
                break
            if stopped:
                return None
            time.sleep(exchange.POLL_INTERVAL)

        self._number = min(numbers)
        (folder / f"{self._number}.taken").touch()
        with exchange.open_message(folder / f"{self._number}.task") as file:
            header = exchange.read_header(file)
            tensors = {name: file.get_tensor(name) for name in header["names"]}
            spec = RoundSpec.decode(header, file.get_tensor)

        return Task(header, tensors, folder / f"{self._number}.state", spec=spec)

    def _send_initial_model(self) -> None:
        if self.model is None:
            raise RuntimeError(
                "the run has no initial model, and only rounds() and patch() can supply one; set the learner's initial,"
                " or the plan's [inputs] model"
            )

        tensors, statistics = self.model.get_exchanged()
        self.answer(tensors, 0, {}, names=list(tensors), statistics=statistics)


@cache
def get_session() -> Session:
    """Return this process's session."""
    folder = os.environ.get(exchange.FOLDER_VARIABLE)
    return Session(Path(folder) if folder else None)


def _list_tasks(folder: Path) -> Sequence[int]:
    return [int(path.stem) for path in folder.glob("*.task")]


def _drop_unexchanged(tensors: Mapping[str, Any], model: ModelView, task: Task) -> dict[str, Any]:
    """Remove the frozen parameters, counters and aliases that a whole ``state_dict`` includes."""
    own = model.get_all()
    exchanged, _ = model.get_exchanged()
    unexchanged = own.keys() - exchanged.keys() - task.tensors.keys()

    if not own.keys() & tensors.keys():  # the state_dict of a wrapper, such as DistributedDataParallel
        tensors = {name.removeprefix("_orig_mod.").removeprefix("module."): value for name, value in tensors.items()}
    return {name: tensor for name, tensor in tensors.items() if name not in unexchanged}


def _exit_with_node(folder: Path) -> None:
    """End this process when the node is gone. In a container or on a cluster, no signal from the node reaches it."""
    heartbeat = ""
    changed = time.monotonic()
    while time.monotonic() - changed < _MAX_SILENCE:
        try:
            current = (folder / exchange.HEARTBEAT).read_text()
            if current != heartbeat:
                heartbeat = current
                changed = time.monotonic()
        except FileNotFoundError:
            break
        except OSError:
            pass  # a network file system may recover
        time.sleep(1.0)

    os._exit(1)
