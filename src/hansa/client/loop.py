"""The calls that a training script makes: ``receive``, ``send`` and ``rounds``."""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from hansa.client.adapters import scales_differently
from hansa.client.answers import SplitModel, flatten_metrics, split_model, split_tensors
from hansa.client.description import save_initial_model, take_snapshot
from hansa.client.fl_model import FLModel, MetaKey, ParamsType
from hansa.client.generators import preserve_generators
from hansa.client.introspection import get_signature
from hansa.client.models.tree import TreeView
from hansa.client.models.views import make_view
from hansa.client.session import NOT_LAUNCHED, get_rank, get_session
from hansa.client.task import Task
from hansa.client.tensors import ModelView
from hansa.client.unsent import LOCAL_TENSORS

SAVE_VARIABLE: Final = "HANSA_SAVE_MODEL"
ROUNDS_VARIABLE: Final = "HANSA_ROUNDS"
_KEPT_OBJECTS: Final = "kept-objects.pt"


def receive(timeout: float | None = None) -> Task | None:
    """Wait for the next task; None when the run is over. Every rank calls it.

    Args:
        timeout: ignored, because the node ends a script that is no longer needed. NVFlare's scripts may pass it.

    Raises:
        RuntimeError: Hansa did not launch the script.
    """
    session = get_session()
    task = session.poll(advance=not session.polls, is_receive=True)
    install_hooks()
    return task


def send(
    tensors: Any = None,
    *,
    examples: float | None = None,
    metrics: Mapping[str, Any] | None = None,
    validation: Mapping[str, Any] | None = None,
    model: Any = None,
    clear_cache: bool = True,
) -> None:
    """Answer the current task, and commit its state folder. Only rank 0 sends, but under FSDP every rank calls it.

    In a loop over :func:`rounds`, it then waits for the next global model, and returns with that loaded, on each rank that
    calls it. The rest of the loop's body thus validates and saves the federated model, and not the site's own.

    Args:
        tensors: the trained model, in any form that :func:`rounds` takes, or an :class:`FLModel`. After
            :func:`rounds`, None stands for its model. Evaluation needs none.
        examples: the number of examples trained or evaluated on, over all ranks: the answer's weight in averages.
        metrics: numbers to report, such as ``{"loss": 0.3}``. A list ``dice`` becomes ``dice_0``, ``dice_1`` and so on.
        validation: metrics of the received model, measured before training. The run's best model follows them.
        model, clear_cache: NVFlare's name for ``tensors``, and an option of its that has no effect.

    Raises:
        TypeError: ``examples`` is missing.
    """
    session = get_session()
    is_delta = False
    is_counted = True
    if tensors is None:
        tensors = model

    if isinstance(tensors, FLModel):
        message = tensors
        tensors = {} if message.params is None else message.params
        is_delta = message.params_type == ParamsType.DIFF
        metrics = message.metrics
        validation = validation or message.get_validation()
        if examples is None:
            examples = message.weight
            is_counted = MetaKey.NUM_STEPS_CURRENT_ROUND in message.meta

    if examples is None:
        raise TypeError("send() needs examples=, the number of examples behind this answer")

    task = session.task
    given = None if tensors is None else make_view(tensors).for_run(() if task is None else task.arrays)
    if given is not None and not is_delta:
        _follow(given)

    if task is None:  # outside Hansa this does nothing, and inside it raises
        session.answer({}, examples, {})
        return

    is_training = task.header["kind"] == "train"
    split = _split_answer(given, task, is_delta)
    if is_training and get_rank() == 0:
        if split.local:
            from safetensors.numpy import save_file

            save_file(split.local, str(task.state / LOCAL_TENSORS))
        _save_objects(task, session.kept)

    # The node judges an evaluation by its tensors, if the script passes any: they must be those that it received.
    session.answer(
        split.sent if is_training or given is not None else {},
        examples,
        metrics or {},
        is_delta=is_delta,
        is_counted=is_counted,
        is_loaded=task.model_was_read,
        evaluates=task.kind_was_read or not is_training,
        validation=flatten_metrics({**task.validation, **(validation or {})}),
        sketches=split.sketches,
        supplied=list(task.supplied),
        scales_differently=scales_differently(session.model or given, task.description.adapters),
    )

    if task.is_from_rounds:
        del split  # it may hold a copy of the whole model
        session.load_next_model()


def _follow(given: ModelView) -> None:
    """Remember the model that the script sends, so that later global models are loaded into it."""
    session = get_session()
    if not given.list_tensors():
        return

    if session.model is None:
        session.sent = given
    elif isinstance(session.model, TreeView) and isinstance(given, TreeView):
        session.model.follow(given.get_tree())


def _split_answer(given: ModelView | None, task: Task, is_delta: bool) -> SplitModel:
    """Split the model that was passed to :func:`send`, or without one the declared model."""
    session = get_session()
    declared = session.model

    # The other ranks are needed only to gather a sharded model.
    is_sharded = any(view is not None and view.is_sharded for view in (given, declared))
    if get_rank() != 0 and not is_sharded:
        return SplitModel()

    if declared is not None:
        if given is None or (given.is_module and given.module is declared.module):
            return split_model(declared, None, task, session.frozen)
        return split_model(declared, given.get_all(), task, session.frozen)

    if given is None:
        return SplitModel()
    if isinstance(given, TreeView):
        return split_tensors(given.get_all(), task, is_delta)
    return split_model(given, None, task, session.frozen)


