"""Checks that a fast engine is equivalent to the plain module, which is what the ``sequential`` engine trains.

There are two stages. :func:`analyze_model` inspects the settings, the module's structure and its FX graph, and records
which engines may apply; :func:`probe_model` adds what the batched engine needs. :func:`find_mismatch` then runs a trial on
real examples, in which an engine and the plain module both train three small parties whose sizes produce incomplete
batches. An engine whose updates differ is not used.

The checks return a *reason*: a clause that completes a message to the user, or an empty string if nothing is wrong.
:func:`mixes_rows` is the corresponding check for evaluation, where the examples of several parties may share a batch.
"""

from __future__ import annotations

import math
import random  # noqa: TID251 - only to see whether a forward pass draws from it
import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise

import numpy as np
import torch
from torch import fx, nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError
from hansa.learners.optimizers import SGD
from hansa.learners.torch.engines.batched.probe import ModelProbe
from hansa.learners.torch.engines.client_batch import ClientBatch
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.dense_chain import Chain, find_chain
from hansa.learners.torch.engines.layerwise.graph import Graph, build_graph
from hansa.learners.torch.engines.selection import (
    BATCHED_SIZE,
    GPU_SIZE,
    SMALL_MODEL_SIZE,
    EngineName,
    ModelAnalysis,
    ModelTraits,
)
from hansa.learners.torch.engines.vectorized import has_compiler
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.device import disable_tf32
from hansa.learners.torch.model.fx_graph import find_batch_mixing, trace
from hansa.learners.torch.model.loading import build, find_hook
from hansa.learners.torch.model.module import CachedModule, LRUCache
from hansa.learners.training.minibatches import minibatches

_ANALYSES = LRUCache(16)
_TRIAL_SIZES = (10, 7, 4)
_TRIAL_BATCH = 4
_SEQUENCE_LAYERS = (nn.RNNBase, nn.RNNCellBase, nn.MultiheadAttention)
_NOT_BATCHABLE = "it cannot be batched over parties"
_CLIPS = "gradient clipping needs the gradient norm of each step"
_OPAQUE_LOSS = "its loss is a callable without per-example values"
_DIFFERS = "its updates differ from the sequential engine's"
_STEP = 0.1
"""The largest weight change in a trial step, as a fraction of the largest weight."""


def analyze_model(config: TrainConfig, cached: CachedModule, x_shape: tuple[int, ...]) -> ModelAnalysis:
    """Return the cached analysis of ``config``'s model for inputs of shape ``x_shape``."""
    return _ANALYSES.get((config, x_shape), lambda: _analyze_model(config, cached, x_shape))


def probe_model(config: TrainConfig, cached: CachedModule, x_shape: tuple[int, ...]) -> ModelAnalysis:
    """Return :func:`analyze_model`'s analysis, completed for the batched engine, which takes a few forward passes."""
    return _ANALYSES.get((config, x_shape, "probed"), lambda: _probe_model(config, cached, x_shape))


def _probe_model(config: TrainConfig, cached: CachedModule, x_shape: tuple[int, ...]) -> ModelAnalysis:
    analysis = analyze_model(config, cached, x_shape)
    reason = _find_batched_obstacle(config, cached)
    if reason:
        return replace(analysis, traits=analysis.traits.exclude("batched", reason))

    private_copy = CachedModule(build(config.model, x_shape, cached.seed), config.device, cached.seed)
    try:
        probe = ModelProbe(private_copy, perturb_parameters(private_copy), x_shape)
    except Exception as error:  # the forward is the user's code: any error in it means that it cannot be batched
        return replace(analysis, traits=analysis.traits.exclude("batched", _describe_error(error)))

    traits = replace(analysis.traits, no_batched="", pass_costs=probe.costs)
    return replace(analysis, traits=traits, probe=probe)


def _find_batched_obstacle(config: TrainConfig, cached: CachedModule) -> str:
    """Return a reason that rules out the batched engine without a probe."""
    reason, _ = _find_common_obstacle(config, cached)
    if reason:
        return reason

    if cached.device.type != "cpu":
        return "it does not train on a CPU"
    if config.loss.each is None and config.loss.kind == "free":  # it may keep state, or draw random numbers
        return _OPAQUE_LOSS
    if sum(parameter.numel() for parameter in cached.module.parameters()) > BATCHED_SIZE:
        return f"it has more than {BATCHED_SIZE:,} parameters"
    return ""


