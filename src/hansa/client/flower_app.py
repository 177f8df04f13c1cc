"""Calls to a Flower ``ClientApp``, in place of a SuperNode. Needs only flwr, NumPy and safetensors.

:class:`hansa.learners.Flower` calls :func:`call_app` in Hansa's process. In the app's own environment,
:mod:`hansa.client.flower` does so through :func:`answer_task`.
"""

from __future__ import annotations

import copy
import functools
import hashlib
import inspect
import io
import os
import random  # noqa: TID251 - the app draws from the global generator
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from numbers import Real
from pathlib import Path
from typing import Any, Final, final

import numpy as np
import numpy.typing as npt

from hansa.client.flower_records import Arrays, decode_records, decode_state, encode_records, encode_state
from hansa.client.generators import preserve_generators
from hansa.client.session import get_session
from hansa.client.task import Task

# flwr reads this when it is imported.
os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")

SERVER_NODE_ID: Final = 1
"""The node ID that Flower reserves for the server."""
CONTENT: Final = "content"
"""The name of the only array of a whole message or reply, which holds the bytes of its encoded records."""
STATE_FILE: Final = "flower.safetensors"
"""The file in a party's state that holds ``context.state``."""
CLIENT_APP_RAISED: Final = 2
"""A value of Flower's ``ErrorCode``."""

_NPY: Final = "numpy.ndarray"
_TTL: Final = 1e9
"""A message's time to live in seconds. The plan's timeout applies instead."""
_ESCAPED_NAMES: Final = {"examples": "%65xamples", "loss": "%6Coss"}
"""The raw names of an app's metrics that would clash with Hansa's count, or with the loss of a legacy evaluation."""


class ClientAppError(Exception):
    """The app replied with an error, or with a message that no built-in Flower strategy would accept."""


@final
@dataclass(frozen=True)
class Request:
    """One message to an app, with its ``Context``. All fields are JSON values.

    Args:
        kind: the message type; ``"train"`` or ``"evaluate"`` unless the message is whole.
        round: the round, or the number of a whole message.
        group_id, message_id: the message's metadata.
        run, party: Hansa's run ID and the party's name, from which Flower's run and node IDs are derived.
        config, run_config, node_config: as in Flower.
        arrays_key, config_key, weight_key: the Message API's keys of the model, the config and the weight.
        counters: the names of the arrays that stay with the party.
        seed: the seed of the global generators; None leaves them alone.
        is_whole: whether the message and its reply are a ``ServerApp``'s own records, which pass unread as :data:`CONTENT`.
        skips_secagg: whether to bypass the app's SecAgg mod, because the plan aggregates securely itself.
        raw_metrics: whether to name a list's elements ``name[0]`` and so on, from which the list can be rebuilt.
        args: the arguments of a script.
    """

    kind: str
    round: int
    group_id: str
    message_id: str
    run: str
    party: str
    config: Mapping[str, Any]
    run_config: Mapping[str, Any]
    node_config: Mapping[str, Any]
    arrays_key: str
    config_key: str
    weight_key: str
    counters: list[str]
    seed: int | None
    is_whole: bool = False
    skips_secagg: bool = False
    raw_metrics: bool = False
    args: Sequence[str] = ()


@final
@dataclass(frozen=True)
class Reply:
    """An app's reply.

    Args:
        arrays: its arrays; none in evaluation.
        weight: the number of examples behind them.
        metrics: its numeric metrics. The elements of a list are named ``name_0``, ``name_1`` and so on.
        discarded: descriptions of the parts of the reply that these fields cannot hold.
        error: the code and reason of an error reply to a whole message.
        changed_state: whether the app changed ``context.state`` or its counters.
    """

    arrays: Arrays
    weight: float
    metrics: dict[str, float]
    discarded: list[str] = field(default_factory=list)
    error: tuple[int, str] | None = None
    changed_state: bool = False


def is_script(reference: object) -> bool:
    """Return whether a plan's ``app`` is a script's path, and not a ``"package.module:name"``."""
    return isinstance(reference, str) and reference.endswith(".py") and ":" not in reference


def derive_node_id(party: str) -> int:
    """Return the Flower node ID of a party's name. It is the same in every run."""
    return _hash_to_id(party)


def derive_run_id(run: str) -> int:
    """Return the Flower run ID for Hansa's ID of a run, which every party finds in ``site.run.id``."""
    return _hash_to_id(f"run/{run}")


