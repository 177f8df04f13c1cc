"""The round context passed to robust rules and filters along with the updates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from hansa.core.protocol import StageState
from hansa.core.rng import Key


@dataclass(frozen=True)
class RuleContext:
    """The round context of a robust rule or filter.

    Args:
        parties: the contributors, in the order of their updates.
        n_byzantine: f, the number of contributors that may be Byzantine.
        key: per-round randomness that only the aggregator knows.
        memory: the stage's state from the previous round.
        round: the round number.
        released: the parties that the aggregator's operator has released from quarantine since the previous round.
    """

    parties: Sequence[str]
    n_byzantine: int
    key: Key
    memory: StageState
    round: int = 1
    released: Sequence[str] = ()
