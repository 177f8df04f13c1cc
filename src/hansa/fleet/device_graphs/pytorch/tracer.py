"""The translation of running PyTorch code into an ONNX graph.

The tracer sees each ATen operator below autograd, so it records a backward pass like any other code. An operator whose
arguments are all constants just runs, whether or not it has a translation.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, final
from unittest.mock import patch

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from hansa.client.torch_internals import (
    EagerMode,
    OpOverload,
    decomposition_table,
    disable_dispatch_modes,
    get_schema,
    is_composite,
    run_composite,
)
from hansa.errors import ConfigError
from hansa.fleet.device_graphs.builder import GraphBuilder
from hansa.fleet.device_graphs.pytorch.decompositions import DECOMPOSITIONS
from hansa.fleet.device_graphs.pytorch.dispatch import bind_arguments, list_tensors, name_operator
from hansa.fleet.device_graphs.pytorch.locations import Locations
from hansa.fleet.device_graphs.pytorch.memory import Memory, identify_storage
from hansa.fleet.device_graphs.pytorch.operators import RULES, Call

_UNINITIALIZED: Final = frozenset(
    {"empty", "empty_like", "empty_strided", "empty_permuted", "new_empty", "new_empty_strided"}
)
_READS_ONLY_SHAPES: Final = _UNINITIALIZED | {
    *("zeros_like", "ones_like", "full_like", "new_zeros", "new_ones", "new_full"),
    *("is_same_size", "_has_same_storage_numel"),
}
_ASSERTIONS: Final = frozenset({"_assert_async", "_assert_tensor_metadata"})
_DATA_DEPENDENT_SHAPES: Final = frozenset({"nonzero", "masked_select", "_unique2", "unique_dim", "unique_consecutive"})

_USE_WHERE: Final = (
    "a graph has fixed steps and shapes, so compute every case and combine them with torch.where or a mask"
)
_REMEDIES: Final = {
    "_pack_padded_sequence": "run the layer on the padded sequences, and gather each one's last output",
    "_embedding_bag": "give it a matrix of indices, without offsets or a padding_idx",
    "_sparse_coo_tensor_with_dims_and_tensors": "remove sparse=True",
    "embedding_renorm_": "remove max_norm",
}

_IS_TRACING: Final = ContextVar("is_tracing", default=False)


@contextmanager
def _announce_tracing() -> Iterator[None]:
    """Make ``torch.compiler.is_compiling()`` true, so that libraries avoid shortcuts that depend on a tensor's values."""
    is_compiling = torch.compiler.is_compiling

    # A constant would also mislead other threads, and any module that imports the function during the trace and keeps it.
    def is_tracing_or_compiling() -> bool:
        return _IS_TRACING.get() or is_compiling()

    with _IS_TRACING.set(True), patch.object(torch.compiler, "is_compiling", is_tracing_or_compiling):
        yield


class _Untranslatable(Exception):
    """No rule or decomposition leads from an operator to ONNX."""


