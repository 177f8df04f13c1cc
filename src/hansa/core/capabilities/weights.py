"""How an algorithm weights its clients, and what the stages of an aggregation do with those weights.

The weights determine the objective: weighting by examples minimizes the loss on the pooled data, whereas equal weights minimize
the mean of the clients' losses. Replacing one aggregation by another can therefore change what a plan trains.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, final


@final
@dataclass(frozen=True)
class ClientWeights:
    """The weights that an algorithm's clients report with their updates, in ``Update.weight``.

    This only declares them. An algorithm with other weights than ``"examples"`` sets them in its ``report`` hook.

    Args:
        basis: ``"examples"`` for each client's number of examples, ``"uniform"`` for equal weights, or ``"own"`` for weights
            that the algorithm computes.
        origin: ``"default"`` if the algorithm is also valid with other weights, ``"chosen"`` if the user asked for these in one
            of its settings, or ``"required"`` if its formulas hold only with them.
        scaled_by: a further factor that each client multiplies into its update, such as "the norm of their adapters". Every
            mean preserves it, so it conflicts with no stage.
    """

    basis: Literal["examples", "uniform", "own"] = "examples"
    origin: Literal["default", "chosen", "required"] = "default"
    scaled_by: str = ""

    @property
    def is_binding(self) -> bool:
        """Whether the weights are unequal, and an aggregation must apply them if it can."""
        return self.basis != "uniform" and self.origin != "default"


@final
@dataclass(frozen=True)
class WeightHandling:
    """What a stage does with the weights that clients report.

    Args:
        applies: ``"reported"`` if it uses them, ``"uniform"`` if it gives all clients equal weight instead, or ``"listed"`` if
            it takes a weight for each party from its own settings.
        is_chosen: whether the user asked for this in the stage's settings.
        cap: the largest weight that it applies; larger ones are reduced to it.
        reason: why it does not use the reported weights, as a clause such as "example counts are self-reported".
        remedy: how to have them used.
    """

    applies: Literal["reported", "uniform", "listed"] = "reported"
    is_chosen: bool = False
    cap: float | None = None
    reason: str = ""
    remedy: str = ""
