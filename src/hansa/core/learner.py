"""The :class:`Learner` interface: training and evaluation as pure functions of parameters and examples.

A learner adapts one ML library. It is stateless: the same arguments give the same result in any process. Its method
``capabilities`` declares which parts of :class:`LocalWork` it carries out; see :mod:`hansa.core.capabilities`. Optional methods, such as
``predict``, are typed by the ``Supports*`` interfaces.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal, Protocol, TypeAlias, runtime_checkable

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.core.examples import Examples
from hansa.core.local_step import LossTerm, StepRule
from hansa.core.params import Layout, Params
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.renames.interfaces import RenamedInterface, with_standard_names
from hansa.core.renames.structs import RenamedStruct
from hansa.core.renames.table import LOCAL_WORK
from hansa.core.rng import Key
from hansa.core.tensor import Array, Rows, stacked
from hansa.core.update import Update
from hansa.errors import ConfigError, nearest

Metrics: TypeAlias = Mapping[str, float]
"""Values by the name of their metric, such as ``{"loss": 0.3}``."""


class LocalWork(msgspec.Struct, metaclass=RenamedStruct, former_names=LOCAL_WORK, frozen=True, gc=False):
    """An algorithm's settings for one local training, on top of the learner's own.

    The local objective is the learner's loss plus ``proximal / 2 * ||w - w0||^2 + <linear, w - w0>``, where ``w0`` is
    the received model. FedProx sets the first term, SCAFFOLD and FedDyn the second. Each step's gradient is therefore
    ``g + proximal * (w - w0) + linear``. See ``hansa.learners.objectives`` for the named terms.

    A learner carries out only the requests that it declares; :class:`~hansa.core.capabilities.Feature` lists them.

    Args:
        round: the round, from 1, for learning-rate schedules and gradual unfreezing. 0 means outside any round, and
            disables both.
        proximal: the non-negative coefficient of the proximal term.
        gradient_correction: the linear term, shape (size,), or None.
        epochs: overrides the learner's number of local epochs.
        steps: a number of local steps to run instead of epochs.
        full_batch: whether to use all examples in one batch, regardless of the learner's batch size.
        lr_scale: a multiplier on the learner's learning rate.
        statistics: whether the update includes the change in running statistics, even if they stay local.
        initial_params: the initial values, shape (size,); None for the received model. Both terms still refer to the received
            model, and the update is relative to ``initial_params``.
        trainable: the names of the tensors to train; None for all. The others are frozen: neither gradients, weight decay
            nor momentum move them.
        traces_sgd: whether a learner that runs the user's own optimizer must verify that it is SGD, and report the
            scalars ``base_rate`` (the learning rate before any schedule) and ``displacement`` (how far its steps move a
            parameter under a constant gradient of 1).
        returns_model: whether ``Update.delta`` must hold the trained model instead of its change.
        reports_gradient: whether a learner that runs the user's own optimizer must append to its delta the mean gradient
            of its steps, without the two terms. The delta then has shape (2 * size,).
        batch_size: overrides the learner's batch size. Like that, it does not apply to a party's own ``DataLoader``.
        step_rule: computes each step's gradient in place of the loss's own; see :mod:`hansa.core.local_step`.
        loss_term: a term in PyTorch that is added to each batch's loss.
        logit_offsets: added to the model's outputs inside the training loss, shape (outputs,). An offset of minus infinity
            removes that class from the softmax.
        batches_per_step: if set, each step samples this many disjoint batches from all examples, in place of continuing an
            epoch, and a ``step_rule`` gets them one after the other. They shrink if the examples are too few. The number of
            steps stays the same. Data that is read lazily keeps its loader's batches.
    """

    round: int = 0
    proximal: float = 0.0
    gradient_correction: Array | None = None
    epochs: int | None = None
    steps: int | None = None
    full_batch: bool = False
    lr_scale: float = 1.0
    statistics: bool = False
    initial_params: Array | None = None
    trainable: frozenset[str] | None = None
    traces_sgd: bool = False
    returns_model: bool = False
    reports_gradient: bool = False
    batch_size: int | None = None
    step_rule: StepRule | None = None
    loss_term: LossTerm | None = None
    logit_offsets: Array | None = None
    batches_per_step: int | None = None

    @property
    def plain(self) -> bool:
        """Whether no field is an array or a function, so that the value can be compared and hashed."""
        has_arrays = not (
            self.gradient_correction is None and self.initial_params is None and self.logit_offsets is None
        )
        return not has_arrays and not self.has_callables

    @property
    def has_callables(self) -> bool:
        """Whether the algorithm's own code runs inside the training, as a step rule or a loss term."""
        return self.step_rule is not None or self.loss_term is not None


