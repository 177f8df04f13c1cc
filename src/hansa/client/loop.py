"""The calls that a training script makes: ``receive``, ``send`` and ``rounds``."""

from __future__ import annotations

import contextlib
import os
import random  # noqa: TID251 - only to restore the script's own generator
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
from safetensors.numpy import load_file, save_file

from hansa.client.fl_model import FLModel, ParamsType
from hansa.client.session import NOT_LAUNCHED, Task, get_rank, get_session
from hansa.client.tensors import ModelView, save_initial_model, to_array

SAVE_VARIABLE: Final = "HANSA_SAVE_MODEL"
ROUNDS_VARIABLE: Final = "HANSA_ROUNDS"
_LOCAL_TENSORS = "local-tensors.safetensors"
KEPT_OBJECTS: Final = "kept-objects.pt"


def receive(timeout: float | None = None) -> Task | None:
    """Wait for the next task; None when the run is over. Every rank calls it.

    Args:
        timeout: ignored, because the node ends a script that is no longer needed. NVFlare's scripts may pass it.

    Raises:
        RuntimeError: Hansa did not launch the script.
    """
    session = get_session()
    task = session.fetch(advance=not session.polls)
    install_hooks()
    return task


def send(
    tensors: Any = None,
    *,
    examples: float | None = None,
    metrics: Mapping[str, Any] | None = None,
    model: Any = None,
    clear_cache: bool = True,
) -> None:
    """Answer the current task, and commit its state folder. On ranks other than 0 it sends nothing.

    Args:
        tensors: the trained model, as a dict of tensors or arrays, a torch module or an :class:`FLModel`. After
            :func:`rounds`, None stands for its model. Evaluation needs none.
        examples: the number of examples trained or evaluated on, over all ranks: the answer's weight in averages.
        metrics: numbers to report, such as ``{"loss": 0.3}``.
        model, clear_cache: NVFlare's name for ``tensors``, and an option of its that has no effect.

    Raises:
        TypeError: ``examples`` is missing.
    """
    session = get_session()
    is_delta = False
    if tensors is None:
        tensors = model

    if isinstance(tensors, FLModel):
        message = tensors
        tensors = message.params or {}
        is_delta = message.params_type == ParamsType.DIFF
        metrics = message.metrics
        if examples is None:
            examples = message.weight

    if examples is None:
        raise TypeError("send() needs examples=, the number of examples behind this answer")

    if not isinstance(tensors, Mapping):
        tensors = _collect_tensors(tensors, session.model)

    task = session.task
    if task is not None and task.header["kind"] == "train" and session.model is not None and get_rank() == 0:
        _save_state(task, session.model)

    session.answer(tensors, examples, metrics or {}, is_delta=is_delta)


def _collect_tensors(module: Any, declared: ModelView | None) -> dict[str, Any]:
    """Return the tensors of the module that was passed to :func:`send`, or without one those of the declared model."""
    view = declared if module is None else ModelView(module)
    if view is None:
        return {}

    # With a declared model, the session selects the exchanged tensors itself.
    if declared is not None:
        return view.get_all()

    tensors, _ = view.get_exchanged()
    return tensors


def rounds(model: Any, *, evaluate: Callable[[], Any] | None = None, keep: Sequence[Any] = ()) -> Iterator[Task]:
    """Yield each training task, with the global model loaded into ``model``. The loop's body calls :func:`send`.

    Outside Hansa it yields ``HANSA_ROUNDS`` (default 1) local tasks. With ``HANSA_SAVE_MODEL=FILE`` it instead writes
    the model as a file for ``[inputs] model``, and exits.

    Args:
        model: a torch module, or a dict of arrays, which is updated in place.
        evaluate: returns ``(examples, metrics)`` for the global model, which is loaded first. A module is in evaluation
            mode meanwhile. Every rank calls it, and rank 0's result counts.
        keep: torch optimizers, schedulers and other objects with a ``state_dict``. They are saved with each update and
            restored when the script is launched again, as are the model's tensors that stay local.

    Raises:
        RuntimeError: the body did not call ``send``.
    """
    session = get_session()
    declare_model(model)
    if session.folder is None:
        yield from _yield_local_tasks()
        return

    session.kept = keep
    while (task := session.fetch(advance=True)) is not None:
        load_task(task)
        task.kind_was_read = evaluate is not None
        if task.header["kind"] == "train":
            install_hooks()
            yield task
            if session.task is task and get_rank() == 0:
                raise RuntimeError("the loop over rounds() must call send() in each iteration")
        else:
            answer_evaluation(model, evaluate)