def _hash_to_id(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "big")


def call_app(
    app: Any, request: Request, arrays: Arrays, state: Path | None, open_state: Callable[[], Path] | None
) -> Reply:
    """Send one message to ``app``, through its mods and lifespan.

    Counters, such as BatchNorm's ``num_batches_tracked``, are not aggregated. They are saved with
    ``context.state``, and the app gets back those that it last returned.

    Args:
        app: the ``ClientApp``.
        request: the message and context.
        arrays: the global model, in the app's order and dtypes.
        state: the folder of the state to start from; None if the party has none.
        open_state: returns the folder for the resulting state, and is called only if that has changed; None
            discards the state.

    Raises:
        ClientAppError: the app returned no message; or the reply to a message that is not whole is an error, or lacks
            the model or the weight.
    """
    from hansa.client.flower_api import RecordDict, make_context

    saved = b""
    records = RecordDict()
    counters: Arrays = {}
    if state is not None and (state / STATE_FILE).exists():
        saved = (state / STATE_FILE).read_bytes()
        records, counters = decode_state(saved)

    context = make_context(
        run_id=derive_run_id(request.run),
        node_id=derive_node_id(request.party),
        node_config=dict(request.node_config),
        state=records,
        run_config=dict(request.run_config),
    )

    if request.is_whole:
        reply = _send_whole_message(app, request, context, arrays[CONTENT].tobytes())
    else:
        arrays = {name: counters.get(name, array) for name, array in arrays.items()}
        reply = _send_model(app, request, context, arrays)
        returned = [name for name in request.counters if name in reply.arrays]
        counters |= {name: reply.arrays[name].astype(arrays[name].dtype) for name in returned}

    is_stateless = not (context.state.items() or counters or saved)
    encoded = b"" if is_stateless else encode_state(context.state, counters)
    if encoded == saved:
        return reply

    if open_state is not None:
        (open_state() / STATE_FILE).write_bytes(encoded)
    return replace(reply, changed_state=True)


def _send_whole_message(app: Any, request: Request, context: Any, content: bytes) -> Reply:
    try:
        records = decode_records(content)
    except ValueError as error:
        raise ClientAppError(f"the ServerApp sent {error}") from None

    message = _send(app, request, context, records)
    if message.has_error():
        return Reply({}, 0.0, {}, error=(int(message.error.code), message.error.reason or ""))
    return Reply({CONTENT: np.frombuffer(encode_records(message.content), np.uint8)}, 0.0, {})


def _send_model(app: Any, request: Request, context: Any, arrays: Arrays) -> Reply:
    """Have the app train or evaluate a model, with the message that a built-in strategy would send."""
    # An app has either a client_fn, for the Client API, or functions that are registered with the Message API.
    uses_client_fn = getattr(app, "_call", None) is not None
    evaluates = "evaluate.default" in getattr(app, "_registered_funcs", ()) or getattr(app, "_evaluate", None)
    if request.kind == "evaluate" and not uses_client_fn and not evaluates:
        return Reply({}, 0.0, {})

    if request.kind == "train" and uses_client_fn and any(map(_is_secagg_mod, app._mods)):
        if not request.skips_secagg:
            raise ClientAppError(
                "the ClientApp has secaggplus_mod or secagg_mod, which needs Flower's SecAgg workflow; aggregate with"
                " secure_sum and set the learner's skip_secagg_mod, or use 'hansa flower run'"
            )
        app = _remove_secagg_mods(app)

    content = _pack_instructions(request, arrays) if uses_client_fn else _pack_records(request, arrays)
    message = _send(app, request, context, content)
    if message.has_error():
        raise ClientAppError(f"the ClientApp replied with an error: {message.error.reason}")

    if uses_client_fn:
        return _unpack_result(request, message.content, list(arrays))
    return _unpack_records(request, message.content, arrays)


def _send(app: Any, request: Request, context: Any, content: Any) -> Any:
    """Call the app with a message of this content, and return the message with which it replies."""
    from hansa.client.flower_api import is_message, make_message

    sent = make_message(
        content,
        run_id=context.run_id,
        message_id=request.message_id,
        src_node_id=SERVER_NODE_ID,
        dst_node_id=context.node_id,
        group_id=request.group_id,
        ttl=_TTL,
        message_type=request.kind,
        partition_id=request.node_config.get("partition-id"),  # flwr 1.8 and 1.9 read it here
    )
    with seed_globals(request.seed):
        message = app(sent, context)

    if not is_message(message):
        raise ClientAppError(f"the ClientApp returned {type(message).__name__}, not a Message")
    return message


