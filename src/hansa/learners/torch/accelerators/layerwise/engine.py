"""The layerwise engine: the model's FX graph on the merged batches of several parties.

It exists beside the batched engine because it keeps the deltas of dense layers as low-rank factors. That makes it at
least 1.5 times as fast on the benchmarks ``simulation/cnn`` and ``simulation/mlp``.
"""

from __future__ import annotations

import itertools
from typing import Final, final

from torch import fx, nn

from hansa.core.capabilities import Feature
from hansa.core.tensor import Rows
from hansa.learners.optimizers import SGD
from hansa.learners.torch.accelerators.errors import NotBatchableError
from hansa.learners.torch.accelerators.interface import MIN_PARTIES, SMALL_MODEL_SIZE, Accelerator
from hansa.learners.torch.accelerators.layerwise.calls import record_calls
from hansa.learners.torch.accelerators.layerwise.graph import LAYER_TYPES, Layer, build_graph
from hansa.learners.torch.accelerators.layerwise.minibatches import PaddedBatches
from hansa.learners.torch.accelerators.layerwise.softmax_regression import fit_softmax_regression, is_softmax_regression
from hansa.learners.torch.accelerators.layerwise.training import DropoutMasks, count_working_elements, fit_layerwise
from hansa.learners.torch.accelerators.probe import ModelProbe
from hansa.learners.torch.engines.client_batch import ClientBatch, TrainedGroup
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.fx_graph import trace
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import Minibatches

_MAX_ACTIVATION: Final = 2**23
"""The limit on the elements of a batch's largest activation."""
_GROUP_BYTES: Final = 10 * 2**20
"""The memory that a group of parties may work on, which should stay in the CPU cache."""
_MAX_GROUP_SIZE: Final = 256
_MAX_STEP_RATIO: Final = 2
"""The maximum ratio of step counts within a group, since all members are padded to the largest."""


