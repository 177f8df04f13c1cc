"""Calls a model on a batch from a party's own loader, and reads the loss and the logits from its output.

=====================  ==========================================================================================
batch                  call
=====================  ==========================================================================================
``(x, y)``             ``model(x)``; ``model(**x)`` or ``model(*x)`` if ``forward`` takes the parts of ``x``
``(x1, x2, ..., y)``   ``model(x1, x2, ...)``
dict                   ``model(**batch)`` with the entries that ``forward`` takes, or else its only input tensor
anything else          ``model(batch)``, with ``batch.y`` as the target if there is one, as in PyTorch Geometric
=====================  ==========================================================================================

A dict's target is the entry ``labels``, ``label``, ``targets``, ``target`` or ``y``. The output is a tensor, a tuple of
logits and a scalar loss, or an object or dict with ``logits`` or ``loss``.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils._pytree import tree_leaves

from hansa.errors import ConfigError, DataError
from hansa.learners.torch.loop.batches import get_input_dtype
from hansa.learners.torch.loop.pairs import PairDict
from hansa.learners.torch.losses.named import LOSSES, Loss, check_last_layer, count_terms, prepare_target
from hansa.learners.torch.model.adapted import Adapted
from hansa.learners.torch.model.loading import name_of
from hansa.learners.torch.model.module import CachedModule

_TARGET_KEYS: Final = ("labels", "label", "targets", "target", "y")
_DEFAULT_LOSS: Final = LOSSES["cross_entropy"]
_REMEDY: Final = "change the batches or the model, or use TorchLoop with your own train and test functions"


@final
@dataclass(frozen=True)
class Batch:
    """The arguments of one forward pass and its targets, on the model's device, and the number of examples."""

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    target: Any
    size: int


@final
@dataclass(frozen=True)
class Prediction:
    """The result of one forward pass.

    Args:
        loss: the batch's loss.
        terms: the weight of that loss among batches; see :func:`~hansa.learners.torch.losses.named.count_terms`.
        pair: the logits, with the classes on axis 1, and their targets; None if the model computes its own loss and
            ``Torch.loss`` does not apply to them.
    """

    loss: torch.Tensor
    terms: float
    pair: tuple[torch.Tensor, torch.Tensor] | None