@final
class Tracer(EagerMode):  # type: ignore[no-untyped-call]
    """Adds the operators that run within :meth:`record` to ``graph``, unless ``is_paused`` is set."""

    def __init__(self, graph: GraphBuilder, locations: Locations) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.graph = graph
        self.is_paused = False
        self._memory = Memory(graph)
        self._locations = locations
        self._open_decompositions: list[OpOverload] = []

        # The storages that the traced code has created. Holding them keeps their addresses from being used again.
        self._created: dict[int, torch.UntypedStorage] = {}
        self._read_only: list[Tensor] = []

    @contextmanager
    def record(self) -> Iterator[None]:
        """Trace the code within the context."""
        with _announce_tracing(), _FunctionInterceptor(self._reject_conversion), self:
            yield

    @contextmanager
    def scope(self) -> Iterator[None]:
        """Free the tensors that the context creates when it ends. Only their values in the graph may be used afterwards."""
        earlier = set(self._created)
        yield
        for storage in self._created.keys() - earlier:
            self._memory.forget(storage)
            del self._created[storage]

    def bind(self, tensor: Tensor, value: str, *, is_writable: bool = True) -> Tensor:
        """Return a copy of ``tensor`` that stands for a value of the graph."""
        with disable_dispatch_modes():
            bound = tensor.detach().clone(memory_format=torch.contiguous_format)
            self._memory.write(bound, value)

        if is_writable:
            self._created[identify_storage(bound)] = bound.untyped_storage()
        else:
            self._read_only.append(bound)
        return bound

    def take_from_prefix(self, tensor: Tensor, key: Hashable) -> None:
        """Let a tensor stand for the part of the prefix's output that ``key`` names, unless it is such a part already."""
        with disable_dispatch_modes(), torch.no_grad():
            if not (self._memory.is_tracked(tensor) and self.graph.is_encoded(self._memory.read(tensor))):
                self._memory.write(tensor, self.graph.take_encoded(key, tensor.shape))
                self._created[identify_storage(tensor)] = tensor.untyped_storage()

    def read(self, tensor: Tensor) -> str:
        """Return a tensor's value in the graph."""
        with disable_dispatch_modes(), torch.no_grad():
            return self._memory.read(tensor)

    def __torch_dispatch__(
        self, func: OpOverload, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if self.is_paused:
            return func(*args, **(kwargs or {}))

        try:
            return self._dispatch(func, args, kwargs or {})
        except _Untranslatable:
            if self._open_decompositions:  # the user knows the outermost operator
                raise

            name = name_operator(func)
            remedy = _REMEDIES.get(name, "express it with the operators that docs/reference/device-models.md lists")
            raise self._make_error(f"uses the unsupported operator {func.namespace}.{name}", remedy) from None

    def _dispatch(self, func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        # Autograd normally resolves a composite operator, but a decomposition runs below it.
        if func.namespace == "aten" and is_composite(func):
            with self:
                return run_composite(func, args, kwargs)

        name = name_operator(func)
        arguments = bind_arguments(func, args, kwargs)
        inputs = list_tensors(list(arguments.values()))
        if torch.Tag.nondeterministic_seeded in func.tags:
            raise self._make_error(
                f"draws random numbers with aten.{name}",
                "devices support dropout and uniform, normal and Bernoulli noise, and only in the model's training mode;"
                " pass training=self.training to F.dropout, or draw only `if self.training`",
            )
        if name in _ASSERTIONS or torch.Tag.inplace_view in func.tags:
            return func(*args, **kwargs)

        is_tracked = name not in _READS_ONLY_SHAPES and any(self._memory.is_tracked(tensor) for tensor in inputs)
        if is_tracked and (torch.Tag.data_dependent_output in func.tags or name in _DATA_DEPENDENT_SHAPES):
            raise self._make_error(f"has control flow or shapes that depend on the data (aten.{name})", _USE_WHERE)

        written = _list_written(func, arguments)
        if any(tensor.numel() and identify_storage(tensor) not in self._created for tensor in written):
            remedy = _REMEDIES.get(name, "a graph keeps no state between batches, so compute a new tensor instead")
            raise self._make_error(f"changes a parameter, a buffer or another stored tensor (aten.{name})", remedy)
        if written and is_tracked:
            return self._run_in_place(func, args, kwargs, written)

        result = func(*args, **kwargs)
        outputs = list_tensors(result)
        if any(output.layout != torch.strided or output.is_complex() for output in outputs):
            raise _Untranslatable
        if name in _UNINITIALIZED:  # what the memory held before must not become a constant
            result.zero_()

        # Views need no translation, because Memory derives their values from their storage.
        input_storages = {identify_storage(tensor) for tensor in inputs if tensor.layout == torch.strided}
        new_outputs = [output for output in outputs if identify_storage(output) not in input_storages]
        if name == "lift_fresh":  # torch.tensor() has created its argument without an operator
            new_outputs = outputs
        for output in new_outputs:
            self._created[identify_storage(output)] = output.untyped_storage()

        if is_tracked and name == "view" and result.dtype != args[0].dtype:
            raise _Untranslatable
        if is_tracked and any(output.numel() for output in new_outputs):
            for output, value in self._translate(func, args, kwargs, result):
                self._memory.write(output, value)
        return result

    def _run_in_place(
        self, func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any], written: Sequence[Tensor]
    ) -> Tensor:
        """Run an operator such as ``add_``, or one with the argument ``out``, as its functional form and a copy."""
        if len(written) > 1:
            raise _Untranslatable

        (destination,) = written
        name = name_operator(func)
        functional = getattr(torch.ops.aten, name.removesuffix("_"), None)
        if name.startswith("__i"):  # such as __iand__
            functional = getattr(torch.ops.aten, name.replace("__i", "__"), None)
        if functional is None:
            raise _Untranslatable

        options = {key: value for key, value in kwargs.items() if value is not destination}
        with self:
            result = functional(*args, **options).to(destination.dtype)

        value = self._memory.read(result)
        func(*args, **kwargs)
        self._memory.write(destination, value)
        return destination

    def _translate(
        self, func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any
    ) -> list[tuple[Tensor, str]]:
        """Return each tensor of an operator's ``result`` with its value."""
        arguments = bind_arguments(func, args, kwargs).values()
        outputs = result if isinstance(result, list | tuple) else [result]

        rule = _look_up(RULES, func)
        if rule is not None:
            values = rule(Call(self.graph, self._memory, outputs[0]), *arguments)
            return list(zip(outputs, [values] if isinstance(values, str) else values, strict=True))

        # PyTorch's own decompositions end in primitives, which are ATen operators again and may lead back here.
        if func in self._open_decompositions:
            raise _Untranslatable

        self._open_decompositions.append(func)
        try:
            with self:
                parts = _decompose(func, args, kwargs)
        finally:
            self._open_decompositions.pop()

        translated = []
        for output, part in zip(outputs, parts if isinstance(parts, list | tuple) else [parts], strict=True):
            if output is not None and part is not None and output.numel():
                value = Call(self.graph, self._memory, output).read(part)
                translated.append(
                    (output, value if part.shape == output.shape else self.graph.reshape(value, output.shape))
                )
        return translated

    def _reject_conversion(self, tensor: Tensor, method: str) -> None:
        if self._memory.is_tracked(tensor) and not self.is_paused:
            raise self._make_error(f"takes values that depend on the data out of PyTorch (Tensor.{method})", _USE_WHERE)

    def _make_error(self, fault: str, remedy: str) -> ConfigError:
        return ConfigError(f"devices cannot run this model: {self._locations.describe_current()} {fault}; {remedy}")


@final
class _FunctionInterceptor(TorchFunctionMode):
    """Handles the functions that read a tensor's values outside an operator.

    It reports conversions to lists and arrays, whose results would pass for constants. It replaces ``one_hot``, which
    reads the labels only to validate them, and ``embedding_bag``, whose backward pass has shapes that depend on them.
    """

    def __init__(self, report: Callable[[Tensor, str], None]) -> None:
        super().__init__()
        self._report = report

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func is F.one_hot:
            return _encode_one_hot(*args, **(kwargs or {}))

        if func is F.embedding_bag and _is_plain_bag(args[0], kwargs or {}):
            return _reduce_bags(*args, **(kwargs or {}))

        if func in (Tensor.tolist, Tensor.numpy, Tensor.__array__):
            self._report(args[0], func.__name__)
        elif func in (torch.tensor, torch.as_tensor) and args and isinstance(args[0], list | tuple):
            for tensor in list_tensors(args[0]):
                self._report(tensor, "item")
        return func(*args, **(kwargs or {}))


def _encode_one_hot(tensor: Tensor, num_classes: int = -1) -> Tensor:
    if num_classes == -1:
        num_classes = int(tensor.max()) + 1
    return (tensor.unsqueeze(-1) == torch.arange(num_classes)).long()


def _is_plain_bag(indices: Tensor, options: Mapping[str, Any]) -> bool:
    unusual = ("offsets", "max_norm", "padding_idx", "per_sample_weights")
    return indices.ndim == 2 and all(options.get(name) is None for name in unusual)


def _reduce_bags(indices: Tensor, table: Tensor, mode: str, **_options: object) -> Tensor:
    embedded = F.embedding(indices, table)
    if mode == "max":
        return embedded.max(1).values
    return embedded.sum(1) if mode == "sum" else embedded.mean(1)


def _list_written(func: OpOverload, arguments: Mapping[str, Any]) -> list[Tensor]:
    written = []
    for parameter in get_schema(func).arguments:
        if parameter.alias_info is not None and parameter.alias_info.is_write:
            written += list_tensors(arguments[parameter.name])
    return written


def _look_up(table: Mapping[str, Callable[..., Any]], func: OpOverload) -> Callable[..., Any] | None:
    if func.namespace != "aten":
        return None
    name = name_operator(func)
    return table.get(f"{name}.{get_schema(func).overload_name or 'default'}") or table.get(name)


def _decompose(func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Compute an operator's result with other operators."""
    decomposition = _look_up(DECOMPOSITIONS, func)
    if decomposition is not None:
        return decomposition(*bind_arguments(func, args, kwargs).values())

    decomposition = getattr(func, "impl_aten", None) or decomposition_table.get(func)
    result = NotImplemented if decomposition is None else decomposition(*args, **kwargs)
    if result is NotImplemented:
        raise _Untranslatable
    return result