@runtime_checkable
class Learner(Protocol):
    """The adapter for one ML library: three pure methods."""

    def init(self, rng: Key, example: Examples) -> Params:
        """Return fresh parameters for examples with the shapes and dtypes of ``example``."""
        ...

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train from ``params`` on ``data``; ``scalars`` holds at least ``loss`` and ``steps``."""
        ...

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the mean of each metric over ``data``: always ``loss``, and others depending on the task.

        For :class:`~hansa.core.examples.LocalData`, ``examples`` is the number of examples behind the means.
        """
        ...


@runtime_checkable
class SupportsBatchFit(Protocol, metaclass=RenamedInterface):
    """A trainer of many parties in one call: a :class:`BatchLearner`, or an algorithm's own trainer.

    *Invariant*: as for :class:`BatchLearner`.
    """

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party, as :meth:`Learner.fit` does."""
        ...

    def fit_many(
        self, params: Params, datas: Sequence[Examples], works: Sequence[LocalWork], rngs: Sequence[Key]
    ) -> list[Update]:
        """Train each party, starting from the same model."""
        ...

    def clients_per_batch(self, params: Params) -> int:
        """Return how many parties to train in one call, from the model's size alone."""
        ...


@runtime_checkable
class BatchLearner(Learner, Protocol, metaclass=RenamedInterface):
    """A learner that can train many parties in one call.

    *Invariant*: ``fit_many(p, datas, works, rngs)[i]`` equals ``fit(p, datas[i], works[i], rngs[i])`` within the
    learner's stated tolerance, whatever else is in the batch. The same batch gives bit-identical results. If each party
    has its own model, read ``p[i]`` for ``p``.
    """

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train each party from a shared model or its own. The updates may be rows of one lazily computed batch."""
        ...

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as ``evaluate`` does."""
        ...

    def clients_per_batch(self, params: Params) -> int:
        """Return how many parties to train in one call, from the model's size alone."""
        ...


@runtime_checkable
class SupportsSampleWeights(Protocol):
    """A learner that applies :attr:`~hansa.core.examples.Examples.weights` in training and evaluation.

    *Invariants*: constant weights change nothing. The loss over ``data`` is ``sum(w_i * loss_i) / sum(w_i)``, and an
    update's weight is ``sum(w_i)``, so the federated average matches the weighting of the pooled examples.
    """

    def check_weights(self) -> None:
        """Check that the learner's settings are compatible with sample weights.

        Raises:
            ConfigError: a setting is incompatible.
        """
        ...


def check_weights(learner: Learner, example: Examples) -> None:
    """Check before a run that the learner's settings are compatible with sample weights, if ``example`` has them.

    Raises:
        ConfigError: they are not.
    """
    if example.weights is None:
        return
    if not isinstance(learner, SupportsSampleWeights):
        raise ConfigError(
            f"the examples have weights, but the learner {type(learner).__name__} does not support sample weights; remove them, or"
            " use Linear, Softmax, MLP, Sklearn, Torch or BoostedTrees"
        )

    learner.check_weights()


def check_device(learner: Learner) -> None:
    """Call the learner's optional ``check_device``, before a run, on each machine where a party trains.

    Raises:
        ConfigError: this machine does not have the learner's device.
    """
    check = getattr(learner, "check_device", None)
    if check is not None:
        check()


@runtime_checkable
class TreeLearner(Protocol):
    """A learner of tree models. Trees cannot be averaged, so only one dedicated protocol can train them."""

    @property
    def grown_by(self) -> str:
        """That protocol's name in plans."""
        ...


@runtime_checkable
class SupportsNativeModel(Protocol, metaclass=RenamedInterface):
    """A learner that can convert parameters into its library's native model object."""

    def to_native(self, params: Params) -> Any:
        """Return the native model with these parameters, for use outside Hansa."""
        ...


