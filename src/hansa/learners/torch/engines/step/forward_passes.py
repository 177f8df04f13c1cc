"""Forward passes whose outputs and representation an algorithm reads: of the trained model, and of frozen references."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, final

import numpy as np
import torch

from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.step.batch import Batch, Caller, Prediction, compute_example_shares
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.loading import name_of
from hansa.learners.torch.model.module import CachedModule, tensor_of
from hansa.learners.torch.model.representation import capture_representation, find_last_layers


@final
@dataclass(frozen=True)
class ModelResults:
    """The :class:`~hansa.core.local_step.ForwardPass` of one model on a batch."""

    _cached: CachedModule
    _outputs: torch.Tensor | None
    _get_representation: Callable[[], torch.Tensor]

    @property
    def outputs(self) -> torch.Tensor:
        if self._outputs is None:
            raise ConfigError(
                f"the algorithm needs the outputs of model {name_of(self._cached.module)}, which returns only a loss;"
                " return the logits too"
            )
        return self._outputs

    @property
    def representation(self) -> torch.Tensor:
        return self._get_representation()


@final
@dataclass(frozen=True)
class ForwardPasses:
    """Runs the module of a local training on its batches, and captures the representation.

    Args:
        config, cached, caller: the training settings, the module and how to call it.
        origin: the flat buffer at the start of the training.
    """

    config: TrainConfig
    cached: CachedModule
    caller: Caller
    origin: torch.Tensor

    def probe_and_capture(self, batch: Batch) -> AbstractContextManager[Callable[[], torch.Tensor]]:
        """Return a context that captures the representation (the last layer's input) of a forward pass within it.

        To find the last layer, the first call for a module probes it with extra forward passes on ``batch``. They leave the
        module and the global RNGs as they were, and the result is cached with the module.
        """
        cached = self.cached

        def forward() -> torch.Tensor | None:
            own_loss, logits = self.caller.call(batch)
            return own_loss if logits is None else logits

        layers = find_last_layers(cached, (batch.args, batch.kwargs), forward)
        return capture_representation(cached, layers)

    def run(self, batch: Batch) -> ModelResults:
        """Run the module as it is."""
        with self.probe_and_capture(batch) as get_representation, self.config.make_autocast():
            _, outputs = self.caller.call(batch)
        return ModelResults(self.cached, outputs, get_representation)

    def run_reference(self, batch: Batch, model: Array) -> ModelResults:
        """Run ``model`` in evaluation mode and without gradients; the module and the global RNGs stay as they were."""
        cached = self.cached
        values = self.to_tensor(model, "a reference model")
        if self.config.buffers == "local":
            # Local running statistics are never shared, so those in `model` do not describe this party's data. The
            # reference runs with the ones that the party had at the start of the training.
            values = torch.cat([values[: cached.trained_size], self.origin[cached.trained_size :]])

        # The loss term calls this inside an autocast context, which caches low-precision copies of the parameters and does
        # not notice when they are overwritten. Clearing the cache before and after keeps each model from using the other's.
        torch.clear_autocast_cache()
        try:
            with cached.preserve_state(), torch.no_grad(), forked(cached.device, cached.runs_user_code):
                cached.write(values)
                cached.set_training(False)
                return self.run(batch)
        finally:
            torch.clear_autocast_cache()

    def to_tensor(self, vector: Array, description: str) -> torch.Tensor:
        """Return the part of an algorithm's vector that belongs in the flat buffer, with that buffer's device and dtype.

        Raises:
            ConfigError: the vector does not have the model's size.
        """
        cached = self.cached
        expected_shape = (cached.layout.size if cached.received is None else cached.received.size,)
        if np.shape(vector) != expected_shape:
            raise ConfigError(
                f"{description} must be a flat array of shape {expected_shape}, like Params.flat, but it is a"
                f" {type(vector).__name__} of shape {np.shape(vector)}"
            )

        return tensor_of(np.asarray(vector)[cached.positions]).to(cached.device, cached.dtype)


@final
@dataclass(frozen=True)
class LossTermBatch:
    """The :class:`~hansa.core.local_step.TrainingBatch` that a loss term receives."""

    _passes: ForwardPasses
    _batch: Batch
    _prediction: Prediction
    _results: ModelResults

    @property
    def inputs(self) -> Any:
        """The only argument of ``forward``, a tuple of several, or the dict of its keyword arguments."""
        args = self._batch.args
        if not args:
            return self._batch.kwargs
        return args[0] if len(args) == 1 else args

    @property
    def targets(self) -> Any:
        """The targets in the dtype and shape of the loss, unless they had to be realigned with a sequence's logits."""
        pair = self._prediction.pair
        if pair is not None:
            aligned_outputs, aligned_targets = pair

            # Alignment returns the very same logits unless it moved a sequence's class axis or shifted its positions.
            # The loss term sees the model's original outputs, which the realigned targets might not match.
            was_realigned = aligned_outputs is not self._prediction.outputs
            if not was_realigned:
                return aligned_targets

        return self._batch.target

    @property
    def example_weights(self) -> torch.Tensor:
        cached = self._passes.cached
        shares = compute_example_shares(self._passes.config.loss, [self._batch])
        return shares.to(cached.loss_dtype).to(cached.device)

    @property
    def outputs(self) -> torch.Tensor:
        return self._results.outputs

    @property
    def representation(self) -> torch.Tensor:
        return self._results.representation

    def reference(self, model: Array) -> ModelResults:
        return self._passes.run_reference(self._batch, model)
