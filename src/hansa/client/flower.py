"""Calls to a Flower ``ClientApp``, in place of a SuperNode. Needs only flwr, NumPy and safetensors.

:class:`hansa.learners.Flower` calls :func:`call_app` in Hansa's process. In the app's own environment, the command of
its ``[programs.NAME]`` table runs this module:

    python -m hansa.client.flower my_app.client_app:app
"""

from __future__ import annotations

import functools
import hashlib
import importlib
import io
import json
import os
import random  # noqa: TID251 - the app draws from the global generator
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, final

import numpy as np
import numpy.typing as npt
from safetensors import safe_open
from safetensors.numpy import save_file

from hansa.client.session import get_session

# flwr reads this when it is imported.
os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")

Arrays = dict[str, npt.NDArray[Any]]

_STATE_FILE: Final = "flower.safetensors"
_NPY: Final = "numpy.ndarray"
_TTL: Final = 1e9
"""A message's time to live in seconds. The plan's timeout applies instead."""


class ClientAppError(Exception):
    """The app replied with an error, or with a message that no built-in Flower strategy would accept."""


@final
@dataclass(frozen=True)
class Request:
    """One message to an app, with its ``Context``. All fields are JSON values.

    Args:
        kind: ``"train"`` or ``"evaluate"``.
        round: the round, which becomes the message's ``group_id``.
        party: the party's name, from which ``context.node_id`` is derived.
        config, run_config, node_config: as in Flower.
        arrays_key, config_key, weight_key: the Message API's keys of the model, the config and the weight.
        counters: the names of the arrays that stay with the party.
        seed: the seed of the global generators; None leaves them alone.
    """

    kind: str
    round: int
    party: str
    config: Mapping[str, Any]
    run_config: Mapping[str, Any]
    node_config: Mapping[str, Any]
    arrays_key: str
    config_key: str
    weight_key: str
    counters: list[str]
    seed: int | None