def _describe_error(error: Exception) -> str:
    cause = str(error).strip().partition("\n")[0]
    return f"{_NOT_BATCHABLE} ({cause})"


def _analyze_model(config: TrainConfig, cached: CachedModule, x_shape: tuple[int, ...]) -> ModelAnalysis:
    """Decide for each fast engine whether it may train the model, and prepare the layers or the graph that it needs."""
    if not isinstance(config.optimizer, SGD):
        reason = f"the optimizer is {type(config.optimizer).__name__}, not SGD"
        return _exclude_fast_engines(cached, reason, is_mismatch=False)

    reason, is_mismatch = _find_common_obstacle(config, cached)
    if reason:
        return _exclude_fast_engines(cached, reason, is_mismatch)

    # These engines pad every batch, and stack only parameters.
    if config.loss.each is None:
        return _exclude_fast_engines(cached, _OPAQUE_LOSS, is_mismatch=False)
    if cached.trained_size < cached.layout.size:
        return _exclude_fast_engines(cached, "it has buffers", is_mismatch=False)

    traced, side_effect = _trace_training(cached)
    if isinstance(traced, str):
        return _exclude_fast_engines(cached, traced, is_mismatch=True)

    trained_names = cached.layout.names[: len(cached.trained)]
    offsets = dict(zip(trained_names, cached.layout.offsets, strict=False))

    # The low-rank engine needs a chain of dense layers.
    chain = find_chain(*traced, offsets)
    if isinstance(chain, str):
        no_low_rank = chain
        widths = 0
    else:
        no_low_rank = _low_rank_unsupported_reason(config, chain, x_shape)
        widths = sum(layer.inputs + layer.outputs for layer in chain.layers)
    usable_chain = chain if isinstance(chain, Chain) and not no_low_rank else None

    # The vectorized and layerwise engines need examples that do not affect each other. The layerwise engine runs the
    # trace instead of the module, so the forward must also be free of side effects.
    mixing = find_batch_mixing(*traced)
    graph = mixing or side_effect or _build_layerwise_graph(config, cached, traced, offsets, x_shape)

    traits = _make_traits(cached, widths=widths, no_low_rank=no_low_rank, no_vmap=mixing)
    if isinstance(graph, str):
        return ModelAnalysis(traits.exclude("layerwise", graph), chain=usable_chain, graph=None, mismatch=mixing)

    traits = replace(traits, no_layerwise="", activation=graph.width)
    return ModelAnalysis(traits, chain=usable_chain, graph=graph, mismatch=mixing)


def _find_common_obstacle(config: TrainConfig, cached: CachedModule) -> tuple[str, bool]:
    """Return a reason that rules out all fast engines, and whether it is a mismatch.

    With a mismatch the engines would disagree with the module, whereas other reasons name a feature that they lack.
    """
    if config.autocast is not None or cached.loss_dtype != cached.dtype:
        precision = str(config.autocast or cached.dtype).removeprefix("torch.")
        return f"the precision is {precision}", False
    if config.accumulate > 1:
        return "it accumulates gradients", False
    if config.rates:
        return "it has per-layer learning rates", False

    hook = find_hook(cached.module)
    if hook:
        return f"{hook} has a hook", True

    reused_layer = _find_reused_layer(cached.module)
    if reused_layer:
        return f"its layer {reused_layer!r} is registered twice", True

    return "", False


def _exclude_fast_engines(cached: CachedModule, reason: str, is_mismatch: bool) -> ModelAnalysis:
    """Return the analysis of a model that the low-rank, layerwise and vectorized engines cannot train."""
    traits = _make_traits(cached, widths=0, no_low_rank=reason, no_vmap=reason).exclude("layerwise", reason)
    return ModelAnalysis(traits, chain=None, graph=None, mismatch=reason if is_mismatch else "")