@runtime_checkable
class SupportsUnsharedTensors(Protocol, metaclass=RenamedInterface):
    """A learner whose models have tensors that are never sent: integers, masks and aliases of tied weights."""

    def to_state_dict(self, params: Params) -> Mapping[str, Array]:
        """Return all tensors of the model with these parameters, by the library's names."""
        ...


def get_initial_values(params: Params | Sequence[Params]) -> tuple[Params, Array]:
    """Return a model with the shared layout, and the parties' initial values.

    The values have shape (size,) if all parties share one model, and (parties, size) otherwise.

    Raises:
        ConfigError: the parties' models differ in layout.
    """
    if isinstance(params, Params):
        return params, params.flat
    if any(model.layout != params[0].layout for model in params):
        raise ConfigError(
            "the parties' models differ in layout, so they cannot be trained in one batch; train each alone"
        )

    return params[0], stacked([model.flat for model in params])


def fit_sequentially(
    fit: Callable[[Params, Examples, LocalWork, Key], Update],
    params: Params | Sequence[Params],
    datas: Sequence[Examples],
    works: Sequence[LocalWork],
    rngs: Sequence[Key],
) -> list[Update]:
    """Implement ``fit_many`` by calling ``fit`` once per party, for libraries that train one model at a time."""
    models = [params] * len(datas) if isinstance(params, Params) else params
    return [fit(*arguments) for arguments in zip(models, datas, works, rngs, strict=True)]


def apply_start_values(
    params: Params | Sequence[Params], works: Sequence[LocalWork]
) -> tuple[Params | Sequence[Params], Sequence[LocalWork]]:
    """Return equivalent models and settings in which :attr:`LocalWork.initial_params` is folded into the model.

    The proximal term stays centred on ``w0``. For a start ``s``, ``proximal * (w - w0)`` equals ``proximal * (w - s)``
    plus the constant ``proximal * (s - w0)``, which moves into the linear term.

    >>> model = Params.of({"w": np.zeros(2)}, dtype="float64")
    >>> models, works = apply_start_values(model, [LocalWork(proximal=0.5, initial_params=np.array([2.0, 4.0]))])
    >>> models[0].flat.tolist(), works[0].gradient_correction.tolist(), works[0].initial_params
    ([2.0, 4.0], [1.0, 2.0], None)

    Raises:
        ConfigError: a start differs in size from the model.
    """
    if all(work.initial_params is None for work in works):
        return params, works

    models = [params] * len(works) if isinstance(params, Params) else list(params)
    folded = list(works)
    for i, (model, work) in enumerate(zip(models, works, strict=True)):
        if work.initial_params is None:
            continue
        if work.initial_params.shape != model.flat.shape:
            raise ConfigError(
                f"LocalWork.initial_params has shape {work.initial_params.shape}, but the model has {model.flat.shape}"
            )

        models[i] = model.replaced(work.initial_params)
        linear = work.gradient_correction
        if work.proximal:
            offset = work.proximal * (models[i].flat - model.flat)
            linear = offset if linear is None else linear + offset

        folded[i] = replace(work, gradient_correction=linear, initial_params=None)

    return models, folded


def make_frozen_mask(layout: Layout, trains: frozenset[str] | None) -> Array | None:
    """Return the mask of trainable elements to freeze when only the tensors ``trains`` are trained; None for None.

    >>> make_frozen_mask(Params.of({"body": np.ones(2), "head": np.ones(1)}).layout, frozenset({"head"})).tolist()
    [True, True, False]

    Raises:
        ConfigError: the model has no such tensor.
    """
    if trains is None:
        return None

    for name in sorted(trains):
        if name not in layout.names:
            raise ConfigError(f"the model has no tensor {name!r} to train; {nearest(name, layout.names)}")

    mask = np.ones(layout.size, np.bool_)
    for name, part in layout.views(mask).items():
        part[...] = name not in trains

    return mask[: layout.trained]


@runtime_checkable
class SupportsAdapters(Protocol):
    """A learner that knows the scale of its LoRA adapters: an adapted matrix is ``W + adapter_scale * B A``."""

    @property
    def adapter_scale(self) -> float | None:
        """The scale; None if unknown."""
        ...