def _is_secagg_mod(mod: Any) -> bool:
    return getattr(mod, "__name__", "") in ("secaggplus_mod", "secagg_mod") and mod.__module__.startswith("flwr.")


def _remove_secagg_mods(app: Any) -> Any:
    """Return a copy of an app with a ``client_fn`` that runs only its other mods."""
    # flwr wraps the handler in one closure per mod, and keeps no other reference to it.
    handler = app._call
    for _ in app._mods:
        handler = inspect.getclosurevars(handler).nonlocals["_ffn"]

    for mod in reversed(app._mods):
        if not _is_secagg_mod(mod):
            handler = functools.partial(_call_mod, mod, handler)

    stripped = copy.copy(app)
    stripped._call = handler
    return stripped


def _call_mod(mod: Any, call_next: Any, message: Any, context: Any) -> Any:
    return mod(message, context, call_next)


@contextmanager
def seed_globals(seed: int | None) -> Iterator[None]:
    """Seed the global generators of Python, NumPy and, if it is loaded, torch; restore them on exit."""
    if seed is None:
        yield
        return

    torch = sys.modules.get("torch")
    with preserve_generators():
        random.seed(seed)
        np.random.seed(seed % 2**32)  # noqa: NPY002 - the app draws from this generator

        if torch:
            # manual_seed formats a stack trace for each absent accelerator, which costs as much as a small app's training.
            is_cpu_only = hasattr(torch, "accelerator") and not torch.accelerator.is_available()
            if is_cpu_only:
                torch.default_generator.manual_seed(seed)
            else:
                torch.manual_seed(seed)

        yield


@functools.lru_cache(maxsize=4096)
def _describe_array(dtype: np.dtype[Any], shape: tuple[int, ...]) -> tuple[str, bytes]:
    """Return the dtype's name and the header of the NPY format, in which flwr holds a C-ordered array.

    Formatting and parsing that header for every array would be a large part of a small app's round.
    """
    header = io.BytesIO()
    fields = {"descr": dtype.str, "fortran_order": False, "shape": shape}
    np.lib.format.write_array_header_1_0(header, fields)
    return str(dtype), header.getvalue()


def pack_array(array: npt.NDArray[Any]) -> Any:
    """Return a flwr ``Array``."""
    from hansa.client.flower_api import make_array

    dtype, header = _describe_array(array.dtype, array.shape)
    return make_array(dtype, array.shape, _NPY, b"".join((header, np.ascontiguousarray(array).data)))


def _unpack_array(array: Any, sent: npt.NDArray[Any] | None) -> npt.NDArray[Any]:
    """Read a flwr ``Array``; without a copy if it has the dtype and shape of the one that was ``sent``."""
    if sent is not None and array.stype == _NPY:
        _, header = _describe_array(sent.dtype, sent.shape)
        if array.data[: len(header)] == header and len(array.data) == len(header) + sent.nbytes:
            return np.frombuffer(array.data, sent.dtype, offset=len(header)).reshape(sent.shape)

    result: npt.NDArray[Any] = array.numpy()
    return result


def _pack_records(request: Request, arrays: Arrays) -> Any:
    from hansa.client.flower_api import ArrayRecord, ConfigRecord, make_records

    model = ArrayRecord({name: pack_array(array) for name, array in arrays.items()})
    return make_records({request.arrays_key: model, request.config_key: ConfigRecord(dict(request.config))})


def _unpack_records(request: Request, content: Any, sent: Arrays) -> Reply:
    models = list(content.array_records.values())
    metric_records = list(content.metric_records.values())
    if len(metric_records) != 1 or (request.kind == "train" and len(models) != 1):
        raise ClientAppError(
            f"the ClientApp's {request.kind} reply has {len(models)} ArrayRecords and {len(metric_records)}"
            " MetricRecords; it needs one MetricRecord and, in training, one ArrayRecord"
        )

    metrics, discarded = _flatten_metrics(metric_records[0], raw=request.raw_metrics)
    if request.weight_key not in metrics:
        raise ClientAppError(
            f"the ClientApp's {request.kind} reply has no metric {request.weight_key!r}; report it, or set the"
            f" learner's weight_key to one of {sorted(metrics)}"
        )

    discarded += [f"the ConfigRecord {name!r}" for name in content.config_records]
    if request.kind != "train":
        discarded += [f"the ArrayRecord {name!r}" for name in content.array_records]

    returned = models[0] if request.kind == "train" else {}
    arrays = {name: _unpack_array(array, sent.get(name)) for name, array in returned.items()}
    weight = metrics.pop(request.weight_key)
    return Reply(arrays, weight, metrics, discarded)


