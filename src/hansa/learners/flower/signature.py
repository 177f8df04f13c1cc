"""The mapping between an app's arrays and the flat parameters that parties exchange.

An app expects its arrays in its own order and dtypes, integers included. :class:`~hansa.core.params.Params` holds only
floats, in one dtype, with the buffers last. The difference is recorded in ``Layout.frozen``, which is sent with the
model, so the server needs no app to build the model.

An app builds none of its arrays itself. Frozen and constant ones are therefore sent too, as buffers that get no noise.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Final

import msgspec
import numpy as np

from hansa.core.model.roles import TensorRole, TensorSpec, override_roles
from hansa.core.params import Layout, Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError

_MAGIC: Final = b"hansa.flower/1"


class Signature(msgspec.Struct, frozen=True):
    """The app's arrays in order, and the little-endian initial values of its counters."""

    specs: list[TensorSpec]
    counters: dict[str, bytes]


def pack_arrays(
    arrays: Mapping[str, Array], declared: Mapping[str, TensorRole], overrides: Mapping[str, TensorRole]
) -> Params:
    """Return an app's arrays as parameters; the inverse of :func:`unpack_arrays`.

    >>> params = pack_arrays({"mean": np.zeros(1, "f2"), "n": np.array(7), "w": np.ones(1)}, {"mean": "statistic"}, {})
    >>> params, unpack_arrays(params)
    (<Params: w (1,), mean (1,)>, {'mean': array([0.], dtype=float16), 'n': array(7), 'w': array([1.])})

    Args:
        arrays: the arrays, in the app's order. Integer ones cannot be averaged, so they are counters.
        declared: the roles that the framework declares, by name; other arrays are trainable.
        overrides: the learner's ``roles``.

    Raises:
        ConfigError: an array is not real and finite, or none is trainable.
    """
    specs = []
    for name, array in arrays.items():
        if array.dtype.kind not in "biuf" or array.dtype.itemsize > 8:
            raise ConfigError(f"the Flower app's array {name!r} has dtype {array.dtype}, which cannot be averaged")
        role: TensorRole = declared.get(name, "trainable") if array.dtype.kind == "f" else "counter"
        specs.append(TensorSpec(name, array.shape, array.dtype.name, role))

    specs = override_roles(specs, overrides)
    if not any(spec.role == "trainable" for spec in specs):
        raise ConfigError(
            "the Flower app's initial model has no trainable floating-point array; for trees, use the XGBoost learner"
        )

    # Floats travel in the vector. Counters are never averaged, so the signature holds their initial values.
    sent = {spec.name: arrays[spec.name] for spec in specs if spec.role != "counter" and spec.dtype.startswith("float")}
    invalid = [name for name, array in sent.items() if not np.isfinite(array).all()]
    if invalid:
        raise ConfigError(f"the Flower app's array {invalid[0]!r} is not finite; give it the role 'counter' in roles")

    counters = {
        name: array.astype(array.dtype.newbyteorder("<")).tobytes()
        for name, array in arrays.items()
        if name not in sent
    }

    buffers = [spec.name for spec in specs if spec.name in sent and spec.role != "trainable"]
    common_dtype = np.result_type(*{array.dtype for array in sent.values()})
    params = Params.of(sent, buffers, common_dtype.name)
    signature = _MAGIC + msgspec.msgpack.encode(Signature(specs, counters))

    return Params(params.flat, dataclasses.replace(params.layout, frozen=signature))


def read_signature(layout: Layout) -> Signature:
    """Return the signature that a layout records.

    Raises:
        ConfigError: it records none.
    """
    try:
        return msgspec.msgpack.decode(layout.frozen.removeprefix(_MAGIC), type=Signature)
    except msgspec.DecodeError:
        raise ConfigError(
            "the model does not record the order and dtypes of a Flower app's arrays; use a file from 'hansa import"
            " flower' or from a run of the app, or set the learner's initial too"
        ) from None


def unpack_arrays(params: Params) -> dict[str, Array]:
    """Return the arrays in the app's order and dtypes. Counters have their initial values."""
    tensors = params.tensors()
    signature = read_signature(params.layout)
    arrays = {}
    for spec in signature.specs:
        if spec.name in signature.counters:
            stored = np.frombuffer(signature.counters[spec.name], np.dtype(spec.dtype).newbyteorder("<"))
            arrays[spec.name] = stored.reshape(spec.shape).astype(spec.dtype)
        else:
            arrays[spec.name] = tensors[spec.name].astype(spec.dtype, copy=False)

    return arrays
