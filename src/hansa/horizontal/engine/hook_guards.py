"""Guards around the hooks of other packages' algorithms, against the mistakes that are easy to make in them.

In a simulation, the server and all clients share the arrays of the global model and of the broadcast state. The engine also
reads a hook's arguments again afterwards: to average the running statistics, and to roll a client's state back. A hook that
wrote to them would therefore change the result silently. Hansa's own algorithms are tested for this, and run without guards.
"""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn, final

import numpy as np
from msgspec.structs import replace

from hansa.core.capabilities import Capabilities, check_work, list_features
from hansa.core.introspection import find_declaration
from hansa.core.learner import Learner, LocalWork, uses_dp_sgd
from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Pass, Slots


def guard_work(algorithm: Algorithm, learner: Learner) -> Algorithm:
    """Return ``algorithm`` with hooks that raise ``ConfigError`` if they ask for work that the learner would ignore.

    A plan is checked against what its algorithm declares, so this matters only if that declaration is incomplete. A learner
    without a method ``capabilities`` may do more than its attributes say, and such plans have always run, so they give a warning.
    """
    is_declared = find_declaration(learner, "capabilities", Capabilities) is not None
    trains_once = algorithm.passes is None and algorithm.tune is None

    def check(work: LocalWork) -> None:
        # A learner with DP-SGD does train from another model, and its accounting covers one such training in each round.
        if work.initial_params is not None and trains_once and uses_dp_sgd(learner):
            work = replace(work, initial_params=None)

        try:
            check_work(learner, work)
        except ConfigError as error:
            if not is_declared:
                _warn_of_undeclared_work(learner, work)
                return

            features = ", ".join(f"Feature.{feature.name}" for feature in list_features(work))
            raise ConfigError(
                f"{error}. To have such a plan rejected before round 1, list {features} in the algorithm's requirements()"
            ) from error

    def guard(make_work: Callable[[ClientRound], LocalWork]) -> Callable[[ClientRound], LocalWork]:
        def make_checked_work(local: ClientRound) -> LocalWork:
            work = make_work(local)
            check(work)
            return work

        return make_checked_work

    def make_checked_passes(local: ClientRound) -> Sequence[Pass]:
        assert algorithm.passes is not None
        passes = algorithm.passes(local)
        for local_pass in passes:
            if local_pass.fit is None and algorithm.fit is None:
                check(local_pass.work)
        return passes

    reaches_learner = algorithm.fit is None and not algorithm.has_default_work
    return dataclasses.replace(
        algorithm,
        work=guard(algorithm.work) if reaches_learner else algorithm.work,
        passes=None if algorithm.passes is None else make_checked_passes,
        tune=None if algorithm.tune is None else guard(algorithm.tune),
    )


def _warn_of_undeclared_work(learner: Learner, work: LocalWork) -> None:
    requests = " and ".join(feature.value for feature in list_features(work))
    warnings.warn(
        f"the algorithm needs {requests}, but the learner {type(learner).__name__} does not declare that it supports"
        " all of that, and may ignore it; give it a method capabilities() that lists its features",
        stacklevel=1,
    )


def guard_hooks(algorithm: Algorithm) -> Algorithm:
    """Return ``algorithm`` with hooks that cannot corrupt shared arrays, and that explain a result of the wrong type."""
    guards: dict[str, Callable[..., object]] = {
        "server_step": _run_server_step,
        "work": _run_work,
        "report": _run_report,
        "commit": _run_commit,
        "compute_extras": _run_compute_extras,
        "passes": _run_on_client,
        "personal": _run_personal,
        "models_to_score": _run_on_client,
        "tune": _run_on_client,
    }

    hooks: dict[str, Any] = {}
    for name, guard in guards.items():
        hook = getattr(algorithm, name)

        # The engine recognizes its default hooks by their identity, and then takes a faster path.
        is_default = getattr(hook, "__module__", "") == Algorithm.__module__
        if hook is not None and not is_default:
            hooks[name] = partial(guard, hook)

    init_server_state = partial(_run_init, algorithm.init_server_state, algorithm.broadcast_state)
    return dataclasses.replace(algorithm, init_server_state=init_server_state, **hooks)


def _run_init(hook: Callable[[Params], Slots], broadcast_state: Sequence[str], params: Params) -> Slots:
    state = _to_state(hook(params), "init_server_state")
    if any(name not in state for name in broadcast_state):
        raise ConfigError(
            f"broadcast_state is {broadcast_state!r}, but must be a tuple of names from the state that init_server_state"
            f" returns, which has {sorted(state)}"
        )
    return state


