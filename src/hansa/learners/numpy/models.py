"""The NumPy learners: linear regression, multinomial logistic regression and a multilayer perceptron."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from statistics import median_high
from typing import Final, Literal, final

from hansa.config import validation
from hansa.core.capabilities import Feature, LearnerFacts
from hansa.core.examples import Examples
from hansa.core.model.scaling import applies_scaling
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners import survival
from hansa.learners.metrics import MetricSpec
from hansa.learners.numpy import inputs
from hansa.learners.numpy.evaluation import backpropagate_features, outputs
from hansa.learners.numpy.learner import Engine, NetworkLearner, Precision
from hansa.learners.numpy.network import Activation, ClassWeights, Loss, Network
from hansa.learners.optimizers import SGD, Optimizer
from hansa.learners.training.loss_checks import infer_class_count
from hansa.privacy.dp_sgd import DPSGDConfig, refuse_private

_MAX_PENALTIES: Final = 10


@final
@dataclass(frozen=True, slots=True)
class Linear(NetworkLearner):
    """Linear regression: minimize the mean squared error of ``x @ weight.T + bias``, initialized at zero.

    *Guarantees*: ``fit_many`` matches per-party ``fit`` within a relative 1e-5 in float32. A party without examples
    returns a zero update of weight 0. ``scalars["loss"]`` is the running mean of the training loss, without penalties.

    >>> import numpy as np
    >>> from hansa.core.learner import LocalWork
    >>> data = Examples(np.array([[1.0], [2.0]]), np.array([2.0, 4.0]))
    >>> learner = Linear(optimizer=SGD(0.1), epochs=200)
    >>> start = learner.init(Key.root(0), data)
    >>> trained = start + learner.fit(start, data, LocalWork(), Key.root(0)).delta.array
    >>> bool(learner.evaluate(trained, data)["mse"] < 1e-3)
    True

    Args:
        optimizer: the local optimizer.
        batch_size: examples per step, at least 1.
        epochs: local epochs, at least 1.
        l2: the coefficient of the penalty ``l2 / 2 * ||weight||^2``, which excludes the bias. With a list of up to ten, FedAvg
            or FedAvgM trains a model for each, and delivers the one that does best on validation rows. Outside such a run,
            as when a site trains alone, the middle one applies.
        engine: ``batched``, or ``book`` for the reference implementation.
        dtype: the dtype of the parameters and of all arithmetic.
        metrics: names from ``hansa list metrics``, or functions ``(targets, predictions) -> number``; None for
            ``mse`` and ``mae``.
        dp_sgd: DP-SGD settings for example-level differential privacy; None disables it.
        keep_optimizer: whether each party keeps its optimizer's momentum or moments, and its step count, between rounds.
        loss: ``mse``; ``auto``, which fits the model of :class:`Softmax` if the targets are classes; or ``logistic`` for
            multi-label classification. That is a one-vs-rest logistic regression: the loss is the sum of the outputs'
            binary cross-entropies, against labels of 0 and 1, and the label -100 is left out as unknown. A plan with
            ``targets`` sets it in place of ``auto``. A plan with an ``event`` sets ``survival``, which predicts the risk by a
            horizon from times that are negative if censored; see :mod:`hansa.learners.survival`.
        non_negative: whether a regression predicts 0 in place of a negative value. A plan's ``[preparation]`` can set it.
        horizon: the time by which the survival loss predicts the risk. A plan takes it from ``[preparation]``.
        competing_event: whether its targets also have a competing event. A plan with ``competing_value`` sets it.

    Raises:
        ConfigError: a setting is out of its range.
        DataError: examples do not fit the model, or hold NaN or infinity.
    """

    optimizer: Optimizer = field(default_factory=lambda: SGD(0.01))
    batch_size: int = 32
    epochs: int = 1
    l2: float | tuple[float, ...] = 0.0
    engine: Engine = "batched"
    dtype: Precision = "float32"
    metrics: tuple[MetricSpec, ...] | None = None
    dp_sgd: DPSGDConfig | None = None
    keep_optimizer: bool = field(default=False, kw_only=True)
    loss: Literal["mse", "auto", "logistic", "survival"] = field(default="mse", kw_only=True)
    non_negative: bool = field(default=False, kw_only=True, repr=False)
    horizon: float | None = field(default=None, kw_only=True, repr=False)
    competing_event: bool = field(default=False, kw_only=True, repr=False)

    def __post_init__(self) -> None:
        NetworkLearner.__post_init__(self)
        _check_penalties(self)
        validation.choice("Linear.loss", self.loss, ("mse", "auto", "logistic", "survival"))
        survival.check_settings("Linear", self.loss, self.horizon, self.competing_event)
        if self.loss == "survival" and self.horizon is None:
            raise ConfigError("Linear: survival times need a horizon; add horizon = TIME under [preparation]")
        self._metrics()  # resolving the metrics validates them

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return replace(
            NetworkLearner.facts(self),
            non_negative=self.non_negative,
            loss=self.loss,
            penalties=_list_penalties(self.l2),
        )

    def _list_survival_options(self) -> tuple[str, ...]:
        return survival.list_options(self.loss, self.competing_event)

    def init(self, rng: Key, example: Examples) -> Params:
        """Return zeros for the features and outputs of ``example``, apart from a survival model's bias."""
        if self.loss != "survival":
            return self._init_params(rng, example, _count_last_layer("Linear", self.loss, None, example))

        bias = survival.make_first_outputs(self.competing_event)
        params = self._init_params(rng, example, len(bias))
        params["bias"][:] = bias
        return params

    def shaped(self, features: int, last: int) -> Network:
        """Return the network for this many features and outputs."""
        loss = _resolve_loss(self.loss, last)
        return Network((features, last), "relu", loss, _get_single_penalty(self.l2), horizon=self.horizon or 0.0)


