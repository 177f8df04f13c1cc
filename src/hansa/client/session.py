"""A script's connection to its node: waiting for tasks and answering them."""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
import weakref
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

from hansa.client import exchange
from hansa.client.answers import flatten_metrics, name_paths
from hansa.client.completion import CompletionRecord
from hansa.client.description import take_snapshot
from hansa.client.doorbell import Doorbell
from hansa.client.frozen import FrozenWeights
from hansa.client.initial import build_snapshot, import_factory
from hansa.client.models.tree import TreeView, load_tree
from hansa.client.party_log import warn_once
from hansa.client.round_spec import Receipt, RoundSpec
from hansa.client.task import Task
from hansa.client.tensors import ModelView, is_sharded, to_array
from hansa.client.unsent import read_local_tensors

RANK_VARIABLES: Final = ("RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "LOCAL_RANK")
NOT_LAUNCHED: Final = "this script was not launched by Hansa"
_MAX_REPEATS: Final = 1000
"""How often a script may ask for a training task again, as it might to retry after an error."""
_MAX_SILENCE: Final = 300.0
"""Seconds without a heartbeat after which the node counts as dead. Network file systems cache attributes for a minute."""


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
        sent: the model that a script without a declared one has sent last.
        final: the task that has brought the run's final model.
        frozen: the record of the model's frozen weights.
        polls: whether the script loops on ``is_running``.
        kept: the objects whose ``state_dict`` is saved with each update.
        is_restored: whether this process has loaded the state that an earlier one saved.
        patched: the optimizers that were passed to ``patch``.
        on_end: a patched trainer's function that is called once when the loop is over, and loads ``final``.
        hooks: the ``ScriptHooks`` that apply the current task's requests, if it has any.
    """

    def __init__(self, folder: Path | None) -> None:
        self.folder = folder
        self.task: Task | None = None
        self.last: Task | None = None
        self.model: ModelView | None = None
        self.sent: ModelView | None = None
        self.final: Task | None = None
        self.frozen = FrozenWeights()
        self.polls = False
        self.kept: Sequence[Any] = ()
        self.is_restored = False
        self.patched: weakref.WeakSet[Any] = weakref.WeakSet()
        self.on_end: Callable[[Task | None], None] | None = None
        self.hooks: Any = None
        self._number = 0  # of the latest task
        self._upcoming: Task | None = None  # the next task, if it has been read but not yet taken
        self._last_update: Path | None = None  # the file of the latest answer to a training task
        self._requests: Counter[Any] = Counter()  # how often each place in the script has asked for that task
        self._has_local_tensors = False
        self._completion: CompletionRecord | None = None
        self._task_bell = Doorbell()
        self._answer_bell = Doorbell()
        if folder is not None:
            self._task_bell.open(folder / exchange.TASK_BELL)
            self._answer_bell.open(folder / exchange.ANSWER_BELL)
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

        # The script never sees a request for the initial model, or the task that brings the final one.
        while self.task is None and self.final is None:
            task = self._wait(self.folder)
            if self._completion is None:
                self._completion = CompletionRecord(self.folder)
            if task is None or task.header["kind"] == "finish":
                self._completion.watch_end()

            if task is None:
                if self.last is not None and self.last.header["kind"] == "initialize":
                    raise SystemExit(0)  # the code after the loop would save an untrained model
                break

            if task.header["kind"] == "finish":
                self._finish(task)
                break

            self.task = task
            self.last = task
            self._requests.clear()
            if task.header["kind"] == "initialize":
                self._send_initial_model(task)

        if self.task is None and self.on_end is not None:
            try:
                self.on_end(self.final)
            finally:
                self.on_end = None

        return self.task

    def poll(self, *, advance: bool, is_receive: bool) -> Task | None:
        """Do :meth:`fetch` for the script's own loop, and decline an evaluation task that the loop has skipped.

        A script may ask several times while it works on a task. Its loop has gone round only if the same place receives
        the task again, or if the place that first asked for it asks again.

        Raises:
            RuntimeError: the loop keeps skipping a training task.
        """
        place = tuple((frame.f_code, line) for frame, line in traceback.walk_stack(sys._getframe(1)))
        task = self.fetch(advance=advance)

        is_first_place = place == next(iter(self._requests), None)
        if task is not None and self._requests[place] and (is_receive or is_first_place):
            if task.header["kind"] == "evaluate":
                self.answer({}, 0, {}, evaluates=False, is_declined=True)
                task = self.fetch()
            elif self._requests[place] > _MAX_REPEATS:
                raise RuntimeError(
                    "the script skips its training task; call send() for it, or only evaluate, with CrossSiteEvaluation(local_models=False)"
                )

        self._requests[place] += 1
        return task

    def load(self, task: Task) -> None:
        """Load the global model into the declared one; in a new process, also the local tensors of an earlier one."""
        assert self.model is not None
        self.model = self.model.for_run(task.arrays)
        if not self._has_local_tensors:
            with self.model.gathered():
                self.frozen.inspect(self.model, task.arrays)

            local = _read_initial_counters(task, self.model) | read_local_tensors(task.state)
            if local:
                self.model.load(local)
            self._has_local_tensors = True

        self.model.load(task.arrays)
        task.model = self.model
        task.model_was_read |= self.model.is_followed

    def load_next_model(self) -> None:
        """Wait for the model that follows an update, and load it into the declared one.

        It comes with the next task, which is left for :meth:`fetch`. The node thus sees no difference: it does not blame
        that task if the script ends first, and the task's model is loaded again, whatever the script does meanwhile.
        """
        assert self.folder is not None
        assert self.model is not None
        task = self._peek(self.folder)
        arrays = _read_suspension(self.folder) if task is None else task.arrays
        if arrays:
            self.model.load(arrays)
        elif get_rank() == 0:
            warn_once("this process gets no further global model, so after send() the model is still this site's own")

    def answer(self, tensors: Mapping[str, Any], examples: float, metrics: Mapping[str, Any], **header: Any) -> None:
        """Answer the current task.

        Raises:
            RuntimeError: there is none.
        """
        task = self.task
        self.task = None
        hooks = self.hooks
        self.remove_hooks()

        # Every rank takes part in gathering a sharded tensor.
        tensors = {name: value.full_tensor() if is_sharded(value) else value for name, value in tensors.items()}
        if self.folder is None or get_rank() != 0:
            return
        if task is None:
            raise RuntimeError("send() has no task to answer; call it once after each receive()")

        receipt = Receipt() if hooks is None else hooks.make_receipt(tensors, is_delta=header.get("is_delta", False))
        receipt_entry, arrays = receipt.encode()

        converted = {name: to_array(tensor) for name, tensor in tensors.items()}
        header = {
            "examples": float(examples),
            "metrics": flatten_metrics(metrics),
            "dtypes": {name: dtype for name, (_, dtype) in converted.items()},
            "evaluates": task.kind_was_read,
            "uses_proximal": task.proximal_was_read or "proximal_mu" in receipt.applied,
            "declares_model": self.model is not None,
            "polls": self.polls,
            "receipt": receipt_entry,
            **header,
        }
        arrays |= {name: array for name, (array, _) in converted.items()}

        path = self.folder / f"{self._number}.answer"
        recycled = None
        if task.header["kind"] == "train":
            recycled = self._last_update
            self._last_update = path
        exchange.write_message(path, header, arrays, recycled=recycled)
        self._answer_bell.ring()

    def share_step(self, step: int, gradients: Any, examples: int) -> tuple[Any, float]:
        """Hand the node a step's sum of clipped gradients, and wait for the noisy mean over all sites.

        The arguments and the result are those of :data:`hansa.core.learner.work.ShareStep`.
        """
        assert self.folder is not None
        sum_path = self.folder / f"{self._number}.sum-{step}"
        exchange.write_message(sum_path, {"examples": examples}, {"gradients": gradients})
        self._answer_bell.ring()

        mean_path = self.folder / f"{self._number}.mean-{step}"
        while not mean_path.exists():  # if the round fails, the node ends this process
            self._task_bell.wait(exchange.POLL_INTERVAL)

        with exchange.open_message(mean_path) as file:
            return file.get_tensor("gradients"), exchange.read_header(file)["examples"]

    def remove_hooks(self) -> None:
        """Stop applying the current task's requests."""
        if self.hooks is not None:
            self.hooks.remove()
            self.hooks = None

    def _wait(self, folder: Path) -> Task | None:
        """Wait for the next task and take it; return None if the node sends no more."""
        task = self._peek(folder)
        self._upcoming = None
        if task is not None:
            task.model = self.model
            (folder / f"{self._number}.taken").touch()
        elif (folder / exchange.SUSPEND).exists():
            raise SystemExit(0)  # the code after the loop runs in a later launch, which has the final model
        return task

    def _peek(self, folder: Path) -> Task | None:
        """Wait for the next task and return it, without taking it; return None if the node sends no more."""
        if self._upcoming is not None:
            return self._upcoming

        while True:
            stopped = (folder / exchange.STOP).exists()  # read first: the last task is written before it
            numbers = [number for number in _list_tasks(folder) if number > self._number]
            if numbers:
                break
            if stopped or (folder / exchange.SUSPEND).exists():
                return None
            self._task_bell.wait(exchange.POLL_INTERVAL)

        self._number = min(numbers)
        with exchange.open_message(folder / f"{self._number}.task") as file:
            header = exchange.read_header(file)
            tensors = {name: file.get_tensor(name) for name in header["names"]}
            spec = RoundSpec.decode(header, file.get_tensor)

        self._upcoming = Task(header, tensors, folder / f"{self._number}.state", spec=spec)
        return self._upcoming

    def _send_initial_model(self, task: Task) -> None:
        """Answer with the model of the plan's ``initial`` if the task names it, and otherwise with the declared one."""
        if task.header.get("initial"):
            snapshot = build_snapshot(import_factory(task.header["initial"]), task.seed, task.header["roles"])
        elif self.model is not None:
            snapshot = take_snapshot(self.model)
        else:
            raise RuntimeError(
                "the run has no initial model, and only rounds() and patch() can supply one; set the learner's initial,"
                " or the plan's [inputs] model"
            )

        arrays, statistics, description = snapshot
        self.answer(arrays, 0, {}, names=list(arrays), statistics=statistics, description=description.encode().decode())

    def _finish(self, task: Task) -> None:
        """Load the final global model into the declared model, or else into the one that the script has sent last."""
        self.final = task
        if self.on_end is not None:  # a new process may not yet know the prefix of the trainer's tensor names
            return

        if self.model is not None:
            self.load(task)
        elif isinstance(self.sent, TreeView):
            names = name_paths(self.sent.get_all(), task)
            arrays = {path: task.arrays[name] for path, name in names.items() if name in task.arrays}
            load_tree(self.sent.get_tree(), arrays)
        elif self.sent is not None:
            self.sent.load(task.arrays)
        elif self.last is None:
            raise SystemExit(0)  # the code after the loop would save an untrained model

        if self.model is None or not self.model.is_followed:
            sys.stderr.write(
                "hansa.client: the run is over. Hansa cannot see the script's model, which may still be the local one;"
                " get_final_model() returns the global one\n"
            )


@cache
def get_session() -> Session:
    """Return this process's session."""
    folder = os.environ.get(exchange.FOLDER_VARIABLE)
    return Session(Path(folder) if folder else None)


def _read_initial_counters(task: Task, model: ModelView) -> dict[str, Any]:
    """Return the initial values of the model's state that does not fit into the flat vector, such as large random seeds."""
    with model.gathered():
        own = model.list_tensors()

    values = {}
    for name, entry in task.description.unsent.items():
        is_state = name in own and own[name].role == "statistic" and name not in task.header["own_tensors"]
        if is_state and entry.role == "counter" and entry.values is not None:
            values[name] = entry.read()
    return values


def _read_suspension(folder: Path) -> dict[str, Any]:
    """Return the global model with which the node has suspended the script; empty if there is none."""
    if not (folder / exchange.SUSPEND).exists():
        return {}

    with exchange.open_message(folder / exchange.SUSPEND) as file:
        return {name: file.get_tensor(name) for name in exchange.read_header(file)["names"]}


def _list_tasks(folder: Path) -> Sequence[int]:
    """Return the numbers of the tasks. A waiting script polls this, and ``Path.glob`` costs several times as much."""
    try:
        return [int(name.removesuffix(".task")) for name in os.listdir(folder) if name.endswith(".task")]
    except (FileNotFoundError, PermissionError):  # the node is deleting the folder, and `_exit_with_node` follows
        return []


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