@final
@dataclass(frozen=True)
class Reply:
    """An app's arrays (none in evaluation), the number of examples behind them, and its scalar metrics."""

    arrays: Arrays
    weight: float
    metrics: dict[str, float]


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
        state: the folder of the state to start from; None before the party's first training.
        open_state: returns the folder for the resulting state, and is not called while the app keeps none; None
            discards the state.

    Raises:
        ClientAppError: the reply is an error, or lacks the model or the weight.
    """
    from flwr.app import Context, Message, Metadata, RecordDict

    # An app has either a client_fn, for the Client API, or functions that are registered with the Message API.
    uses_client_fn = getattr(app, "_call", None) is not None
    if request.kind == "evaluate" and not uses_client_fn and "evaluate.default" not in app._registered_funcs:
        return Reply({}, 0.0, {})

    records = RecordDict()
    counters: Arrays = {}
    has_saved_state = False
    if state is not None and (state / _STATE_FILE).exists():
        records, counters = _read_state(state / _STATE_FILE)
        has_saved_state = True
    arrays = {name: counters.get(name, array) for name, array in arrays.items()}

    node_id = int.from_bytes(hashlib.sha256(request.party.encode()).digest()[:7], "big")
    context = Context(
        run_id=1,
        node_id=node_id,
        node_config=dict(request.node_config),
        state=records,
        run_config=dict(request.run_config),
    )
    metadata = Metadata(
        run_id=1,
        message_id=f"{request.kind}-{request.round}",
        src_node_id=1,
        dst_node_id=node_id,
        reply_to_message_id="",
        group_id=str(request.round),
        created_at=time.time(),
        ttl=_TTL,
        message_type=request.kind,
    )

    content = _pack_instructions(request, arrays) if uses_client_fn else _pack_records(request, arrays)
    with seed_globals(request.seed):
        message = app(Message(content=content, metadata=metadata), context)

    if not isinstance(message, Message):
        raise ClientAppError(f"the ClientApp returned {type(message).__name__}, not a Message")
    if message.has_error():
        raise ClientAppError(f"the ClientApp replied with an error: {message.error.reason}")

    if uses_client_fn:
        reply = _unpack_result(request, message.content, list(arrays))
    else:
        reply = _unpack_records(request, message.content, arrays)

    if open_state is not None:
        returned = [name for name in request.counters if name in reply.arrays]
        counters = {name: reply.arrays[name].astype(arrays[name].dtype) for name in returned}
        if context.state or counters or has_saved_state:
            _write_state(open_state() / _STATE_FILE, context.state, counters)

    return reply


@contextmanager
def seed_globals(seed: int | None) -> Iterator[None]:
    """Seed the global generators of Python, NumPy and, if it is loaded, torch; restore them on exit."""
    if seed is None:
        yield
        return

    torch = sys.modules.get("torch")
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002
    torch_state = torch.get_rng_state() if torch else None
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002 - the app draws from this generator

    if torch:
        # manual_seed formats a stack trace for each absent accelerator, which costs as much as a small app's training.
        is_cpu_only = hasattr(torch, "accelerator") and not torch.accelerator.is_available()
        if is_cpu_only:
            torch.default_generator.manual_seed(seed)
        else:
            torch.manual_seed(seed)

    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002
        if torch:
            torch.set_rng_state(torch_state)


@functools.lru_cache(maxsize=4096)
def _describe_array(dtype: np.dtype[Any], shape: tuple[int, ...]) -> tuple[str, bytes]:
    """Return the dtype's name and the header of the NPY format, in which flwr holds a C-ordered array.

    Formatting and parsing that header for every array would be a large part of a small app's round.
    """
    header = io.BytesIO()
    fields = {"descr": dtype.str, "fortran_order": False, "shape": shape}
    np.lib.format.write_array_header_1_0(header, fields)
    return str(dtype), header.getvalue()


def _pack_array(array: npt.NDArray[Any]) -> Any:
    from flwr.app import Array

    dtype, header = _describe_array(array.dtype, array.shape)
    return Array(dtype, array.shape, _NPY, b"".join((header, np.ascontiguousarray(array).data)))


def _unpack_array(array: Any, sent: npt.NDArray[Any] | None) -> npt.NDArray[Any]:
    """Read a flwr ``Array``; without a copy if it has the dtype and shape of the one that was ``sent``."""
    if sent is not None and array.stype == _NPY:
        _, header = _describe_array(sent.dtype, sent.shape)
        if array.data[: len(header)] == header and len(array.data) == len(header) + sent.nbytes:
            return np.frombuffer(array.data, sent.dtype, offset=len(header)).reshape(sent.shape)

    result: npt.NDArray[Any] = array.numpy()
    return result


def _pack_records(request: Request, arrays: Arrays) -> Any:
    from flwr.app import ArrayRecord, ConfigRecord, RecordDict

    model = ArrayRecord({name: _pack_array(array) for name, array in arrays.items()})
    return RecordDict({request.arrays_key: model, request.config_key: ConfigRecord(dict(request.config))})


def _unpack_records(request: Request, content: Any, sent: Arrays) -> Reply:
    models = list(content.array_records.values())
    metric_records = list(content.metric_records.values())
    if len(metric_records) != 1 or (request.kind == "train" and len(models) != 1):
        raise ClientAppError(
            f"the ClientApp's {request.kind} reply has {len(models)} ArrayRecords and {len(metric_records)}"
            " MetricRecords; it needs one MetricRecord and, in training, one ArrayRecord"
        )

    metrics = _select_scalars(metric_records[0])
    if request.weight_key not in metrics:
        raise ClientAppError(
            f"the ClientApp's {request.kind} reply has no metric {request.weight_key!r}; report it, or set the"
            f" learner's weight_key to one of {sorted(metrics)}"
        )

    returned = models[0] if request.kind == "train" else {}
    arrays = {name: _unpack_array(array, sent.get(name)) for name, array in returned.items()}
    weight = metrics.pop(request.weight_key)
    return Reply(arrays, weight, metrics)


def _import_compat() -> Any:
    """Return flwr's conversions between records and the ``Client`` API. They are private, and have moved once."""
    try:
        return importlib.import_module("flwr.compat.common.recorddict_compat")
    except ModuleNotFoundError:
        return importlib.import_module("flwr.common.recorddict_compat")


def _pack_instructions(request: Request, arrays: Arrays) -> Any:
    from flwr.common import EvaluateIns, FitIns, ndarrays_to_parameters

    parameters = ndarrays_to_parameters(list(arrays.values()))
    config = dict(request.config)
    if request.kind == "train":
        return _import_compat().fitins_to_recorddict(FitIns(parameters, config), keep_input=False)
    return _import_compat().evaluateins_to_recorddict(EvaluateIns(parameters, config), keep_input=False)