@final
class ModelCaller:
    """Adapts a loader's batches to a model's ``forward``, and its outputs to a loss.

    Args:
        model: a managed learner's cached module, or the plain module of a user's loop.
        loss: the learner's loss. The default, plain cross-entropy, yields to a loss that the model returns.
    """

    def __init__(self, model: CachedModule | nn.Module, loss: Loss) -> None:
        self._cached = model if isinstance(model, CachedModule) else None
        module = model.module if isinstance(model, CachedModule) else model
        self.module = module
        self.loss = loss

        if self._cached is None:
            self._device = next(module.parameters()).device
            self._dtype = get_input_dtype(module)
        else:
            self._device = self._cached.device
            self._dtype = self._cached.dtype

        self._loss_dtype = torch.float32 if self._dtype.itemsize == 2 else self._dtype
        self._by_keyword = module.model if isinstance(module, Adapted) else module

        try:
            parameters = list(inspect.signature(self._by_keyword.forward).parameters.values())
        except ValueError:  # a traced module has no signature
            parameters = []

        self._takes_any_keyword = any(p.kind == p.VAR_KEYWORD for p in parameters)
        named = [p for p in parameters if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL)]
        self._names = [p.name for p in named]
        self._required = sum(p.default is p.empty for p in named)
        self._is_causal: bool | None = None
        self._input_dtype: torch.dtype | None = None
        self._is_checked = False

    def prepare(self, raw: Any) -> Batch:
        """Split a loader's batch into arguments and targets, with floating-point tensors in the model's dtype.

        Raises:
            DataError: the batch holds no tensor.
        """
        if isinstance(raw, PairDict) and len(raw.keys()) == 2:  # the dtypes that these samples have as arrays
            x, y = raw
            raw = {name: y if name in _TARGET_KEYS else x for name, _ in raw.items()}

        raw = self._move(raw)
        if isinstance(raw, list | tuple) and len(raw) == 1:
            raw = raw[0]

        if isinstance(raw, dict):
            key = next((key for key in _TARGET_KEYS if key in raw), "")
            args, kwargs = self._bind_dict(raw, key)
            target = raw.get(key)
        elif isinstance(raw, list | tuple):
            args = tuple(raw[:-1])
            kwargs = {}
            target = raw[-1]

            if len(args) == 1 and isinstance(args[0], dict):
                args, kwargs = self._bind_dict(args[0], "")
            elif len(args) == 1 and isinstance(args[0], list | tuple) and self._required > 1:
                args = tuple(args[0])
            elif len(args) == 1 and torch.is_tensor(args[0]):
                args = (self._cast_features(args[0]),)
        else:
            args = (raw,)
            kwargs = {}
            target = getattr(raw, "y", None)

        leaves = (leaf for leaf in tree_leaves([[target], args, kwargs]) if torch.is_tensor(leaf) and leaf.ndim)
        first = next(leaves, None)
        size = getattr(raw, "num_graphs", None) or (0 if first is None else len(first))
        if not size:
            raise DataError(
                f"the model needs batches of tensors, but the loader yields {type(raw).__name__}; {_REMEDY}"
            )

        return Batch(args, kwargs, target, size)

    def _cast_features(self, x: torch.Tensor) -> torch.Tensor:
        """Convert integer features for a model without embeddings, and floats for one with them, as for arrays."""
        if self._cached is None or x.is_floating_point() != self._cached.embeds:
            return x

        if self._input_dtype is None:
            self._input_dtype = x.dtype
            with suppress(ConfigError):  # the trial calls the model on zeros, and expects one tensor
                empty = np.zeros((0, *x.shape[1:]), np.float32 if x.is_floating_point() else np.int64)
                self._input_dtype = self._cached.features(empty).dtype

        if x.is_floating_point() and not self._input_dtype.is_floating_point and not torch.equal(x, x.trunc()):
            raise DataError(
                f"model {name_of(self.module)} needs integer inputs, but the features have fractional values"
            )

        return x.to(self._input_dtype)

    def _move(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return value.to(self._device, self._loss_dtype if value.is_floating_point() else value.dtype)
        if isinstance(value, Mapping):
            return {key: self._move(part) for key, part in value.items()}
        if hasattr(value, "to"):  # a PackedSequence, or a batch of graphs
            return value.to(self._device)
        if isinstance(value, list | tuple):
            return [self._move(part) for part in value]

        return value

    def _bind_dict(self, batch: Mapping[str, Any], target_key: str) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and keyword arguments for a dict, whose target has the key ``target_key``."""
        inputs = {key: value for key, value in batch.items() if key != target_key}
        tensors = {key: value for key, value in inputs.items() if torch.is_tensor(value)}
        kwargs = {key: value for key, value in inputs.items() if key in self._names}
        if self._takes_any_keyword and (kwargs or not self._required):
            kwargs |= tensors

        if not kwargs and (len(tensors) != 1 or self._names[:1] == ["batch"]):
            return (batch,), {}

        names = [name for name in (target_key, *_TARGET_KEYS) if name in self._names]
        if not names and self._takes_any_keyword and kwargs:  # a wrapper, such as a PeftModel
            names = ["labels"]

        target = {names[0]: batch[target_key]} if target_key and names else {}
        return ((), kwargs | target) if kwargs else (tuple(tensors.values()), target)

    def run(self, batch: Batch) -> Prediction:
        """Run the forward pass and compute the loss.

        Raises:
            ConfigError: the model does not take the batch, or neither returns a loss nor gets targets.
            DataError: the targets do not fit the loss.
        """
        own_loss, logits = self.call(batch)
        if own_loss is not None and (self.loss == _DEFAULT_LOSS or logits is None or batch.target is None):
            pair = None if logits is None else self._try_to_align(logits, batch.target, own_loss)
            return Prediction(own_loss, batch.size if pair is None else count_terms(self.loss, pair[1]), pair)

        if logits is None or not torch.is_tensor(batch.target):
            missing = "returns no logits" if logits is None else "gets batches without a target tensor"
            raise ConfigError(f"model {name_of(self.module)} returns no loss, and {missing}; {_REMEDY}")

        output, target = self._align(logits, batch.target, own_loss)
        if not self._is_checked:
            check_last_layer(self.loss, output)
            self._is_checked = True

        terms = count_terms(self.loss, target)
        return Prediction(self.loss.mean(output, target) if terms else 0.0 * output.sum(), terms, (output, target))

    def call(self, batch: Batch) -> tuple[torch.Tensor | None, torch.Tensor | None]:
        """Return the model's own loss and its logits, each None if it returns none."""
        module = self.module if batch.args else self._by_keyword

        def cast(value: Any) -> Any:
            if torch.is_tensor(value) and value.is_floating_point():
                return value.to(self._dtype)
            return value

        try:
            output = module(*map(cast, batch.args), **{key: cast(value) for key, value in batch.kwargs.items()})
        except TypeError as error:
            arguments = ", ".join([*(type(value).__name__ for value in batch.args), *(f"{k}=" for k in batch.kwargs)])
            raise ConfigError(f"model {name_of(module)} fails as forward({arguments}): {error}; {_REMEDY}") from error

        parts: Sequence[Any]
        if isinstance(output, Mapping):
            parts = output.get("loss"), output.get("logits")
        elif hasattr(output, "logits") or hasattr(output, "loss"):
            parts = getattr(output, "loss", None), getattr(output, "logits", None)
        else:
            tensors = [p for p in (output if isinstance(output, list | tuple) else [output]) if torch.is_tensor(p)]
            parts = [next((part for part in tensors if bool(part.ndim) == batched), None) for batched in (False, True)]

        loss, logits = (None if part is None else part.to(self._loss_dtype) for part in parts)
        return loss if loss is None else loss.mean(), logits

    def _try_to_align(
        self, logits: torch.Tensor, target: Any, own_loss: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor] | None:
        if not torch.is_tensor(target) or (self.loss == _DEFAULT_LOSS and target.is_floating_point()):
            return None
        try:
            return self._align(logits.detach(), target, own_loss)
        except (ConfigError, DataError):  # the model's loss is of another kind, such as CTC
            return None

    def _align(
        self, logits: torch.Tensor, target: torch.Tensor, own_loss: torch.Tensor | None
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return logits and targets in the form that losses and metrics take."""
        is_sequence = logits.ndim == 3 and logits.shape[:2] == target.shape and not target.is_floating_point()

        # If both axes have the targets' length, only a model with a loss of its own is taken to put the classes last.
        if is_sequence and self.loss.kind == "classes" and (own_loss is not None or logits.shape[2] != logits.shape[1]):
            if own_loss is not None and self._predicts_next_token(logits, target, own_loss):
                logits = logits[:, :-1]
                target = target[:, 1:]
            logits = logits.movedim(-1, 1)

        return logits, prepare_target(self.loss, target, tuple(logits.shape[1:]), self._loss_dtype)

    def _predicts_next_token(self, logits: torch.Tensor, target: torch.Tensor, own_loss: torch.Tensor) -> bool:
        """Return whether the model shifts the labels, as a causal language model does, by reproducing its loss."""
        labels = target.where((target >= 0) & (target < logits.shape[-1]), -100).long()
        if self._is_causal is None and (labels[:, 1:] >= 0).any():
            with torch.no_grad():
                shifted, plain = (
                    float((F.cross_entropy(scores.flatten(0, 1), classes.flatten()) - own_loss).abs())
                    for scores, classes in ((logits[:, :-1], labels[:, 1:]), (logits, labels))
                )
            self._is_causal = shifted < plain

        return bool(self._is_causal)
