"""Mixing stages: linear pre-aggregation, in which the aggregator replaces the updates X by A X before a robust rule."""

from __future__ import annotations

from abc import abstractmethod
from typing import ClassVar, Final, TypeVar

from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.core.pipeline import ClientStage, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.rng import Key
from hansa.core.update import Bounded, Encoded, Mixed, Randomized, Update

THREAT_MODEL: Final = ThreatModel(extends="hansa.aggregation.robust.rule")

M = TypeVar("M", Update, Bounded, Randomized, Encoded[Update], Encoded[Bounded], Encoded[Randomized], Mixed)


class Mixing(ClientStage[M, Mixed]):
    """Base class of linear pre-aggregation stages. The pipeline must end in a robust rule."""

    ordering_hint: ClassVar[str] = "the aggregator mixes individual updates just before a robust rule compares them"

    @abstractmethod
    def coefficients(self, vectors: Vectors, key: Key) -> Floats:
        """Return the mixing matrix A, shape (n_outputs, n_inputs).

        Args:
            vectors: the updates, or the output of the previous mixing stage.
            key: randomness that only the aggregator knows.
        """

    def count(self, vectors: int) -> int:
        """Return the number of output vectors for ``vectors`` inputs."""
        return vectors

    def on_client(self, value: M, context: StageContext, state: StageState) -> tuple[Mixed, StageState]:
        """Pass the update on unchanged, marked as one that a robust rule must aggregate."""
        mixed = value if isinstance(value, Mixed) else Mixed(value)
        return mixed, state