@final
@dataclass(frozen=True, slots=True)
class Softmax(NetworkLearner):
    """Multinomial logistic regression: the cross-entropy of ``softmax(x @ weight.T + bias)``, initialized at zero.

    *Guarantees*: as :class:`Linear`.

    >>> import numpy as np
    >>> from hansa.core.learner import LocalWork
    >>> data = Examples(np.array([[0.0], [1.0]]), np.array([0, 1]))
    >>> learner = Softmax(optimizer=SGD(1.0), epochs=50)
    >>> start = learner.init(Key.root(0), data)
    >>> trained = start + learner.fit(start, data, LocalWork(), Key.root(0)).delta.array
    >>> learner.evaluate(trained, data)["accuracy"]
    1.0

    Args:
        classes: number of classes, at least 2; None infers it from the largest label that ``init`` sees.
        class_weights: a loss weight per class, such as ``(1.0, 50.0)``; ``"balanced"`` weights by inverse local class
            frequency; None weights all classes by 1.
        optimizer: the local optimizer.
        batch_size: examples per step, at least 1.
        epochs: local epochs, at least 1.
        l2: the coefficient of the penalty ``l2 / 2 * ||weight||^2``, which excludes the bias; or a list to choose from, as for
            :class:`Linear`.
        engine: ``batched``, or ``book`` for the reference implementation.
        dtype: the dtype of the parameters and of all arithmetic.
        metrics: names from ``hansa list metrics``, or functions ``(targets, predictions) -> number``; None for
            ``accuracy``.
        dp_sgd: DP-SGD settings for example-level differential privacy; None disables it.
        keep_optimizer: whether each party keeps its optimizer's momentum or moments, and its step count, between rounds.

    Raises:
        ConfigError: a setting is out of its range.
        DataError: examples do not fit the model, labels are out of range, or a value is NaN or infinite.
    """

    classes: int | None = None
    optimizer: Optimizer = field(default_factory=lambda: SGD(0.1))
    batch_size: int = 32
    epochs: int = 1
    l2: float | tuple[float, ...] = 0.0
    engine: Engine = "batched"
    dtype: Precision = "float32"
    metrics: tuple[MetricSpec, ...] | None = None
    class_weights: ClassWeights = None
    dp_sgd: DPSGDConfig | None = None
    keep_optimizer: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        NetworkLearner.__post_init__(self)
        _check_penalties(self)
        self._metrics()  # resolving the metrics validates them
        _check_class_weights("Softmax", self.class_weights, self.dp_sgd)
        if self.classes is not None:
            validation.count("Softmax.classes", self.classes, least=2)

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return replace(
            NetworkLearner.facts(self),
            expects_classes=True,
            penalties=_list_penalties(self.l2),
            infers_classes=not self.classes,
            balances_classes=self.class_weights == "balanced",
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return zeros, for the features of ``example`` and the classes."""
        return self._init_params(rng, example, _count_classes("Softmax", self.classes, example))

    def shaped(self, features: int, last: int) -> Network:
        """Return the network for this many features and classes."""
        return Network(
            widths=(features, last),
            activation="relu",
            loss="cross_entropy",
            l2=_get_single_penalty(self.l2),
            class_weights=self.class_weights,
        )


@final
@dataclass(frozen=True, slots=True)
@applies_scaling
class MLP(NetworkLearner):
    """A multilayer perceptron for classification or regression.

    Initial weights are uniform: in ``+-sqrt(6 / fan_in)`` for ``relu`` (He et al., ICCV 2015), and in
    ``+-sqrt(6 / (fan_in + fan_out))`` for ``tanh`` (Glorot and Bengio, AISTATS 2010). Biases are zero.

    *Guarantees*: as :class:`Linear`.

    >>> import numpy as np
    >>> data = Examples(np.zeros((4, 3)), np.array([0, 1, 2, 1]))
    >>> MLP(hidden=(8,)).init(Key.root(0), data)["layers.0.weight"].shape
    (8, 3)

    Args:
        hidden: the widths of the hidden layers, each at least 1.
        activation: ``relu`` or ``tanh``.
        loss: ``cross_entropy`` for classification, ``mse`` for regression, ``auto`` for the one of these that suits the
            targets, or ``logistic`` for multi-label classification, as in :class:`Linear`.
        classes: as for :class:`Softmax`; only with ``cross_entropy``.
        class_weights: a loss weight per class, such as ``(1.0, 50.0)``; ``"balanced"`` weights by inverse local class
            frequency; None weights all classes by 1.
        optimizer: the local optimizer.
        batch_size: examples per step, at least 1.
        epochs: local epochs, at least 1.
        engine: ``batched``, or ``book`` for the reference implementation.
        dtype: the dtype of the parameters and of all arithmetic.
        metrics: names from ``hansa list metrics``, or functions ``(targets, predictions) -> number``; None for
            ``accuracy``, or ``mse`` and ``mae``.
        dp_sgd: DP-SGD settings for example-level differential privacy; None disables it.
        keep_optimizer: whether each party keeps its optimizer's momentum or moments, and its step count, between rounds.
        non_negative: whether a regression predicts 0 in place of a negative value. A plan's ``[preparation]`` can set it.

    Raises:
        ConfigError: a setting is out of its range.
        DataError: examples do not fit the model, labels are out of range, or a value is NaN or infinite.
    """

    hidden: tuple[int, ...] = (32,)
    activation: Activation = "relu"
    loss: Literal["cross_entropy", "mse", "auto", "logistic"] = "cross_entropy"
    classes: int | None = None
    optimizer: Optimizer = field(default_factory=lambda: SGD(0.1))
    batch_size: int = 32
    epochs: int = 1
    engine: Engine = "batched"
    dtype: Precision = "float32"
    metrics: tuple[MetricSpec, ...] | None = None
    class_weights: ClassWeights = None
    dp_sgd: DPSGDConfig | None = None
    keep_optimizer: bool = field(default=False, kw_only=True)
    non_negative: bool = field(default=False, kw_only=True, repr=False)

    def __post_init__(self) -> None:
        NetworkLearner.__post_init__(self)
        if not isinstance(self.hidden, tuple | list) or not self.hidden:
            raise ConfigError(
                f"MLP.hidden must list the width of at least one hidden layer, such as (32,), not {self.hidden!r}"
            )

        for index, width in enumerate(self.hidden):
            validation.count(f"MLP.hidden[{index}]", width)

        validation.choice("MLP.activation", self.activation, ("relu", "tanh"))
        validation.choice("MLP.loss", self.loss, ("cross_entropy", "mse", "auto", "logistic"))
        self._metrics()  # resolving the metrics validates them
        _check_class_weights("MLP", self.class_weights, self.dp_sgd)
        if self.classes is not None:
            validation.count("MLP.classes", self.classes, least=2)

        if self.loss in ("mse", "logistic") and (self.classes is not None or self.class_weights is not None):
            setting = "classes" if self.classes is not None else "class_weights"
            raise ConfigError(
                f"MLP.{setting} does not apply with loss '{self.loss}'; remove it or use loss 'cross_entropy'"
            )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return replace(
            NetworkLearner.facts(self),
            non_negative=self.non_negative,
            loss=self.loss,
            infers_classes=not self.classes and self.loss != "logistic",
            balances_classes=self.class_weights == "balanced",
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return random weights from ``rng``, for the features of ``example`` and its outputs or classes."""
        return self._init_params(rng, example, _count_last_layer("MLP", self.loss, self.classes, example))

    def shaped(self, features: int, last: int) -> Network:
        """Return the network for this many features, and outputs or classes."""
        widths = (features, *self.hidden, last)
        return Network(widths, self.activation, _resolve_loss(self.loss, last), class_weights=self.class_weights)

    def _list_features(self) -> frozenset[Feature]:
        return NetworkLearner._list_features(self) | {Feature.REPRESENTATIONS}

    def represent(self, params: Params, x: Array) -> Array:
        """Return the last hidden layer's activations, shape (n, width)."""
        return outputs("MLP", self.network(params), params, x)[-2]

    def representation_vjp(self, params: Params, x: Array, cotangent: Array) -> Array:
        """Backpropagate ``cotangent``, a gradient with respect to the output of :meth:`represent`, to the parameters."""
        refuse_private("MLP", self.dp_sgd)
        return backpropagate_features("MLP", self.network(params), params, x, cotangent)


def _check_penalties(learner: Linear | Softmax) -> None:
    """Check that ``l2`` is a non-negative number, or a list of several."""
    setting = f"{type(learner).__name__}.l2"
    if not isinstance(learner.l2, tuple):
        validation.not_negative(setting, learner.l2)
        return

    for index, penalty in enumerate(learner.l2):
        validation.not_negative(f"{setting}[{index}]", penalty)
    if not 2 <= len(set(learner.l2)) == len(learner.l2) <= _MAX_PENALTIES:
        raise ConfigError(
            f"{setting} must be a number, or a list of 2 to {_MAX_PENALTIES} different ones, not {list(learner.l2)}"
        )
    if learner.keep_optimizer:
        raise ConfigError(f"{setting} lists several penalties, which keep_optimizer does not support; keep one of them")


def _list_penalties(l2: float | tuple[float, ...]) -> tuple[float, ...]:
    return tuple(sorted(l2)) if isinstance(l2, tuple) else ()


def _get_single_penalty(l2: float | tuple[float, ...]) -> float:
    return median_high(l2) if isinstance(l2, tuple) else l2


def _check_class_weights(name: str, class_weights: ClassWeights, dp_sgd: DPSGDConfig | None) -> None:
    """Check that the class weights are non-negative numbers, or else ``"balanced"`` without DP-SGD."""
    if not isinstance(class_weights, str):
        for index, weight in enumerate(class_weights or ()):
            validation.not_negative(f"{name}.class_weights[{index}]", weight)
        return

    validation.choice(f"{name}.class_weights", class_weights, ("balanced",))
    if dp_sgd is not None:
        raise ConfigError(
            f"{name}.class_weights 'balanced' leaks the party's label distribution, which voids the DP guarantee of"
            f" {name}.dp_sgd; give explicit weights"
        )


def _resolve_loss(loss: Loss | Literal["auto"], outputs: int) -> Loss:
    """Return the loss of a network. A classifier has two outputs or more, so ``auto`` can tell it from a regression."""
    if loss == "auto":
        return "mse" if outputs == 1 else "cross_entropy"
    return loss


def _count_last_layer(name: str, loss: str, classes: int | None, example: Examples) -> int:
    """Return the number of outputs or classes."""
    if loss == "logistic":
        if _count_outputs(example) < 2:
            raise ConfigError(
                f"{name}: loss 'logistic' needs several labels for each example; list them as the plan's targets, or for"
                " a single target, use Softmax"
            )
        return _count_outputs(example)

    is_open = loss == "auto" and classes is None
    if is_open and _count_outputs(example) > 1:
        raise ConfigError(f"{name}: loss 'auto' needs a single target; for several, set loss = 'mse' or 'logistic'")

    has_numbers = is_open and (not example.labelled or example.base[1].dtype.kind == "f")
    return _count_outputs(example) if loss == "mse" or has_numbers else _count_classes(name, classes, example)


def _count_outputs(example: Examples) -> int:
    """Return the number of targets of an example; 1 where another party has the targets."""
    if not example.labelled:
        return 1
    _, targets = example.base
    return max(math.prod(targets.shape[1:]), 1)


def _count_classes(name: str, classes: int | None, example: Examples) -> int:
    """Return ``classes`` if it is set, or else infer it from the labels."""
    if classes is not None:
        return classes

    _, labels = example.base
    if labels.ndim == 2 and labels.shape[1] == 1:
        labels = labels[:, 0]
    inputs.check_labels(name, labels, None)
    return infer_class_count(name, labels, "use Linear, or MLP with loss = 'mse'")
