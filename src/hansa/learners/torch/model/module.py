"""A cached instance of the user's module whose parameters are views of one flat buffer.

Building a module costs more than training a small one, so each process keeps one per learner and thread and trains all
parties in it. Loading a party's model is a single copy. On an accelerator and in mixed precision, kernels depend on each
tensor's alignment and memory format, so there the tensors keep their own storage, and the flat buffer is gathered on demand.

Frozen parameters (``requires_grad=False``) are outside that buffer and are never sent. They may have any dtype.
Each party builds them itself, and verifies them against the fingerprint in ``Layout.frozen``. A *full model*, such as a
run's result, is the exception: it also has the values of the frozen parameters.

Buffers of another dtype and buffers with infinities are exchanged, but cannot be views of the flat buffer. The engines work
on the flat buffer alone: :meth:`CachedModule.extract_exchanged` loads a model's other tensors, and
:meth:`CachedModule.complete_delta` adds their changes to an engine's result.

A forward pass may mutate the module's attributes, buffers or parameters. Attributes are restored before each local
training, and rebound tensors are copied back into the flat buffer. DP-SGD needs more, since no example may affect
another: an *isolated* module keeps a snapshot, from which :meth:`CachedModule.restore` undoes every change.
"""

from __future__ import annotations

import copy
import os
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar, final
from zlib import crc32

import numpy as np
import torch
from torch import nn

from hansa.client.torch_internals import foreach_copy_, get_own_buffers
from hansa.core.encoded_tensors import decode_tensors, narrow_to_float32
from hansa.core.examples import Examples
from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.global_rng import SEED_BYTES, forked, seed_from
from hansa.learners.torch.losses.named import Loss, prepare_target
from hansa.learners.torch.model.adapted import Adapted
from hansa.learners.torch.model.attributes import Attributes
from hansa.learners.torch.model.conversion import array_of as array_of  # noqa: PLC0414
from hansa.learners.torch.model.conversion import bytes_of
from hansa.learners.torch.model.conversion import tensor_of as tensor_of  # noqa: PLC0414
from hansa.learners.torch.model.device import supports_float64
from hansa.learners.torch.model.exchange import UnsentBuffers, has_same_values, read_params, write_changes
from hansa.learners.torch.model.fingerprint import RTOL, compute_fingerprint, has_separate_base, require_same_frozen
from hansa.learners.torch.model.loading import ModelSpec, build, find_hook, format_trailing_dims, name_of
from hansa.learners.torch.model.roles import declare_buffer_role, describe_modes, find_pinned_layers
from hansa.learners.torch.model.snapshot import Snapshot
from hansa.learners.torch.on_cpu import OnCPU

T = TypeVar("T")

_DTYPES = {torch.float64: "float64", torch.float32: "float32", torch.float16: "float16", torch.bfloat16: "bfloat16"}
_SUPPORTED_DTYPES = "float64, float32, float16 or bfloat16"
_CACHE_SIZE = 4
_MIN_TRIAL_EXAMPLES = 2
_MAX_TRIAL_EXAMPLES = 8
"""The size range of a trial batch; BatchNorm rejects a single example."""


class _LayerCall(NamedTuple):
    """One call of a layer in a trial forward pass."""

    name: str
    layer: nn.Module
    input_shape: tuple[int, ...]


