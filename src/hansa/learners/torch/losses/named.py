"""Named losses, with their batch mean, per-example values and target validation.

A custom loss is a callable ``(output, target) -> scalar``. A named loss also has per-example values, which the
multi-party engines need to mask their padded batches.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any, Final, TypeAlias, final

import torch
import torch.nn.functional as F
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import Scale
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.losses.probing import (
    Function,
    Outputs,
    infer_classifier_output_kind,
    infer_output_kind,
    needs_shape_of_output,
)
from hansa.learners.torch.losses.serialization import Unnamed, build_loss, to_tensor_settings
from hansa.learners.training.loss_checks import double_activation_error

LossSpec: TypeAlias = str | Mapping[str, Any] | Callable[[Any, Any], Any]
"""A loss in a learner's settings: a name, a table of a name and settings, or a callable ``(output, target) -> scalar``."""

_BY_EXAMPLE: Final = frozenset({"label_smoothing", "pos_weight", "delta"})
"""Settings under which the batch loss is still the mean of the per-example losses."""

_IGNORE_INDEX: Final = -100
"""PyTorch's default ``ignore_index``, which marks unlabelled positions such as sequence padding."""

_VIEW_NODES: Final = ("View", "UnsafeView", "Squeeze", "Unsqueeze", "ToCopy")
"""Autograd nodes that leave values unchanged."""

_LOGSUMEXP_TOLERANCE: Final = 0.1
"""The tolerance on ``logsumexp(log-probabilities) <= 0``, which allows for 16-bit rounding and clamping."""


@final
@dataclass(frozen=True)
class Loss:
    """A loss over a batch.

    A loss that has ``each`` satisfies ``mean(output, target) == each(output, target).mean()``.

    Args:
        name: its name in errors.
        kind: the target type: ``"classes"``, ``"binary"``, ``"values"`` or ``"free"`` (unknown).
        mean: the scalar batch loss.
        each: the per-example loss, shape (n,); None for a custom callable, or if ``mean`` is not a plain mean.
        weights: the number of class weights; 0 if there are none.
        ignore_index: the ``ignore_index``; such positions are excluded from losses and metrics.
        normalizing_weights: the class weights whose sum normalizes the batch loss, as in torch; empty to divide by the batch size.
        is_sum: whether the reduction is ``"sum"``, so that the losses of batches add up.
    """

    name: str
    kind: str
    mean: Function
    each: Function | None = None
    weights: int = 0
    ignore_index: int = _IGNORE_INDEX
    normalizing_weights: tuple[float, ...] = ()
    is_sum: bool = False

    def outputs(self, output: torch.Tensor, target: torch.Tensor) -> Outputs:
        """Return how this loss interprets the model's outputs."""
        by_kind: dict[str, Outputs] = {"classes": "classes", "binary": "logits", "values": "numbers"}
        if self.kind in by_kind:
            return by_kind[self.kind]
        return infer_output_kind(self.mean, tuple(output.shape[1:]), tuple(target.shape[1:]), target.dtype)


