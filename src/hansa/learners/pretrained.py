"""Transfer learning on the features of a frozen, pretrained backbone, which each party computes once and caches."""

from __future__ import annotations

import math
import mmap
import weakref
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, Protocol, final, runtime_checkable

import numpy as np
import numpy.typing as npt

from hansa.config.registry import PRETRAINED
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Capabilities, Feature, LearnerFacts, get_capabilities, get_learner_facts
from hansa.core.capabilities.learner_facts import FrozenBase
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import (
    BatchLearner,
    Learner,
    LocalWork,
    Metrics,
    Scale,
    SupportsDP,
    SupportsGradients,
    SupportsOutputScale,
    SupportsPredict,
    SupportsSampleWeights,
    check_device,
)
from hansa.core.params import Params
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.rng import Key
from hansa.core.tensor import Array, Rows
from hansa.core.update import Update
from hansa.errors import ConfigError, MissingExtra
from hansa.learners.numpy import Softmax
from hansa.privacy.dp_sgd import DPSGDConfig

if TYPE_CHECKING:
    from hansa.learners.torch.model.feature_extractor import FrozenNetwork

_BLOCK_ROWS: Final = 32
"""Rows per feature-extraction batch. Batch boundaries are fixed, so features do not depend on which party asks first."""
_DIGEST_BYTES: Final = 32


@runtime_checkable
class Head(
    BatchLearner,
    SupportsGradients,
    SupportsPredict,
    SupportsOutputScale,
    SupportsDP,
    SupportsSampleWeights,
    Protocol,
):
    """The capabilities that :class:`Pretrained` delegates to its head."""