def _run_server_step(
    hook: Callable[..., object], params: Params, state: Slots, mean: Mean[Any], round: int, fraction: float
) -> tuple[Array, Slots]:
    # The step may work in place. The engine still needs the previous model, and the running statistics in the mean.
    own_params = params.replaced(params.flat.copy())
    if params.layout.buffers:
        mean = dataclasses.replace(mean, delta=mean.delta.copy())

    result = hook(own_params, state, mean, round, fraction)
    flat, next_state = _unpack_pair(result, "server_step", "the next flat model and the server's state")
    if not isinstance(flat, np.ndarray):
        _reject("server_step", "the model as a NumPy array like Params.flat", flat)
    return flat, _to_state(next_state, "server_step")


def _run_work(hook: Callable[[ClientRound], object], local: ClientRound) -> LocalWork:
    work = _run_on_client(hook, local)
    if not isinstance(work, LocalWork):
        _reject("work", "a LocalWork", work)
    return work


def _run_report(hook: Callable[..., object], local: ClientRound, update: Update) -> tuple[Update, Slots]:
    result = _run_on_client(hook, _copy_client_state(local), update)
    sent, state = _unpack_pair(result, "report", "the update to send and the client's state")
    if not isinstance(sent, Update):
        _reject("report", "an Update as the first of its two results", sent)

    delta: object = sent.delta
    if isinstance(delta, np.ndarray):
        sent = replace(sent, delta=Tensor(delta))
    return sent, _to_state(state, "report")


def _run_commit(hook: Callable[..., object], local: ClientRound, sent: Array) -> Slots:
    return _to_state(_run_on_client(hook, _copy_client_state(local), sent), "commit")


def _run_compute_extras(hook: Callable[..., object], local: ClientRound, model: Params, update: Update) -> Slots:
    return _to_state(_run_on_client(hook, local, model, update), "compute_extras")


def _run_personal(hook: Callable[[ClientRound], Array], local: ClientRound) -> Array:
    # The hook may build its result in the model that it receives, which often is the client's own copy already.
    own_params = local.params.replaced(local.params.flat.copy())
    with _read_only(list(local.server_state.values())):
        return hook(replace(local, params=own_params))


def _run_on_client[T](hook: Callable[..., T], local: ClientRound, *arguments: object) -> T:
    """Call a client's hook, during which what the server sent is read-only."""
    local = replace(local, server_state=_BroadcastState(local.server_state))
    with _read_only([local.params.flat, *local.server_state.values()]):
        return hook(local, *arguments)


def _copy_client_state(local: ClientRound) -> ClientRound:
    """Let a hook update the client's state in place, while the engine keeps the previous one for a rollback."""
    return replace(local, client_state={name: np.array(value) for name, value in local.client_state.items()})


@contextmanager
def _read_only(arrays: Sequence[Array]) -> Iterator[None]:
    """Lock arrays for a while. Views would not do, because the engine recognizes the received model by its identity."""
    writable = [array for array in arrays if isinstance(array, np.ndarray) and array.flags.writeable]
    writable.sort(key=lambda array: array.base is not None)  # a view can be unlocked only after its base
    for array in writable:
        array.flags.writeable = False

    try:
        yield
    except ValueError as error:
        if "read-only" not in str(error):
            raise
        raise ConfigError(
            f"a hook of the algorithm writes to an array that it received ({error}); change a copy of local.params.flat"
            " or of an entry of local.server_state"
        ) from error
    finally:
        for array in writable:
            array.flags.writeable = True


@final
class _BroadcastState(dict[str, Array]):
    """The server's state as a client sees it, which explains a missing entry."""

    def __missing__(self, name: str) -> NoReturn:
        raise KeyError(f"the server did not send {name!r}; list that name in Algorithm.broadcast_state")


def _unpack_pair(result: object, hook: str, meaning: str) -> tuple[object, object]:
    if not isinstance(result, tuple | list) or len(result) != 2:
        _reject(hook, f"two results, {meaning}", result)
    return result[0], result[1]


def _to_state(state: object, hook: str) -> Slots:
    """Return a hook's named values as arrays, in which form they are stored and sent."""
    if not isinstance(state, Mapping):
        _reject(hook, "a dict of arrays", state)

    arrays = {}
    for name, value in state.items():
        array = value if isinstance(value, np.ndarray) else np.asarray(value)
        if array.dtype == object:
            _reject(hook, f"an array or a number as {name!r}", value)
        arrays[name] = array
    return arrays


def _reject(hook: str, expected: str, result: object) -> NoReturn:
    raise ConfigError(f"the algorithm's hook {hook} must return {expected}, not {type(result).__name__}")
