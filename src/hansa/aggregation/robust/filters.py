"""Filters: stages that exclude whole updates at the aggregator before a robust rule runs."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import ClassVar, Final

from hansa.aggregation.robust.mixing import M
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.vectors import Vectors
from hansa.core.codes import Code
from hansa.core.pipeline import ClientStage, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState, Verdict
from hansa.core.tensor import Array
from hansa.core.update import Mixed

THREAT_MODEL: Final = ThreatModel(extends="hansa.aggregation.robust.rule")


class Filter(ClientStage[M, Mixed]):
    """Base class of filters, which accept or exclude each update based on the current round and their own state.

    Attributes:
        spans_rounds: whether the filter compares updates across rounds. If so, the pipeline must not contain a
            projection, which may change from round to round.
    """

    ordering_hint: ClassVar[str] = "the aggregator excludes individual updates, so a robust rule must follow"
    spans_rounds: ClassVar[bool] = False

    @abstractmethod
    def flaws(self, vectors: Vectors, context: RuleContext) -> Sequence[str]:
        """Return the reason for excluding each update, or an empty string to accept it."""

    def find_exclusions(self, vectors: Vectors, context: RuleContext) -> Sequence[Code | str]:
        """Return what :meth:`flaws` does, but with a code in place of each reason that has one."""
        return self.flaws(vectors, context)

    @abstractmethod
    def learn(self, context: RuleContext, verdicts: Sequence[Verdict], aggregate: Array) -> StageState:
        """Return the filter's state for the next round.

        Args:
            context: the round context that was passed to :meth:`flaws`.
            verdicts: the verdict on each contributor.
            aggregate: the trainable coordinates of the round's aggregate.
        """

    def on_client(self, value: M, context: StageContext, state: StageState) -> tuple[Mixed, StageState]:
        """Pass the update on unchanged, marked as one that a robust rule must aggregate."""
        mixed = value if isinstance(value, Mixed) else Mixed(value)
        return mixed, state