def get_final_model() -> Any:
    """Return the run's final global model, in the form of ``task.params``. Call it after the loop.

    It is None outside Hansa, and if the run has failed or goes on without this process.
    """
    session = get_session()
    if session.folder is not None and session.task is None:
        session.fetch()  # a loop that counts its rounds has not asked for another task
    return None if session.final is None else session.final.params


def rounds(model: Any, *, evaluate: Callable[..., Any] | None = None, keep: Sequence[Any] = ()) -> Iterator[Task]:
    """Yield each training task, with the global model loaded into ``model``. The loop's body calls :func:`send`.

    After ``send``, ``model`` holds the next global model, and after the loop the final one.

    Outside Hansa it yields ``HANSA_ROUNDS`` (default 1) local tasks. With ``HANSA_SAVE_MODEL=FILE`` it instead writes
    the model as a file for ``[inputs] model``, and exits.

    Args:
        model: a model of PyTorch, Keras, Flax NNX or scikit-learn, or arrays in nested dicts and lists, which is updated
            in place. With JAX, begin the body with ``params = task.params``, which works for any pytree.
        evaluate: returns ``(examples, metrics)`` for the global model, which is loaded first. A module is in evaluation
            mode meanwhile. Every rank calls it, and rank 0's result counts. If it requires an argument, it gets
            ``task.params``.
        keep: torch optimizers, schedulers and other objects with a ``state_dict``. They are saved with each update and
            restored when the script is launched again, as are the model's tensors that stay local.

    Raises:
        RuntimeError: the body did not call ``send``.
    """
    session = get_session()
    module = declare_model(model).module
    del model  # a TreeView counts the references to its tree
    if session.folder is None:
        yield from _yield_local_tasks()
        return

    session.kept = keep
    while (task := session.fetch(advance=True)) is not None:
        load_task(task)
        task.kind_was_read = evaluate is not None
        if task.header["kind"] == "train":
            install_hooks()
            task.is_from_rounds = True
            yield task
            if session.task is task and get_rank() == 0:
                raise RuntimeError("the loop over rounds() must call send() in each iteration")
        else:
            answer_evaluation(module, evaluate)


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
        task.arrays,
        session.model,
        is_patched=lambda optimizer: for_trainer or optimizer in session.patched,
        has_own_proximal=lambda: task.proximal_was_read,
        sets_length=for_trainer,
    )


def load_task(task: Task) -> None:
    """Load the global model into the script's model. A new process also restores what an earlier one has saved."""
    session = get_session()
    session.load(task)
    if not session.is_restored:
        _restore_objects(task, session.kept)
        session.is_restored = True


def answer_evaluation(model: Any, evaluate: Callable[..., Any] | None) -> None:
    """Answer the current task with the result of ``evaluate``, or decline it."""
    session = get_session()
    assert session.task is not None
    if evaluate is None:
        session.answer({}, 0, {}, evaluates=False, is_declined=True)
        return

    try:
        get_signature(evaluate).bind()
        arguments = []
    except TypeError:
        arguments = [session.task.params]

    with isolate_evaluation(model):
        result = evaluate(*arguments)
    if get_rank() != 0:
        result = (0, {})  # only rank 0's result counts, so the others may return anything

    examples, metrics = result
    send(examples=examples, metrics=metrics)


def declare_model(model: Any, *, prefix: str = "") -> ModelView:
    """Register the script's model; outside Hansa, write it and exit if ``HANSA_SAVE_MODEL`` asks for that."""
    session = get_session()
    session.model = make_view(model, prefix)
    session.on_end = None

    path = os.environ.get(SAVE_VARIABLE)
    if session.folder is None and path:
        snapshot = take_snapshot(session.model)
        if get_rank() == 0:
            save_initial_model(path, snapshot)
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
    with preserve_generators(), contextlib.ExitStack() as stack:
        if hasattr(model, "named_parameters"):
            for module in model.modules():
                stack.callback(setattr, module, "training", module.training)
            model.eval()

        yield


def _save_objects(task: Task, objects: Sequence[Any]) -> None:
    """Save the ``state_dict`` of each object in the task's state folder."""
    if objects and get_rank() == 0:
        sys.modules["torch"].save([stateful.state_dict() for stateful in objects], task.state / _KEPT_OBJECTS)


def _restore_objects(task: Task, objects: Sequence[Any]) -> None:
    """Load what :func:`_save_objects` saved in an earlier round, if anything."""
    if objects:
        for stateful, state in zip(objects, _read_kept_states(task)):
            stateful.load_state_dict(state)


def _read_kept_states(task: Task) -> list[Any]:
    """Return the ``state_dict`` of each object that an earlier round kept."""
    path = task.state / _KEPT_OBJECTS
    if not path.exists():
        return []
    return list(sys.modules["torch"].load(path, map_location="cpu", weights_only=True))


def _yield_local_tasks() -> Iterator[Task]:
    announce_local_training()
    total = int(os.environ.get(ROUNDS_VARIABLE, "1"))
    header = {"kind": "train", "total_rounds": total, "party": "local", "config": {}, "options": {}}
    with tempfile.TemporaryDirectory(prefix="hansa-") as state:
        for round in range(1, total + 1):
            yield Task({**header, "round": round, "seed": round}, {}, Path(state), model=get_session().model)