@runtime_checkable
class SupportsDP(Protocol, metaclass=RenamedInterface):
    """A learner that supports DP-SGD: a dataclass with the field ``private``.

    The guarantee needs a secret training key, which protocols get from :func:`hansa.core.party.fit_key`.
    """

    @property
    def private(self) -> object | None:
        """The :class:`hansa.learners.DPSGDConfig`; None if DP-SGD is off."""
        ...

    def privacy_event(self, examples: int) -> DPSGDEvent | None:
        """Return the privacy event of one local training on this many examples; None if DP-SGD is off."""
        ...


def uses_dp_sgd(learner: Learner) -> bool:
    """Return whether the learner trains with DP-SGD."""
    # Called for every contribution, and isinstance on a Protocol costs as much as a small training.
    return getattr(learner, "private", None) is not None and isinstance(learner, SupportsDP)


def example_release(learner: Learner, examples: int) -> DPSGDEvent | None:
    """Return the privacy event of one local training on this many examples; None without DP-SGD."""
    return with_standard_names(learner).privacy_event(examples) if isinstance(learner, SupportsDP) else None


@runtime_checkable
class SupportsPredict(Protocol):
    """A learner that returns its model's outputs, for distillation, ensembles and inference."""

    def predict(self, params: Params, x: Array) -> Array:
        """Return the outputs for features ``x`` (n, ...): scores of shape (n, classes), or values of shape (n, ...)."""
        ...


Scale: TypeAlias = Literal["logits", "probabilities", "scores", "numbers"]
"""The kind of a model's outputs.

``logits`` become probabilities by softmax, or by the sigmoid for a single binary output. ``probabilities`` need no
conversion. ``scores`` only rank the classes, and are positive for the positive class. ``numbers`` are regression
outputs, for example on 0/1 labels.
"""


@runtime_checkable
class SupportsOutputScale(Protocol, metaclass=RenamedInterface):
    """A learner that declares the kind of its outputs, so that they can be converted to classes and probabilities."""

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the kind of :meth:`SupportsPredict.predict`'s outputs for inputs shaped like ``x`` (n, ...)."""
        ...


@runtime_checkable
class SupportsGradients(Protocol):
    """A learner that returns gradients, for algorithms that send or inspect them.

    *Invariants*: ``gradient`` is the gradient of ``evaluate``'s loss plus the learner's regularizers, and 0 for running
    statistics. ``gradients(p, datas)[i]`` equals ``gradient(p, datas[i])``.
    """

    def gradient(self, params: Params, data: Examples) -> Array:
        """Return the gradient of the mean loss over ``data``: shape (size,)."""
        ...

    def gradients(self, params: Params, datas: Sequence[Examples]) -> Rows:
        """Return one gradient per element of ``datas``, each a party's dataset or a single example."""
        ...


@runtime_checkable
class SupportsRepresentations(Protocol, metaclass=RenamedInterface):
    """A learner that exposes the representation that feeds its model's last layer.

    *Invariant*: ``pulled(p, x, slope)`` is the gradient of ``(represent(p, x) * slope).sum()`` with respect to ``p``.
    """

    def represent(self, params: Params, x: Array) -> Array:
        """Return the representation of ``x`` in evaluation mode, shape (n, width)."""
        ...

    def representation_vjp(self, params: Params, x: Array, cotangent: Array) -> Array:
        """Backpropagate ``cotangent``, the gradient at the representation, to the parameters: shape (size,)."""
        ...