def _rowwise(function: Function) -> Function:
    """Return a function that averages the elementwise losses of ``function`` within each example."""

    def each(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        losses = function(output, target)
        return losses if losses.ndim == 1 else losses.flatten(1).mean(1)

    return each


def _named(name: str, kind: str, function: Callable[..., torch.Tensor]) -> Loss:
    """Return the loss for one of PyTorch's loss functions, with its default settings."""
    each = _rowwise(lambda output, target: function(output, target, reduction="none"))
    return Loss(name, kind, mean=function, each=each)


def _cross_entropy(output: torch.Tensor, target: torch.Tensor, **settings: Any) -> torch.Tensor:
    """Return the cross-entropy, flattening class-contiguous logits first; language models otherwise take twice as long."""
    if output.ndim < 3 or output.stride(1) != 1 or target.is_floating_point():
        return F.cross_entropy(output, target, **settings)
    losses = F.cross_entropy(output.movedim(1, -1).reshape(-1, output.shape[1]), target.reshape(-1), **settings)
    return losses.reshape(target.shape) if losses.ndim else losses


LOSSES = {
    loss.name: loss
    for loss in (
        _named("cross_entropy", "classes", _cross_entropy),
        _named("nll", "classes", F.nll_loss),
        _named("bce_with_logits", "binary", F.binary_cross_entropy_with_logits),
        _named("mse", "values", F.mse_loss),
        _named("l1", "values", F.l1_loss),
        _named("huber", "values", F.huber_loss),
    )
}


def resolve_loss(loss: LossSpec) -> Loss:
    """Return the loss that a learner's setting names, see :mod:`hansa.learners.torch.losses.serialization`; or a callable as a loss.

    >>> resolve_loss("mse").kind
    'values'

    Raises:
        ConfigError: no loss has this name, or it is neither a name nor a callable.
    """
    if isinstance(loss, str | Mapping):
        settings = {"name": loss} if isinstance(loss, str) else dict(loss)
        name = settings.pop("name")
        if name in LOSSES and not settings:
            return LOSSES[name]
        return _with_settings(name, settings)

    if isinstance(loss, type):
        raise ConfigError(f"Torch.loss must be an instance, not the class {loss.__name__}; write {loss.__name__}()")
    if not callable(loss):
        raise ConfigError(f"Torch.loss must be a name or a callable (output, target) -> scalar, not {loss!r}")
    return _custom_loss(str(getattr(loss, "__name__", type(loss).__name__)), loss)


def _with_settings(name: str, settings: Mapping[str, Any]) -> Loss:
    """Return a named loss with non-default settings, or a custom loss if ``name`` is not one of ``LOSSES``."""
    if settings.get("reduction") == "none":
        raise ConfigError(
            "Torch.loss with reduction 'none' returns per-example values, but training needs a scalar; remove reduction"
        )

    function = build_loss(name, settings)
    plain = LOSSES.get(name)
    if plain is None:
        return _custom_loss(name.rpartition(":")[2], function)

    assert isinstance(function, nn.Module)
    display_name = f"{name}({', '.join(settings)})"
    mean = partial(_call_on_device, function)
    each = None
    if _BY_EXAMPLE.issuperset(settings):
        each = _rowwise(partial(_elementwise_loss, plain.mean, to_tensor_settings(settings)))

    weights = tuple(settings.get("weight") or ()) if plain.kind == "classes" else ()
    is_sum = settings.get("reduction") == "sum"
    ignore_index = settings.get("ignore_index", _IGNORE_INDEX)

    return Loss(
        name=display_name,
        kind=plain.kind,
        mean=mean,
        each=each,
        weights=len(weights),
        ignore_index=ignore_index,
        normalizing_weights=() if is_sum else weights,
        is_sum=is_sum,
    )


def _custom_loss(name: str, function: Any) -> Loss:
    """Wrap a custom loss, for which only the batch value is available."""
    inner = function.function if isinstance(function, Unnamed) else function
    if isinstance(inner, nn.Module):
        if any(parameter.requires_grad for parameter in inner.parameters()):
            raise ConfigError(
                f"Torch.loss {name!r} has trainable parameters, which would be neither trained nor sent; move them into the model"
            )
        if list(inner.buffers()):
            function = partial(_call_on_device, inner)

    return Loss(name, "free", function, ignore_index=getattr(inner, "ignore_index", _IGNORE_INDEX))


def _call_on_device(loss: nn.Module, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return the loss, with its own tensors on the device and in the dtype of the output."""
    return loss.to(output.device, output.dtype)(output, target)


def _elementwise_loss(
    function: Callable[..., torch.Tensor], settings: Mapping[str, Any], output: torch.Tensor, target: torch.Tensor
) -> torch.Tensor:
    """Return the loss of each element."""
    device_settings = {
        name: value.to(output.device, output.dtype) if isinstance(value, torch.Tensor) else value
        for name, value in settings.items()
    }
    return function(output, target, reduction="none", **device_settings)


def check_class_weights(loss: Loss, output: tuple[int, ...]) -> None:
    """Check that the loss has one class weight per class; ``output`` is the model's output shape per example."""
    if output and loss.weights not in (0, output[0]):
        raise ConfigError(
            f"loss {loss.name!r} has {loss.weights} class weights, but the model has {output[0]} outputs; give one weight per class"
        )


def check_last_layer(loss: Loss, output: torch.Tensor) -> None:
    """Check that a model's outputs, with their graph, are what a named loss takes: scores, or log-probabilities.

    Raises:
        ConfigError: the model ends in the softmax or sigmoid that the loss applies, or ``nll`` gets no log-probabilities.
    """
    last = name_last_operation(output)
    if loss.kind == "binary" and last.startswith("SigmoidBackward"):
        raise double_activation_error("Torch.loss", loss.name, "sigmoid")
    if loss.kind == "classes" and loss.name.startswith("cross_entropy") and last.startswith("SoftmaxBackward"):
        raise double_activation_error("Torch.loss", loss.name, "softmax")

    needs_log_probabilities = loss.kind == "classes" and loss.name.startswith("nll")
    if not needs_log_probabilities or output.ndim < 2:
        return

    # Probabilities sum to 1, so the logsumexp of log-probabilities is 0.
    max_logsumexp = float(output.detach().cpu().double().logsumexp(1).max())
    if max_logsumexp > _LOGSUMEXP_TOLERANCE:
        raise ConfigError(
            f"Torch.loss {loss.name!r} needs log-probabilities; end the model with nn.LogSoftmax(dim=1), or use"
            " cross_entropy without a final activation"
        )


def infer_scale(loss: Loss | None, output: torch.Tensor) -> Scale:
    """Infer the scale of a model's outputs, assuming class indices as targets.

    Args:
        loss: the training loss; None if the module computes it, in which case only the last operation is inspected.
        output: the outputs for some examples, with their autograd graph.
    """
    if loss is not None and loss.kind != "free":
        return "numbers" if loss.kind == "values" else "logits"

    if loss is not None:
        outputs = infer_classifier_output_kind(loss.mean, tuple(output.shape[1:]))
        if outputs != "classes":
            return outputs

    if name_last_operation(output).startswith(("SoftmaxBackward", "SigmoidBackward")):
        return "probabilities"
    return "logits"


def name_last_operation(output: torch.Tensor) -> str:
    """Return the name of the last autograd node that changed the output's values; empty without a graph."""
    step = output.grad_fn
    while step is not None and step.name().startswith(_VIEW_NODES):
        step, _ = step.next_functions[0]
    return "" if step is None else step.name()


def mask_unlabelled(loss: Loss, datas: Sequence[Examples]) -> Loss:
    """Return ``loss``, averaged only over labelled positions if any target equals its ``ignore_index``.

    That is not a mean over examples, so it rules out the engines that pad batches.
    """
    if loss.kind != "classes":
        return loss

    bases = {id(y): y for _, y in [data.base for data in datas]}  # parties often share one array; scan it once
    if not any(y.dtype.kind == "i" and (y == loss.ignore_index).any() for y in bases.values()):
        return loss
    return _over_labelled(loss)


def labelled_fraction(loss: Loss, target: torch.Tensor) -> torch.Tensor:
    """Return each example's fraction of labelled positions, shape (n,)."""
    if loss.kind != "classes" or target.is_floating_point():
        return torch.ones(len(target), device=target.device)
    return (target != loss.ignore_index).reshape(len(target), -1).float().mean(1)


def count_terms(loss: Loss, target: torch.Tensor) -> float:
    """Return the denominator of a batch's mean loss, up to a constant factor, by which batches are weighted when combined.

    For class labels, that is the number of labelled positions or the sum of their class weights; else the batch size.
    """
    if loss.kind != "classes" or target.is_floating_point():
        return float(len(target))

    labelled = target != loss.ignore_index
    if not loss.normalizing_weights:
        return float(labelled.sum())
    return float(torch.tensor(loss.normalizing_weights)[target[labelled].cpu()].sum())


def weigh_examples(loss: Loss, target: torch.Tensor) -> torch.Tensor:
    """Return each example's part of :func:`count_terms`: shape (n,), float64."""
    if loss.kind != "classes" or target.is_floating_point():
        return torch.ones(len(target), dtype=torch.float64)

    labels = target.reshape(len(target), -1).long()
    is_labelled = labels != loss.ignore_index
    weights = is_labelled.double()
    if loss.normalizing_weights:
        class_weights = torch.tensor(loss.normalizing_weights, dtype=torch.float64)
        weights[is_labelled] = class_weights[labels[is_labelled]]
    return weights.sum(1)


@lru_cache(maxsize=16)
def _over_labelled(loss: Loss) -> Loss:
    """Return the variant of ``loss`` for partly labelled targets. The cache makes equal losses get the same object."""
    return replace(loss, mean=partial(_labelled_mean, loss), each=None)


def _labelled_mean(loss: Loss, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    # torch's mean over no labels at all is NaN; a batch without a label changes nothing.
    has_label = (target != loss.ignore_index).any()
    if (
        not target.is_cpu
    ):  # reading that value would make the host wait. The gradient of an ignored position is 0 anyway.
        return loss.mean(output, target).where(has_label, 0.0)

    if has_label:
        return loss.mean(output, target)
    return 0.0 * output.sum()


def prepare_target(loss: Loss, target: torch.Tensor, output: tuple[int, ...], floating: torch.dtype) -> torch.Tensor:
    """Return ``target`` in the dtype and shape that ``loss`` needs, with every value checked.

    Args:
        loss: the loss.
        target: the examples' targets, shape (n, ...).
        output: the shape of the model's output for one example.
        floating: the model's dtype.

    Raises:
        DataError: a label is outside the output's classes, a binary target is outside [0, 1], or the shapes do not fit.
    """
    if loss.kind == "classes":
        return _prepare_class_labels(loss, target, output, floating)

    if loss.kind == "free":
        return _prepare_custom_targets(loss, target, output, floating)
    return _prepare_values(loss, target, output, floating)


def _prepare_custom_targets(
    loss: Loss, target: torch.Tensor, output: tuple[int, ...], floating: torch.dtype
) -> torch.Tensor:
    """Convert the targets of a custom loss. They are reshaped only if it needs them in the shape of the output."""
    target = target.to(floating) if target.is_floating_point() else target.long()
    target_shape = tuple(target.shape[1:])
    differs_by_unit_axes = target_shape != output and _squeezed(target_shape) == _squeezed(output)
    if differs_by_unit_axes and needs_shape_of_output(loss.mean, output, target_shape, target.dtype):
        return target.reshape(len(target), *output)
    return target


def _prepare_values(loss: Loss, target: torch.Tensor, output: tuple[int, ...], floating: torch.dtype) -> torch.Tensor:
    """Convert and check the targets of a regression or a binary loss, which has one target for each output."""
    target = target.to(floating)
    per_example = target.shape[1:]
    if per_example != output:
        if _squeezed(per_example) != _squeezed(output):
            raise DataError(
                f"loss {loss.name!r} compares the model's output of shape (n, {_shape(output)}) with targets of shape"
                f" (n, {_shape(per_example)}); the model needs one output per target"
            )
        target = target.reshape(len(target), *output)

    if loss.kind == "binary" and len(target):
        low, high = target.aminmax()
        if not (low >= 0 and high <= 1):
            raise DataError(
                f"loss {loss.name!r} needs targets between 0 and 1, but found {float(low):g} to {float(high):g}"
            )

    return target


def _prepare_class_labels(
    loss: Loss, target: torch.Tensor, output: tuple[int, ...], floating: torch.dtype
) -> torch.Tensor:
    """Convert and check the targets of a loss on classes: integer labels, or probabilities for the cross-entropy."""
    check_class_weights(loss, output)
    if not output:
        raise ConfigError(f"loss {loss.name!r} needs one output per class, but the model returns a scalar per example")

    if target.is_floating_point():
        if loss.name.startswith("cross_entropy") and target.shape[1:] == output:  # class probabilities
            return target.to(floating)
        raise DataError(
            f"loss {loss.name!r} needs integer class labels, but the targets are"
            f" {str(target.dtype).removeprefix('torch.')} of shape {_format_batch_shape(target.shape[1:])};"
            " convert them to integers"
        )

    target = target.long()
    if target.shape[1:] != output[1:]:
        if _squeezed(target.shape[1:]) != _squeezed(output[1:]):
            raise DataError(
                f"loss {loss.name!r} with the model's output of shape (n, {_shape(output)}) needs labels of shape"
                f" {_format_batch_shape(output[1:])}, not (n, {_shape(target.shape[1:])})"
            )
        target = target.reshape(len(target), *output[1:])

    if len(target):
        _check_label_range(target, classes=output[0], ignore_index=loss.ignore_index)

    return target


def _check_label_range(target: torch.Tensor, classes: int, ignore_index: int) -> None:
    """Raise a ``DataError`` if a label other than ``ignore_index`` is not the index of a class."""
    low, high = (int(bound) for bound in target.aminmax())
    if ignore_index in (low, high):
        low, high = (int(bound) for bound in target.where(target != ignore_index, 0).aminmax())

    if low < 0 or high >= classes:
        label = low if low < 0 else high
        raise DataError(
            f"label {label} is out of range: the model has {classes} outputs, so labels must be from 0 to {classes - 1}"
        )


def _squeezed(shape: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(length for length in shape if length != 1)


def _shape(shape: tuple[int, ...]) -> str:
    return ", ".join(map(str, shape)) or "scalar"


def _format_batch_shape(example_shape: tuple[int, ...]) -> str:
    return f"({', '.join(['n', *map(str, example_shape)])})"