@final
class CachedModule:
    """A module whose trained parameters and buffers are views of one flat buffer, in this order.

    Args:
        module: the module; its parameters are moved into the flat buffer.
        device: the device that holds it.
        seed: the seed of its random values.
        isolated: whether to keep a snapshot for :meth:`restore`, which includes a copy of the frozen parameters.
        has_views: False to leave each tensor in storage of its own.

    Attributes:
        layout: the names and shapes of its tensors.
        trained, trained_size: the trainable parameters, and their number of elements at the start of ``flat``.
        dtype: the dtype of the trainable parameters.
        loss_dtype: the dtype of losses and outputs, at least float32, because sums lose too much in 16 bits.
        runs_user_code: whether the forward pass runs code outside ``torch.nn``.
        embeds: whether the model has an embedding layer.
        mode_note: a note for the user on the training modes of the model's layers; empty if there is none.
        mixes_rows_cache: whether an example's output in evaluation depends on others, by the shape of an example.
        received, positions: the latest model, and where the flat buffer's values are in it.
        steps: a cache of work buffers and trial results, which hold only for this instance.
    """

    def __init__(
        self, module: nn.Module, device: torch.device, seed: int, *, isolated: bool = False, has_views: bool = True
    ) -> None:
        has_float64 = any(tensor.dtype == torch.float64 for tensor in (*module.parameters(), *module.buffers()))
        if has_float64 and not supports_float64(device):
            raise ConfigError(
                f"model {name_of(module)} has float64 tensors, which device {device.type!r} lacks; use float32,"
                " or set the learner's device to 'cpu'"
            )

        module = module.to(device)
        self.module = module
        self.device = device
        self.seed = seed

        # The flat buffer holds the trained parameters, and the exchanged buffers that need no conversion.
        trained = {name: p for name, p in module.named_parameters() if p.requires_grad}
        self.trained: list[torch.Tensor] = list(trained.values())
        self.trained_size = sum(p.numel() for p in self.trained)
        self.dtype = _require_single_dtype(module, self.trained)
        self.loss_dtype = torch.float32 if self.dtype.itemsize == 2 else self.dtype
        buffers = {name: b for name, b in module.named_buffers() if _is_plain_statistic(module, name, self.dtype)}
        exchanged: dict[str, torch.Tensor] = {**trained, **buffers}

        self._frozen = [(name, p) for name, p in module.named_parameters() if not p.requires_grad]
        self._built_values: dict[str, torch.Tensor] = {}
        """The module's own values of the tensors outside the flat buffer that the latest model has replaced."""

        self.layout = Layout(
            names=tuple(exchanged),
            shapes=tuple(tuple(tensor.shape) for tensor in exchanged.values()),
            dtype=_DTYPES[self.dtype],
            buffers=frozenset(buffers),
            frozen=compute_fingerprint(module, seed),
        )
        self.has_views = has_views
        tensors = list(exchanged.values())
        self._storages = [_move_into_flat_buffer(tensors)] if has_views else _detach_storages(module, tensors)
        self.received: Params | None = None
        self.positions: slice | Array = slice(None)
        self._unsent = UnsentBuffers(module, buffers)

        # Record what load(), reset() and sync_storage() need in order to undo a forward pass.
        self._constants = {name: (b, b.clone()) for name, b in module.named_buffers() if name not in buffers}
        self.runs_user_code = _runs_user_code(module)
        self._attributes = Attributes(module) if self.runs_user_code else None
        self._views = [(p, p.data, p.data_ptr()) for p in self.trained]
        self._buffer_bindings = _list_buffer_bindings(module)

        # The modes in which the user left the layers are read before the module is switched to training.
        self._pinned_to_eval = [
            part for layer in find_pinned_layers(module).values() for part in layer.modules() if not part.training
        ]
        """Submodules that the model pins to evaluation mode, such as BatchNorm with frozen statistics."""
        self.mode_note = "" if isinstance(module, Adapted) else describe_modes(module)
        module.training = False  # makes set_training reach every submodule
        self.set_training(True)

        # The results of trials, which are filled in on first use.
        self.embeds = has_embedding_layer(module)
        self._input_dtypes: dict[tuple[tuple[int, ...], bool], torch.dtype] = {}
        self._output_shapes: dict[tuple[int, ...], tuple[int, ...]] = {}
        self._float_targets: dict[tuple[Loss, tuple[int, ...], tuple[int, ...]], bool] = {}
        self._is_reproducible = False
        self.mixes_rows_cache: dict[tuple[int, ...], bool] = {}
        self.steps = LRUCache(32)

        # A LoRA base is too large to copy, and runs only library code, which does not write to it.
        base = [p for _, p in self._frozen] if isinstance(module, Adapted) else []
        self._snapshot = Snapshot(module, [*exchanged.values(), *base]) if isolated else None

    @property
    def flat(self) -> torch.Tensor:
        """The flat buffer, shape (layout.size,). Without :attr:`has_views` it is a copy, so use :meth:`write` to change it."""
        if self.has_views:
            return self._storages[0]
        return torch.cat([storage.reshape(-1) for storage in self._storages])

    def write(self, values: torch.Tensor) -> None:
        """Overwrite the flat buffer, or only its trained parameters if ``values`` has only those."""
        if self.has_views:
            self._storages[0][: len(values)] = values
            return

        storages = self._storages if len(values) == self.layout.size else self._storages[: len(self.trained)]
        parts = torch.split(values, [storage.numel() for storage in storages])
        foreach_copy_(storages, [part.view(storage.shape) for part, storage in zip(parts, storages, strict=True)])

    def restore(self, flat: torch.Tensor, training: bool) -> None:
        """Load ``flat`` into an isolated module, and undo everything else that any forward pass did to it."""
        assert self._snapshot is not None
        self._snapshot.restore()
        self.write(flat)
        self.module.training = not training  # makes set_training reach submodules whose mode a forward pass changed
        self.set_training(training)

    def load(self, flat: torch.Tensor) -> None:
        """Load ``flat``, shape (layout.size,), and reset any other state that a forward pass may have changed."""
        self.reset()
        self.write(flat)
        for buffer, value in self._constants.values():
            buffer.copy_(value)

    def select_trainable(self, trains: frozenset[str] | None) -> list[torch.Tensor]:
        """Return the trainable parameters named in ``trains``; all for None."""
        if trains is None:
            return self.trained
        return [p for name, p in zip(self.layout.names, self.trained, strict=False) if name in trains]

    @contextmanager
    def track_gradients(self, parameters: Sequence[torch.Tensor]) -> Iterator[None]:
        """Track gradients for these parameters only, within the context."""
        self._set_requires_grad(parameters)
        try:
            yield
        finally:
            self._set_requires_grad(self.trained)

    def _set_requires_grad(self, parameters: Sequence[torch.Tensor]) -> None:
        tracked_ids = {id(parameter) for parameter in parameters}
        for parameter in self.trained:
            parameter.requires_grad_(id(parameter) in tracked_ids)
            parameter.grad = None  # a forward pass may have tracked a parameter by itself

    def reset(self) -> None:
        """Restore the module's original attributes and tensor bindings."""
        if self._attributes is not None:
            self._attributes.restore()
            for parameter, view, _ in self._views:
                parameter.data = view
            for buffers, name, buffer in self._buffer_bindings:
                buffers[name] = buffer

    def sync_storage(self) -> None:
        """Copy parameters and buffers that the forward pass rebound back into their original storage.

        Raises:
            ConfigError: a buffer has changed its shape.
        """
        if self._attributes is None:
            return

        for parameter, view, pointer in self._views:
            if parameter.data_ptr() != pointer:
                view.copy_(parameter.data)
                parameter.data = view

        for buffers, name, buffer in self._buffer_bindings:
            current = buffers[name]
            if current is not buffer:
                if current is None or current.shape != buffer.shape:
                    raise ConfigError(
                        f"the forward of model {name_of(self.module)} changes the shape of buffer {name!r}"
                    )
                buffer.copy_(current.detach())
                buffers[name] = buffer

    @contextmanager
    def preserve_state(self) -> Iterator[None]:
        """Undo on exit what the context did to the parameters, the buffers, the attributes' bindings and the mode.

        This may happen between another forward pass and its backward pass. Values are therefore written through
        ``flat`` and ``data``, which autograd does not count as changes to the tensors that it saved.
        """
        was_training = self.module.training
        flat = self.flat.clone()
        constants = [buffer.clone() for buffer, _ in self._constants.values()]

        # Only user code rebinds attributes, buffers or the data of parameters.
        namespaces = []
        storages = []
        if self.runs_user_code:
            namespaces = [(vars(part), vars(part).copy()) for part in self.module.modules()]
            storages = [(parameter, parameter.data) for parameter in self.trained]
            for parameter, view, _ in self._views:
                parameter.data = view

        bindings = [(buffers, name, buffers[name]) for buffers, name, _ in self._buffer_bindings]
        for buffers, name, buffer in self._buffer_bindings:
            buffers[name] = buffer

        try:
            yield
        finally:
            self.set_training(was_training)
            self.write(flat)
            for (buffer, _), value in zip(self._constants.values(), constants, strict=True):
                buffer.data.copy_(value)

            for namespace, attributes in namespaces:
                namespace.clear()
                namespace.update(attributes)
            for parameter, storage in storages:
                parameter.data = storage
            for buffers, name, bound in bindings:
                buffers[name] = bound

    def check_reproducible(self, data: Examples) -> None:
        """Check once, on a few examples, that the forward pass is reproducible.

        Raises:
            ConfigError: two identical forward passes give different outputs, or one changes frozen parameters.
        """
        if self._attributes is None or self._is_reproducible or len(data) < _MIN_TRIAL_EXAMPLES:
            return

        rows = slice(_MAX_TRIAL_EXAMPLES) if data.rows is None else data.rows[:_MAX_TRIAL_EXAMPLES]
        x = self.features(data.base[0][rows])
        start = self.flat.clone()
        checksums = self._checksum_frozen()
        outputs = []
        self.set_training(True)

        with torch.no_grad(), forked(self.device, user_code=True) as seed:
            for _ in range(2):
                self.load(start)
                seed(0)
                outputs.append(self.module(x).cpu().double())

        self.load(start)
        first, second = outputs
        if not torch.allclose(first, second, rtol=RTOL, atol=RTOL * float(first.abs().max()), equal_nan=True):
            raise ConfigError(
                f"model {name_of(self.module)} is not reproducible: its forward changes state outside the module;"
                f" keep that state in the module's attributes or buffers"
            )
        if self._checksum_frozen() != checksums:
            raise ConfigError(
                f"the forward of model {name_of(self.module)} changes frozen parameters; register them as buffers"
            )

        self._is_reproducible = True

    def _checksum_frozen(self) -> list[int]:
        """Return a checksum of each frozen parameter; none for a LoRA base, which only library code touches."""
        if isinstance(self.module, Adapted):
            return []
        return [crc32(bytes_of(p)) for _, p in self._frozen]

    def extract_exchanged(self, params: Params) -> Params:
        """Return the part of ``params`` that belongs in the flat buffer, and load its other tensors until the next call.

        Raises:
            ConfigError: the parameters belong to another model, or were trained with different frozen parameters.
        """
        if self._snapshot is not None:  # an evaluation may have written to the frozen parameters
            self._snapshot.restore()

        self.received = None
        self.positions = slice(None)
        if params.layout != self.layout:
            self._check_layout(params.layout)

        if len(params.layout.names) == len(self.layout.names):
            if self._built_values:
                self._load_others({})
            return params

        self.received = params
        self.positions = _find_positions(self.layout, params.layout)
        own_names = set(self.layout.names)
        self._load_others({name: value for name, value in decode_tensors(params).items() if name not in own_names})

        flat = params.flat[self.positions]
        return Params(flat, self.layout).replaced(flat)

    def _check_layout(self, received: Layout) -> None:
        """Check that a model has the flat buffer's tensors, only other tensors of the module, and the same frozen ones."""
        local = self.layout
        frozen_names = {name for name, _ in self._frozen}
        other_shapes = {name: tuple(tensor.shape) for name, tensor in self._list_others().items()}
        shapes = dict(zip(received.names, received.shapes, strict=True))
        others = {name for name, shape in shapes.items() if other_shapes.get(name) == shape}

        # Other tensors may need a wider dtype than the flat buffer has.
        own_part = replace(received.without(others), frozen=local.frozen)
        if others:
            own_part = replace(own_part, dtype=local.dtype)

        is_full_model = frozen_names <= others
        if own_part != local or not (is_full_model or frozen_names.isdisjoint(others)):
            raise ConfigError(
                f"the parameters ({len(received.names)} tensors, {received.size} values) do not match Torch.model"
                f" ({len(local.names)} tensors, {local.size} values)"
            )

        # The fingerprint does not matter for a model that brings its own frozen values.
        if received.frozen != local.frozen and not (frozen_names and is_full_model):
            require_same_frozen(self.module, local.frozen, received.frozen)

    def _list_others(self) -> dict[str, torch.Tensor]:
        """Return the frozen parameters, and the values with which the buffers outside the flat buffer start."""
        return {**dict(self._frozen), **{name: start for name, (_, start) in self._constants.items()}}

    def _load_others(self, values: Mapping[str, Array]) -> None:
        """Load tensors outside the flat buffer. Those that only an earlier model had get the module's own values again."""
        targets = self._list_others()
        with torch.no_grad():
            for name in self._built_values.keys() - values.keys():
                targets[name].copy_(self._built_values.pop(name))

            for name, value in values.items():
                if name not in self._built_values:
                    self._built_values[name] = targets[name].detach().clone()
                targets[name].copy_(tensor_of(value))

            for buffer, start in self._constants.values():
                buffer.copy_(start)

        if self._snapshot is not None:
            self._snapshot.save_values()

    @property
    def has_other_state(self) -> bool:
        """Whether the ``state_dict`` has buffers outside the flat buffer whose changes matter."""
        return bool(self._unsent.values)

    def find_replaced_buffer(self) -> str:
        """Return a buffer outside the flat buffer whose value in the latest model is not that of a new module; empty if none."""
        for name, built in self._built_values.items():
            if name in self._constants and not has_same_values(self._constants[name][1], built):
                return name
        return ""

    def complete_delta(self, delta: Array, *, with_buffers: bool) -> Array:
        """Return a change of the flat buffer as a change of the latest model.

        Args:
            delta: shape (layout.size,).
            with_buffers: whether to add the changes that the module's last training made outside the flat buffer.

        Raises:
            ConfigError: it changed a buffer that cannot be exchanged.
        """
        if with_buffers:
            self._unsent.check_unchanged(sent=self._built_values)
        if self.received is None:
            return delta

        whole = np.zeros_like(self.received.flat)
        whole[self.positions] = delta
        if with_buffers:
            buffers = {name: buffer for name, (buffer, _) in self._constants.items() if name in self._built_values}
            write_changes(whole, self.received, buffers)
        return whole

    def append_frozen(self, params: Params) -> Params:
        """Return ``params``, loaded, followed by the frozen parameters as further buffers, unless results omit them."""
        frozen = {name: p for name, p in self._frozen if name not in params.layout.buffers}
        if not frozen or has_separate_base(self.module):
            return params

        layout = replace(
            params.layout,
            names=(*params.layout.names, *frozen),
            shapes=(*params.layout.shapes, *(tuple(p.shape) for p in frozen.values())),
            buffers=params.layout.buffers.union(frozen),
            frozen=self.layout.frozen,
        )
        return Params(np.concatenate([params.flat, *(array_of(p.reshape(-1)) for p in frozen.values())]), layout)

    def set_training(self, mode: bool) -> None:
        """Switch between training and evaluation; submodules pinned to evaluation mode stay there."""
        if self.module.training != mode:
            self.module.train(mode)
            for part in self._pinned_to_eval:
                part.training = False

    def features(self, x: Array) -> torch.Tensor:
        """Return ``x`` on the device, as the model's floating-point dtype or as int64.

        A model with an embedding receives integers unchanged. Floats stay floats, unless the model rejects them.

        Raises:
            ConfigError: the model does not accept this input shape.
            DataError: the model takes only integers, and ``x`` has fractional values.
        """
        tensor = tensor_of(x)
        key = tuple(x.shape[1:]), x.dtype.kind in "iub"  # an example's shape, and whether the features are integers
        dtype = self._input_dtypes.get(key)
        if dtype is None:
            dtype = self._input_dtypes[key] = self._infer_input_dtype(*key)

        if not dtype.is_floating_point and tensor.is_floating_point() and not torch.equal(tensor, tensor.trunc()):
            raise DataError(
                f"model {name_of(self.module)} needs integer inputs, but the features have fractional values;"
                f" route continuous features around the embedding, or round them"
            )

        return tensor.to(self.device, dtype)

    def targets(self, loss: Loss, x_shape: tuple[int, ...], y: Array) -> torch.Tensor:
        """Return ``y`` on the device, in the form that ``loss`` needs.

        Args:
            loss: the loss.
            x_shape: the shape of one example's features.
            y: targets, shape (n, ...).

        Raises:
            ConfigError: the model does not accept the features, or the loss the targets.
        """
        output = self.output_shape(x_shape)
        target = prepare_target(loss, tensor_of(y), output, self.loss_dtype).to(self.device)
        if loss.kind != "free" or target.is_floating_point():
            return target

        key = loss, output, tuple(target.shape[1:])
        if key not in self._float_targets:
            self._float_targets[key] = _needs_float_targets(*key)

        return target.to(self.loss_dtype) if self._float_targets[key] else target

    def output_shape(self, x_shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of the model's output for one example, from a trial with zeros.

        Raises:
            ConfigError: the model does not accept features of this shape.
        """
        if x_shape not in self._output_shapes:
            self._infer_input_dtype(x_shape, is_integer=False)  # its trial records the output shape
        return self._output_shapes[x_shape]

    def traced_output(self, x_shape: tuple[int, ...]) -> torch.Tensor:
        """Return the model's outputs for two examples of zeros in evaluation, with their graph."""
        x = self.features(np.zeros((2, *x_shape), np.int64))
        self.set_training(False)
        with forked(self.device, self.runs_user_code) as seed:
            seed(0)
            output: torch.Tensor = self.module(x)

        self.reset()
        return output

    def _infer_input_dtype(self, x_shape: tuple[int, ...], is_integer: bool) -> torch.dtype:
        """Return the input dtype that the model accepts for integer or floating-point features; record its output shape."""
        dtypes = [torch.int64, self.dtype] if self.embeds and is_integer else [self.dtype, torch.int64]

        # A frozen first layer may have another dtype than the trainable ones.
        dtypes += dict.fromkeys(p.dtype for _, p in self._frozen if p.is_floating_point() and p.dtype != self.dtype)
        errors = {}
        for dtype in dtypes:
            try:
                self._output_shapes[x_shape] = self._probe_output_shape(x_shape, dtype)
            except ConfigError as error:
                errors[dtype] = error
            else:
                return dtype

        # The most telling error is the one for the dtype that the model was probably written for.
        likeliest_dtype = torch.int64 if self.embeds else self.dtype
        raise errors[likeliest_dtype]

    def _probe_output_shape(self, x_shape: tuple[int, ...], dtype: torch.dtype) -> tuple[int, ...]:
        """Return the shape of the model's output for one example of zeros."""
        # The layers' calls are recorded, so that an error can name the layer that failed.
        calls: list[_LayerCall] = []

        def watch(name: str) -> Callable[[nn.Module, tuple[Any, ...]], None]:
            def hook(module: nn.Module, inputs: tuple[Any, ...]) -> None:
                if inputs and isinstance(inputs[0], torch.Tensor):
                    calls.append(_LayerCall(name, module, tuple(inputs[0].shape)))

            return hook

        leaves = [(name, part) for name, part in self.module.named_modules() if not list(part.children())]
        hooks = [part.register_forward_pre_hook(watch(name)) for name, part in leaves]

        x = torch.zeros((2, *x_shape), dtype=dtype, device=self.device)
        try:
            # Some layers change their state even in evaluation mode, as quantization observers do.
            with self.preserve_state(), torch.no_grad(), forked(self.device, self.runs_user_code):
                self.set_training(False)
                output = self.module(x)
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            raise ConfigError(_describe_rejected_input(self.module, x_shape, calls, error)) from error
        finally:
            for hook in hooks:
                hook.remove()

        if not isinstance(output, torch.Tensor):
            raise ConfigError(
                f"model {name_of(self.module)} must return one tensor, not {type(output).__name__}; return only the loss's input"
            )
        if not output.ndim or len(output) != 2:
            raise ConfigError(
                f"model {name_of(self.module)} must return one row per example, but 2 examples of shape (n{format_trailing_dims((2, *x_shape))})"
                f" gave shape {tuple(output.shape)}"
            )

        return tuple(output.shape[1:])


def _require_single_dtype(module: nn.Module, trained: Sequence[torch.Tensor]) -> torch.dtype:
    """Return the dtype of the trainable parameters, which must all have the same, since they share one buffer."""
    if not trained:
        raise ConfigError(f"model {name_of(module)} has no parameters to train")

    dtypes = {parameter.dtype for parameter in trained}
    if len(dtypes) > 1 or trained[0].dtype not in _DTYPES:
        dtype_names = ", ".join(sorted(str(dtype) for dtype in dtypes))
        raise ConfigError(
            f"model {name_of(module)} must have trainable parameters of one dtype, {_SUPPORTED_DTYPES}, not {dtype_names}"
        )

    return trained[0].dtype


def _is_plain_statistic(module: nn.Module, name: str, dtype: torch.dtype) -> bool:
    """Return whether a buffer is exchanged and holds finite values of the flat buffer's dtype."""
    buffer = module.get_buffer(name)
    if buffer.dtype != dtype or buffer.layout != torch.strided or declare_buffer_role(module, name) != "statistic":
        return False
    return bool(buffer.isfinite().all())


def _find_positions(part: Layout, whole: Layout) -> slice | Array:
    """Return where the tensors of ``part`` are in a flat vector with the layout ``whole``."""
    if whole.names[: len(part.names)] == part.names:
        return slice(part.size)

    positions = whole.views(np.arange(whole.size))
    return np.concatenate([positions[name].ravel() for name in part.names])


def _move_into_flat_buffer(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Copy the tensors into a new flat buffer, make each a view of its part, and return the buffer."""
    flat = torch.cat([tensor.detach().reshape(-1) for tensor in tensors])
    start = 0
    for tensor in tensors:
        end = start + tensor.numel()
        tensor.data = flat[start:end].view(tensor.shape)
        start = end

    return flat


def _detach_storages(module: nn.Module, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Give each tensor new storage in its own memory format, since the user's arrays may share the old; return those."""
    for tensor in tensors:
        tensor.data = tensor.data.clone()
    for layer in module.modules():
        if isinstance(layer, nn.RNNBase):
            layer.flatten_parameters()  # cuDNN wants a layer's weights packed

    return [tensor.data for tensor in tensors]


def _runs_user_code(module: nn.Module) -> bool:
    """Return whether the module has a hook, a replaced ``forward``, or a layer whose class is not one of ``torch.nn``."""
    if find_hook(module) or any("forward" in vars(submodule) for submodule in module.modules()):
        return True
    return any(not type(submodule).__module__.startswith("torch.nn.") for submodule in module.modules())


def _list_buffer_bindings(module: nn.Module) -> list[tuple[dict[str, torch.Tensor | None], str, torch.Tensor]]:
    """Return each buffer with the dict that holds it and its key there, to which a forward pass may bind another tensor."""
    bindings = []
    for submodule in module.modules():
        buffers = get_own_buffers(submodule)
        for name, buffer in buffers.items():
            if buffer is not None:
                bindings.append((buffers, name, buffer))

    return bindings


def _describe_rejected_input(
    module: nn.Module, x_shape: tuple[int, ...], calls: Sequence[_LayerCall], error: Exception
) -> str:
    """Return the message for a trial forward pass that raised ``error`` after these layer calls."""
    message = f"model {name_of(module)} does not accept inputs of shape (n{format_trailing_dims((2, *x_shape))})"
    if calls:
        last = calls[-1]
        received_dims = format_trailing_dims(last.input_shape)
        message += f": its layer {last.name or 'itself'!r}, {last.layer}, received shape (n{received_dims})"

    cause = str(error).strip().partition("\n")[0]
    message += f" ({cause})"
    if "positional argument" in cause:
        message += "; forward receives a single tensor, so split multiple inputs inside it"
    if "same device" in cause:
        message += "; set the learner's device to the one that the model's code names"
    return message


def init_params(model: ModelSpec, x_shape: tuple[int, ...] | None, rng: Key) -> Params:
    """Return fresh parameters of ``model``, from ``rng`` alone. It is not tried, since its ``forward`` may need a GPU."""
    seed = seed_from(rng)
    cached = CachedModule(build(model, x_shape, seed), torch.device("cpu"), seed)
    if not cached.has_other_state:
        return Params(array_of(cached.flat).copy(), cached.layout)

    params = read_params(cached.module, seed)
    if params.layout.dtype != "float64" or cached.dtype == torch.float64:
        return params

    wide_names = [
        name for name in sorted(params.layout.buffers) if cached.module.get_buffer(name).dtype == torch.float64
    ]
    return narrow_to_float32(params, wide_names)


def _needs_float_targets(loss: Loss, output: tuple[int, ...], target: tuple[int, ...]) -> bool:
    """Return whether a custom loss rejects integer targets but accepts floats, as ``nn.BCELoss`` does.

    Args:
        loss: the loss.
        output, target: the shapes for one example.
    """
    outputs = torch.full((2, *output), 0.5)
    targets = torch.zeros((2, *target), dtype=torch.int64)

    def accepts(kind: torch.dtype) -> bool:
        try:
            trial = copy.deepcopy(loss.mean)  # the loss may have state
            with OnCPU():
                trial(outputs, targets.to(kind))
        except Exception:  # the loss is the user's code
            return False
        return True

    with torch.no_grad(), forked(torch.device("cpu"), user_code=True):
        return not accepts(torch.int64) and accepts(torch.float32)


@final
class LRUCache:
    """An LRU cache whose entries are specific to a process and thread.

    It only avoids recomputation, and never affects results.
    """

    def __init__(self, max_size: int = _CACHE_SIZE) -> None:
        self._max_size = max_size
        self._values: OrderedDict[Hashable, Any] = OrderedDict()

    def get(self, key: Hashable, make: Callable[[], T]) -> T:
        """Return the value of ``key``, calling ``make`` on a miss."""
        scoped_key = (os.getpid(), threading.get_ident(), key)
        if scoped_key not in self._values:
            self._values[scoped_key] = make()
            while len(self._values) > self._max_size:
                self._values.popitem(last=False)

        self._values.move_to_end(scoped_key)
        return self._values[scoped_key]

    def clear(self) -> None:
        """Forget all values."""
        self._values.clear()


def has_embedding_layer(module: nn.Module) -> bool:
    """Return whether a module has an embedding layer, and so takes integer inputs such as token ids."""
    return any(isinstance(part, nn.Embedding | nn.EmbeddingBag) for part in module.modules())


def to_batch(data: Examples, has_embedding: bool, dtype: torch.dtype) -> tuple[torch.Tensor, torch.Tensor]:
    """Return features and targets as tensors: floats in the module's dtype, integer targets as int64.

    Args:
        data: the examples.
        has_embedding: whether integer features stay integers.
        dtype: the dtype of the module's parameters.
    """
    x = tensor_of(data.x)
    y = tensor_of(data.y)
    x = x.long() if has_embedding and not x.is_floating_point() else x.to(dtype)
    return x, y.to(dtype) if y.is_floating_point() else y.long()


def get_frozen_seed(layout: Layout) -> int:
    """Return the seed that initializes the frozen parameters of ``layout``; 0 if there are none."""
    return int.from_bytes(layout.frozen[:SEED_BYTES], "little")
