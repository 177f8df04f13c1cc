"""The optional methods of a learner. A function beside an interface calls it, and handles a learner that lacks it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal, Protocol, TypeAlias, runtime_checkable

from hansa.core.examples import Examples
from hansa.core.introspection import implements
from hansa.core.learner.interface import Learner
from hansa.core.params import Params
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.rng import Key
from hansa.core.services import Service
from hansa.core.tensor import Array, Rows
from hansa.errors import ConfigError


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


class SupportsDeviceCheck(Protocol):
    """A learner that computes on a device that a machine may lack."""

    def check_device(self) -> None:
        """Raise ``ConfigError`` unless this machine has the device."""
        ...


def check_device(learner: Learner) -> None:
    """Call the learner's optional ``check_device``, before a run, on each machine where a party trains.

    Raises:
        ConfigError: this machine does not have the learner's device.
    """
    if implements(learner, SupportsDeviceCheck):
        learner.check_device()


NAME_GPU: Final[Service[Callable[[str], str]]] = Service("hansa.learners.torch.model.device")
"""Returns the name of the GPU that a PyTorch ``device`` setting selects in this process; empty for the CPU."""


class SupportsScaling(Protocol):
    """A learner that applies the scaling that a model carries to its features."""

    @property
    def applies_scaling(self) -> bool:
        """True; the decorator :func:`hansa.core.model.scaling.applies_scaling` sets it."""
        ...


class SupportsTargetScaling(Protocol):
    """A learner whose regression targets may be standardized too."""

    def rescale_outputs(self, params: Params, mean: float, std: float) -> Params:
        """Return the model whose outputs are ``mean + std * outputs``."""
        ...


class HasMinibatches(Protocol):
    """A learner without the setting ``batch_size``, whose library chooses the batches."""

    @property
    def minibatch_size(self) -> int | None:
        """The number of examples in a step; None for full batches."""
        ...


class HasModelSetting(Protocol):
    """A learner whose user chooses the model."""

    @property
    def model(self) -> object:
        """The model as the user gave it, such as a factory or an import path."""
        ...


@runtime_checkable
class TreeLearner(Protocol):
    """A learner of tree models. Trees cannot be averaged, so only one dedicated protocol can train them."""

    @property
    def grown_by(self) -> str:
        """That protocol's name in plans."""
        ...


@runtime_checkable
class SupportsNativeModel(Protocol):
    """A learner that can convert parameters into its library's native model object."""

    def to_native(self, params: Params) -> Any:
        """Return the native model with these parameters, for use outside Hansa."""
        ...


@runtime_checkable
class SupportsUnsharedTensors(Protocol):
    """A learner whose models have tensors that are never sent: integers, masks and aliases of tied weights."""

    def to_state_dict(self, params: Params) -> Mapping[str, Array]:
        """Return all tensors of the model with these parameters, by the library's names."""
        ...


@runtime_checkable
class SupportsAdapters(Protocol):
    """A learner that knows the scale of its LoRA adapters: an adapted matrix is ``W + adapter_scale * B A``."""

    @property
    def adapter_scale(self) -> float | None:
        """The scale; None if unknown."""
        ...


@runtime_checkable
class SupportsDP(Protocol):
    """A learner that supports DP-SGD: a dataclass whose field ``dp_sgd``, or else ``private``, holds the settings.

    The guarantee needs a secret training key, which protocols get from :func:`hansa.core.party.fit_key`.
    """

    @property
    def private(self) -> object | None:
        """The :class:`hansa.learners.DPSGDConfig`; None if DP-SGD is off."""
        ...

    def privacy_event(self, examples: int) -> DPSGDEvent | None:
        """Return the privacy event of one local training on this many examples; None if DP-SGD is off."""
        ...


class HasDPSettings(Protocol):
    """The part of :class:`SupportsDP` that tells whether DP-SGD is on."""

    @property
    def private(self) -> object | None:
        """The settings of DP-SGD; None if it is off."""
        ...


def uses_dp_sgd(learner: Learner) -> bool:
    """Return whether the learner trains with DP-SGD."""
    # Called for every contribution, and isinstance on a Protocol costs as much as a small training.
    return implements(learner, HasDPSettings) and isinstance(learner, SupportsDP)


def example_release(learner: Learner, examples: int) -> DPSGDEvent | None:
    """Return the privacy event of one local training on this many examples; None without DP-SGD."""
    return learner.privacy_event(examples) if isinstance(learner, SupportsDP) else None


@runtime_checkable
class SupportsPredict(Protocol):
    """A learner that returns its model's outputs, for distillation, ensembles and inference."""

    def predict(self, params: Params, x: Array) -> Array:
        """Return the outputs for features ``x`` (n, ...): scores of shape (n, classes), or values of shape (n, ...)."""
        ...


Scale: TypeAlias = Literal["logits", "probabilities", "scores", "numbers", "label_logits"]
"""The kind of a model's outputs.

``logits`` become probabilities by softmax, or by the sigmoid for a single binary output. ``probabilities`` need no
conversion. ``scores`` only rank the classes, and are positive for the positive class. ``numbers`` are regression
outputs, for example on 0/1 labels. ``label_logits`` are those of a multi-label model, and each has its own sigmoid.
"""


@runtime_checkable
class SupportsOutputScale(Protocol):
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
class SupportsRepresentations(Protocol):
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
class SupportsSplit(Protocol):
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
class SupportsFreezing(Protocol):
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


def keeps_statistics(learner: object) -> bool:
    """Return whether the learner keeps running statistics local, should its model have any."""
    return implements(learner, SupportsLocalStatistics) and learner.keeps_statistics


def has_local_statistics(learner: Learner, params: Params) -> bool:
    """Return whether ``params`` has running statistics that stay local to each party."""
    if params.layout.trained == params.layout.size:
        return False
    return isinstance(learner, SupportsLocalStatistics) and learner.keeps_statistics


@runtime_checkable
class SupportsNotes(Protocol):
    """A learner that can warn its owner before a run, for example about a slow training path."""

    def describe_warnings(self, params: Params, example: Examples) -> str:
        """Return a note about training ``params`` on examples like ``example``; empty if there is none.

        Raises:
            ConfigError: the learner's settings cannot train this model.
        """
        ...


def get_learner_note(learner: Learner, params: Params, example: Examples) -> str:
    """Return the learner's note, or an empty string."""
    return learner.describe_warnings(params, example) if isinstance(learner, SupportsNotes) else ""


def get_full_model(learner: Learner, params: Params, example: Examples) -> Params:
    """Return the full model, including its frozen parts unless the layout omits them."""
    if params.layout.omits_base or not isinstance(learner, SupportsFreezing):
        return params

    full = learner.with_frozen(params, example)
    groups = params.layout.groups
    if groups:
        return Params(full.flat, dataclasses.replace(full.layout, groups=groups))
    return full
