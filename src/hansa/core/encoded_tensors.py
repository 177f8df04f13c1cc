"""How a flat vector of finite floats holds the entries of a model's state that are not finite floats.

Flags, step counts, index tables and masks with infinities are part of the model. They are sent in the flat vector, among the
running statistics, so every stage that protects an update covers them too. The layout lists these *encoded* tensors
with their own dtypes:

- An integer or a Boolean is held as a float, and is rounded when it is read. So it takes the parties' value if they
  agree, and otherwise their weighted mean.
- An infinity or NaN is held as a tiny number that stands for it. An unchanged mask then has a difference of zero, and a
  quantization observer that starts at infinity has its first value as the difference.
- A float64 buffer may be held in float32, so that it does not double the size of a float32 model.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np

from hansa.core.params import Layout, Params
from hansa.core.tensor import Array

# Secure aggregation resolves statistics down to 2^-80, so it preserves a change from one of these codes to zero.
_INFINITY: Final = 2.0**-60
_NAN: Final = 2.0**-50
_SMALLEST_VALUE: Final = 2.0**-40
"""Smaller values of an encoded tensor become zero, so that none can be taken for a code."""


def mark_encoded(layout: Layout, tensors: Mapping[str, Array]) -> Layout:
    """Return ``layout`` with those of its buffers listed as encoded whose initial ``tensors`` are not finite floats."""
    groups: dict[str, tuple[str, ...]] = {}
    for name, tensor in tensors.items():
        if name in layout.buffers and not (tensor.dtype.kind == "f" and np.isfinite(tensor).all()):
            groups[tensor.dtype.name] = (*groups.get(tensor.dtype.name, ()), name)

    if not groups:
        return layout

    # 16 bits hold neither the codes nor a count above 256.
    dtype = "float64" if layout.dtype == "float64" else "float32"
    return replace(layout, dtype=dtype, groups={**layout.groups, **groups})


def narrow_to_float32(params: Params, names: Collection[str]) -> Params:
    """Return a model in float32, whose float64 buffers ``names`` are encoded; or ``params`` if float32 cannot hold them."""
    tensors = decode_tensors(params)
    for name in names:
        magnitudes = np.abs(tensors[name][np.isfinite(tensors[name]) & (tensors[name] != 0)])
        if ((magnitudes < _SMALLEST_VALUE) | (magnitudes > np.finfo(np.float32).max)).any():
            return params

    groups = {**params.layout.groups, "float64": tuple(names)}
    return encode_tensors(replace(params.layout, dtype="float32", groups=groups), tensors)


def encode_tensors(layout: Layout, tensors: Mapping[str, Array]) -> Params:
    """Return the model with this layout whose tensors have these values.

    >>> tensors = {"weight": np.ones(1, np.float32), "order": np.array([1, 0]), "mask": np.array([0, -np.inf])}
    >>> layout = mark_encoded(Params.of(tensors, ["order", "mask"]).layout, tensors)
    >>> decode_tensors(encode_tensors(layout, tensors))
    {'weight': array([1.], dtype=float32), 'order': array([1, 0]), 'mask': array([  0., -inf])}
    """
    flat = np.empty(layout.size, "float64" if layout.dtype == "float64" else "float32")
    for name, view in layout.views(flat).items():
        view[...] = encode(tensors[name]) if name in layout.encoded else tensors[name]
    return Params(flat, layout).replaced(flat)


def decode_tensors(params: Params) -> dict[str, Array]:
    """Return a model's tensors as its framework holds them. Those that are not encoded are views."""
    tensors = params.tensors()
    for name, dtype in params.layout.encoded.items():
        tensors[name] = decode(tensors[name], dtype)
    return tensors


def subtract_encoded(params: Params, name: str, trained: Array) -> Array:
    """Return the update that takes an encoded tensor to the values ``trained``."""
    start = params[name]
    dtype = params.layout.encoded[name]
    if not dtype.startswith("float"):
        return np.asarray(trained, np.float64) - start

    # Only an initial value may be infinite. One that training produces is a divergence, which must be reported as such.
    is_changed = encode(trained) != encode(decode(start, dtype))
    values = np.where(np.isfinite(trained), encode(trained), trained)
    return np.where(is_changed, values - start, 0)


def omit_buffers(params: Params, names: Collection[str]) -> Params:
    """Return the model without these buffers, which each party then builds for itself."""
    if not names:
        return params

    tensors = {name: tensor for name, tensor in params.tensors().items() if name not in names}
    return Params(np.concatenate([tensor.ravel() for tensor in tensors.values()]), params.layout.without(names))


def encode(values: Any, float_dtype: str = "float64", xp: Any = np) -> Any:
    """Return a tensor's values as the flat vector holds them. ``xp`` is NumPy or ``jax.numpy``."""
    numbers = xp.asarray(values, float_dtype)
    numbers = xp.where(xp.abs(numbers) < _SMALLEST_VALUE, 0.0, numbers)
    return xp.nan_to_num(numbers, nan=_NAN, posinf=_INFINITY, neginf=-_INFINITY)


def decode(values: Any, dtype: str, xp: Any = np) -> Any:
    """Invert :func:`encode` for a tensor of this dtype."""
    if dtype == "bool":
        return xp.asarray(values >= 0.5)
    if not dtype.startswith("float"):
        limits = np.iinfo(dtype)
        return xp.asarray(xp.clip(xp.rint(values), float(limits.min), float(limits.max)), dtype)

    # Averaging rounds a code, so each is recognized within half of its size.
    decoded = values
    for code, value in ((_INFINITY, np.inf), (-_INFINITY, -np.inf), (_NAN, np.nan)):
        decoded = xp.where(xp.abs(values - code) < abs(code) / 2, value, decoded)
    return xp.asarray(decoded, dtype)