def _pack_instructions(request: Request, arrays: Arrays) -> Any:
    from flwr.common import ndarrays_to_parameters

    from hansa.client.flower_api import legacy

    _, kind, _ = legacy.METHODS[request.kind]
    return legacy.pack(kind, kind(ndarrays_to_parameters(list(arrays.values())), dict(request.config)))


def _unpack_result(request: Request, content: Any, names: list[str]) -> Reply:
    from flwr.common import Code, parameters_to_ndarrays

    from hansa.client.flower_api import legacy

    training = request.kind == "train"
    _, _, kind = legacy.METHODS[request.kind]
    result = legacy.unpack(kind, content)
    if result.status.code.name == "EVALUATE_NOT_IMPLEMENTED":
        return Reply({}, 0.0, {})
    if result.status.code != Code.OK:
        raise ClientAppError(f"the ClientApp replied with {result.status.code.name}: {result.status.message}")
    if not training:
        own_loss = _ESCAPED_NAMES["loss"] if request.raw_metrics else "loss"
        reported = {own_loss if name == "loss" else name: value for name, value in result.metrics.items()}
        metrics, discarded = _flatten_metrics({**reported, "loss": result.loss})
        return Reply({}, float(result.num_examples), metrics, discarded)

    arrays = parameters_to_ndarrays(result.parameters)
    if len(arrays) != len(names):
        raise ClientAppError(f"the ClientApp received {len(names)} arrays but returned {len(arrays)}")

    metrics, discarded = _flatten_metrics(result.metrics)
    return Reply(dict(zip(names, arrays, strict=True)), float(result.num_examples), metrics, discarded)


def _flatten_metrics(reported: Mapping[str, Any], *, raw: bool = False) -> tuple[dict[str, float], list[str]]:
    """Return the metrics as single numbers, and descriptions of those that cannot be.

    >>> _flatten_metrics({"recall": [0.5, 1], "device": "cpu"})
    ({'recall_0': 0.5, 'recall_1': 1.0}, ["the non-numeric metric 'device'"])
    """
    element_name = "{}[{}]" if raw else "{}_{}"
    metrics: dict[str, float] = {}
    discarded = []
    for name, value in reported.items():
        is_list = isinstance(value, list)
        elements = (
            {element_name.format(name, index): item for index, item in enumerate(value)} if is_list else {name: value}
        )

        if not all(isinstance(item, Real) for item in elements.values()):
            discarded.append(f"the non-numeric metric {name!r}")
        elif is_list and any(element in reported for element in elements):
            discarded.append(f"the list {name!r} (other metrics have the names of its elements)")
        else:
            metrics |= {element: float(item) for element, item in elements.items()}

    return metrics, discarded


def escape_metric(name: str) -> str:
    """Return a name that Hansa does not take for its count of examples or, by a colon, for a sufficient statistic."""
    return _ESCAPED_NAMES[name] if name == "examples" else name.replace(":", "%3A")


def unescape_metric(name: str) -> str:
    """Return the app's own name of a raw metric."""
    original = next((plain for plain, escaped in _ESCAPED_NAMES.items() if escaped == name), name)
    return original.replace("%3A", ":")


def answer_task(app: Any, task: Task, request: Request, arrays: Arrays) -> None:
    """Have the app answer the session's current task, which holds this request and these arrays."""
    os.environ["HANSA_PARTY"] = request.party  # a simulation's parties may share this process
    try:
        reply = call_app(app, request, arrays, task.state, functools.partial(Path, task.state))
    except Exception as error:
        # An exception's text may quote the party's data, so only a simulation passes it on. Its process then lives on.
        if request.seed is None or not request.is_whole:
            raise
        traceback.print_exc()
        reply = Reply({}, 0.0, {}, error=(CLIENT_APP_RAISED, f"{type(error).__name__}: {error}"))

    get_session().answer(
        reply.arrays,
        reply.weight,
        reply.metrics,
        discarded=reply.discarded,
        error=reply.error,
        changed_state=reply.changed_state,
    )