def _make_traits(cached: CachedModule, *, widths: int, no_low_rank: str, no_vmap: str) -> ModelTraits:
    layers = list(cached.module.modules())
    convolutions = [layer for layer in layers if isinstance(layer, nn.Conv1d | nn.Conv2d | nn.Conv3d)]
    convolution_size = sum(parameter.numel() for layer in convolutions for parameter in layer.parameters())
    has_group_norm = any(isinstance(layer, nn.GroupNorm) for layer in layers)
    return ModelTraits(
        size=cached.trained_size,
        widths=widths,
        has_convolution=bool(convolutions),
        gpu=cached.device.type != "cpu",
        compiler=has_compiler(),
        no_low_rank=no_low_rank,
        no_vmap=no_vmap,
        has_normalized_convolutions=has_group_norm and 2 * convolution_size > cached.trained_size,
        has_sequence_layers=any(isinstance(layer, _SEQUENCE_LAYERS) for layer in layers),
    )


def _trace_training(cached: CachedModule) -> tuple[tuple[fx.Graph, nn.Module] | str, str]:
    """Trace the module in training mode; also describe a side effect of its forward, which the trace would not repeat."""

    def draw() -> tuple[float, ...]:
        return random.random(), np.random.random(), float(torch.rand(()))  # noqa: NPY002

    def list_attributes() -> list[object]:
        return [value for part in cached.module.modules() for value in vars(part).values()]

    cached.set_training(True)
    attributes = list_attributes()

    # If the forward draws from a global generator, the draws after the trace differ from those right after seeding.
    with forked(cached.device, user_code=True) as seed:
        seed(0)
        expected = draw()
        seed(0)
        traced = trace(cached.module)
        side_effect = "" if draw() == expected else "its forward draws random numbers outside dropout"

    if list(map(id, list_attributes())) != list(map(id, attributes)):
        side_effect = "its forward changes the module's attributes"

    cached.reset()
    return traced, side_effect


def _build_layerwise_graph(
    config: TrainConfig,
    cached: CachedModule,
    traced: tuple[fx.Graph, nn.Module],
    offsets: dict[str, int],
    x_shape: tuple[int, ...],
) -> Graph | str:
    """Return the graph for the layerwise engine, or the reason why that engine cannot train the model."""
    if cached.device.type != "cpu":
        return "it does not train on a CPU"
    if config.clip_gradient is not None:
        return _CLIPS

    with forked(cached.device, user_code=False):
        return build_graph(*traced, offsets, cached.flat.new_empty((1, *x_shape)))


def _find_reused_layer(module: nn.Module) -> str:
    """Return the name of the first parametrized layer that is registered twice, or an empty string.

    ``torch.func.functional_call`` fails to restore such a layer, leaving it with stale tensors.
    """
    visited: set[int] = set()
    name: str
    for name, part in module.named_modules(remove_duplicate=False):
        if id(part) in visited and next(part.parameters(), None) is not None:
            return name
        visited.add(id(part))

    return ""


def _low_rank_unsupported_reason(config: TrainConfig, chain: Chain, x_shape: tuple[int, ...]) -> str:
    if len(x_shape) != 1 and not chain.flattens:
        return f"its first layer receives examples with {len(x_shape)} dimensions"
    return "" if config.clip_gradient is None else _CLIPS


def explain_fallback(config: TrainConfig, cached: CachedModule, example: Examples) -> str:
    """Explain why a model that is small enough for a fast engine trains sequentially, if that engine would disagree."""
    analysis = analyze_model(config, cached, example.shape)
    traits = analysis.traits
    reason = analysis.mismatch
    max_vectorized_size = GPU_SIZE if traits.gpu else SMALL_MODEL_SIZE
    if traits.size > max_vectorized_size and analysis.chain is None:
        return ""

    if not reason and len(example.base[0]):
        if analysis.chain is not None:
            reason = find_mismatch("low_rank", config, cached, analysis, example)
        elif not traits.no_vmap:
            reason = find_mismatch("vectorized", config, cached, analysis, example)

        # An engine that rejects the model, as with dropout, would not have trained it incorrectly.
        if reason.startswith(_NOT_BATCHABLE):
            reason = ""

    if not reason or _passes_batched_trial(config, cached, example):
        return ""
    return f"the model trains with the sequential engine, because {reason}"


def _passes_batched_trial(config: TrainConfig, cached: CachedModule, example: Examples) -> bool:
    analysis = probe_model(config, cached, example.shape)
    if analysis.probe is None or not len(example.base[0]):
        return False
    return not find_mismatch("batched", config, cached, analysis, example)


