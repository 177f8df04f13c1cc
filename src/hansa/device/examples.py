"""The conversion of an app's examples to the tensors that a model's graphs take."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples
from hansa.core.tensor import Array
from hansa.device.failures import UnfitValues
from hansa.device.task import ExampleTensor, GraphInterface
from hansa.errors import DataError


def convert_examples(x: npt.ArrayLike, y: npt.ArrayLike, interface: GraphInterface) -> Examples:
    """Return inputs and their targets in the types of a model.

    Raises:
        DataError: they do not fit the model. It is an ``UnfitValues`` if that depends on their values.
    """
    inputs = _convert(x, interface.x, "x")
    targets = _convert(y, interface.y, "y")
    if len(inputs) != len(targets):
        raise DataError(f"x has {len(inputs)} examples and y has {len(targets)}; give one target per input")

    n_classes = len(interface.classes)
    has_class_indices = n_classes > 0 and interface.y == ExampleTensor("int64", ())
    if has_class_indices and ((targets < 0) | (targets >= n_classes)).any():
        raise UnfitValues(f"y must hold indices of the model's classes, from 0 to {n_classes - 1}")

    return Examples(inputs, targets)


def convert_inputs(x: npt.ArrayLike, interface: GraphInterface) -> Examples:
    """Return inputs with placeholder targets, which the inference graph needs even for a prediction.

    Raises:
        DataError: they do not fit the model.
    """
    inputs = _convert(x, interface.x, "x")
    return Examples(inputs, np.zeros((len(inputs), *interface.y.shape), interface.y.dtype))


def _convert(values: npt.ArrayLike, tensor: ExampleTensor, name: str) -> Array:
    def reject(problem: str) -> DataError:
        shape = ", ".join(["examples", *map(str, tensor.shape)])
        return DataError(f"{name} {problem}; for this model, it must be {tensor.dtype} of shape ({shape})")

    try:
        array = np.asarray(values)
    except ValueError:
        raise reject("has examples of different lengths") from None

    if array.ndim > 0 and len(array) == 0:
        return np.zeros((0, *tensor.shape), tensor.dtype)
    if array.dtype.kind not in "biuf":
        raise reject(f"has the type {array.dtype}")

    # One number per example is the same with and without an axis for it.
    scalar_shapes = ((), (1,))
    is_scalar = array.shape[1:] in scalar_shapes and tensor.shape in scalar_shapes
    if array.ndim == 0 or not (is_scalar or array.shape[1:] == tensor.shape):
        raise reject(f"has the shape {array.shape}")

    with np.errstate(all="ignore"):
        converted = array.astype(tensor.dtype, copy=False)
    if tensor.dtype == "int64" and not np.array_equal(converted, array):
        raise UnfitValues(f"{name} has a number that is not an integer, and this model takes int64")

    return converted.reshape(len(array), *tensor.shape)