@final
class Layerwise(Accelerator):
    """Trains models whose graph makes the calls of their ``forward``, and has only layers that ``build_graph`` knows."""

    name = "layerwise"
    rejected_features = Accelerator.rejected_features | {
        Feature.GRADIENT_CORRECTION,
        Feature.INITIAL_PARAMS,
        Feature.FROZEN_TENSORS,
    }
    fallback_features = Accelerator.fallback_features | {Feature.LOGIT_OFFSETS}

    def __init__(self, probe: ModelProbe) -> None:
        super().__init__(probe)
        cached = probe.cached
        if _has_untrained_tensors(cached):
            raise NotBatchableError("it has buffers or frozen parameters")
        if not probe.keeps_examples_apart:
            raise NotBatchableError("its forward does not keep the examples of a batch apart")

        self._calls = record_calls(cached.module, cached, probe.features)
        with forked(cached.device, user_code=True):
            traced = trace(cached.module)
            cached.reset()
            if isinstance(traced, str):
                raise NotBatchableError(traced)

            fx_graph, root = traced
            offsets = dict(zip(cached.layout.names, cached.layout.offsets, strict=False))
            self._graph = build_graph(fx_graph, root, offsets, probe.features[:1])

        if record_calls(fx.Interpreter(root, graph=fx_graph).run, cached, probe.features) != self._calls:
            raise NotBatchableError("its traced graph makes other calls than its forward")

        layers = [slot for slot in self._graph.inputs if isinstance(slot, Layer)]
        convolutions = [layer.module for layer in layers if layer.convolution is not None]
        has_dropout = len(layers) < len(self._graph.inputs)
        if cached.device.type != "cpu" and (convolutions or has_dropout):
            raise NotBatchableError("it has convolutions or dropout, and does not train on a CPU")

        # The remaining properties decide only the speed.
        convolution_size = sum(parameter.numel() for layer in convolutions for parameter in layer.parameters())
        has_group_norm = any(isinstance(layer.module, nn.GroupNorm) for layer in layers)
        self._has_normalized_convolutions = has_group_norm and 2 * convolution_size > cached.trained_size
        self._is_small_dense = not convolutions and cached.trained_size <= SMALL_MODEL_SIZE
        self._widths = sum(sum(layer.weight.shape) for layer in layers)
        self._only_layer = layers[0] if self._is_linear_model(layers[0]) else None

    @classmethod
    def find_unsupported_setting(cls, config: TrainConfig, cached: CachedModule) -> str:
        if not isinstance(config.optimizer, SGD):
            return f"the optimizer is {type(config.optimizer).__name__}, not SGD"
        if config.clip_gradient is not None:
            return "gradient clipping needs the gradient norm of each step"
        if config.loss.each is None:  # the engine pads every batch
            return "its loss is a callable without per-example values"
        return super().find_unsupported_setting(config, cached)

    @classmethod
    def is_worth_probing(cls, cached: CachedModule, parties: int) -> bool:
        owners = [layer for layer in cached.module.modules() if list(layer.parameters(recurse=False))]
        layer_types = LAYER_TYPES if parties >= MIN_PARTIES else {nn.Linear}
        return all(type(layer) in layer_types for layer in owners) and not _has_untrained_tensors(cached)

    def is_faster(self, schedule: Minibatches, parties: int) -> bool:
        # A network that consists mostly of convolutions with GroupNorm gains nothing from factors or memory order.
        if self._has_normalized_convolutions or schedule.batch * self._graph.width > _MAX_ACTIVATION:
            return False
        if parties >= MIN_PARTIES or self._only_layer is not None:
            return True

        # Even one party gains if its factors, which have a row for each example, are smaller than large weights.
        factor_elements = schedule.steps * schedule.batch * self._widths
        return not self._is_small_dense and factor_elements <= self.probe.cached.trained_size

    def is_outdated(self) -> bool:
        # The graph holds the values that the forward read from outside the module, such as a global temperature.
        cached = self.probe.cached
        return cached.runs_user_code and record_calls(cached.module, cached, self.probe.features) != self._calls

    def fit(self, batch: ClientBatch, parties: list[int], *, is_forced: bool) -> list[TrainedGroup]:
        groups = self._make_groups(batch, parties)
        if self._is_small_dense and self._only_layer is None and not is_forced:
            groups = [group for group in groups if len(group) >= MIN_PARTIES]
        return [TrainedGroup(group, *self._fit_group(batch.select(group))) for group in groups]

    def _is_linear_model(self, layer: Layer) -> bool:
        """Return whether the model only flattens each example and applies ``layer``."""
        *earlier, last, _ = (call.name for call in self._calls)
        only_reshapes = set(earlier) <= {"flatten", "view", "reshape"}
        return last == "linear" and only_reshapes and len(self._graph.inputs[layer].shape) == 1

    def _fit_group(self, group: ClientBatch) -> tuple[Rows, list[float]]:
        sgd = group.config.optimizer
        loss = group.config.loss
        assert isinstance(sgd, SGD)
        data = PaddedBatches(group)

        layer = self._only_layer
        if layer is not None and is_softmax_regression(layer, loss, sgd, group.start, group.works, data):
            return fit_softmax_regression(layer, group.start, data)

        masks = DropoutMasks(self._graph, group.cached, group.datas, group.rngs)
        return fit_layerwise(self._graph, loss, sgd, group.start, group.works, data, masks)

    def _make_groups(self, batch: ClientBatch, parties: list[int]) -> list[list[int]]:
        """Group ``parties`` by similar step count, to limit padding."""
        shapes = [(schedule.steps, schedule.batch) for schedule in batch.schedules]
        groups: list[list[int]] = []
        for (steps, width), alike in itertools.groupby(sorted(parties, key=shapes.__getitem__), shapes.__getitem__):
            party_bytes = batch.start.itemsize * count_working_elements(self._graph, width, steps * width)
            capacity = max(1, min(_GROUP_BYTES // party_bytes, _MAX_GROUP_SIZE))
            waiting = list(alike)

            # These parties first fill up the previous group.
            if groups and steps <= _MAX_STEP_RATIO * batch.schedules[groups[-1][0]].steps:
                room = max(0, capacity - len(groups[-1]))
                groups[-1] += waiting[:room]
                waiting = waiting[room:]

            groups += [waiting[first : first + capacity] for first in range(0, len(waiting), capacity)]

        return groups


def _has_untrained_tensors(cached: CachedModule) -> bool:
    return len([*cached.module.parameters(), *cached.module.buffers()]) > len(cached.trained)
