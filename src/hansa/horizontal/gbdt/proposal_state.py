"""What the server keeps from one round with proposed trees to the next."""

from __future__ import annotations

import msgspec

from hansa.core.params import Params
from hansa.learners.boosting.additive import FitState


class Validation(msgspec.Struct, frozen=True):
    """A model with its loss on the held-out rows.

    Args:
        loss: that loss; infinity if it is not known.
        round: the round after which the model had it.
        n_trees: its number of trees.
    """

    loss: float
    round: int
    n_trees: int


class ProposalState(msgspec.Struct, frozen=True):
    """A part of the server's checkpoint.

    Args:
        fit: the state of the additive model, until the sites have its final form.
        is_fitted: whether that model is final, so that trees are added to it.
        n_new_trees: the number of trees at the end of the model that the sites have not yet received.
        proposed: by site, the trees that it has proposed for the next sum.
        too_small: the sites that cannot propose any.
        held_out_people: the number of people in all sites' held-out rows.
        best: the last model since the additive one that has clearly lowered the loss.
        kept: the largest model that the held-out rows cannot tell from ``best``.
        is_finished: whether the training has ended.
    """

    fit: FitState | None
    is_fitted: bool = False
    n_new_trees: int = 0
    proposed: dict[str, Params] = {}
    too_small: list[str] = []
    held_out_people: int = 0
    best: Validation | None = None
    kept: Validation | None = None
    is_finished: bool = False