@final
@dataclass(frozen=True, kw_only=True)
class Pretrained:
    """Train a small head on the features of a frozen, pretrained network.

    >>> from torch import nn
    >>> from hansa.learners import Pretrained
    >>> learner = Pretrained(base=lambda: nn.Sequential(nn.Linear(4, 8), nn.ReLU()), head=Softmax(classes=2))
    >>> data = Examples(np.eye(4, dtype=np.float32), np.array([0, 1, 0, 1]))
    >>> learner.init(Key.root(0), data).tensors()["weight"].shape
    (2, 8)

    With an ``"hf:"`` base and a ``folder:`` or ``text:`` source, this is another spelling of a plan's ``embeddings``: the
    plan replaces this learner by its head, the checkpoint's own processor prepares the images or texts, and a GPU is
    used if there is one. The rest of this description applies to arrays, and to a module of your own, which also takes
    the images of ``folder:``.

    *Guarantees*: training is bit-identical to training the head on :meth:`features`. Each row's features are computed
    once, cached while the party's data is in memory, and never written to disk. Only the head is trained and sent, with
    a SHA-256 digest of the base. A party whose base differs raises a ``ConfigError`` before it trains or evaluates.

    Args:
        base: ``"hf:"`` plus the name or folder of a pretrained transformer, as in :class:`hansa.learners.LoRA`; the
            features are its mean-pooled last hidden state. It takes token ids (see :meth:`tokens`) or images of shape
            (3, height, width) or (height, width), as bytes or floats in [0, 1], which it resizes. Alternatively a
            module, a module factory or its import path ``"package.module:Name"``; the features are then its output.
        head: the head's learner: ``Softmax``, ``Linear``, ``MLP`` or ``Torch``.
        dp_sgd: DP-SGD settings for the head; by default the head's own, which are moved here. The base then runs
            on one example at a time, so that no example affects the features of another.
        device: the base's device, as for :class:`Torch`.

    Raises:
        ConfigError: a setting is invalid.
    """

    base: str | Callable[..., Any]
    head: Learner = field(default_factory=Softmax)
    dp_sgd: DPSGDConfig | None = None
    device: str = "auto"
    trained: Head = field(init=False, repr=False, compare=False)
    """The head with the DP-SGD settings applied."""

    def __post_init__(self) -> None:
        coerce_fields(self, "device")
        if not isinstance(self.head, Head):
            raise ConfigError(f"Pretrained.head must be Softmax, Linear, MLP or Torch, not {type(self.head).__name__}")

        head: Any = self.head
        object.__setattr__(self, "dp_sgd", self.dp_sgd or head.private)
        object.__setattr__(self, "head", replace(head, dp_sgd=None))
        object.__setattr__(self, "trained", replace(head, dp_sgd=self.dp_sgd))

    def features(self, x: Array) -> Array:
        """Return the features of examples ``x`` (n, ...): shape (n, width), float32.

        Raises:
            ConfigError: the base cannot be loaded, or does not accept these inputs.
            MissingExtra: torch, or for a transformer its library, is not installed.
        """
        return self._base(x.shape[1:]).features(x)

    def tokens(self, texts: Sequence[str], length: int) -> Array:
        """Return the first ``length`` tokens of each text for a transformer: shape (n, length), int64."""
        from hansa.learners.torch.model.lora import LoRA

        return LoRA(base=str(self.base)).tokens(texts, length)

    def check_device(self) -> None:
        """Reject a ``device`` of the base or the head that this machine does not have."""
        check_device(self.trained)
        with suppress(ModuleNotFoundError):  # init names the missing extra
            from hansa.learners.torch.model.device import resolve_device

            resolve_device("Pretrained", self.device)

    def capabilities(self) -> Capabilities:
        """Return what the head supports, for features that are extracted once."""
        head = get_capabilities(self.trained)
        return replace(
            head,
            features=set(head.features) - {Feature.REPRESENTATIONS, Feature.SPLIT_TRAINING},
            data_options=("weight", "missing"),
            lazy_data="fallback",
            has_local_tensors=False,
            name="",
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        head = get_learner_facts(self.head)
        checkpoint = self.base if isinstance(self.base, str) and self.base.startswith(PRETRAINED) else ""
        return LearnerFacts(
            frozen_base=FrozenBase(checkpoint, self.trained, self.device),
            loss=head.loss,
            metrics=head.metrics,
            optimizer=head.optimizer,
            batch_size=head.batch_size,
            epochs=head.epochs,
            has_dp_sgd=self.dp_sgd is not None,
            can_share_noise=head.can_share_noise,
            list_devices=lambda: [self.device, *head.list_devices()],
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return fresh parameters of the head, marked with the base's digest."""
        if isinstance(example, LocalData):
            head = self.trained.init(rng, self._make_example(example))
        else:
            head = self.trained.init(rng, self._with_features(example))

        digests = head.layout.frozen + self._base(example.shape).digest
        return Params(head.flat, replace(head.layout, frozen=digests))

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train the head of one party."""
        return self.fit_many(params, [data], [work], [rng])[0]

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train the heads of many parties together."""
        if not datas:
            return []

        shape = datas[0].shape
        heads: Params | list[Params]
        if isinstance(params, Params):
            heads = self._head(params, shape)
        else:
            heads = [self._head(model, shape) for model in params]

        return self.trained.fit_many(heads, [self._with_features(data) for data in datas], works, rngs)

    @property
    def private(self) -> DPSGDConfig | None:
        """The noise and the clip norm of DP-SGD; None if it is off."""
        return self.dp_sgd

    def privacy_event(self, examples: int) -> DPSGDEvent | None:
        """Return the privacy event of one local training on this many examples, or None without :attr:`dp_sgd`."""
        return self.trained.privacy_event(examples)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the head's metrics."""
        return self.evaluate_many(params, [data])[0]

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as :meth:`evaluate` does."""
        if not datas:
            return []

        head = self._head(params, datas[0].shape)
        return self.trained.evaluate_many(head, [self._with_features(data) for data in datas])

    def predict(self, params: Params, x: Array) -> Array:
        """Return the head's outputs for examples ``x``."""
        return self.trained.predict(self._head(params, x.shape[1:]), self.features(x))

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the scale of the head's outputs, such as logits."""
        return self.trained.output_type(self._head(params, x.shape[1:]), self.features(x[:1]))

    def gradient(self, params: Params, data: Examples) -> Array:
        """Return the gradient of the mean loss on ``data`` with respect to the head's parameters."""
        return self.trained.gradient(self._head(params, data.shape), self._with_features(data))

    def gradients(self, params: Params, datas: Sequence[Examples]) -> Rows:
        """Return the :meth:`gradient` of each of ``datas``."""
        return self.trained.gradients(self._head(params, datas[0].shape), [self._with_features(data) for data in datas])

    def check_weights(self) -> None:
        """Reject head settings that do not support sample weights."""
        self.trained.check_weights()

    def clients_per_batch(self, params: Params) -> int:
        """Return the number of parties to train per call."""
        return self.trained.clients_per_batch(params)

    @property
    def optimizer(self) -> Any:
        """The head's optimizer."""
        return get_learner_facts(self.head).optimizer

    @property
    def metrics(self) -> Any:
        """The head's metrics."""
        return get_learner_facts(self.head).metrics

    @property
    def loss(self) -> Any:
        """The head's loss."""
        return get_learner_facts(self.head).loss

    @property
    def epochs(self) -> Any:
        """The head's number of local epochs."""
        return get_learner_facts(self.head).epochs

    @property
    def batch_size(self) -> Any:
        """The head's batch size."""
        return get_learner_facts(self.head).batch_size

    def _head(self, params: Params, shape: tuple[int, ...]) -> Params:
        """Verify and strip the base's digest, and return the head's parameters.

        Raises:
            ConfigError: the parameters were trained on a different base.
        """
        digests = params.layout.frozen
        if digests[-_DIGEST_BYTES:] != self._base(shape).digest:
            raise ConfigError(
                f"base model mismatch: the local weights or config of {self.base!r} differ from those that these parameters"
                " were trained with; copy the same files to every party"
            )

        return Params(params.flat, replace(params.layout, frozen=digests[:-_DIGEST_BYTES]))

    def _with_features(self, data: Examples) -> Examples:
        """Return the examples with cached features in place of their inputs."""
        if isinstance(data, LocalData):
            with_features = data.convert_once(self._settings, self._base(data.shape).read_dataset)
        else:
            with_features = data.read_by(self._cached_features)

        with_features.site = data.site  # where the head keeps its optimizer's state
        return with_features

    def _make_example(self, example: LocalData) -> Examples:
        """Return a row of features for each class, from which the head takes its shape."""
        if not example.shape:
            raise ConfigError(
                "Pretrained needs labelled examples of one known shape, so it takes neither a transform nor tokenized"
                " texts; name an 'hf:' base and the source in the plan, or use [embeddings]"
            )
        if not example.class_count and get_learner_facts(self.head).infers_classes:
            raise ConfigError("the server cannot count the classes of data that is read lazily; set the head's classes")

        labels = np.arange(max(example.class_count, 1))
        return Examples(np.zeros((len(labels), self._base(example.shape).width), np.float32), labels)

    @property
    def _settings(self) -> Hashable:
        """What determines the features of an example."""
        return self.base, self.device, self.dp_sgd is not None

    def _base(self, shape: tuple[int, ...]) -> FrozenNetwork:
        try:
            from hansa.learners.torch.model.device import resolve_device
            from hansa.learners.torch.model.feature_extractor import frozen
        except ModuleNotFoundError as error:
            raise MissingExtra("Pretrained", "torch") from error

        device = resolve_device("Pretrained", self.device, required=False)
        one_example_at_a_time = self.dp_sgd is not None
        return frozen(self.base, shape, device, one_example_at_a_time)

    def _cached_features(self, x: Array, rows: npt.NDArray[np.integer] | None) -> Array:
        """Return the feature cache of ``x``, with ``rows`` computed (None: all)."""
        base = self._base(x.shape[1:])
        return _get_cache(x, self._settings, base.width).fill(x, rows, base.features)


@final
class _FeatureCache:
    """A feature cache for one array, filled lazily by block.

    It is in shared memory, so forked simulation workers share it. Workers that race on a block write identical values.
    """

    def __init__(self, rows: int, width: int) -> None:
        memory = mmap.mmap(-1, max(1, 4 * rows * width))  # an anonymous mapping cannot be empty
        self.values = np.frombuffer(memory, np.float32, rows * width).reshape(rows, width)
        self._computed = np.frombuffer(mmap.mmap(-1, rows // _BLOCK_ROWS + 1), np.bool_)

    def fill(self, x: Array, rows: npt.NDArray[np.integer] | None, features: Callable[[Array], Array]) -> Array:
        """Compute the missing features of ``rows`` and return the whole cache; other rows may still be unset."""
        if rows is None:
            blocks = np.arange(math.ceil(len(x) / _BLOCK_ROWS))
        else:
            blocks = np.unique(np.asarray(rows) // _BLOCK_ROWS)
        for block in blocks[~self._computed[blocks]].tolist():
            block_rows = slice(block * _BLOCK_ROWS, (block + 1) * _BLOCK_ROWS)
            self.values[block_rows] = features(x[block_rows])
            self._computed[block] = True

        return self.values


_CACHES: Final[dict[tuple[int, Hashable], _FeatureCache]] = {}


def _get_cache(x: Array, base: Hashable, width: int) -> _FeatureCache:
    """Return the feature cache of ``x``, which is freed with ``x``."""
    key = id(x), base
    if key not in _CACHES:
        _CACHES[key] = _FeatureCache(len(x), width)
        weakref.finalize(x, _CACHES.pop, key, None).atexit = False
    return _CACHES[key]