def install_hooks(*, for_trainer: bool = False) -> None:
    """Apply the current task's requests to the script's torch optimizers, until the task is answered.

    Args:
        for_trainer: whether a patched trainer is about to train. All its optimizers then count as patched, and it keeps to
            the round's length.
    """
    session = get_session()
    task = session.task
    if for_trainer:
        session.remove_hooks()  # those of an earlier receive(), which may not have known the model
    if task is None or session.hooks is not None or not task.spec.list_requests() or "torch" not in sys.modules:
        return

    from hansa.client.torch.script_hooks import ScriptHooks  # it imports torch

    session.hooks = ScriptHooks(
        task.spec,
        task.tensors,
        session.model,
        is_patched=lambda optimizer: for_trainer or optimizer in session.patched,
        has_own_proximal=lambda: task.proximal_was_read,
        sets_length=for_trainer,
    )


def load_task(task: Task) -> None:
    """Load the global model into the declared one; in a new process, also what an earlier one saved."""
    session = get_session()
    assert session.model is not None

    if not session.is_restored:
        path = task.state / _LOCAL_TENSORS
        if path.exists():
            session.model.load(load_file(str(path)))
        _restore_objects(task, session.kept)
        session.is_restored = True

    session.model.load(task.tensors)


def answer_evaluation(model: Any, evaluate: Callable[[], Any] | None) -> None:
    """Answer the current task with the result of ``evaluate``, or with no examples."""
    with isolate_evaluation(model):
        result = (0, {}) if evaluate is None else evaluate()
    if get_rank() != 0:
        result = (0, {})  # only rank 0's result counts, so the others may return anything

    examples, metrics = result
    send(examples=examples, metrics=metrics)


def declare_model(model: Any) -> ModelView:
    """Register the script's model; outside Hansa, write it and exit if ``HANSA_SAVE_MODEL`` asks for that."""
    session = get_session()
    session.model = ModelView(model)

    path = os.environ.get(SAVE_VARIABLE)
    if session.folder is None and path:
        if get_rank() == 0:
            save_initial_model(path, session.model)
            sys.stderr.write(f'hansa.client: wrote the initial model; use it as [inputs] model = "file:{path}"\n')
        raise SystemExit(0)

    return session.model


def announce_local_training() -> None:
    """Tell the user that nothing is federated."""
    if get_rank() == 0:
        sys.stderr.write(f"hansa.client: {NOT_LAUNCHED}, so it trains locally and sends nothing\n")


@contextlib.contextmanager
def isolate_evaluation(model: Any) -> Iterator[None]:
    """Put a module into evaluation mode, and restore modes and random generators, so that training is unaffected."""
    with contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002 - the script may use the global one

        if not isinstance(model, Mapping):
            torch = sys.modules["torch"]
            devices = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
            stack.enter_context(torch.random.fork_rng(devices))
            for module in model.modules():
                stack.callback(setattr, module, "training", module.training)
            model.eval()

        yield


def _save_objects(task: Task, objects: Sequence[Any]) -> None:
    """Save the ``state_dict`` of each object in the task's state folder."""
    if objects and get_rank() == 0:
        sys.modules["torch"].save([stateful.state_dict() for stateful in objects], task.state / KEPT_OBJECTS)


def _restore_objects(task: Task, objects: Sequence[Any]) -> None:
    """Load what :func:`_save_objects` saved in an earlier round, if anything."""
    if objects:
        for stateful, state in zip(objects, read_kept_states(task)):  # noqa: B905 - the script's Python may be 3.9
            stateful.load_state_dict(state)


def read_kept_states(task: Task) -> list[Any]:
    """Return the ``state_dict`` of each object that an earlier round kept."""
    path = task.state / KEPT_OBJECTS
    if not path.exists():
        return []
    return list(sys.modules["torch"].load(path, map_location="cpu", weights_only=True))


def _save_state(task: Task, model: ModelView) -> None:
    """Save what a new process could not get from the next task: the local tensors and the kept objects."""
    local = {name: to_array(tensor)[0] for name, tensor in model.get_mutable().items() if name not in task.tensors}
    if local:
        save_file(local, str(task.state / _LOCAL_TENSORS))
    _save_objects(task, get_session().kept)


def _yield_local_tasks() -> Iterator[Task]:
    announce_local_training()
    total = int(os.environ.get(ROUNDS_VARIABLE, "1"))
    header = {"kind": "train", "total_rounds": total, "party": "local", "config": {}, "options": {}}
    with tempfile.TemporaryDirectory(prefix="hansa-") as state:
        for round in range(1, total + 1):
            yield Task({**header, "round": round, "seed": round}, {}, Path(state))