def find_mismatch(
    engine: EngineName, config: TrainConfig, cached: CachedModule, analysis: ModelAnalysis, example: Examples
) -> str:
    """Describe how ``engine`` differs from the plain module in a trial; empty if they agree.

    The trial's rows are spread over the base arrays of ``example``. Simulated parties share those, so every worker
    process reaches the same decision.
    """
    if engine == "sequential":
        return ""

    trial_engine: EngineName = "vectorized" if engine == "compiled" else engine  # "compiled" has the same step
    if trial_engine not in analysis.trial_results:
        reason = _run_trial(trial_engine, config, cached, analysis, example)
        if engine in ("layerwise", "batched") and reason.startswith(_DIFFERS) and cached.dtype != torch.float64:
            # Among a large model's activations, float32 rounding often flips a ReLU or the winner of a max pooling.
            with suppress(ConfigError):  # the forward may insist on float32
                float64_reason = _run_trial(engine, config, cached, analysis, example, in_float64=True)
                if not float64_reason:
                    reason = ""
        analysis.trial_results[trial_engine] = reason

    return analysis.trial_results[trial_engine]


@disable_tf32()
def _run_trial(
    engine: EngineName,
    config: TrainConfig,
    cached: CachedModule,
    analysis: ModelAnalysis,
    example: Examples,
    in_float64: bool = False,
) -> str:
    """Train a fresh copy of the model with ``engine`` and sequentially; describe how they differ, or return ``""``."""
    module = build(config.model, example.shape, cached.seed)
    if in_float64:
        module = module.double()
    trial_module = CachedModule(module, config.device, cached.seed)
    start = perturb_parameters(trial_module)
    datas = _choose_trial_parties(config, trial_module, example)

    def run_engine(engine: EngineName, rate: float, steps: int | None) -> list[Update]:
        trial_config = replace(config, optimizer=SGD(rate), clip_gradient=None, batch_size=_TRIAL_BATCH)
        work = LocalWork(steps=steps)
        schedules = [
            minibatches(len(data), work, batch_size=_TRIAL_BATCH, epochs=1, steps=None, drop_last=False)
            for data in datas
        ]
        keys = [Key.root(index) for index in range(len(datas))]
        batch = ClientBatch(
            config=trial_config,
            cached=trial_module,
            start=start,
            datas=datas,
            works=[work] * len(datas),
            schedules=schedules,
            rngs=keys,
            analysis=analysis,
        )
        results: list[Update | None] = [None] * len(datas)
        batch.train(engine, list(range(len(datas))), results)

        return [update for update in results if update is not None]

    try:
        # One step at a learning rate of 1 measures the gradient, from which a rate that suits the weights follows.
        max_gradient = _max_abs_delta(run_engine("sequential", rate=1.0, steps=1), trial_module.trained_size)
        if not math.isfinite(max_gradient):
            return "its gradient in a trial is not finite"

        max_weight = max(float(start[: trial_module.trained_size].abs().max()), _STEP)
        rate = _STEP * max_weight / (max_gradient or 1.0)
        expected = run_engine("sequential", rate, steps=None)

        with warnings.catch_warnings():
            if engine in ("vectorized", "batched"):
                warnings.simplefilter("error")  # vmap warns where it falls back to a slow loop
            actual = run_engine(engine, rate, steps=None)
    except Exception as error:  # the forward is the user's code: any error in it means that it cannot be batched
        return _describe_error(error)

    relative_error = _relative_error(trial_module, expected, actual)
    if relative_error <= _tolerance(trial_module):
        return ""
    return f"{_DIFFERS} by {relative_error:.1%} in a trial"


def mixes_rows(cached: CachedModule, data: Examples) -> bool:
    """Return whether an example's output in evaluation mode may be random or depend on the rest of its batch.

    This inspects the graph, then runs a trial on rows from the base arrays of ``data``.
    """
    if data.shape not in cached.mixes_rows_cache:
        cached.mixes_rows_cache[data.shape] = _mixes_rows(cached, data)
    return cached.mixes_rows_cache[data.shape]