@runtime_checkable
class SupportsSplit(Protocol, metaclass=RenamedInterface):
    """A learner whose model can be one segment of a network in split learning.

    A bottom party sends the activations from ``forward`` to the party above. The top party computes the loss on its
    labels. Each party's ``backward`` then returns its parameter gradient and the gradient to send to the party below.

    *Invariant*: with ``loss, grad = loss_and_grad(forward(p, x, k), y)``, ``backward(p, x, grad, k)[0]`` is the
    gradient of ``loss`` plus the learner's regularizers. By the chain rule this holds across any number of segments.

    Reference: Gupta and Raskar, "Distributed learning of deep neural network over multiple agents", 2018, algorithm 1.
    """

    def forward(self, params: Params, x: Array, rng: Key) -> Array:
        """Return the activations for ``x`` in training mode, shape (n, ...)."""
        ...

    def backward(self, params: Params, x: Array, slope: Array, rng: Key) -> tuple[Array, Array]:
        """Return the gradients with respect to the parameters, shape (size,), and to ``x``.

        ``slope`` is the gradient with respect to the activations. ``rng`` must be the forward pass's key, so that
        dropout uses the same mask.
        """
        ...

    def loss_and_grad(self, output: Array, y: Array) -> tuple[float, Array]:
        """Return the mean loss of ``output`` (n, ...) against targets ``y``, and its gradient with respect to ``output``."""
        ...


@runtime_checkable
class SupportsFreezing(Protocol, metaclass=RenamedInterface):
    """A learner whose models may have frozen parts.

    ``init`` and updates omit the frozen parts, so they are never sent. Each party rebuilds them from the model itself.
    """

    def with_frozen(self, params: Params, example: Examples) -> Params:
        """Return ``params`` followed by the frozen parts, for examples like ``example``."""
        ...


@runtime_checkable
class SupportsLocalStatistics(Protocol):
    """A learner whose running statistics can stay local to each party instead of being averaged.

    Its updates omit them unless :attr:`LocalWork.statistics` is set, which the party's own program does in order to
    store them.
    """

    @property
    def keeps_statistics(self) -> bool:
        """Whether the running statistics stay local."""
        ...


@runtime_checkable
class SupportsConstantBuffers(Protocol):
    """A learner that can tell running statistics from constant buffers. For other learners, every buffer may change."""

    def list_running_statistics(self, params: Params, example: Examples) -> frozenset[str]:
        """Return the buffers that training changes. The answer must not depend on the values in ``example``."""
        ...


def has_local_statistics(learner: Learner, params: Params) -> bool:
    """Return whether ``params`` has running statistics that stay local to each party."""
    if params.layout.trained == params.layout.size:
        return False
    return isinstance(learner, SupportsLocalStatistics) and learner.keeps_statistics


@runtime_checkable
class SupportsNotes(Protocol, metaclass=RenamedInterface):
    """A learner that can warn its owner before a run, for example about a slow training path."""

    def describe_warnings(self, params: Params, example: Examples) -> str:
        """Return a note about training ``params`` on examples like ``example``; empty if there is none.

        Raises:
            ConfigError: the learner's settings cannot train this model.
        """
        ...


def get_learner_note(learner: Learner, params: Params, example: Examples) -> str:
    """Return the learner's note, or an empty string."""
    return with_standard_names(learner).describe_warnings(params, example) if isinstance(learner, SupportsNotes) else ""


def get_full_model(learner: Learner, params: Params, example: Examples) -> Params:
    """Return the full model, including its frozen parts unless the layout omits them."""
    if params.layout.omits_base or not isinstance(learner, SupportsFreezing):
        return params

    full = with_standard_names(learner).with_frozen(params, example)
    groups = params.layout.groups
    if groups:
        return Params(full.flat, dataclasses.replace(full.layout, groups=groups))
    return full


_MEMORIZED_LOSS: Final = 0.02
"""The mean loss at which examples count as memorized, firmly enough to survive later training on other data."""
_BURST: Final = LocalWork(steps=20, lr_scale=0.1)
"""One short burst of training, so that the model changes no more than necessary."""
_MAX_BURSTS: Final = 200


def overfit(learner: Learner, params: Params, examples: Examples, key: Key) -> Params:
    """Fine-tune the model until it has memorized a few examples, for at most 200 short bursts.

    Raises:
        ConfigError: the model has running statistics, which out-of-distribution examples would corrupt.
    """
    if params.layout.buffers:
        raise ConfigError(
            "a model with running statistics cannot memorize a few out-of-distribution examples; use a normalization"
            " layer without them, such as GroupNorm"
        )

    for burst in range(_MAX_BURSTS):
        if learner.evaluate(params, examples)["loss"] <= _MEMORIZED_LOSS:
            break
        params = params + learner.fit(params, examples, _BURST, key.child("lesson", burst)).delta.array

    return params
