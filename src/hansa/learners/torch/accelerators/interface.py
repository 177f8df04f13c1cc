"""The interface of a fast engine. Each engine's class is the one place that states what it supports."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import ClassVar, Final

from hansa.core.capabilities import Feature
from hansa.learners.torch.accelerators.probe import ModelProbe
from hansa.learners.torch.engines.client_batch import ClientBatch, TrainedGroup
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import Minibatches

MIN_PARTIES: Final = 4
"""For fewer parties, merging their steps costs more than it saves."""
SMALL_MODEL_SIZE: Final = 30_000
"""Up to this many parameters, a step consists mostly of the overhead of PyTorch's calls."""


class Accelerator(ABC):
    """A fast engine, prepared for one model. Its constructor raises ``NotBatchableError`` if it cannot follow the model.

    Attributes:
        name: its value of ``Torch.engine``.
        rejected_features: the requests that it lacks, and that a plan which names the engine must not make.
        fallback_features: the other requests that it lacks, for which such a plan gets a warning and trains sequentially.
    """

    name: ClassVar[str]
    rejected_features: ClassVar[frozenset[Feature]] = frozenset({Feature.LOSS_TERM})
    fallback_features: ClassVar[frozenset[Feature]] = frozenset({Feature.STEP_RULE})

    def __init__(self, probe: ModelProbe) -> None:
        self.probe = probe

    @classmethod
    def find_unsupported_setting(cls, config: TrainConfig, cached: CachedModule) -> str:
        """Describe a setting of the learner that the engine lacks; empty if there is none."""
        if config.autocast is not None or cached.loss_dtype != cached.dtype:
            precision = str(config.autocast or cached.dtype).removeprefix("torch.")
            return f"the precision is {precision}"
        if not config.uses_views:
            return f"the device is {config.device}"
        if config.accumulate > 1:
            return "it accumulates gradients"
        if config.rates:
            return "it has per-layer learning rates"
        if config.loss.kind == "free":  # it may keep state, or draw random numbers
            return "its loss is a callable without per-example values"
        return ""

    @classmethod
    @abstractmethod
    def is_worth_probing(cls, cached: CachedModule, parties: int) -> bool:
        """Return whether :meth:`is_faster` may hold. This spares the copy of the model that a probe takes."""

    @abstractmethod
    def is_faster(self, schedule: Minibatches, parties: int) -> bool:
        """Return whether ``"auto"`` should use the engine for a party with this schedule, among this many."""

    def is_outdated(self) -> bool:
        """Return whether the model has changed in a way that the engine would not follow."""
        return False

    @abstractmethod
    def fit(self, batch: ClientBatch, parties: list[int], *, is_forced: bool) -> list[TrainedGroup]:
        """Train ``parties``. Unless ``is_forced``, it may leave to the plain module those for which that is faster."""