@disable_tf32()
def _mixes_rows(cached: CachedModule, data: Examples) -> bool:
    if find_hook(cached.module):
        return True

    traced = trace(cached.module)
    cached.reset()
    if isinstance(traced, str) or find_batch_mixing(*traced):
        return True

    # The first half of the rows must give the same outputs with the second half, alone, and with a different second half.
    x = cached.features(_spread_rows(data.base[0], 2 * _TRIAL_BATCH))
    first_half = x[:_TRIAL_BATCH]
    other_second_half = x[_TRIAL_BATCH:] * 100 if x.is_floating_point() else first_half
    perturbed = torch.cat([first_half, other_second_half])

    start = cached.flat.clone()
    outputs = []
    try:
        with torch.no_grad(), forked(cached.device, cached.runs_user_code):
            for rows in (x, first_half, perturbed):
                cached.load(start)
                outputs.append(cached.module(rows)[:_TRIAL_BATCH].cpu().double())
    except Exception:  # the user's code: it may reject the trial's inputs or batch size
        return True
    finally:
        cached.load(start)

    tolerance = _tolerance(cached) * float(outputs[0].abs().max())
    return not all(torch.allclose(outputs[0], output, rtol=0.0, atol=tolerance, equal_nan=True) for output in outputs)


def _tolerance(cached: CachedModule) -> float:
    return float(torch.finfo(cached.dtype).eps ** 0.5)


def _choose_trial_parties(config: TrainConfig, cached: CachedModule, example: Examples) -> list[Examples]:
    """Return the trial's parties, with their real targets if the loss accepts those, and otherwise with zeros."""
    features, targets = example.base
    datas = _make_trial_parties(features, targets)
    try:
        cached.targets(config.loss, example.shape, np.concatenate([data.y for data in datas]))
    except DataError:  # a party with such targets gets the error itself
        output_shape = cached.output_shape(example.shape)
        target_shape = output_shape[1:] if config.loss.kind == "classes" else output_shape
        zeros = np.zeros((sum(_TRIAL_SIZES), *target_shape), np.int64)
        return _make_trial_parties(features, zeros)

    return datas


def _make_trial_parties(x: Array, y: Array) -> list[Examples]:
    """Return small trial parties with rows spread evenly over ``x`` and ``y``, which may differ in length."""
    x = _spread_rows(x, sum(_TRIAL_SIZES))
    y = _spread_rows(y, sum(_TRIAL_SIZES))
    ends = np.cumsum(_TRIAL_SIZES)
    return [Examples(x, y, np.arange(end - size, end)) for size, end in zip(_TRIAL_SIZES, ends, strict=True)]


def _spread_rows(array: Array, count: int) -> Array:
    """Return ``count`` evenly spaced rows, from the first to the last; rows repeat if there are too few."""
    indices = np.linspace(0, len(array) - 1, count).round().astype(np.int64)
    return array[indices]


def perturb_parameters(cached: CachedModule) -> torch.Tensor:
    """Return the module's parameters, slightly perturbed: an all-zero layer would zero all earlier gradients."""
    generator = torch.Generator().manual_seed(0)
    start = cached.flat.clone()
    sizes = [parameter.numel() for parameter in cached.trained]
    for part in torch.split(start[: cached.trained_size], sizes):
        noise = torch.randn(part.shape, generator=generator, dtype=part.dtype).to(part.device)
        if part.any():
            part.mul_(1 + _STEP * noise)
        else:
            part.copy_(_STEP * noise)

    return start


def _max_abs_delta(updates: Sequence[Update], size: int) -> float:
    return max(float(np.abs(update.delta.array[:size]).max()) for update in updates)


def _relative_error(cached: CachedModule, expected: Sequence[Update], actual: Sequence[Update]) -> float:
    """Return the largest relative error of any tensor's delta or any party's loss."""
    expected_deltas = np.stack([update.delta.array for update in expected])
    actual_deltas = np.stack([update.delta.array for update in actual])
    max_delta = _max_abs_delta(expected, cached.trained_size)

    error = 0.0
    boundaries = np.unique(np.cumsum([0, *map(math.prod, cached.layout.shapes)]))
    for start, end in pairwise(boundaries):
        # The floor on the scale keeps rounding errors in a tensor that hardly moves from counting as a difference.
        scale = max(np.abs(expected_deltas[:, start:end]).max(), _STEP * max_delta) or 1.0
        difference = np.abs(expected_deltas[:, start:end] - actual_deltas[:, start:end]).max()
        error = max(error, float(np.nan_to_num(difference / scale, nan=np.inf)))

    for expected_update, actual_update in zip(expected, actual, strict=True):
        expected_loss = expected_update.scalars["loss"]
        actual_loss = actual_update.scalars["loss"]
        error = max(error, abs(expected_loss - actual_loss) / (1 + abs(expected_loss)))

    return error
