"""The documents that a device receives: the task of a round, and the released model.

Both are JSON, and travel in an :class:`Envelope` with the signatures of their exact bytes. The server signs a model. A
task is written by the helper from its own copy of the plan, and signed by both. Its :class:`Privacy` terms therefore
hold even if the server lies.
"""

from __future__ import annotations

import math
from hashlib import sha256
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from hansa.core import terms
from hansa.device.statistics import Statistic, count_elements

SERVER: Final = "server"
HELPER: Final = terms.HELPER
"""The names of the two signing parties."""
TASK_LABEL: Final = "fleet/task/1"
MODEL_LABEL: Final = "fleet/model/1"
"""The labels under which they sign."""
PROTOCOL: Final = 2
"""The highest protocol that this SDK carries out. A task or a model states the lowest one that a device needs for it."""
NEVER: Final = 2**31 - 1
"""In a check-in, the round from which a device is eligible for a run that it will not join again."""

Count = Annotated[int, Meta(ge=0)]
Positive = Annotated[int, Meta(ge=1)]


class Blob(msgspec.Struct, frozen=True):
    """A file that a device downloads by the hex SHA-256 of its ``size`` bytes."""

    sha256: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]
    size: Count

    @staticmethod
    def of(content: bytes) -> Blob:
        """Return the reference to ``content``."""
        return Blob(sha256(content).hexdigest(), len(content))


class ExampleTensor(msgspec.Struct, frozen=True):
    """The type and shape of one example's input or target. A class index has the shape ``()``.

    Only a prefix takes float64, for a column whose variation float32 would lose.
    """

    dtype: Literal["float32", "int64", "float64"]
    shape: tuple[Positive, ...]


class GraphInterface(msgspec.Struct, frozen=True):
    """How to call a model's ONNX graphs.

    The training and inference graphs take a batch of exactly ``rows`` examples, in those of these inputs that they declare:

    ==============  ====================  ===================================================================
    ``parameters``  float32 (size,)       the trainable parameters
    ``frozen``      float32 (any,)        the content of :attr:`Graphs.frozen`
    ``x``, ``y``    (rows, ...)           the inputs and targets. A short batch is padded with its first row
    ``encoded``     float32 (rows, any)   the prefix's output for each row of ``x``
    ``weight``      float32 (rows,)       1 for an example, and 0 for padding
    ``noise``       float32 (noise_size)  uniform in [0, 1), for dropout. Only a training graph with dropout has it
    ==============  ====================  ===================================================================

    The training graph returns the batch's ``loss`` and its ``gradient``, of shape (size,). The inference graph returns the
    model's ``output`` for each row, the batch's ``loss`` and, for a classifier, its ``accuracy``. The prefix maps any
    number of rows of ``x`` to ``encoded``, whatever the parameters are.

    Args:
        rows, x, y, noise_size: as above.
        is_classifier: whether the inference graph returns ``accuracy``.
        features, classes: the names of the input's columns and of the classes, if they are known.
        applies_scaling: true if the model imputes and scales ``x`` as the plan does, so that it takes raw values; else absent.
    """

    rows: Positive
    x: ExampleTensor
    y: ExampleTensor
    noise_size: Count = 0
    is_classifier: bool = False
    features: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()
    applies_scaling: bool | msgspec.UnsetType = msgspec.UNSET


class Graphs(msgspec.Struct, frozen=True, omit_defaults=True):
    """The files of a model that no round changes.

    Args:
        training, inference, interface: its two graphs, and how to call them.
        prefix: a forward-only graph with its preprocessing and its frozen encoder. It needs protocol 2.
        frozen: the frozen weights that both graphs read, as little-endian float32. They need protocol 2.
    """

    training: Blob
    inference: Blob
    interface: GraphInterface
    prefix: Blob | None = None
    frozen: Blob | None = None

    @property
    def protocol(self) -> int:
        """The lowest protocol with which a device runs them."""
        return 1 if self.prefix is None and self.frozen is None else 2


class RateScale(msgspec.Struct, frozen=True):
    """A factor on the learning rate of the parameters from ``start`` up to ``stop``. A factor of 0 freezes them."""

    start: Count
    stop: Count
    scale: Annotated[float, Meta(ge=0)]


class LocalTraining(msgspec.Struct, frozen=True):
    """How a device trains. The optimizers follow PyTorch's formulas, and start without momentum in every round.

    A batch has ``GraphInterface.rows`` examples, and each epoch visits the examples in a new random order.

    Args:
        optimizer: the update rule.
        learning_rates: the learning rate of each epoch or step; the last one applies from there on.
        rates_per: whether ``learning_rates`` is indexed by the epoch or by the step.
        epochs: the number of passes over the examples.
        steps: if set, the number of batches to train on in place of ``epochs``.
        drop_last: whether to leave out an epoch's short last batch, unless it is the only one.
        max_grad_norm: if set, the L2 norm to which the gradient of the parameters that are not frozen is clipped.
        weight_decay: for ``adamw`` the decoupled decay, and otherwise the factor of an L2 term's gradient.
        momentum, nesterov: the settings of ``sgd``.
        beta_1, beta_2, eps: the settings of ``adam`` and ``adamw``.
        rate_scales: the parameters that learn at another rate.
    """

    optimizer: Literal["sgd", "adam", "adamw"]
    learning_rates: Annotated[tuple[float, ...], Meta(min_length=1)]
    rates_per: Literal["epoch", "step"] = "epoch"
    epochs: Positive = 1
    steps: Positive | None = None
    drop_last: bool = False
    max_grad_norm: float | None = None
    weight_decay: float = 0.0
    momentum: float = 0.0
    nesterov: bool = False
    beta_1: float = 0.9
    beta_2: float = 0.999
    eps: float = 1e-8
    rate_scales: tuple[RateScale, ...] = ()


