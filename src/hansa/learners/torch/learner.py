"""The PyTorch learner: ``Torch`` adapts a module.

This module holds the learner's settings and its interface. The work is done elsewhere in the package:

* ``training`` sends the parties to ``engines`` for arrays, or to ``lazy`` for loaders. The sequential engine and the lazy loop
  share the gradient of a step, in ``engines.step``. ``accelerators`` may take over parties with arrays, to train them faster.
* ``evaluation`` and ``gradients`` run a fixed model.
* ``model`` builds the module, and keeps its tensors in one flat buffer.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, final

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from hansa.config import validation
from hansa.config.settings import coerce_fields, read_settings
from hansa.core.capabilities import BASIC_FEATURES, PARTIAL_TRAINING, Capabilities, Feature, LearnerFacts
from hansa.core.encoded_tensors import decode_tensors
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import (
    LocalWork,
    Metrics,
    Scale,
    apply_start_values,
)
from hansa.core.model.layers import LayerGroup
from hansa.core.model.roles import TensorRole, TensorSpec, check_roles, has_local_tensors
from hansa.core.model.scaling import applies_scaling
from hansa.core.params import Params
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.rng import Key
from hansa.core.round_notes import CodedText, LayersInEvaluationMode
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array, Dense
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError, nearest
from hansa.learners.metrics import MetricSpec
from hansa.learners.optimizers import SGD, Adam, AdamW, Optimizer
from hansa.learners.torch.accelerators.selection import (
    ENGINES,
    describe_engine,
    get_fallback_features,
    get_rejected_features,
)
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.dp_trials import check_model, select_method
from hansa.learners.torch.engines.module_cache import get_cached_module
from hansa.learners.torch.evaluation import evaluate_parties, predict_outputs
from hansa.learners.torch.generation import Answer, generate_answers
from hansa.learners.torch.gradients import (
    backpropagate_representation,
    backward_segment,
    compute_gradient,
    compute_representation,
    forward_segment,
)
from hansa.learners.torch.lazy.evaluation import compute_lazy_gradient, evaluate_lazy, predict_lazy
from hansa.learners.torch.lazy.training import Duration
from hansa.learners.torch.losses.named import (
    Loss,
    LossSpec,
    check_class_weights,
    check_last_layer,
    infer_scale,
    prepare_target,
    resolve_loss,
)
from hansa.learners.torch.losses.per_example import make_stateless
from hansa.learners.torch.losses.sample_weights import require_per_example, with_sample_weights
from hansa.learners.torch.losses.serialization import serialize_loss
from hansa.learners.torch.metrics import Metric, name_for_tokens, resolve_metrics
from hansa.learners.torch.model.buffers import describe_constant_buffers, find_running_statistics
from hansa.learners.torch.model.dataflow import find_head, find_layers
from hansa.learners.torch.model.device import resolve_device
from hansa.learners.torch.model.device_memory import get_total_memory
from hansa.learners.torch.model.exchange import read_state_dict
from hansa.learners.torch.model.frozen_base import init_lora, select_factory, verify_frozen, warn_unverified
from hansa.learners.torch.model.loading import ModelSpec, build, for_device, with_roles
from hansa.learners.torch.model.lora import LoRA
from hansa.learners.torch.model.module import (
    CachedModule,
    array_of,
    get_frozen_seed,
    init_params,
    tensor_of,
)
from hansa.learners.torch.model.padding import pad_gradient
from hansa.learners.torch.model.roles import check_lora_roles, list_module_tensors
from hansa.learners.torch.training import LocalTraining, has_lazy_data
from hansa.learners.training.layer_rates import (
    apply_unfreezing,
    check_layers,
    declare_frozen_tensors,
    reject_layer_settings,
)
from hansa.learners.training.optimizer_state import fit_with_kept_state
from hansa.privacy.dp_sgd import DP_SGD_FEATURES, DPSGDConfig, PrivateSteps, refuse_private, require_noise

_FEATURES = (
    BASIC_FEATURES
    | PARTIAL_TRAINING
    | {Feature.BATCH_SIZE, Feature.STEP_RULE, Feature.LOSS_TERM, Feature.LOGIT_OFFSETS}
    | {Feature.TRAINING_LOSS, Feature.REPRESENTATIONS, Feature.SPLIT_TRAINING}
)
_TRAINING_SETTINGS = (
    "optimizer",
    "batch_size",
    "accumulate_grad_batches",
    "drop_last",
    "epochs",
    "steps",
    "max_grad_norm",
    "layer_lr_scales",
    "unfreeze_at_round",
    "precision",
    "buffers",
    "keep_optimizer",
)
_PRECISIONS = {"float32": None, "bfloat16": torch.bfloat16, "float16": torch.float16}

# The limits on the parties that train in one call; see Torch.clients_per_batch.
_CHUNK_BYTES = 160 * 2**20
_MAX_CHUNK = 100
_MAX_CHUNK_LARGE_MODEL = 25
_SMALL_MODEL_SIZE = 10_000
_CHUNK_MEMORY_SHARE = 1 / 16


@final
@dataclass(frozen=True, kw_only=True)
@applies_scaling
class Torch(RecordsSettings):
    """Train any ``torch.nn.Module``.

    >>> import numpy as np
    >>> from torch import nn
    >>> learner = Torch(model=lambda: nn.Linear(2, 2), batch_size=4)
    >>> data = Examples(np.eye(2, dtype=np.float32), np.array([0, 1]))
    >>> update = learner.fit(learner.init(Key.root(0), data), data, LocalWork(), Key.root(1))
    >>> update.delta.shape, update.weight, update.scalars["steps"]
    ((6,), 2.0, 1.0)

    *Guarantees*: results depend only on the arguments, not on earlier calls or on the global RNGs, which are left
    unchanged. The engines agree within float32 rounding: 1e-5 of the largest delta after a few dozen steps of SGD. Adam
    magnifies the rounding of gradients that are close to zero. With ``engine="sequential"``, a client's update does not
    depend on the round's other clients even in its rounding.

    A model may be float64, float32, float16 or bfloat16. The 16-bit dtypes are trained and sent as they are, and
    aggregated in float32. Features are cast to the model's dtype, except that a model with an embedding receives integers
    unchanged; a table that mixes integers and floats stays floating-point. The buffers of the ``state_dict``
    follow the trainable parameters in the flat vector; non-persistent ones are reset before each local training. A party
    without examples returns a zero update of weight 0.

    Each local training starts with the module's original Python attributes and train/eval modes; a layer that the model
    pins to evaluation mode stays there. The torch, NumPy and Python RNGs are seeded from the training's key.

    Lazy data is read one batch at a time, in the forms of :mod:`hansa.learners.torch.lazy.forward`; a party's own
    ``DataLoader`` keeps its sampler, and its batch size unless the algorithm has one. ``dp_sgd`` reads
    texts or (features, target) pairs by index instead, and the fast engines need arrays. A loader that only batches and
    shuffles a ``TensorDataset`` is read into arrays too, so the learner's ``batch_size`` and shuffling apply to it.

    An algorithm's step rule, loss term and logit offsets (see :mod:`hansa.core.local_step`) apply inside the learner's own
    steps, on arrays and on lazy data. ``dp_sgd`` supports none of them.

    Frozen parameters (``requires_grad=False``) keep their initial values and are never sent: each party builds them from
    the same seed, and raises a ``ConfigError`` if its values differ. Results hold up to 128 MiB of them.

    Args:
        model: a module class or zero-argument factory, its import path ``"package.module:Name"``, or an instance whose
            weights initialize training.
        loss: ``cross_entropy``, ``nll``, ``bce_with_logits``, ``mse``, ``l1`` or ``huber``; a configured torch loss, such
            as ``nn.CrossEntropyLoss(weight=torch.tensor([1.0, 50.0]))`` or
            ``{"name": "cross_entropy", "weight": [1.0, 50.0]}``, whose settings the plan stores; or a callable
            ``(output, target) -> scalar``.
        optimizer: the local optimizer; without ``keep_optimizer``, its state is reset for each local training.
        batch_size: examples per batch; an epoch's last batch may be smaller.
        accumulate_grad_batches: batches per optimizer step. A step equals one on their union, unless the model or the loss mixes the
            examples of a batch, as BatchNorm does. ``steps`` and schedules count optimizer steps.
        evaluation_batch_size: examples per forward pass in evaluation and prediction; None for ``batch_size``, or more
            if the model's activations are small.
        epochs: local epochs.
        steps: local steps, overriding ``epochs``.
        metrics: names from ``hansa list metrics``, or functions ``(output, target) -> number`` on the tensors of a party's
            entire dataset; None for ``accuracy`` or ``mae``, depending on the loss. A language model's ``accuracy`` is
            reported as ``token_accuracy``.
        max_grad_norm: the maximum L2 norm of a step's gradient, including the algorithm's objective terms.
        buffers: ``"average"`` aggregates the running statistics. With ``"local"``, each party keeps its own across rounds
            and evaluates with them (SiloBN); :class:`~hansa.horizontal.personalization.fedbn.FedBN` keeps entire
            normalization layers local.
        engine: ``"auto"``, ``"sequential"``, ``"layerwise"`` or ``"batched"``.
        device: ``"auto"`` for the machine's GPU if it has one, or ``"cpu"``, ``"cuda"``, ``"cuda:1"``, ``"mps"``, ... Only the
            parties' training requires it: the server, evaluation and prediction use the CPU on a machine without it.
        precision: of the forward pass: ``"float32"`` (the model's dtype), or autocast to ``"bfloat16"`` or ``"float16"``.
            With float16, ``GradScaler`` scales the loss. If the gradient overflows in a party's first step, that step is
            repeated with a smaller scale, whereas a later step is skipped.
        drop_last: whether to drop an epoch's incomplete last batch, unless it is the only one.
        layer_lr_scales: per-layer learning-rate multipliers by parameter-name prefix, such as ``{"body": 0.1}``; 0 freezes a layer.
            The innermost match applies.
        unfreeze_at_round: the first round in which a layer is trained, such as ``{"body": 5}``; others train from the start.
        dp_sgd: DP-SGD settings for example-level differential privacy; None disables it. The model and the loss then
            see one example at a time, and whatever they write to the module or to the loss object is discarded.
        roles: overrides tensor roles by name or glob pattern, such as ``{"head.*": "local"}``.
        keep_optimizer: whether each party keeps its optimizer's momentum or moments, and its step count, between rounds.
            Only the sequential engine can do so.
        channels_last: whether a convolutional network that trains on the CPU gets its images in the faster memory format
            ``torch.channels_last``, if a trial gives the same update. It changes only speed and rounding, and does not apply
            to ``dp_sgd``.

    Raises:
        ConfigError: a setting is invalid.
    """

    model: ModelSpec
    loss: LossSpec = field(default="cross_entropy", hash=False)
    optimizer: Optimizer = field(default_factory=lambda: SGD(0.05))
    batch_size: int = 32
    epochs: int = 1
    steps: int | None = None
    metrics: tuple[MetricSpec, ...] | None = None
    max_grad_norm: float | None = None
    buffers: Literal["average", "local"] = "average"
    engine: Literal["auto", "sequential", "layerwise", "batched"] = "auto"
    device: str = "auto"
    precision: Literal["float32", "bfloat16", "float16"] = "float32"
    drop_last: bool = False
    layer_lr_scales: Mapping[str, float] = field(default_factory=dict, hash=False)
    unfreeze_at_round: Mapping[str, int] = field(default_factory=dict, hash=False)
    dp_sgd: DPSGDConfig | None = None
    accumulate_grad_batches: int = 1
    evaluation_batch_size: int | None = None
    roles: Mapping[str, TensorRole] = field(default_factory=dict, hash=False)
    keep_optimizer: bool = False
    channels_last: bool = field(default=False, repr=False)
    resolved_loss: Loss = field(init=False, repr=False, compare=False)
    resolved_metrics: tuple[Metric, ...] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        coerce_fields(self, "batch_size", "epochs", "steps", "max_grad_norm", "drop_last", "device")
        coerce_fields(self, "accumulate_grad_batches", "evaluation_batch_size", "keep_optimizer", "channels_last")

        self._check_model_and_optimizer()
        self._check_ranges_and_choices()
        check_layers(self.layer_lr_scales, self.unfreeze_at_round)
        check_roles("Torch.roles", self.roles)
        self._check_combinations()

        # A plan gives lists, but a learner must be hashable.
        if isinstance(self.optimizer, Adam | AdamW):
            beta_1, beta_2 = self.optimizer.betas
            object.__setattr__(self, "optimizer", replace(self.optimizer, betas=(beta_1, beta_2)))
        if self.metrics is not None:
            metrics = (self.metrics,) if isinstance(self.metrics, str) else tuple(self.metrics)
            object.__setattr__(self, "metrics", metrics)

        object.__setattr__(self, "loss", serialize_loss(self.loss))
        loss = resolve_loss(self.loss)
        if self.dp_sgd is not None:
            loss = make_stateless(loss)

        resolved_metrics = resolve_metrics(self.metrics, loss)
        if self._generates_text:
            resolved_metrics = tuple(replace(each, name=name_for_tokens(each.name)) for each in resolved_metrics)

        object.__setattr__(self, "resolved_loss", loss)
        object.__setattr__(self, "resolved_metrics", resolved_metrics)

    def _check_model_and_optimizer(self) -> None:
        if not (isinstance(self.model, str | nn.Module) or callable(self.model)):
            raise ConfigError(
                f"Torch.model must be a module, a module factory or 'package.module:Name', not {self.model!r}"
            )
        if not isinstance(self.optimizer, SGD | Adam | AdamW):
            raise ConfigError(
                f"Torch.optimizer must be SGD, Adam or AdamW from hansa.learners.optimizers, not {self.optimizer!r}"
            )

    def _check_ranges_and_choices(self) -> None:
        for name in ("batch_size", "epochs", "accumulate_grad_batches"):
            validation.count(f"Torch.{name}", getattr(self, name))

        for name in ("steps", "evaluation_batch_size"):
            if getattr(self, name) is not None:
                validation.count(f"Torch.{name}", getattr(self, name))

        if self.max_grad_norm is not None:
            validation.positive("Torch.max_grad_norm", self.max_grad_norm)

        for name, value, choices in (
            ("buffers", self.buffers, ("average", "local")),
            ("engine", self.engine, ENGINES),
            ("precision", self.precision, tuple(_PRECISIONS)),
        ):
            if value not in choices:
                raise ConfigError(f"Torch.{name} {value!r} is unknown; {nearest(str(value), choices)}")

    def _check_combinations(self) -> None:
        """Reject settings that a fast engine or DP-SGD cannot follow."""
        if self.keep_optimizer and self._names_fast_engine:
            raise ConfigError(f"Torch.engine {self.engine!r} cannot keep the optimizer's state; use engine='auto'")

        if self.dp_sgd is None:
            return

        if self._names_fast_engine or self.precision != "float32":
            raise ConfigError("Torch.dp_sgd needs engine 'auto' or 'sequential', and precision 'float32'")
        if self.accumulate_grad_batches > 1:
            raise ConfigError(
                "Torch.dp_sgd splits each batch into microbatches itself; remove Torch.accumulate_grad_batches, and multiply"
                " batch_size by it"
            )
        if self._has_layer_settings:
            raise ConfigError(
                "Torch.dp_sgd does not support per-layer settings; remove Torch.layer_lr_scales and Torch.unfreeze_at_round"
            )

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        is_private = self.dp_sgd is not None
        features = DP_SGD_FEATURES if is_private else _FEATURES - get_rejected_features(self.engine)
        fallback = f"trains with the slower engine 'sequential' in place of {self.engine!r}; use engine='auto'"

        optimizer = replace(
            self.optimizer.describe(), has_layer_rates=self._has_layer_settings, keeps_state=self.keep_optimizer
        )

        # The model may handle missing values, and a custom loss censored times.
        data_options = ("weight", "missing") if isinstance(self.loss, str) else ("weight", "missing", "event")

        return Capabilities(
            features=features,
            fallbacks=dict.fromkeys(get_fallback_features(self.engine), fallback),
            optimizer=optimizer,
            settings=read_settings(self, *_TRAINING_SETTINGS),
            data_options=data_options,
            lazy_data="unsupported" if self._names_fast_engine else "supported",
            uses_dp_sgd=is_private,
            has_local_tensors=has_local_tensors(self),
            frozen_tensors=declare_frozen_tensors(self.layer_lr_scales, self.unfreeze_at_round),
            limited_by=self._limiting_setting,
        )

    def facts(self) -> LearnerFacts:
        """Return the facts about this learner that protocols and runtimes need to know."""
        return LearnerFacts(
            reads="examples",
            loss=self.loss,
            metrics=self.metrics,
            list_devices=lambda: [self.device],
            optimizer=self.optimizer,
            batch_size=self.batch_size,
            epochs=self.epochs,
            steps=self.steps,
            drop_last=self.drop_last,
            max_grad_norm=self.max_grad_norm,
            layer_lr_scales=self.layer_lr_scales,
            unfreeze_at_round=self.unfreeze_at_round,
            keep_optimizer=self.keep_optimizer,
            precision=self.precision,
            has_dp_sgd=self.dp_sgd is not None,
            can_share_noise=True,
            samples_by_index=True,
            generates_text=self._generates_text,
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return fresh parameters from ``rng``, or an instance's own values where the model is an instance.

        Raises:
            ConfigError: the model cannot be built, or does not accept inputs like ``example``.
        """
        if isinstance(example, LocalData):
            self._check_lazy()

        if isinstance(self.model, LoRA):  # a trial would load the base, so the parties check the rest
            if self.model.classes:
                check_class_weights(self.resolved_loss, (self.model.classes,))
            require_noise(self.dp_sgd)
            return check_lora_roles(init_lora(self.model, rng), self.roles)

        if isinstance(example, LocalData):  # only its batches tell how to call the model
            params = init_params(self._spec, example.shape or None, rng)
            require_noise(self.dp_sgd)
            if self.dp_sgd is not None and example.shape:
                cached = get_cached_module(self._make_config(), params, example.shape)
                weights = tensor_of(cached.extract_exchanged(params).flat).to(cached.device)
                check_model(cached, weights, Examples(np.zeros((0, *example.shape), np.float32)))
            return params

        # Trial passes find the mistakes in the model and the loss before round 1.
        params = init_params(self._spec, example.shape, rng)
        cached = get_cached_module(self._make_config(), params, example.shape)
        check_class_weights(self.resolved_loss, cached.output_shape(example.shape))
        check_last_layer(self.resolved_loss, cached.traced_output(example.shape))
        require_noise(self.dp_sgd)

        if self.dp_sgd is not None:
            weights = tensor_of(cached.extract_exchanged(params).flat).to(cached.device)
            check_model(cached, weights, example)
            if example.labelled:
                select_method(self.resolved_loss, cached, weights, example, use_loop=True)

        return params

    def to_native(self, params: Params) -> nn.Module:
        """Return a module with these parameters, in evaluation mode.

        >>> import numpy as np
        >>> learner = Torch(model=lambda: nn.Linear(2, 2))
        >>> params = learner.init(Key.root(0), Examples(np.eye(2, dtype=np.float32), np.array([0, 1])))
        >>> learner.to_native(params)
        Linear(in_features=2, out_features=2, bias=True)
        """
        model = self._spec
        module = build(select_factory(model, params.layout), None, get_frozen_seed(params.layout))
        verify_frozen(model, module, params.layout)

        tensors = {name: tensor_of(np.asarray(value)) for name, value in decode_tensors(params).items()}
        try:
            unexpected = module.load_state_dict(tensors, strict=False).unexpected_keys
        except RuntimeError as error:
            raise ConfigError(f"the parameters do not match Torch.model: {' '.join(str(error).split())}") from error

        if unexpected:
            raise ConfigError(
                f"the parameters do not match Torch.model: {type(module).__name__} has no {unexpected[0]!r}; if the plan's"
                f" model was an instance, load the file into such a module with load_state_dict"
            )

        return module.eval()

    def to_state_dict(self, params: Params) -> dict[str, Array]:
        """Return the whole ``state_dict`` of the module with these parameters, as arrays."""
        return read_state_dict(self.to_native(params))

    def with_frozen(self, params: Params, example: Examples) -> Params:
        """Return ``params`` followed by the frozen parameters; all methods accept such a whole model too."""
        cached = get_cached_module(self._make_config(), params, example.shape)
        cached.extract_exchanged(params)
        return cached.append_frozen(params)

    def list_running_statistics(self, params: Params, example: Examples) -> frozenset[str]:
        """Return the buffers that a forward pass in training mode changes."""
        return find_running_statistics(self._load_module(params, example.shape), example)

    def list_tensors(self, params: Params) -> list[TensorSpec]:
        """Return the module's parameters and buffers with their roles."""
        return list_module_tensors(self.to_native(params), self.roles, params.layout)

    def find_layers(self, group: LayerGroup, params: Params, example: Examples) -> frozenset[str] | None:
        """Return the tensors of a layer group, such as the head, from a traced forward pass or the module's graph."""
        if params.layout.omits_base:  # the server must not build the base
            if group == "head" and isinstance(self.model, LoRA):
                return find_head(build(self.model.build_without_base, None, 0), params.layout)
            return None

        if group == "head" and not example.shape:
            return find_head(build(self._spec, None, 0), params.layout)
        return find_layers(self._load_module(params, example.shape), group, example.shape)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train from ``params`` on ``data``; ``scalars`` holds ``steps`` and, without :attr:`dp_sgd`, ``loss``."""
        return self.fit_many(params, [data], [work], [rng])[0]

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train each party as :meth:`fit` does, from one model or each from its own, within float32 rounding.

        Raises:
            ConfigError: the model does not accept the features, the loss the targets, or the engine the work.
        """
        if not datas:
            return []
        if self._names_fast_engine and has_lazy_data(datas):
            self._check_lazy()

        params, works = apply_start_values(params, works)
        layout = params.layout if isinstance(params, Params) else params[0].layout
        works = apply_unfreezing(works, layout, self.layer_lr_scales, self.unfreeze_at_round)

        training = self._make_training(self._make_config(training=True))
        if not self.keep_optimizer:
            return training.fit_many(params, datas, works, rngs)

        return fit_with_kept_state(
            training.fit_many,
            self.optimizer,
            params,
            datas,
            works,
            rngs,
            to_array=lambda moment: array_of(torch.as_tensor(moment)),
        )

    @property
    def private(self) -> DPSGDConfig | None:
        """The noise and the clip norm of DP-SGD; None if it is off."""
        return self.dp_sgd

    def privacy_event(self, examples: int) -> DPSGDEvent | None:
        """Return the privacy event of one local training on this many examples, or None without :attr:`dp_sgd`."""
        if self.dp_sgd is None:
            return None

        training = self._make_training(self._make_config())
        steps = training.make_schedule(examples, LocalWork()).steps if examples else 0
        return PrivateSteps(self.dp_sgd, examples, self.batch_size, steps).release

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the means over ``data`` of ``loss`` and the metrics."""
        if isinstance(data, LocalData) and len(data):
            config, cached = self._load(params, data.shape)
            return evaluate_lazy(config, cached, self.resolved_metrics, data, optional=self.metrics is None)

        return self.evaluate_many(params, [data])[0]

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as :meth:`evaluate` does, in one forward pass over all."""
        for index, data in enumerate(datas):
            if not len(data):
                raise DataError(
                    f"party {index} of {len(datas)} in this call has no examples to evaluate on; exclude it"
                )

        if not datas or any(isinstance(data, LocalData) for data in datas):
            return [self.evaluate(params, data) for data in datas]

        config, cached = self._load(params, datas[0].shape)
        loss = with_sample_weights(config.loss, datas)
        metrics = tuple(with_sample_weights(metric, datas) for metric in self.resolved_metrics)
        return evaluate_parties(config, cached, loss, metrics, datas)

    def check_device(self) -> None:
        """Reject a ``device`` that this machine does not have."""
        resolve_device("Torch", self.device)

    def check_weights(self) -> None:
        """Reject a loss or metric without per-example values, which sample weights need."""
        for part in (self.resolved_loss, *self.resolved_metrics):
            require_per_example(part)

    def describe_warnings(self, params: Params, example: Examples) -> str:
        """Name the layers in evaluation mode, and explain why a fast engine declines the model.

        Raises:
            ConfigError: the requested ``engine`` lacks one of the learner's settings.
        """
        if params.layout.omits_base:  # the server must not build the base
            return warn_unverified(self.model, params.layout)

        has_fixed_shape = bool(example.shape) and all(example.shape)
        mode_note = self._load_module(params, example.shape).mode_note if has_fixed_shape else ""
        buffer_note = describe_constant_buffers(params.layout, lambda: self.list_running_statistics(params, example))
        engine_note = self._check_engine(params, example)
        text = "; ".join(note for note in (mode_note, buffer_note, engine_note) if note)
        return CodedText(text, LayersInEvaluationMode()) if mode_note else text

    @property
    def keeps_statistics(self) -> bool:
        """Whether running statistics stay with each party."""
        return self.buffers == "local"

    @property
    def adapter_scale(self) -> float | None:
        """The :class:`LoRA` scale ``alpha / rank``, or None for other models."""
        return self.model.alpha / self.model.rank if isinstance(self.model, LoRA) else None

    def clients_per_batch(self, params: Params) -> int:
        """Return the number of parties to train per call.

        On the CPU these are at most 100, whose dense updates take at most about 160 MiB. Large models get smaller chunks, so
        that worker processes can share a round. On an accelerator, the updates take at most a sixteenth of its memory.
        """
        device = resolve_device("Torch", self.device, required=False)
        if device.type != "cpu":
            return max(1, int(_CHUNK_MEMORY_SHARE * get_total_memory(device)) // max(1, params.flat.nbytes))

        limit = _MAX_CHUNK if params.size <= _SMALL_MODEL_SIZE else _MAX_CHUNK_LARGE_MODEL
        return max(1, min(limit, _CHUNK_BYTES // max(1, params.flat.nbytes)))

    def predict(self, params: Params, x: Array | LocalData | DataLoader[Any] | Dataset[Any]) -> Array:
        """Return the model's outputs for features ``x`` or lazy data, as in evaluation: shape (n, ...)."""
        if isinstance(x, LocalData | DataLoader | Dataset):
            data = x if isinstance(x, LocalData) else LocalData(lambda: x)
            config, cached = self._load(params, ())
            return predict_lazy(config, cached, data)

        config, cached = self._load(params, x.shape[1:])
        return predict_outputs(config, cached, x)

    def generate(
        self,
        params: Params,
        prompts: Sequence[Sequence[int]],
        limits: Sequence[int],
        stop_tokens: Collection[int],
        *,
        use_adapter: bool = True,
    ) -> list[Answer]:
        """Return a ``LoRA`` language model's greedy answer to each tokenized prompt, in at most its limit of new tokens.

        An answer ends at one of ``stop_tokens``, or of the base's own. Without ``use_adapter``, the base answers alone.
        """
        if not use_adapter and isinstance(self.model, LoRA) and self.model.exchange_base_weights:
            params = params.replaced(init_lora(self.model, Key.root(0)).flat)  # training has changed the base too

        _, cached = self._load(params, ())
        return generate_answers(cached, prompts, limits, stop_tokens, use_adapter=use_adapter)

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the scale, such as logits, on which the loss reads the outputs."""
        shape = x.shape[1:]
        output = self._load_module(params, shape).traced_output(shape)
        return infer_scale(self.resolved_loss, output)

    def gradient(self, params: Params, data: Examples) -> Array:
        """Return the gradient of :meth:`evaluate`'s loss: shape (size,), 0 for non-trainable elements."""
        return self.gradients(params, [data]).matrix[0]

    def gradients(self, params: Params, datas: Sequence[Examples]) -> Dense:
        """Return the :meth:`gradient` of each of ``datas``."""
        refuse_private("Torch", self.dp_sgd)
        grads = np.zeros((len(datas), params.size), params.flat.dtype)
        for row, data in zip(grads, datas, strict=True):
            config, cached = self._load(params, data.shape)
            if isinstance(data, LocalData):
                row[: cached.trained_size] = compute_lazy_gradient(config, cached, data)
            else:
                loss = with_sample_weights(config.loss, [data])
                row[: cached.trained_size] = compute_gradient(config, cached, loss, data)

        return Dense(grads)

    def represent(self, params: Params, x: Array) -> Array:
        """Return the input of the model's last layer, as in evaluation: shape (n, width).

        Raises:
            ConfigError: its last layer is not linear.
        """
        config, cached = self._load(params, x.shape[1:])
        return compute_representation(config, cached, x)

    def representation_vjp(self, params: Params, x: Array, cotangent: Array) -> Array:
        """Backpropagate ``cotangent``, a gradient with respect to the output of :meth:`represent`, to the parameters."""
        refuse_private("Torch", self.dp_sgd)
        config, cached = self._load(params, x.shape[1:])
        gradient = backpropagate_representation(config, cached, x, cotangent)
        return pad_gradient(gradient, params)

    def forward(self, params: Params, x: Array, rng: Key) -> Array:
        """Return the model's outputs for features ``x`` as in training, with dropout from ``rng``: shape (n, ...).

        Raises:
            ConfigError: the model has running statistics, which split learning does not support.
        """
        config, cached = self._load(params, x.shape[1:])
        with torch.no_grad():
            output = forward_segment(config, cached, cached.features(x), rng)
        return array_of(output)

    def backward(self, params: Params, x: Array, slope: Array, rng: Key) -> tuple[Array, Array]:
        """Return the gradients with respect to the parameters and ``x`` (zeros for integer inputs).

        ``slope`` is the gradient with respect to the output of :meth:`forward`.
        """
        refuse_private("Torch", self.dp_sgd)
        reject_layer_settings(self.layer_lr_scales, self.unfreeze_at_round)

        config, cached = self._load(params, x.shape[1:])
        grad, input_grad = backward_segment(config, cached, x, slope, rng)
        if input_grad is None:
            input_grad = np.zeros(x.shape, params.flat.dtype)
        return pad_gradient(grad, params), input_grad

    def loss_and_grad(self, output: Array, y: Array) -> tuple[float, Array]:
        """Return the mean loss of ``output`` against ``y``, and its gradient with respect to ``output``."""
        device = resolve_device("Torch", self.device, required=False)  # a custom loss may hold tensors there
        leaf = tensor_of(output).to(device).detach().requires_grad_()
        target = prepare_target(self.resolved_loss, tensor_of(y), tuple(output.shape[1:]), leaf.dtype)
        value = self.resolved_loss.mean(leaf, target.to(device))
        (grad_output,) = torch.autograd.grad(value, leaf)
        return float(value.detach()), array_of(grad_output)

    @property
    def _spec(self) -> ModelSpec:
        return for_device(with_roles(self.model, self.roles), self.device)

    @property
    def _generates_text(self) -> bool:
        return isinstance(self.model, LoRA) and not self.model.classes

    @property
    def _names_fast_engine(self) -> bool:
        return self.engine not in ("auto", "sequential")

    @property
    def _has_layer_settings(self) -> bool:
        return bool(self.layer_lr_scales or self.unfreeze_at_round)

    @property
    def _limiting_setting(self) -> str:
        """The setting that rules out some of an algorithm's requests; empty if there is none."""
        if self.dp_sgd is not None:
            return "dp_sgd"
        if self._names_fast_engine:
            return f"engine {self.engine!r}"
        return ""

    def _check_lazy(self) -> None:
        if self._names_fast_engine:
            raise ConfigError(
                f"Torch.{self._limiting_setting} needs arrays, but the data is read lazily; remove the setting, or load the"
                " data with hs.data.arrays or from an npz, csv or parquet source"
            )

    def _check_engine(self, params: Params, example: Examples) -> str:
        if self.engine == "sequential" or self.dp_sgd is not None or not example.labelled:
            return ""

        config = self._make_config()
        cached = get_cached_module(config, params, example.shape)
        return describe_engine(self.engine, config, cached, example)

    def _load_module(self, params: Params, shape: tuple[int, ...]) -> CachedModule:
        _, cached = self._load(params, shape)
        return cached

    def _load(self, params: Params, shape: tuple[int, ...]) -> tuple[TrainConfig, CachedModule]:
        """Return the settings, and the module with the values of ``params``, for examples of ``shape``."""
        config = self._make_config()
        cached = get_cached_module(config, params, shape)
        cached.load(tensor_of(cached.extract_exchanged(params).flat).to(cached.device))
        return config, cached

    def _make_training(self, config: TrainConfig) -> LocalTraining:
        return LocalTraining(
            config=config,
            duration=Duration(self.epochs, self.steps, self.drop_last),
            engine=self.engine,
            dp_sgd=self.dp_sgd,
        )

    def _make_config(self, training: bool = False) -> TrainConfig:
        """Return the settings that the engines read. Only ``training`` requires the learner's device."""
        # A factor of 1 changes nothing, and a factor of 0 freezes the layer, which the trainable set expresses.
        needs_layer_rates = bool(set(self.layer_lr_scales.values()) - {0, 1})

        # Hansa's own fast paths are tested on the CPU in full precision. Elsewhere PyTorch trains, unless the user asks for one.
        device = resolve_device("Torch", self.device, required=training)
        uses_views = self.precision == "float32" and (device.type == "cpu" or self._names_fast_engine)

        return TrainConfig(
            model=self._spec,
            device=device,
            loss=self.resolved_loss,
            optimizer=self.optimizer,
            batch_size=self.batch_size,
            clip_gradient=self.max_grad_norm,
            autocast=_PRECISIONS[self.precision],
            buffers=self.buffers,
            rates=tuple(sorted(self.layer_lr_scales.items())) if needs_layer_rates else (),
            private=self.dp_sgd is not None,
            accumulate=self.accumulate_grad_batches,
            evaluation_batch_size=self.evaluation_batch_size,
            uses_views=uses_views,
            channels_last=self.channels_last,
        )
