"""A learner that wraps an existing PyTorch training loop."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, TypeAlias, final

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from hansa.client.round_spec import RoundSpec
from hansa.client.torch.private_round import PrivateRound
from hansa.client.torch_internals import get_version
from hansa.config import validation
from hansa.config.settings import coerce_fields, read_settings
from hansa.core.capabilities import Capabilities, Feature, LearnerFacts, check_work
from hansa.core.encoded_tensors import decode_tensors
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork, Metrics, Scale
from hansa.core.learner.work import apply_start_value
from hansa.core.model.layers import LayerGroup
from hansa.core.model.roles import TensorRole, TensorSpec, has_local_tensors
from hansa.core.model.scaling import applies_scaling
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.fresh_module import FreshModuleLearner
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.lazy.evaluation import evaluate_batches, predict_batches
from hansa.learners.torch.lazy.forward import ModelCaller
from hansa.learners.torch.learner import Torch
from hansa.learners.torch.loop.batches import choose_batch_size, open_batches
from hansa.learners.torch.loop.context import open_context, read_context
from hansa.learners.torch.loop.counted_batches import BatchCounter
from hansa.learners.torch.loop.dp_sgd import draw_one_row_per_person, make_private
from hansa.learners.torch.loop.local_module import (
    build_module,
    list_norm_layers,
    list_pinned_layers,
    load_module,
    start_training,
)
from hansa.learners.torch.loop.local_work import (
    HOOKED_FEATURES,
    append_gradient,
    apply_work,
    make_idle_delta,
    summarize_steps,
)
from hansa.learners.torch.loop.user_functions import Loop, call_loop, run_training, to_scalars
from hansa.learners.torch.losses.named import LossSpec
from hansa.learners.torch.model.dataflow import find_batch_norm
from hansa.learners.torch.model.device import resolve_device
from hansa.learners.torch.model.exchange import UnsentBuffers, compute_delta, read_params
from hansa.learners.torch.model.loading import ModelSpec, for_device, with_roles
from hansa.learners.torch.model.lora import LoRA
from hansa.learners.torch.model.module import LRUCache, get_frozen_seed
from hansa.learners.training.round_spec import add_dp_sgd
from hansa.privacy.dp_sgd import require_noise
from hansa.privacy.opacus_config import OpacusConfig, TrainsWithOpacus

Batches: TypeAlias = DataLoader[tuple[torch.Tensor, ...]]
_RUNNING_STATISTICS = LRUCache()


@final
@dataclass(frozen=True, kw_only=True)
@applies_scaling
class TorchLoop(FreshModuleLearner, TrainsWithOpacus):
    """Train a ``torch.nn.Module`` with your own training loop.

    >>> def train(model, batches):  # the loop that you have
    ...     optimizer = torch.optim.SGD(model.parameters(), 0.1)
    ...     for x, y in batches:
    ...         optimizer.zero_grad()
    ...         nn.functional.cross_entropy(model(x), y).backward()
    ...         optimizer.step()
    >>> learner = TorchLoop(model=lambda: nn.Linear(2, 2), train=train, batch_size=1)
    >>> data = Examples(np.eye(2, dtype=np.float32), np.array([0, 1]))
    >>> learner.fit(learner.init(Key.root(0), data), data, LocalWork(), Key.root(1)).scalars
    {'steps': 2.0}

    Hansa does not call the model, except to predict or to evaluate without ``test``. Algorithms act through a hook on
    every ``torch.optim`` optimizer; a loop that updates parameters itself calls :meth:`ClientContext.correct`. Where an
    algorithm sets the local epochs, each is one call of ``train``; where it sets the steps, ``train`` is repeated or
    stopped early. Algorithms that need raw gradients, such as FedSGD and MOON, need :class:`Torch`.

    FedNova, FedCM and q-FedAvg read the loop's step sizes. They need ``torch.optim.SGD`` with one learning rate for all
    layers, and no momentum from earlier rounds. Another optimizer fails in the first training.

    A missing correction is an error. FedLC adds its offsets to the output layer's result whenever gradients are
    recorded. A model with lazy layers needs data in arrays, or one call of the model in the function that builds it.

    *Guarantees*: results depend only on the arguments and the party's ``context.state``, provided that the loop draws
    randomness only from torch, NumPy and Python. Each call gets a fresh module, of which only trainable parameters and
    floating-point buffers persist. Training a copy, a new layer or a frozen layer raises an error, because the result
    would be lost. Each party checks that its frozen parameters equal the server's.

    Args:
        model: as for :class:`Torch`, with any ``forward`` or none.
        train: ``train(model, batches)`` or ``train(model, batches, context)`` trains the model in place. ``batches`` is
            the party's own loader, or for arrays a shuffling ``DataLoader`` of ``(x, y)``; ``context`` is a
            :class:`ClientContext`. The numbers in a returned dict are reported, with ``steps``, the number of batches
            read. On lazy data, ``examples`` overrides the party's weight, which is otherwise counted.
        test: called like ``train``, without gradients; returns a dict of metrics. None evaluates ``loss`` and
            ``metrics`` as :class:`Torch` does.
        batch_size: examples per batch, for arrays and for a ``Dataset``.
        loss, metrics: for evaluation without ``test``.
        device: as for :class:`Torch`. The model and the batches are moved to it.
        buffers: ``"average"`` or ``"local"`` as for :class:`Torch`. ``"frozen"`` keeps normalization layers in
            evaluation mode, with their pretrained statistics. Client-level DP needs one of the last two for BatchNorm.
        roles: as for :class:`Torch`.
        dp_sgd: the settings of example-level DP-SGD, for a loop that calls :meth:`ClientContext.make_private`. Its sampling
            rate replaces ``batch_size`` in training, and the numbers that ``train`` returns stay with the party.

    Raises:
        ConfigError: a setting is invalid.
    """

    model: ModelSpec
    train: Loop
    test: Loop | None = None
    batch_size: int = 32
    loss: LossSpec = field(default="cross_entropy", hash=False)
    metrics: tuple[Any, ...] | None = None
    device: str = "auto"
    buffers: Literal["average", "local", "frozen"] = "average"
    roles: Mapping[str, TensorRole] = field(default_factory=dict, hash=False)
    dp_sgd: OpacusConfig | None = None
    plain: Torch = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        coerce_fields(self, "batch_size", "device", "dp_sgd")
        validation.count("TorchLoop.batch_size", self.batch_size)
        validation.choice("TorchLoop.buffers", self.buffers, ("average", "local", "frozen"))

        for name in ("train", "test"):
            function = getattr(self, name)
            if not (callable(function) or isinstance(function, str) or (function is None and name == "test")):
                raise ConfigError(f"TorchLoop.{name} must be a function (model, batches), not {function!r}")

        plain = Torch(
            model=self.model,
            loss=self.loss,
            metrics=self.metrics,
            device=self.device,
            batch_size=self.batch_size,
            roles=self.roles,
        )
        object.__setattr__(self, "plain", plain)

    @property
    def keeps_statistics(self) -> bool:
        """Whether running statistics stay with each party."""
        return self.buffers == "local"

    @property
    def _spec(self) -> ModelSpec:
        return for_device(with_roles(self.model, self.roles), self.device)

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        capabilities = Capabilities(
            features=HOOKED_FEATURES | {Feature.BATCH_SIZE, Feature.TRAINING_LOSS},
            settings=read_settings(self, "batch_size", "buffers"),
            data_options=("missing", "event"),
            lazy_data="preferred",
            has_local_tensors=has_local_tensors(self),
        )
        return self.restrict_to_dp_sgd(capabilities)

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(
            loss=self.loss,
            metrics=self.metrics,
            list_devices=lambda: [self.device],
            batch_size=self.batch_size,
            has_dp_sgd=self.dp_sgd is not None,
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return fresh parameters from ``rng``, or an instance's own values."""
        require_noise(self.private)
        calls_model = self.test is None and not isinstance(example, LocalData)  # Hansa evaluates, so it tries the model
        if calls_model or isinstance(self.model, LoRA):
            return self.plain.init(rng, example)
        seed = seed_from(rng)
        return read_params(build_module(self._spec, _get_shape(example), seed), seed)

    def list_tensors(self, params: Params) -> list[TensorSpec]:
        """Return the module's parameters and buffers with their roles."""
        return self.plain.list_tensors(params)

    def find_layers(self, group: LayerGroup, params: Params, example: Examples) -> frozenset[str] | None:
        """Return the tensors of a layer group; None if that needs a forward pass, and Hansa cannot call the model."""
        if group == "batch_norm" and not params.layout.omits_base:
            return find_batch_norm(build_module(self._spec, _get_shape(example), 0)) & set(params.layout.names)
        return self._trace_layers(group, params, example)

    def list_running_statistics(self, params: Params, example: Examples) -> frozenset[str]:
        """Return the buffers of the normalization layers that train, without calling the model."""

        def find() -> frozenset[str]:
            module = build_module(self._spec, _get_shape(example), get_frozen_seed(params.layout))
            layers = list_norm_layers(module).keys() - list_pinned_layers(module).keys()
            return frozenset(name for name in params.layout.buffers if name.rpartition(".")[0] in layers)

        if self.buffers == "frozen":
            return frozenset()
        return _RUNNING_STATISTICS.get((self._spec, params.layout), find)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party; a party without examples returns a zero update of weight 0."""
        check_work(self, work)
        if not len(data):
            return Update(Tensor(make_idle_delta(params, work)), 0.0, {"steps": 0.0})

        params, work = apply_start_value(params, work)
        private_spec = add_dp_sgd(RoundSpec(), self, params, data, work, rng).dp_sgd
        private_round = None if private_spec is None else PrivateRound(private_spec)
        if private_spec is not None:
            data = draw_one_row_per_person(data, bytes.fromhex(private_spec.key))

        seed = seed_from(rng.child("torch"))
        batch_size = choose_batch_size(data, work, self.batch_size)
        with (
            torch.enable_grad(),
            self._open(params, data, seed, batch_size, shuffle=True) as (module, batches, counter),
            open_context(data, work.round, seed) as context,
        ):
            start_training(module, freeze_statistics=self.buffers == "frozen")
            unsent = UnsentBuffers(module, params.layout.names)
            versions = [(parameter, get_version(parameter)) for parameter in module.parameters()]

            with apply_work(module, params, data, work) as hook:
                context.device = counter.device
                context._hook = hook
                if private_round is not None:
                    context._make_private = partial(make_private, private_round, counter)

                train = partial(call_loop, "train", self.train, module, batches, context)
                scalars = run_training(train, work, hook, counter)
                if private_round is not None:
                    private_round.check_result(decode_tensors(params), module.state_dict(), is_delta=False)

            unsent.check_unchanged()
            module.zero_grad()  # frees the gradients before the delta is allocated
            delta = compute_delta(module, params, "TorchLoop.train", returns_model=work.returns_model)

            # A loop may restore its initial weights, so a zero delta is fine if a parameter was written.
            is_written = hook.steps or any(get_version(parameter) != version for parameter, version in versions)
            trained = params.layout.trained
            origin = params.flat[:trained] if work.returns_model else 0
            if (counter.batches or not counter.is_watching) and not (is_written or (delta[:trained] != origin).any()):
                raise ConfigError(
                    "TorchLoop.train left the model unchanged; build the optimizer from model.parameters(), and do not train a copy"
                )

            weight = _count_examples("train", data, scalars, counter, has_run=bool(is_written))
            scalars |= {"steps": float(counter.batches or hook.steps_taken), **summarize_steps(hook)}

        if private_round is not None:  # the loop computed its own numbers without noise
            weight = float(private_round.examples)
            scalars = {"steps": float(private_round.steps)}

        if self.keeps_statistics and not work.statistics:
            delta[trained:] = 0

        return Update(Tensor(append_gradient(delta, hook, params, work)), weight, scalars)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return what ``test`` returns, or else ``loss`` and the metrics."""
        if self.test is None and not isinstance(data, LocalData):
            return self.plain.evaluate(params, data)
        if not len(data):
            raise DataError("TorchLoop has no examples to evaluate on; exclude parties with an empty test set")

        with torch.no_grad(), self._open(params, data, 0, self.batch_size, shuffle=False) as (module, batches, counter):
            module.eval()
            if self.test is None:
                caller = ModelCaller(module, self.plain.resolved_loss)
                return evaluate_batches(caller, batches, self.plain.resolved_metrics, self.metrics is None)
            context = read_context(data, 0, 0)
            context.device = counter.device
            result = call_loop("test", self.test, module, batches, context)

        if not isinstance(result, Mapping):
            raise ConfigError(f"TorchLoop.test must return a dict such as {{'loss': 0.3}}, not {type(result).__name__}")

        metrics = to_scalars("test", result)
        if isinstance(data, LocalData):
            metrics["examples"] = _count_examples("test", data, metrics, counter, has_run=True)

        return metrics

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as :meth:`evaluate` does."""
        if self.test is None and not any(isinstance(data, LocalData) for data in datas):
            return self.plain.evaluate_many(params, datas)
        return [self.evaluate(params, data) for data in datas]

    def predict(self, params: Params, x: Array | LocalData | DataLoader[Any] | Dataset[Any]) -> Array:
        """Return the model's outputs, shape (n, ...), for features or for lazy data, which is read batch by batch."""
        if not isinstance(x, LocalData | DataLoader | Dataset):
            return self.plain.predict(params, x)
        data = x if isinstance(x, LocalData) else LocalData(lambda: x)
        with torch.no_grad(), self._open(params, data, 0, self.batch_size, shuffle=False) as (module, batches, _):
            return predict_batches(ModelCaller(module.eval(), self.plain.resolved_loss), batches)

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the scale, such as logits, on which the loss reads the outputs."""
        return self.plain.output_type(params, x)

    @contextmanager
    def _open(
        self, params: Params, data: Examples, seed: int, batch_size: int, shuffle: bool
    ) -> Iterator[tuple[nn.Module, Any, BatchCounter]]:
        """Yield a fresh module on the device, its batches and their counter, with the global generators seeded."""
        device = resolve_device("TorchLoop", self.device, required=shuffle)  # only training shuffles
        module = load_module(self._spec, params, _get_shape(data)).to(device)
        with forked(device, user_code=True) as set_seed:
            set_seed(seed)
            batches, size = open_batches(module, data, batch_size, shuffle)
            counter = BatchCounter(device, size if isinstance(batches, DataLoader) else None)
            yield module, counter.wrap(batches), counter


def _get_shape(data: Examples) -> tuple[int, ...] | None:
    return (data.shape or None) if isinstance(data, LocalData) else data.shape


def _count_examples(
    name: str, data: Examples, scalars: dict[str, float], counter: BatchCounter, has_run: bool
) -> float:
    """Return the number of examples behind a call, and remove a count that the call reported from ``scalars``.

    Raises:
        ConfigError: the data has no length, and its examples could not be counted.
    """
    if not isinstance(data, LocalData):
        return float(len(data))

    count = scalars.pop("examples", counter.size or counter.examples)
    if count is None or (has_run and not count and not counter.batches) or not 0 <= count < np.inf:
        raise ConfigError(
            f"TorchLoop cannot count the examples of this party's data; let {name} return their number as 'examples'"
        )

    return float(count)