class Model(msgspec.Struct, frozen=True, omit_defaults=True):
    """A global model, with what a device needs to run and to train it.

    Args:
        population: the name of the devices for which it is meant.
        round: the number of rounds for which it was trained; 0 for the initial model.
        parameters: the trainable parameters, as little-endian float32.
        graphs: None only in a simulation, whose devices call the plan's learner.
        training: the settings for the next round, and for local fine-tuning.
        protocol: the lowest protocol with which a device runs the model correctly.
        sequence: the number of its release, above that of every earlier one; 0 in a task, and if it is unnumbered.
    """

    population: str
    round: Count
    parameters: Blob
    graphs: Graphs | None
    training: LocalTraining
    protocol: Positive = 1
    sequence: Count = 0

    @property
    def size(self) -> int:
        """The number of trainable parameters."""
        return self.parameters.size // 4

    @property
    def blobs(self) -> tuple[Blob, ...]:
        """The files that a device downloads: the parameters, and those of :class:`Graphs`."""
        if self.graphs is None:
            return (self.parameters,)
        blobs = (self.parameters, self.graphs.training, self.graphs.inference, self.graphs.prefix, self.graphs.frozen)
        return tuple(blob for blob in blobs if blob is not None)


class Work(msgspec.Struct, frozen=True):
    """What a device computes for its report. See :func:`hansa.device.report.assemble_vector`.

    Args:
        model: the model to train or to evaluate; None if the statistics need none.
        clip_norm: the L2 norm to which the model update is clipped; None if the device does not train.
        statistics: what the device measures.
        statistics_share: the share of the report's squared norm that the statistics may take.
    """

    model: Model | None
    clip_norm: Annotated[float, Meta(gt=0)] | None
    statistics: tuple[Statistic, ...]
    statistics_share: Annotated[float, Meta(ge=0, le=1)]

    @property
    def update_size(self) -> int:
        """The number of elements of the model update; 0 if the device does not train."""
        if self.model is None or self.clip_norm is None:
            return 0
        return self.model.size

    @property
    def size(self) -> int:
        """The number of elements of a report's vector."""
        return self.update_size + count_elements(self.statistics)


class Privacy(msgspec.Struct, frozen=True, omit_defaults=True):
    """The terms that the helper guarantees for a whole run, to a device that keeps the participation limits.

    Args:
        epsilon, delta: the DP guarantee for one installation; both None if the helper adds no noise.
        min_separation: the least difference between the numbers of two rounds in which a device takes part.
        max_participations: the number of rounds in which a device may take part.
        min_reports: the smallest batch whose sum the helper releases.
        has_independent_helper: False if the server's operator may run the helper, and so could read single reports.
        mu: the whole run's sensitivity, in standard deviations of its Gaussian noise. Runs that state it compose tightly.
    """

    epsilon: Annotated[float, Meta(ge=0)] | None
    delta: Annotated[float, Meta(ge=0)] | None
    min_separation: Positive
    max_participations: Positive
    min_reports: Positive
    has_independent_helper: bool
    mu: Annotated[float, Meta(gt=0)] | None = None

    def find_next_round(self, last_round: int, participations: int) -> float:
        """Return the first round that a device may join after its earlier ones; infinity if it may join no more.

        >>> privacy = Privacy(8.0, 1e-8, 12, 2, 400, True)
        >>> privacy.find_next_round(0, 0), privacy.find_next_round(3, 1), privacy.find_next_round(15, 2)
        (1, 15, inf)
        """
        if participations == 0:
            return 1
        if participations >= self.max_participations:
            return math.inf
        return last_round + self.min_separation


class NormProof(msgspec.Struct, frozen=True):
    """The parameters of :class:`~hansa.crypto.zk.pine.Pine` that do not follow from the rest of a task."""

    chunk_length: Annotated[int, Meta(ge=1, le=2**12)]
    norm_chunk_length: Annotated[int, Meta(ge=1, le=2**20)]


class Task(msgspec.Struct, frozen=True, omit_defaults=True):
    """The invitation to one round.

    Args:
        version: the version of this format and of the report's.
        population: the name of the devices that are invited.
        round: the round, from 1.
        seconds: the round's deadline, after which it ends as soon as it has the minimum batch.
        privacy: the run's terms.
        summands: sets the fixed-point scale, floor((2^31 - 1) / summands), so that the noised sum cannot overflow.
        report_key: the helper's X25519 public key for this round alone.
        work: what the device computes.
        protocol: the lowest protocol with which a device carries out the task correctly; at least that of its model.
        proof: if set, a report is shared modulo a prime, with a proof that its norm is at most the scale.
    """

    version: Literal[1]
    population: str
    round: Positive
    seconds: float
    privacy: Privacy
    summands: Positive
    report_key: Annotated[bytes, Meta(min_length=32, max_length=32)]
    work: Work
    protocol: Positive = 1
    proof: NormProof | None = None


class Envelope(msgspec.Struct, frozen=True):
    """A signed task or model, as a gateway serves it.

    Args:
        run: the run's ID, which every signature covers.
        payload: the JSON of a :class:`Task` or a :class:`Model`.
        signatures: the Ed25519 signature of each signing party, by its name.
    """

    run: str
    payload: bytes
    signatures: dict[str, bytes]
