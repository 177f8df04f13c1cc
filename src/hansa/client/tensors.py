"""Conversion between a script's tensors and exchanged arrays. A library is used only if the script has imported it."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

import numpy as np

from hansa.client import trees

EXCHANGED_ROLES: Final = ("trainable", "statistic")
WRAPPER_NAMES: Final = ("_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module", "_module")
"""The attributes under which ``torch.compile``, FSDP, activation checkpointing and Opacus hold the module that they wrap."""


def get_dtype(tensor: Any) -> str:
    """Return the name of a tensor's dtype, such as ``"bfloat16"``."""
    dtype = tensor.dtype if hasattr(tensor, "dtype") else np.asarray(tensor).dtype
    return str(getattr(dtype, "name", dtype)).removeprefix("torch.")


def is_float(tensor: Any) -> bool:
    """Return whether a tensor has a floating-point dtype."""
    return "float" in get_dtype(tensor)


def is_torch(tensor: Any) -> bool:
    """Return whether this is a torch tensor."""
    return hasattr(tensor, "detach")


def is_sharded(tensor: Any) -> bool:
    """Return whether this is a ``DTensor``. Reading or writing one is a collective operation of all ranks."""
    return hasattr(tensor, "full_tensor")


def is_jax(tensor: Any) -> bool:
    """Return whether this is a JAX array."""
    return "jax" in sys.modules and isinstance(tensor, sys.modules["jax"].Array)


def to_array(tensor: Any) -> tuple[Any, str]:
    """Return a tensor as a contiguous array, and its dtype. The narrow floats that NumPy lacks are widened to float32."""
    dtype = get_dtype(tensor)
    is_widened = dtype.startswith(("bfloat16", "float8"))
    if hasattr(tensor, "assign") and is_torch(getattr(tensor, "value", None)):  # a Keras variable on PyTorch
        tensor = tensor.value

    if is_torch(tensor):
        tensor = tensor.detach()
        if is_sharded(tensor):
            tensor = tensor.full_tensor()

        # FSDP frees gathered parameters by resizing their storage, which PyTorch forbids once NumPy has seen it.
        may_be_gathered = "torch.distributed.fsdp" in sys.modules and sys.modules["torch"].distributed.is_initialized()
        tensor = tensor.to("cpu", copy=may_be_gathered)
        tensor = tensor.float().numpy() if is_widened else tensor.numpy()
    elif hasattr(tensor, "numpy"):
        tensor = tensor.numpy()

    return np.asarray(tensor, np.float32 if is_widened else None, order="C"), dtype


def to_torch(arrays: Mapping[str, Any]) -> dict[str, Any]:
    """Return arrays as torch tensors that share their memory. Other values stay as they are."""
    from_numpy = sys.modules["torch"].from_numpy
    return {name: from_numpy(array) if isinstance(array, np.ndarray) else array for name, array in arrays.items()}


def convert_like(template: Any, array: Any) -> Any:
    """Return a copy of an array, with the library and dtype of ``template``."""
    if is_torch(template):
        return sys.modules["torch"].from_numpy(array).to(template.device, template.dtype, copy=True)
    if is_jax(template):
        return sys.modules["jax"].numpy.array(array, template.dtype)
    return np.array(array, template.dtype if isinstance(template, np.ndarray) else None)


def assign(target: Any, array: Any) -> bool:
    """Copy an array into a tensor or variable, which keeps its dtype and device. Return False if it is immutable."""
    if is_torch(target):
        torch = sys.modules["torch"]
        source = torch.from_numpy(array)
        if is_sharded(target):
            source = torch.distributed.tensor.distribute_tensor(source, target.device_mesh, target.placements)
        target.data.copy_(source)
    elif hasattr(target, "assign"):
        target.assign(array.copy())  # a backend may keep the array's memory
    elif hasattr(target, "get_metadata"):  # a variable of Flax NNX
        target[...] = convert_like(target[...], array)
    elif isinstance(target, np.ndarray) and target.flags.writeable:
        target[...] = array
    else:
        return False

    return True