def _unpack_result(request: Request, content: Any, names: list[str]) -> Reply:
    from flwr.common import Code, parameters_to_ndarrays

    compat = _import_compat()
    training = request.kind == "train"
    if training:
        result = compat.recorddict_to_fitres(content, False)
    else:
        result = compat.recorddict_to_evaluateres(content)
    if result.status.code == Code.EVALUATE_NOT_IMPLEMENTED:
        return Reply({}, 0.0, {})
    if result.status.code != Code.OK:
        raise ClientAppError(f"the ClientApp replied with {result.status.code.name}: {result.status.message}")
    if not training:
        return Reply({}, float(result.num_examples), _select_scalars({**result.metrics, "loss": result.loss}))

    arrays = parameters_to_ndarrays(result.parameters)
    if len(arrays) != len(names):
        raise ClientAppError(f"the ClientApp received {len(names)} arrays but returned {len(arrays)}")
    return Reply(dict(zip(names, arrays, strict=True)), float(result.num_examples), _select_scalars(result.metrics))


def _select_scalars(metrics: Mapping[str, Any]) -> dict[str, float]:
    return {name: float(value) for name, value in metrics.items() if isinstance(value, int | float)}


def _write_state(path: Path, state: Any, counters: Arrays) -> None:
    """Write a ``RecordDict`` and the party's counters as safetensors, which unlike protobuf has no 2 GB limit."""
    from flwr.app import Array

    tensors: Arrays = {f"counter/{name}": np.asarray(array, order="C") for name, array in counters.items()}

    def encode(value: Any) -> Any:
        """Return a value as JSON data, and move its bytes into ``tensors``."""
        if isinstance(value, Array):
            return {"array": [value.dtype, list(value.shape), value.stype, encode(value.data)]}
        if isinstance(value, bytes):
            key = f"bytes/{len(tensors)}"
            tensors[key] = np.frombuffer(value, np.uint8)
            return {"bytes": key}
        if isinstance(value, list):
            return [encode(item) for item in value]
        return value

    kinds = dict.fromkeys(state.array_records, "array") | dict.fromkeys(state.metric_records, "metric")
    tree = []
    for name, record in state.items():
        values = {key: encode(value) for key, value in record.items()}
        tree.append([name, kinds.get(name, "config"), values])
    save_file(tensors, path, {"records": json.dumps(tree)})


def _read_state(path: Path) -> tuple[Any, Arrays]:
    from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

    kinds = {"array": ArrayRecord, "metric": MetricRecord, "config": ConfigRecord}
    with safe_open(path, "np") as file:

        def decode(node: Any) -> Any:
            if isinstance(node, dict) and "array" in node:
                dtype, shape, stype, data = node["array"]
                return Array(dtype, tuple(shape), stype, decode(data))
            if isinstance(node, dict):
                return file.get_tensor(node["bytes"]).tobytes()
            if isinstance(node, list):
                return [decode(item) for item in node]
            return node

        state = RecordDict()
        for name, kind, values in json.loads(file.metadata()["records"]):
            state[name] = kinds[kind]({key: decode(node) for key, node in values.items()})

        keys = [key for key in file.keys() if key.startswith("counter/")]  # noqa: SIM118 - not a mapping
        return state, {key.removeprefix("counter/"): file.get_tensor(key) for key in keys}


def serve(reference: str) -> None:
    """Answer the node's tasks with the ``ClientApp`` ``"package.module:name"``, until the run ends."""
    module, _, attributes = reference.partition(":")
    app = functools.reduce(getattr, attributes.split("."), importlib.import_module(module))
    session = get_session()
    while (task := session.fetch()) is not None:
        open_state = functools.partial(Path, task.state) if task.kind == "train" else None
        reply = call_app(app, Request(**task.header["flower"]), task.tensors, task.state, open_state)
        session.answer(reply.arrays, reply.weight, reply.metrics)


if __name__ == "__main__":
    if len(sys.argv) != 2 or ":" not in sys.argv[1]:
        sys.exit("usage: python -m hansa.client.flower package.module:app")
    serve(sys.argv[1])
