"""The JAX learner: ``Jax`` adapts a Flax module, a Keras model, or two pure functions."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, final

import jax
import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields, read_settings
from hansa.core.capabilities import BASIC_FEATURES, PARTIAL_TRAINING, Capabilities, Feature, LearnerFacts
from hansa.core.encoded_tensors import decode_tensors
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, Metrics, Scale, apply_start_values, get_initial_values
from hansa.core.model.layers import LayerGroup
from hansa.core.model.scaling import applies_scaling
from hansa.core.params import Params
from hansa.core.platforms import WINDOWS
from hansa.core.rng import Key
from hansa.core.tensor import Array, Dense, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError
from hansa.learners import metrics as measures
from hansa.learners.jax import dataflow, engines, stepwise, training
from hansa.learners.jax.blocks import choose_block_size, map_blocks
from hansa.learners.jax.cohort import Cohort, pack_cohort
from hansa.learners.jax.losses import Loss, LossSpec, resolve_loss
from hansa.learners.jax.model import (
    Model,
    ModelSpec,
    features,
    infer_structure,
    init_params,
    resolve,
    to_jax_keys,
    unflatten_names,
)
from hansa.learners.jax.optimizer_state import unpack_optimizer_states
from hansa.learners.jax.step import Minibatch
from hansa.learners.jax.training import TrainConfig, bucket_size, pad_and_stack
from hansa.learners.numpy.batches import Pool
from hansa.learners.numpy.inputs import check_finite
from hansa.learners.optimizers import SGD, Adam, AdamW, Optimizer
from hansa.learners.training.loss_checks import double_activation_error
from hansa.learners.training.minibatches import Minibatches, minibatches
from hansa.learners.training.optimizer_state import fit_with_kept_state, is_state_loaded
from hansa.learners.training.step_rules import STEP_FEATURES, RuleRunner

# The limits on the parties that train in one call; see Jax.clients_per_batch.
_REUSED_BYTES = 30 * 2**20
_MAX_BYTES = 160 * 2**20
_MIN_PARTIES_PER_CALL = 4
_MAX_PARTIES_PER_CALL = 128

_FORKED: Final[list[int]] = []
if not WINDOWS:
    os.register_at_fork(after_in_child=lambda: _FORKED.append(os.getpid()))


@final
@dataclass(frozen=True, kw_only=True)
@applies_scaling
class Jax:
    """Train a Flax module, a Keras model, or any model given as two pure functions.

    >>> import jax.numpy as jnp
    >>> def init(key, x):
    ...     return {"w": jnp.zeros((x.shape[1], 2)), "b": jnp.zeros(2)}
    >>> def apply(p, x):
    ...     return x @ p["w"] + p["b"]
    >>> learner = Jax(model=(init, apply), optimizer=SGD(1.0), epochs=50)
    >>> data = Examples(np.array([[0.0], [1.0]]), np.array([0, 1]))
    >>> start = learner.init(Key.root(0), data)
    >>> trained = start + learner.fit(start, data, LocalWork(), Key.root(0)).delta.array
    >>> learner.evaluate(trained, data)["accuracy"]
    1.0

    *Guarantees*: ``fit_many`` matches per-party ``fit`` within a relative 1e-5 in float32. It runs cheap steps in one
    compiled loop, and others with a compiled call each; the choice depends on the model and the batch sizes, never on timing.
    Examples pass through the model independently. A model with statistics (BatchNorm), or a Keras model with
    regularizers or constraints, sees whole minibatches instead. Batches and optimizer steps match those of
    :class:`~hansa.learners.Softmax` and :class:`~hansa.learners.Torch`, up to rounding.

    JAX's threads do not survive a fork, so a simulation runs this learner in the main process, whatever its
    ``workers``. XLA uses all cores there. JAX compiles the training for several batch sizes, so the first rounds are
    slower. Set ``JAX_COMPILATION_CACHE_DIR`` to keep the compiled code between runs.

    Args:
        model: a Flax Linen module class, or a zero-argument factory of such a module or of a Keras model on the ``jax``
            backend; a pair ``(init, apply)`` with ``init(key, x) -> variables`` and ``apply(variables, x) -> outputs`` for
            a batch ``x``; or an import path ``"package.module:Name"``. Wrap Flax NNX modules in ``nnx.bridge.ToLinen``.
        loss: ``cross_entropy``, ``bce_with_logits``, ``mse``, or a per-example function ``(output, target) -> number``.
        optimizer: the local optimizer; without ``keep_optimizer``, its state is reset for each local training.
        batch_size: examples per step; an epoch's last batch may be smaller.
        epochs: local epochs.
        training: extra keyword arguments of ``apply`` in training, such as ``{"train": True}``. It then also receives
            ``rngs={"dropout": key}``.
        metrics: names from ``hansa list metrics``, or functions ``(targets, predictions) -> number``; None for
            ``accuracy``, or ``mse`` and ``mae``, depending on the loss.
        keep_optimizer: whether each party keeps its optimizer's momentum or moments, and its step count, between rounds.

    Raises:
        ConfigError: a setting is invalid, or the model does not accept the examples.
        DataError: examples do not match the model, labels are out of range, or a value is NaN or infinite.
    """

    model: ModelSpec = field(hash=False)
    loss: LossSpec = "cross_entropy"
    optimizer: Optimizer = field(default_factory=lambda: SGD(0.05))
    batch_size: int = 32
    epochs: int = 1
    training: Mapping[str, Any] = field(default_factory=dict, hash=False)
    metrics: tuple[measures.MetricSpec, ...] | None = None
    keep_optimizer: bool = False
    resolved_model: Model = field(init=False, repr=False, compare=False)
    resolved_loss: Loss = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        coerce_fields(self, "batch_size", "epochs", "keep_optimizer")
        if not isinstance(self.optimizer, SGD | Adam | AdamW):
            raise ConfigError(f"Jax.optimizer must be SGD, Adam or AdamW, not {self.optimizer!r}")

        validation.count("Jax.batch_size", self.batch_size)
        validation.count("Jax.epochs", self.epochs)
        if self.metrics is not None:
            specs = (self.metrics,) if isinstance(self.metrics, str) else tuple(self.metrics)
            object.__setattr__(self, "metrics", specs)

        for name, value in self.training.items():
            if not isinstance(value, bool | int | float | str):
                raise ConfigError(f"Jax.training[{name!r}] must be a boolean, a number or a string, not {value!r}")

        object.__setattr__(self, "resolved_model", resolve(self.model))
        object.__setattr__(self, "resolved_loss", resolve_loss(self.loss))
        self._metrics()

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        # The model may handle missing values, and a custom loss censored times.
        data_options = ("weight", "missing") if isinstance(self.loss, str) else ("weight", "missing", "event")
        return Capabilities(
            features=BASIC_FEATURES
            | PARTIAL_TRAINING
            | STEP_FEATURES
            | {Feature.TRAINING_LOSS, Feature.SPLIT_TRAINING},
            optimizer=replace(self.optimizer.describe(), keeps_state=self.keep_optimizer),
            settings=read_settings(self, "optimizer", "batch_size", "epochs", "keep_optimizer"),
            data_options=data_options,
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(
            loss=self.loss,
            metrics=self.metrics,
            optimizer=self.optimizer,
            batch_size=self.batch_size,
            epochs=self.epochs,
            keep_optimizer=self.keep_optimizer,
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the model's own fresh parameters, from ``rng``."""
        _require_not_forked()
        x = example.subset(np.arange(0)).x
        params = init_params(self.resolved_model, rng, x)
        self._check_last_layer(features(x, params.layout))
        if params.layout.statistics and not self._training:
            raise ConfigError(
                f"Jax.model {self.resolved_model.name} has statistics, which only training mode updates; set training to the"
                " arguments that select it, such as {'train': True}"
            )

        return params

    def to_native(self, params: Params) -> Any:
        """Return a Keras model with these parameters; for others the variables for ``apply``, whose tuples have become lists."""
        return self.resolved_model.restore(unflatten_names(decode_tensors(params)))

    def find_layers(self, group: LayerGroup, params: Params, example: Examples) -> frozenset[str] | None:
        """Return the tensors of a layer group, such as the head, from the model's jaxpr."""
        return dataflow.find_layers(self.resolved_model, group, features(example.subset(np.arange(0)).x, params.layout))

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party; a party without examples returns a zero update of weight 0."""
        return self.fit_many(params, [data], [work], [rng])[0]

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train many parties, all from one model or each from its own."""
        params, works = apply_start_values(params, works)
        if not datas:
            return []

        if self.keep_optimizer and not is_state_loaded(works):
            return fit_with_kept_state(self.fit_many, self.optimizer, params, datas, works, rngs)

        model, start = get_initial_values(params)
        updates = {}
        nonempty = [party for party, data in enumerate(datas) if len(data)]
        if nonempty:
            nonempty_updates = self._train(
                model,
                start[nonempty] if start.ndim == 2 else start,
                datas=[datas[party] for party in nonempty],
                works=[works[party] for party in nonempty],
                rngs=[rngs[party] for party in nonempty],
            )
            updates = dict(zip(nonempty, nonempty_updates, strict=True))

        for party, data in enumerate(datas):
            if party not in updates:
                zeros = Dense(np.zeros((1, model.size), model.flat.dtype))
                updates[party] = Update(Tensor(None, zeros, 0), data.total, {"loss": 0.0, "steps": 0.0})

        return [updates[party] for party in range(len(datas))]

    def _train(
        self, model: Params, start: Array, datas: Sequence[Examples], works: Sequence[LocalWork], rngs: Sequence[Key]
    ) -> list[Update]:
        """Train parties that have examples."""
        config = self._make_config(model, datas[0])
        schedules = [self._plan_batches(data, work) for data, work in zip(datas, works, strict=True)]
        batch_size = works[0].batch_size or self.batch_size
        cohort = pack_cohort(config, start, datas, works, rngs, schedules=schedules, batch_size=batch_size)

        trained = engines.train(config, cohort, self._make_runners(config, cohort, datas, works, rngs))
        unpack_optimizer_states(works, trained.moments)

        # The rows remember which of them are finite, so the server's check does not read them again.
        rows = Dense(trained.deltas)
        if not (rows.finite().all() and np.isfinite(trained.loss_sums).all()):
            _check_finite(datas)  # raises if the data is the cause

        updates = []
        for party, (schedule, loss_sum) in enumerate(zip(schedules, trained.loss_sums.tolist(), strict=True)):
            scalars = {"loss": loss_sum / max(schedule.total_examples, 1), "steps": float(schedule.steps)}
            updates.append(Update(Tensor(None, rows, party), datas[party].total, scalars))
        return updates

    def _make_runners(
        self,
        config: TrainConfig,
        cohort: Cohort,
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> dict[int, RuleRunner]:
        """Return the runners of the parties that have a step rule, by their index."""
        runners = {}
        for party, (data, work, rng) in enumerate(zip(datas, works, rngs, strict=True)):
            if work.step_rule is not None:
                runners[party] = RuleRunner(
                    rule=work.step_rule,
                    schedule=self._plan_batches(data, work),
                    rng=rng,
                    sample_weights=data.weights,
                    compute_gradient=partial(stepwise.compute_rule_gradient, config, cohort, party),
                )
        return runners

    def _plan_batches(self, data: Examples, work: LocalWork) -> Minibatches:
        return minibatches(len(data), work, batch_size=self.batch_size, epochs=self.epochs, steps=None, drop_last=False)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return ``loss``, and the metrics."""
        return self.evaluate_many(params, [data])[0]

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as :meth:`evaluate` does, in one pass."""
        if not datas:
            return []
        if not all(len(data) for data in datas):
            raise DataError("Jax has no examples to evaluate on; exclude parties with an empty test set")

        config = self._make_config(params, datas[0])
        x = features(np.concatenate([data.x for data in datas]), params.layout)
        y = config.loss.targets(np.concatenate([data.y for data in datas]), config.structure.output)

        per_example, output = self._score_examples(config, params, x, y)
        if not np.isfinite(per_example["loss"]).all():
            _check_finite(datas)

        results: list[Metrics] = []
        first = 0
        for data in datas:
            rows = slice(first, first + len(data))
            sample_weights = data.normalized_weights()
            metrics = {
                name: float(np.average(column[rows], weights=sample_weights)) for name, column in per_example.items()
            }
            if self.metrics is not None:
                target, score = config.loss.to_metric_inputs(y[rows], output[rows])
                metrics |= measures.measure(self._metrics(), target, score, numbers=config.loss.kind == "numbers")

            results.append(metrics)
            first += len(data)

        return results

    def _score_examples(
        self, config: TrainConfig, params: Params, x: Array, y: Array
    ) -> tuple[dict[str, Array], Array]:
        """Return each example's loss and default metrics, and the model's outputs.

        The outputs may be large, so they are kept only for configured metrics, and are otherwise empty.
        """
        size = self._choose_block_size(config, x)
        columns: dict[str, Array] = {}
        for start in range(0, len(x), size):
            output = map_blocks(partial(training.outputs, config, params.flat), size, x[start : start + size])
            target = y[start : start + size]
            block = {"loss": map_blocks(partial(training.losses, config), size, output, target).astype(np.float64)}
            if self.metrics is None:
                block |= config.loss.compute_default_metrics(output, target)
            else:
                block["outputs"] = output

            # A list of the blocks would fragment the heap; see join_batches.
            for name, values in block.items():
                if not start:
                    columns[name] = np.empty((len(x), *values.shape[1:]), values.dtype)
                columns[name][start : start + size] = values

        outputs = columns.pop("outputs", np.zeros(0))
        return columns, outputs

    def check_weights(self) -> None:
        """Reject explicit metrics, which ignore sample weights."""
        if self.metrics is not None:
            raise ConfigError("Jax.metrics do not support sample weights; remove metrics to get the weighted defaults")

    def clients_per_batch(self, params: Params) -> int:
        """Return the number of parties in a call.

        Their updates fill at most 30 MiB, because the C library reuses blocks of that size, whereas it maps larger ones anew
        at the cost of page faults. A large model still gets four parties, who share a call's fixed cost, within 160 MiB.
        """
        model_bytes = max(1, params.flat.nbytes)
        count = max(_REUSED_BYTES // model_bytes, min(_MIN_PARTIES_PER_CALL, _MAX_BYTES // model_bytes), 1)
        return min(1 << (count.bit_length() - 1), _MAX_PARTIES_PER_CALL)  # a power of two needs no padding

    def predict(self, params: Params, x: Array) -> Array:
        """Return the model's outputs for features ``x``, as in evaluation: shape (n, ...)."""
        config = self._make_config(params, Examples(x))
        x = features(x, params.layout)
        return map_blocks(partial(training.outputs, config, params.flat), self._choose_block_size(config, x), x)

    def _choose_block_size(self, config: TrainConfig, x: Array) -> int:
        return choose_block_size(config, self.batch_size, x.shape[1:], x.dtype)

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the outputs' scale; with a custom loss, probabilities after a final softmax or sigmoid, else logits."""
        loss = self.resolved_loss
        if loss.kind != "free":
            return "numbers" if loss.kind == "numbers" else "logits"

        x = features(x[:0], params.layout)
        if dataflow.last_activation(self.resolved_model, x.shape[1:], x.dtype):
            return "probabilities"
        return "logits"

    def gradient(self, params: Params, data: Examples) -> Array:
        """Return the gradient of :meth:`evaluate`'s loss, shape (size,)."""
        return self.gradients(params, [data]).matrix[0]

    def gradients(self, params: Params, datas: Sequence[Examples]) -> Dense:
        """Return the :meth:`gradient` of each of ``datas``, all parties in each compiled call."""
        config = self._make_config(params, datas[0])
        x, y, weights = _pack_examples(config, datas)
        if config.structure.is_batchwise:
            rows = []
            for party, data in enumerate(datas):
                size = len(data)
                batch = Minibatch(x[party, :size], y[party, :size], weights[party, :size], size)
                rows.append(stepwise.compute_batchwise_gradient(config, params.flat, batch))
            return Dense(np.stack(rows))

        # With the weights divided by each party's size, the blocks' gradients add up to that of its mean loss.
        sizes = np.ones((len(x), 1), weights.dtype)
        sizes[: len(datas), 0] = [max(len(data), 1) for data in datas]
        weights = weights / sizes
        width = bucket_size(max(1, self._choose_block_size(config, x[0]) // len(x)), digits=1)

        def compute_block(first: int) -> Array:
            block = slice(first, first + width)
            return np.asarray(training.gradients(config, params.flat, x[:, block], y[:, block], weights[:, block]))

        grads = sum(map(compute_block, range(0, x.shape[1], width)))
        return Dense(np.asarray(grads)[: len(datas)])

    def forward(self, params: Params, x: Array, rng: Key) -> Array:
        """Return the model's outputs for features ``x`` as in training, with dropout from ``rng``: shape (n, ...)."""
        config = self._make_config(params, Examples(x))
        if config.structure.is_batchwise:
            raise ConfigError("split learning does not support JAX models with statistics, regularizers or constraints")
        return np.asarray(training.outputs(config, params.flat, features(x, params.layout), self._keys(rng, len(x))))

    def backward(self, params: Params, x: Array, slope: Array, rng: Key) -> tuple[Array, Array]:
        """Return the gradients with respect to the parameters and ``x`` (zeros for integer inputs).

        ``slope`` is the gradient with respect to the output of :meth:`forward`.
        """
        config = self._make_config(params, Examples(x))
        if slope.shape != (len(x), *config.structure.output):
            raise ConfigError(
                f"the output gradient has shape {slope.shape}, but the output has shape {(len(x), *config.structure.output)}"
            )

        x = features(x, params.layout)
        grad_params, grad_input = training.backpropagate(config, params.flat, x, self._keys(rng, len(x)), slope)
        if x.dtype.kind != "f":
            return np.asarray(grad_params), np.zeros(x.shape, params.flat.dtype)
        return np.asarray(grad_params), np.asarray(grad_input)

    def loss_and_grad(self, output: Array, y: Array) -> tuple[float, Array]:
        """Return the mean loss of ``output`` against ``y``, and its gradient with respect to ``output``."""
        target = self.resolved_loss.targets(y, output.shape[1:])

        def mean_loss(output: Any) -> Any:
            return jax.vmap(self.resolved_loss.per_example)(output, target).mean()

        value, grad_output = jax.value_and_grad(mean_loss)(output)
        return float(value), np.asarray(grad_output)

    def _metrics(self) -> dict[str, measures.Metric]:
        kind = self.resolved_loss.kind
        if self.metrics and kind == "free":
            raise ConfigError("Jax.metrics need a named loss, which defines how to interpret the model's outputs")
        return measures.resolved("Jax.metrics", self.metrics or (), numbers=kind == "numbers")

    def _check_last_layer(self, x: Array) -> None:
        """Reject a model that ends in the softmax or sigmoid which the loss applies."""
        loss = self.resolved_loss
        applied = {"binary": "sigmoid", "classes": "softmax"}.get(loss.kind)
        if applied is not None and dataflow.last_activation(self.resolved_model, x.shape[1:], x.dtype) == applied:
            raise double_activation_error("Jax.loss", loss.name, applied)

    @property
    def _training(self) -> tuple[tuple[str, Any], ...]:
        return tuple(sorted(self.training.items())) or self.resolved_model.training

    def _keys(self, rng: Key, count: int) -> Any:
        """Return the key of each example for a forward pass in training; None for a model without randomness."""
        return jax.random.split(to_jax_keys([rng])[0], count) if self._training else None

    def _make_config(self, params: Params, example: Examples) -> TrainConfig:
        """Return the static arguments of the compiled functions for examples like ``example``.

        Raises:
            ConfigError: the parameters are not this model's.
        """
        _require_not_forked()
        x = features(example.subset(np.arange(0)).x, params.layout)
        structure = infer_structure(self.resolved_model, x.shape[1:], x.dtype)
        adapter = self.resolved_model.keras
        if adapter is not None and not adapter.matches(params.layout.frozen):
            raise ConfigError("frozen parameter mismatch: load the same frozen Keras weights at every party")
        if structure.layout != replace(params.layout, frozen=structure.layout.frozen):
            raise ConfigError(
                f"the parameters do not match Jax.model {self.resolved_model.name}; create them with the learner's init()"
            )

        return TrainConfig(
            model=self.resolved_model,
            structure=structure,
            loss=self.resolved_loss,
            optimizer=self.optimizer,
            training=self._training,
        )


def _require_not_forked() -> None:
    """Raise an error in a forked process, where JAX would deadlock waiting for its threads."""
    if _FORKED:
        raise ConfigError(
            "Jax cannot train in a forked process, where JAX would deadlock; set workers = 1, which still uses all cores"
        )


def _pack_examples(config: TrainConfig, datas: Sequence[Examples]) -> tuple[Array, Array, Array]:
    """Return the padded features, targets and sample weights, each of shape (parties, max examples, ...)."""
    layout = config.structure.layout
    parties = bucket_size(len(datas))
    length = bucket_size(max(1, *(len(data) for data in datas)), digits=1)

    sample_weights = []
    for data in datas:
        weights = data.normalized_weights()
        sample_weights.append(np.ones(len(data), layout.dtype) if weights is None else weights.astype(layout.dtype))

    x = pad_and_stack([features(data.x, layout) for data in datas], parties, length)
    y = pad_and_stack([config.loss.targets(data.y, config.structure.output) for data in datas], parties, length)
    return x, y, pad_and_stack(sample_weights, parties, length)


def _check_finite(datas: Sequence[Examples]) -> None:
    for data in datas:
        check_finite("Jax", Pool(data.x, data.y, [np.arange(len(data))]))