def match_names(names: Collection[str], known: Collection[str]) -> dict[str, str]:
    """Return for each name the known one that differs from it only by wrappers; the name itself if there is none.

    >>> match_names(["module.body._orig_mod.weight", "other"], ["body.weight"])
    {'module.body._orig_mod.weight': 'body.weight', 'other': 'other'}
    """

    def remove_wrappers(name: str) -> str:
        return ".".join(part for part in name.split(".") if part != "module" and part not in WRAPPER_NAMES)

    unmatched: dict[str, list[str]] = {}
    for name in known:
        if name not in names:
            unmatched.setdefault(remove_wrappers(name), []).append(name)

    matches = {}
    for name in names:
        candidates = [] if name in known else unmatched.pop(remove_wrappers(name), [])
        matches[name] = candidates[0] if len(candidates) == 1 else name
    return matches


class ModelTensor(NamedTuple):
    """A model's tensor or variable, and its role: trainable, statistic, frozen, constant or counter."""

    value: Any
    role: str


class ModelView:
    """A script's model, with the tensor roles that its framework declares. :mod:`hansa.client.models` has the subclasses.

    Attributes:
        module: the torch module, without its wrappers; None for any other model.
        is_followed: whether the last :meth:`load` has reached the objects that the script computes with.
    """

    module: Any = None
    is_followed = True

    @property
    def is_module(self) -> bool:
        """Whether the model is a torch module."""
        return self.module is not None

    @property
    def is_sharded(self) -> bool:
        """Whether all ranks must read and write the model together."""
        return any(is_sharded(tensor.value) for tensor in self.list_tensors().values())

    def gathered(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context in which a sharded model shows its tensors under their own names and shapes."""
        return contextlib.nullcontext()

    def list_tensors(self) -> dict[str, ModelTensor]:
        """Return each tensor once, by name."""
        raise NotImplementedError

    def get_all(self) -> dict[str, Any]:
        """Return every tensor by name, including aliases of tied weights."""
        return {name: tensor.value for name, tensor in self.list_tensors().items()}

    def list_aliases(self) -> dict[str, str]:
        """Return the names of the tensors, by any other names under which the script may send them."""
        return {}

    def for_run(self, names: Collection[str]) -> ModelView:
        """Return the view of this model that suits a run with these tensor names."""
        return self

    def get_tree(self) -> Any:
        """Return the tensors in the form that scripts of this framework exchange, such as a ``state_dict``."""
        return self.get_all()

    def encode_structure(self) -> Any:
        """Return the structure of :meth:`get_tree`; see :func:`hansa.client.trees.encode_structure`."""
        tensors = self.list_tensors()
        names = {id(tensor.value): name for name, tensor in tensors.items()}

        def get_name(path: str, tensor: Any) -> str:
            return path if path in tensors else names.get(id(tensor), path)

        return trees.encode_structure(self.get_tree(), get_name)

    def load(self, arrays: Mapping[str, Any]) -> None:
        """Copy arrays into the model.

        Raises:
            ValueError: the model lacks a tensor, or has it in another shape.
        """
        with self.gathered():
            own = self.get_all()
            for name, array in fit_arrays(arrays, own).items():
                assign(own[name], array)


def fit_arrays(arrays: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the run's arrays under the names of a script's own tensors.

    Raises:
        ValueError: the script lacks a tensor, or has it in another shape.
    """
    fitted = {}
    for name, own_name in match_names(arrays, own).items():
        if own_name not in own:
            raise ValueError(
                f"the run's model has the tensor {name!r}, which the script's model lacks; it has {list(own)[:5]}"
            )

        own_shape = tuple(np.shape(own[own_name]))
        if own_shape != arrays[name].shape:
            raise ValueError(f"{name!r} has shape {arrays[name].shape} in the run, but {own_shape} in the script")
        fitted[own_name] = arrays[name]

    return fitted
