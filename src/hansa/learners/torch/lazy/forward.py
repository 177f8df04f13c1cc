"""Calls a model on a batch from a party's own loader, and reads the loss and the logits from its output.

batch                  call
``(x, y)``             ``model(x)``; ``model(**x)`` or ``model(*x)`` if ``forward`` takes the parts of ``x``
``(x1, x2, ..., y)``   ``model(x1, x2, ...)``
dict                   ``model(**batch)`` with the entries that ``forward`` takes, or else its only input tensor
anything else          ``model(batch)``, with ``batch.y`` as the target if there is one, as in PyTorch Geometric

A dict's target is the entry ``labels``, ``label``, ``targets``, ``target`` or ``y``. The output is a tensor, a tuple of
logits and a scalar loss, or an object or dict with ``logits`` or ``loss``.

:meth:`ModelCaller.prepare` turns a loader's batch into the arguments of the call, and :meth:`ModelCaller.run` makes the
call and computes the loss. A loss that the model returns is its *own loss*. It is used unless the learner sets a loss
other than the default, and there are logits and targets to compute that from.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, final

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from hansa.client.torch_internals import tree_leaves
from hansa.core.introspection import get_signature
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.engines.step.batch import Batch, Prediction
from hansa.learners.torch.loop.batches import get_input_dtype
from hansa.learners.torch.loop.pairs import PairDict
from hansa.learners.torch.losses.logit_offsets import LogitOffsets
from hansa.learners.torch.losses.named import LOSSES, Loss, check_last_layer, count_terms, prepare_target
from hansa.learners.torch.model.adapted import Adapted, find_labelled_positions
from hansa.learners.torch.model.loading import name_of
from hansa.learners.torch.model.module import CachedModule

_TARGET_KEYS: Final = ("labels", "label", "targets", "target", "y")
_TOKEN_KEYS: Final = frozenset({"input_ids", "attention_mask", "labels"})
_DEFAULT_LOSS: Final = LOSSES["cross_entropy"]
_REMEDY: Final = "change the batches or the model, or use TorchLoop with your own train and test functions"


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

        self._loss_dtype = torch.float32 if self._dtype.itemsize == 2 else self._dtype  # never in half precision
        self._by_keyword = module.model if isinstance(module, Adapted) else module  # the module that takes keywords

        try:
            parameters = list(get_signature(self._by_keyword.forward).parameters.values())
        except ValueError:  # a traced module has no signature
            parameters = []

        self._takes_any_keyword = any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters)
        variadic_kinds = (inspect.Parameter.VAR_KEYWORD, inspect.Parameter.VAR_POSITIONAL)
        named = [parameter for parameter in parameters if parameter.kind not in variadic_kinds]
        self._names = [parameter.name for parameter in named]
        self._required = sum(parameter.default is parameter.empty for parameter in named)

        # What the first batches show about the model.
        self._is_causal: bool | None = None
        self._input_dtype: torch.dtype | None = None
        self._is_checked = False

    @property
    def is_causal(self) -> bool:
        """Whether the batches so far have shown that the model's own loss is that of the next token."""
        return bool(self._is_causal)

    def prepare(self, raw: Any) -> Batch:
        """Split a loader's batch into arguments and targets, with floating-point tensors in the model's dtype.

        Raises:
            DataError: the batch holds no tensor.
        """
        # A PairDict unpacks to its features and targets, in the dtypes that these samples have as arrays.
        if isinstance(raw, PairDict) and len(raw.keys()) == 2:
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
            args, kwargs = self._bind_inputs(tuple(raw[:-1]))
            target = raw[-1]
        else:
            args = (raw,)
            kwargs = {}
            target = getattr(raw, "y", None)

        # A batch of graphs knows its size. For any other, it is the length of the first tensor, the target if it can be.
        size = getattr(raw, "num_graphs", None)
        if not size:
            tensors = [leaf for leaf in tree_leaves([[target], args, kwargs]) if torch.is_tensor(leaf) and leaf.ndim]
            size = len(tensors[0]) if tensors else 0
        if not size:
            raise DataError(
                f"the model needs batches of tensors, but the loader yields {type(raw).__name__}; {_REMEDY}"
            )

        return Batch(args, kwargs, target, size)

    def _bind_inputs(self, inputs: tuple[Any, ...]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and keyword arguments for the items of a batch that precede its target."""
        if len(inputs) != 1:
            return inputs, {}

        (x,) = inputs
        if isinstance(x, dict):
            return self._bind_dict(x, "")
        if isinstance(x, list | tuple) and self._required > 1:
            return tuple(x), {}
        if torch.is_tensor(x):
            return (self._cast_features(x),), {}
        return inputs, {}

    def _cast_features(self, x: torch.Tensor) -> torch.Tensor:
        """Convert integer features for a model without embeddings, and floats for one with them, as for arrays."""
        if self._cached is None:
            return x

        needs_integers = self._cached.embeds
        if x.is_floating_point() != needs_integers:  # floats for a model of floats, or integers for embeddings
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
        """Move a batch's tensors to the model's device, floats in the loss's dtype; :meth:`call` casts the inputs further."""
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

        # The entries that forward names. One with **kwargs gets all tensors, unless it requires other arguments.
        kwargs = {key: value for key, value in inputs.items() if key in self._names}
        if self._takes_any_keyword and (kwargs or not self._required):
            kwargs |= tensors

        # If no name matches, forward gets the only tensor, or else the dict itself.
        wants_whole_batch = self._names[:1] == ["batch"]
        if not kwargs and (len(tensors) != 1 or wants_whole_batch):
            return (batch,), {}

        # A model that takes the target too can compute its own loss.
        target_names = [name for name in (target_key, *_TARGET_KEYS) if name in self._names]
        if not target_names and self._takes_any_keyword and kwargs:  # a wrapper, such as a PeftModel
            target_names = ["labels"]
        target = {target_names[0]: batch[target_key]} if target_key and target_names else {}

        if kwargs:
            return (), kwargs | target
        return tuple(tensors.values()), target

    def run(self, batch: Batch, offsets: LogitOffsets | None = None) -> Prediction:
        """Run the forward pass and compute the loss, with ``offsets`` added to the logits.

        Raises:
            ConfigError: the model does not take the batch, or neither returns a loss nor gets targets.
            DataError: the targets do not fit the loss.
        """
        if self._is_language_model_batch(batch):
            return self._predict_next_tokens(batch, offsets)

        own_loss, logits = self.call(batch)
        prefers_own_loss = self.loss == _DEFAULT_LOSS or logits is None or batch.target is None
        if own_loss is not None and prefers_own_loss:
            return self._use_own_loss(batch, own_loss, logits, offsets)

        if logits is None or not torch.is_tensor(batch.target):
            missing = "returns no logits" if logits is None else "gets batches without a target tensor"
            raise ConfigError(f"model {name_of(self.module)} returns no loss, and {missing}; {_REMEDY}")

        output, target = self._align(logits, batch.target, own_loss)
        if not self._is_checked:
            check_last_layer(self.loss, output)
            self._is_checked = True

        terms = count_terms(self.loss, target)
        if not terms:  # a mean over no labels is NaN
            return Prediction(_make_zero_loss(output), terms, (output, target), logits)

        adjusted = output if offsets is None else offsets.add_to(output)
        return Prediction(self.loss.mean(adjusted, target), terms, (output, target), logits)

    def _is_language_model_batch(self, batch: Batch) -> bool:
        """Return whether a ``LoRA`` language model gets only tokens, their mask and their unshifted labels."""
        is_language_model = isinstance(self.module, Adapted) and self.module.padding is None
        return is_language_model and self.loss == _DEFAULT_LOSS and batch.kwargs.keys() == _TOKEN_KEYS

    def _predict_next_tokens(self, batch: Batch, offsets: LogitOffsets | None) -> Prediction:
        """Return the prediction of a language model, whose large output layer runs only where the batch has labels."""
        next_tokens = batch.kwargs["labels"][:, 1:]
        positions = find_labelled_positions(next_tokens, self.loss.ignore_index)
        output = self.module(batch.kwargs["input_ids"], positions, batch.kwargs["attention_mask"]).to(self._loss_dtype)
        target = prepare_target(self.loss, next_tokens[:, positions], tuple(output.shape[1:]), self._loss_dtype)

        logits = output.movedim(1, -1)
        terms = count_terms(self.loss, target)
        if not terms:
            return Prediction(_make_zero_loss(output), terms, (output, target), logits)

        # The classes are the last axis in memory, along which the softmax is much faster.
        adjusted = logits if offsets is None else offsets.add_to(output).movedim(1, -1)
        return Prediction(self.loss.mean(adjusted.flatten(0, 1), target.flatten()), terms, (output, target), logits)

    def _use_own_loss(
        self, batch: Batch, own_loss: torch.Tensor, logits: torch.Tensor | None, offsets: LogitOffsets | None
    ) -> Prediction:
        """Return the prediction of a model that computes its own loss."""
        pair = None if logits is None else self._try_to_align(logits, batch.target, own_loss)
        if pair is None:
            if offsets is not None:
                raise ConfigError(
                    f"the algorithm adds offsets to the logits, but model {name_of(self.module)} computes its own loss, and"
                    " its outputs and targets are not those of a classifier; return the logits, and set Torch.loss"
                )
            return Prediction(own_loss, batch.size, None, logits)

        output, target = pair
        terms = count_terms(self.loss, target)
        if not terms:  # the model's mean over no labels is NaN
            return Prediction(_make_zero_loss(output), terms, pair, logits)

        # The model's loss may have further parts, such as a regularizer, so only the offsets' effect is added to it.
        if offsets is not None:
            own_loss = own_loss + (self.loss.mean(offsets.add_to(output), target) - self.loss.mean(output, target))
        return Prediction(own_loss, terms, pair, logits)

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
            arguments = [type(value).__name__ for value in batch.args] + [f"{key}=" for key in batch.kwargs]
            raise ConfigError(
                f"model {name_of(module)} fails as forward({', '.join(arguments)}): {error}; {_REMEDY}"
            ) from error

        loss, logits = _split_output(output)
        if loss is not None:
            loss = loss.to(self._loss_dtype).mean()
        if logits is not None:
            logits = logits.to(self._loss_dtype)
        return loss, logits

    def _try_to_align(
        self, logits: torch.Tensor, target: Any, own_loss: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor] | None:
        """Return the logits and targets for the metrics of a model with its own loss; None if they do not fit."""
        if not torch.is_tensor(target) or (self.loss == _DEFAULT_LOSS and target.is_floating_point()):
            return None
        try:
            return self._align(logits, target, own_loss)
        except ConfigError, DataError:  # the model's loss is of another kind, such as CTC
            return None

    def _align(
        self, logits: torch.Tensor, target: torch.Tensor, own_loss: torch.Tensor | None
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return logits and targets in the form that losses and metrics take, with the classes on axis 1."""
        # A sequence model gives logits of shape (n, positions, classes) for labels of shape (n, positions).
        is_sequence = logits.ndim == 3 and logits.shape[:2] == target.shape and not target.is_floating_point()
        has_classes_last = False
        if is_sequence and self.loss.kind == "classes":
            # If both axes have the targets' length, only a model with its own loss is taken to put the classes last.
            has_classes_last = own_loss is not None or logits.shape[2] != logits.shape[1]

        if has_classes_last:
            if own_loss is not None and self._predicts_next_token(logits, target, own_loss):
                logits = logits[:, :-1]
                target = target[:, 1:]
            logits = logits.movedim(-1, 1)

        return logits, prepare_target(self.loss, target, tuple(logits.shape[1:]), self._loss_dtype)

    def _predicts_next_token(self, logits: torch.Tensor, target: torch.Tensor, own_loss: torch.Tensor) -> bool:
        """Return whether the model shifts the labels, as a causal language model does, by reproducing its loss."""
        is_class = (target >= 0) & (target < logits.shape[-1])
        labels = target.where(is_class, _DEFAULT_LOSS.ignore_index).long()

        # The first batch that has a label after its first position decides for all later ones.
        if self._is_causal is None and (labels[:, 1:] >= 0).any():

            def distance_to_own_loss(scores: torch.Tensor, classes: torch.Tensor) -> float:
                return float((F.cross_entropy(scores.flatten(0, 1), classes.flatten()) - own_loss).abs())

            with torch.no_grad():
                shifted = distance_to_own_loss(logits[:, :-1], labels[:, 1:])
                plain = distance_to_own_loss(logits, labels)
            self._is_causal = shifted < plain

        return bool(self._is_causal)


def _make_zero_loss(logits: torch.Tensor) -> torch.Tensor:
    """Return a loss of 0 with the gradient 0. It is a sum over no rows, because 0 times an infinite logit would be NaN."""
    return logits[:0].sum()


def _split_output(output: Any) -> tuple[torch.Tensor | None, torch.Tensor | None]:
    """Return the loss and the logits in a model's output, each None if it has none."""
    if isinstance(output, Mapping):
        return output.get("loss"), output.get("logits")
    if hasattr(output, "logits") or hasattr(output, "loss"):
        return getattr(output, "loss", None), getattr(output, "logits", None)

    # Among plain tensors, the loss is the first scalar, and the logits are the first of the others.
    items = output if isinstance(output, list | tuple) else [output]
    tensors = [item for item in items if torch.is_tensor(item)]
    loss = next((tensor for tensor in tensors if tensor.ndim == 0), None)
    logits = next((tensor for tensor in tensors if tensor.ndim > 0), None)
    return loss, logits
