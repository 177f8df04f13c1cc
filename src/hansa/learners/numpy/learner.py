"""The base class of the NumPy learners: training, evaluation and gradients of a dense network."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Final, Literal, TypeAlias

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields, read_settings
from hansa.core.capabilities import (
    BASIC_FEATURES,
    PARTIAL_TRAINING,
    Capabilities,
    Feature,
    LearnerFacts,
    get_learner_facts,
)
from hansa.core.examples import Examples
from hansa.core.horizon import Horizon
from hansa.core.learner import (
    LocalWork,
    Metrics,
    Scale,
    apply_start_values,
    get_initial_values,
)
from hansa.core.model.scaling import applies_scaling
from hansa.core.params import Params
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.rng import Key
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array, Dense, Tensor, all_finite
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.learners import survival
from hansa.learners.metrics import AUTO_METRICS, Metric, MetricSpec, resolved
from hansa.learners.numpy import dp_sgd, inputs, reference
from hansa.learners.numpy.evaluation import backpropagate, evaluate_parties, mean_loss_and_grad, predict
from hansa.learners.numpy.initializers import init_params
from hansa.learners.numpy.network import Loss, Network
from hansa.learners.numpy.rules import make_runners
from hansa.learners.numpy.training import TrainConfig, gradients, train
from hansa.learners.optimizers import SGD, Adam, AdamW, Optimizer
from hansa.learners.training.loss_checks import warn_of_negative_targets
from hansa.learners.training.optimizer_state import fit_with_kept_state, is_state_loaded
from hansa.learners.training.step_rules import STEP_FEATURES
from hansa.privacy.dp_sgd import DP_SGD_FEATURES, DPSGDConfig, refuse_private, require_noise

Engine: TypeAlias = Literal["batched", "book"]
Precision: TypeAlias = Literal["float32", "float64"]

_MAX_CLASSES_FOR_AUC = 15
_CACHE_BYTES = 1 << 20
_MAX_PARTIES_PER_CALL = 128
_OUTPUT_TYPES: Final[Mapping[Loss, Scale]] = {
    "mse": "numbers",
    "cross_entropy": "logits",
    "logistic": "label_logits",
    "survival": "numbers",
}
_CLASS_FEATURES: Final = frozenset({Feature.LOGIT_OFFSETS, Feature.SPLIT_TRAINING})
"""The algorithms that ask for these take the outputs for the logits of one softmax, as FedLC and distillation do."""
_CLASS_METRICS: Final = ("top5_accuracy", "calibration_error", "pooled_roc_auc")


@applies_scaling
class NetworkLearner(RecordsSettings, ABC):
    """A dense-network learner. Subclasses are frozen dataclasses that define these fields and the architecture."""

    __slots__ = ()

    optimizer: Optimizer
    batch_size: int
    epochs: int
    engine: Engine
    dtype: Precision
    metrics: tuple[MetricSpec, ...] | None
    dp_sgd: DPSGDConfig | None
    keep_optimizer: bool

    def __post_init__(self) -> None:
        coerce_fields(self)
        name = self._name
        if not isinstance(self.optimizer, SGD | Adam | AdamW):
            raise ConfigError(f"{name}.optimizer must be SGD, Adam or AdamW, not {self.optimizer!r}")

        validation.count(f"{name}.batch_size", self.batch_size)
        validation.count(f"{name}.epochs", self.epochs)
        validation.choice(f"{name}.engine", self.engine, ("batched", "book"))
        validation.choice(f"{name}.dtype", self.dtype, ("float32", "float64"))

    @abstractmethod
    def shaped(self, features: int, last: int) -> Network:
        """Return the network for this many features, and outputs or classes."""

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        is_private = self.dp_sgd is not None
        features = DP_SGD_FEATURES if is_private else self._list_features()
        limited_by = "dp_sgd" if is_private else ""
        if get_learner_facts(self).loss == "logistic":
            features -= _CLASS_FEATURES
            limited_by = limited_by or "several targets (loss 'logistic')"

        is_survival = get_learner_facts(self).loss == "survival"
        if is_survival:
            features -= _CLASS_FEATURES
            limited_by = limited_by or "survival times"

        return Capabilities(
            features=features,
            optimizer=replace(self.optimizer.describe(), keeps_state=self.keep_optimizer),
            settings=read_settings(self, "optimizer", "batch_size", "epochs", "keep_optimizer"),
            data_options=("weight", *self._list_survival_options()),
            uses_dp_sgd=is_private,
            limited_by=limited_by,
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(
            metrics=self.metrics,
            predicts_rows_apart=True,
            optimizer=self.optimizer,
            batch_size=self.batch_size,
            epochs=self.epochs,
            keep_optimizer=self.keep_optimizer,
            has_dp_sgd=self.dp_sgd is not None,
            can_share_noise=True,
        )

    def _list_survival_options(self) -> tuple[str, ...]:
        """Return the options for survival times that the learner's loss can read."""
        return ()

    def _list_features(self) -> frozenset[Feature]:
        """Return the features without DP-SGD."""
        return BASIC_FEATURES | PARTIAL_TRAINING | STEP_FEATURES | {Feature.TRAINING_LOSS, Feature.SPLIT_TRAINING}

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party."""
        return self.fit_many(params, [data], [work], [rng])[0]

    @property
    def private(self) -> DPSGDConfig | None:
        """The noise and the clip norm of DP-SGD; None if it is off."""
        return self.dp_sgd

    def privacy_event(self, examples: int) -> DPSGDEvent | None:
        """Return the privacy event of one local training on this many examples, or None without :attr:`dp_sgd`."""
        return dp_sgd.release(self.dp_sgd, examples, self.batch_size, self.epochs)

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train many parties together, all from one model or each from its own."""
        if not datas:
            return []

        if self.keep_optimizer and not is_state_loaded(works):
            return fit_with_kept_state(self.fit_many, self.optimizer, params, datas, works, rngs)

        if self.dp_sgd is not None or self.engine == "book":
            params, works = apply_start_values(params, works)

        first, flat = get_initial_values(params)
        for work in works:
            for term, vector in (("linear term", work.gradient_correction), ("start", work.initial_params)):
                if vector is not None and vector.shape != first.flat.shape:
                    raise ConfigError(
                        f"the {term} of LocalWork has shape {vector.shape};"
                        f" the parameters of {self._name} have shape {first.flat.shape}"
                    )

        config = TrainConfig(self.network(first), self.optimizer, self.batch_size, self.epochs)
        if self.dp_sgd is not None:
            clip_and_sum = reference.clipped_sum if self.engine == "book" else dp_sgd.clipped_sum
            return dp_sgd.fit(self._name, config, self.dp_sgd, clip_and_sum, flat, datas, works, rngs)

        pool = inputs.pool(self._name, config.network, datas)
        if self._is_bounded(config.network):
            for party_rows in pool.rows:
                warn_of_negative_targets(pool.y[party_rows])

        has_rules = any(work.step_rule is not None for work in works)
        runners = make_runners(config, pool, datas, works, rngs) if has_rules else []
        if self.engine == "book":
            models = [params] * len(datas) if isinstance(params, Params) else params
            rows = zip(models, pool.rows, works, rngs, strict=True)
            factors = [None] * len(datas) if pool.weights is None else pool.weights
            results = [
                reference.train(config, model, pool.x[r], pool.y[r], work, rng, factor, runner)
                for (model, r, work, rng), factor, runner in zip_longest(rows, factors, runners)
            ]
            matrix = np.stack([r[0] for r in results])
            losses = [r[1] for r in results]
            steps = [r[2] for r in results]
        else:
            trained = train(config, flat, pool, works, rngs, runners)
            matrix = trained.delta
            losses = trained.loss.tolist()
            steps = trained.steps.tolist()

        if not (np.isfinite(losses).all() and all_finite(matrix)):
            # Non-finite data is an input error. If training merely diverged, the protocol checks the update.
            inputs.check_finite(self._name, pool)

        dense = Dense(matrix)
        return [
            Update(Tensor(None, dense, i), data.total, {"loss": losses[i], "steps": float(steps[i])})
            for i, data in enumerate(datas)
        ]

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return ``loss``, and the metrics."""
        return self.evaluate_many(params, [data])[0]

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as :meth:`evaluate` does, in one pass."""
        network = self.network(params)
        metrics = self._metrics(params)

        # Only the defaults support sample weights, and the AUC sorts all rows once for each class.
        needs_defaults = network.widths[-1] > _MAX_CLASSES_FOR_AUC or any(data.weights is not None for data in datas)
        if self.metrics == AUTO_METRICS and needs_defaults and network.loss != "survival":
            metrics = None
        return evaluate_parties(self._name, network, params, datas, metrics, non_negative=self._is_bounded(network))

    def check_weights(self) -> None:
        """Reject explicit metrics, which ignore sample weights."""
        if self.metrics not in (None, AUTO_METRICS):
            raise ConfigError(
                f"{self._name}.metrics do not support sample weights; remove metrics to get the weighted defaults"
            )

    def clients_per_batch(self, params: Params) -> int:
        """Return the number of parties whose weights and gradients stay in a core's cache."""
        return max(1, min(_MAX_PARTIES_PER_CALL, _CACHE_BYTES // max(params.flat.nbytes, 1)))

    def predict(self, params: Params, x: Array) -> Array:
        """Return regression predictions or class logits, shape (n, outputs), or the risks by a horizon, shape (n, 1)."""
        network = self.network(params)
        output = predict(self._name, network, params, x)
        if network.loss == "survival":
            return survival.compute_risks(output)[:, None]
        return np.maximum(output, 0) if self._is_bounded(network) else output

    def get_horizon(self, params: Params) -> Horizon | None:
        """Return the horizon by which a model predicts a risk; None if it predicts something else."""
        network = self.network(params)
        if network.loss != "survival":
            return None
        return Horizon(network.horizon, has_competing=network.widths[-1] > survival.OUTPUTS_PER_CAUSE)

    def predict_reference(self, params: Params) -> float:
        """Return the risk of the person whose relative hazard is 1, which is one whose standardized features are all 0."""
        return self.predict(params, np.zeros((1, self.network(params).n_features))).item()

    def _is_bounded(self, network: Network) -> bool:
        """Return whether a negative output becomes 0. Training uses the raw outputs, so the weights stay the same."""
        return network.loss == "mse" and get_learner_facts(self).non_negative is True

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return whether the outputs are regression values or logits."""
        return _OUTPUT_TYPES[self.network(params).loss]

    def gradient(self, params: Params, data: Examples) -> Array:
        """Return the gradient of the mean loss over ``data``, penalties included."""
        return self.gradients(params, [data]).matrix[0]

    def gradients(self, params: Params, datas: Sequence[Examples]) -> Dense:
        """Return the :meth:`gradient` of each of ``datas``, in one pass."""
        refuse_private(self._name, self.dp_sgd)
        network = self.network(params)
        return Dense(gradients(network, params.flat, inputs.pool(self._name, network, datas)))

    def forward(self, params: Params, x: Array, rng: Key) -> Array:
        """Return the outputs without the bound of ``non_negative``; the model has no randomness in training."""
        return predict(self._name, self.network(params), params, x)

    def backward(self, params: Params, x: Array, slope: Array, rng: Key) -> tuple[Array, Array]:
        """Backpropagate the output gradient ``slope``; return the gradients with respect to the parameters and ``x``."""
        refuse_private(self._name, self.dp_sgd)
        return backpropagate(self._name, self.network(params), params, x, slope)

    def loss_and_grad(self, output: Array, y: Array) -> tuple[float, Array]:
        """Return the mean loss of ``output`` against ``y``, and its gradient with respect to ``output``."""
        return mean_loss_and_grad(self._name, self.shaped(1, output.shape[-1]), output, y)

    def rescale_outputs(self, params: Params, mean: float, std: float) -> Params:
        """Return the model whose outputs are ``mean + std * outputs``."""
        rescaled = params.replaced(params.flat.copy())
        *_, weight, bias = rescaled.tensors().values()
        weight *= std
        bias[:] = mean + std * bias
        return rescaled

    def add_bends(self, model: Params, bends: tuple[int, ...]) -> Params:
        """Return the model with further inputs for the bends of some features. Their weights are zero."""
        first_weight, *others = model.tensors().values()
        widened = np.pad(first_weight, ((0, 0), (0, len(bends))))

        layout = replace(model.layout, shapes=(widened.shape, *model.layout.shapes[1:]), bends=bends)
        return Params(np.concatenate([tensor.ravel() for tensor in (widened, *others)]), layout)

    def network(self, params: Params) -> Network:
        """Return the network of these parameters.

        Raises:
            ConfigError: the parameters are not this learner's.
        """
        shapes = params.layout.shapes[0::2]
        if shapes and all(len(shape) == 2 for shape in shapes):
            network = self.shaped(shapes[0][1], shapes[-1][0])
            bends = params.layout.bends
            if bends and max(bends) < network.widths[0] - len(bends):
                network = replace(network, bends=bends)

            weights = network.class_weights
            classes = network.widths[-1]
            if len(shapes) == len(network.widths) - 1:
                if isinstance(weights, tuple) and len(weights) != classes:
                    raise ConfigError(
                        f"{self._name}.class_weights has {len(weights)} entries, but the model has {classes} classes; give one per class"
                    )
                if network.layout(params.layout.dtype) == params.layout:
                    return network

        tensors = ", ".join(f"{n} {shape}" for n, shape in zip(params.layout.names, params.layout.shapes, strict=True))
        raise ConfigError(f"the parameters do not match this {self._name}: {tensors}; create them with its init()")

    @property
    def _name(self) -> str:
        return type(self).__name__

    def _metrics(self, params: Params | None = None) -> dict[str, Metric] | None:
        """Return the configured metrics, or None for the defaults."""
        if get_learner_facts(self).loss == "survival":
            specs = ("c_index",) if self.metrics in (None, AUTO_METRICS) else self.metrics
            return resolved(f"{self._name}.metrics", specs, numbers=True)

        if self.metrics is None:
            return None
        specs = (self.metrics,) if isinstance(self.metrics, str) else self.metrics
        network = self.shaped(1, 1) if params is None else self.network(params)
        for name in _CLASS_METRICS:
            if network.loss == "logistic" and name in specs:
                raise ConfigError(f"{self._name}.metrics {name!r} needs a single target with classes; use roc_auc")

        is_task_open = params is None and get_learner_facts(self).loss == "auto"
        return resolved(f"{self._name}.metrics", specs, numbers=None if is_task_open else network.loss == "mse")

    def _init_params(self, rng: Key, example: Examples, num_outputs: int) -> Params:
        """Return initial parameters for the features of ``example`` and ``num_outputs`` outputs or classes."""
        require_noise(self.dp_sgd)
        network = replace(self.shaped(int(np.prod(example.shape, dtype=np.int64)), num_outputs), class_weights=None)
        if self.dp_sgd is not None:  # validate only the shapes, because an error would reveal a row
            example = example.subset(np.arange(0))

        params = init_params(self._name, network, self.dtype, rng, example)
        self.network(params)  # checks that there is one class weight per class
        return params
