"""Probing of a custom or ``torch.nn`` loss on two synthetic examples.

A callable does not declare its inputs. Its values reveal whether it broadcasts outputs against the wrong targets, and
whether it expects logits, probabilities or regression values.
"""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Literal, TypeAlias

import torch

from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.on_cpu import OnCPU

Function: TypeAlias = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]

Outputs: TypeAlias = Literal["classes", "logits", "probabilities", "numbers"]
"""The meaning of a model's outputs: class scores on axis 1, binary logits or probabilities, or regression values."""


@lru_cache(maxsize=64)
def needs_shape_of_output(loss: Function, output: tuple[int, ...], target: tuple[int, ...], kind: torch.dtype) -> bool:
    """Return whether ``loss`` would broadcast across examples unless targets are reshaped like the outputs.

    >>> needs_shape_of_output(torch.nn.MSELoss(), (1,), (), torch.float32)
    True
    >>> needs_shape_of_output(lambda output, target: (output.squeeze(1) - target).abs().mean(), (1,), (), torch.float32)
    False

    Args:
        loss: the loss.
        output, target: the shapes for one example; they differ in axes of length 1 only.
        kind: the targets' dtype.
    """
    # The two examples have different outputs, and the targets 0 and 1, so that mixing them up changes the loss.
    outputs = torch.linspace(0.2, 0.9, 2 * math.prod(output)).reshape(2, *output)
    targets = (torch.arange(2 * math.prod(target)) // math.prod(target)).reshape(2, *target).to(kind)

    def keeps_examples_apart(targets: torch.Tensor) -> bool:
        """Return whether the loss of both examples follows from the loss of each: as their mean, or as their sum."""
        both = _value(loss, outputs, targets)
        first = _value(loss, outputs[:1], targets[:1])
        second = _value(loss, outputs[1:], targets[1:])

        candidates = ((first + second) / 2, first + second)
        return any(math.isclose(both, combined, rel_tol=1e-4, abs_tol=1e-6) for combined in candidates)

    if keeps_examples_apart(targets):
        return False
    if keeps_examples_apart(targets.reshape(outputs.shape)):
        return True

    # Losses such as nn.BCELoss reject integer targets of any shape, so retry with floats.
    return not kind.is_floating_point and needs_shape_of_output(loss, output, target, torch.float32)


@lru_cache(maxsize=64)
def infer_output_kind(loss: Function, output: tuple[int, ...], target: tuple[int, ...], kind: torch.dtype) -> Outputs:
    """Infer how ``loss`` interprets a model's outputs.

    >>> from torch import nn
    >>> [infer_output_kind(loss, (1,), (1,), torch.float32) for loss in (nn.BCELoss(), nn.BCEWithLogitsLoss(), nn.MSELoss())]
    ['probabilities', 'logits', 'numbers']

    Args:
        loss: the loss.
        output, target: the shapes for one example.
        kind: the targets' dtype.
    """
    has_several_outputs = bool(output) and output[0] > 1
    has_class_indices = output[1:] == target and not kind.is_floating_point
    if has_several_outputs and has_class_indices:
        return "classes"
    if has_several_outputs and output == target and _applies_softmax(loss, output, kind):
        return "classes"

    def loss_at(value: float, label: float) -> float:
        return _value(loss, torch.full((2, *output), value), torch.full((2, *target), label).to(kind))

    if not math.isfinite(loss_at(0.5, 1.0)):
        return "logits"  # the loss does not take such examples, so nothing can be learned from it

    # A loss on probabilities rejects outputs outside [0, 1].
    if not all(math.isfinite(loss_at(outside, label)) for outside in (-1.0, 2.0) for label in (0.0, 1.0)):
        return "probabilities"

    # At 0.5, a distance is equal for targets 0 and 1; a loss on logits is not.
    if math.isclose(loss_at(0.5, 0.0), loss_at(0.5, 1.0), rel_tol=1e-4):
        return "numbers"
    return "logits"


def _applies_softmax(loss: Function, shape: tuple[int, ...], kind: torch.dtype) -> bool:
    """Return whether a loss on one-hot targets stays the same if 1 is added to all outputs, as a softmax does."""
    outputs = torch.linspace(0.0, 1.0, 2 * math.prod(shape)).reshape(2, *shape)
    targets = torch.zeros(2, *shape)
    targets[:, 0] = 1.0

    original, shifted = (_value(loss, outputs + shift, targets.to(kind)) for shift in (0.0, 1.0))
    return math.isclose(original, shifted, rel_tol=1e-4)


def infer_classifier_output_kind(loss: Function, output: tuple[int, ...]) -> Outputs:
    """Infer how ``loss`` interprets a classifier's outputs, given class indices as targets.

    >>> from torch import nn
    >>> infer_classifier_output_kind(nn.BCELoss(), (1,)), infer_classifier_output_kind(lambda output, target: nn.functional.cross_entropy(output, target), (3,))
    ('probabilities', 'classes')

    Args:
        loss: the loss.
        output: the shape for one example.
    """
    # Use the first shape and dtype of labels that the loss accepts.
    for target in ((), output):
        for kind in (torch.int64, torch.float32):
            if math.isfinite(_value(loss, torch.full((2, *output), 0.5), torch.ones(2, *target, dtype=kind))):
                return infer_output_kind(loss, output, target, kind)
    return "logits"  # the loss takes no labels, so nothing was learned from them


def _value(loss: Function, output: torch.Tensor, target: torch.Tensor) -> float:
    """Evaluate the loss without side effects; NaN if it rejects the inputs."""
    trial: Any = copy.deepcopy(loss)  # a trial must not change the tensors that a loss may keep
    with warnings.catch_warnings(), torch.no_grad(), forked(torch.device("cpu"), user_code=True) as seed:
        seed(0)
        warnings.simplefilter("ignore")  # torch warns of the shapes that are tried here
        try:
            with OnCPU():
                return float(trial(output, target))
        except RuntimeError, ValueError, IndexError, TypeError:
            return math.nan
