"""What the server and the sites exchange in a round with proposed trees."""

from __future__ import annotations

from typing import NamedTuple

import msgspec
import numpy as np

from hansa.aggregation.statistics.wide_sums import LIMBS
from hansa.core.params import Params
from hansa.core.protocol import Numbered
from hansa.core.tensor import Array, Tensor
from hansa.horizontal.gbdt.tasks import SumTask

_HELD_OUT_SIZE = 1 + 2 * LIMBS


class AdditiveScores(msgspec.Struct, frozen=True):
    """What the additive model adds to the base score.

    Args:
        leaves: each bin's leaf in the tree of its column, shape (columns, bins).
        scores: the value of each leaf, shape (outputs, leaves of all columns).
    """

    leaves: Tensor
    scores: Tensor


class ProposalTask(SumTask, frozen=True, kw_only=True):
    """The request for a round's :class:`Totals`, and for the next trees.

    Args:
        number: the boosting round.
        bands: the band of each bin; see :class:`~hansa.learners.boosting.bands.Bands`.
        additive: the additive model, for as long as it changes.
        grown: the previous round's trees, which the receiver has yet to add to its scores. In the first round it has no
            trees, but the bin edges.
        proposed: the trees in whose leaves the gradients are to be summed. They take the outputs in turn.
        rate: the learning rate with which the server will add them.
        proposers: by site, how many trees for each output it is to propose.
        min_people: the fewest people in a leaf of those.
        pooled_people: the people in all sites' training rows.
        asks_for_loss: whether to add the loss on the held-out rows. Their number of people is always added.
        step, hessian_step: the fixed-point units of the gradients and the Hessians.
    """

    tag = "hansa.proposal-task/1"
    discloses = (
        "the model so far, the number of people, the bands of each column, and the splits that some sites have proposed"
    )

    number: int
    bands: Tensor
    additive: AdditiveScores | None
    grown: Params
    proposed: Params
    rate: float
    proposers: dict[str, int]
    min_people: int
    pooled_people: int
    asks_for_loss: bool
    step: float
    hessian_step: float


class ProposedSplits(Numbered, frozen=True):
    """A site's trees without any values, gains or counts; None if the site has too few people ever to propose one."""

    tag = "hansa.proposed-splits/1"
    discloses = "the splits of trees that one site has grown on its own rows, with at least ten people in each leaf"
    plain_contents = ("the splits of trees grown on its rows, with at least ten people in each leaf",)

    trees: Params | None


class Totals(NamedTuple):
    """A site's part of a round's sum, or the sum itself, as integers.

    Args:
        bands: the gradient and the Hessian in each band, shape (outputs, 2, bands).
        leaves: the gradient, the Hessian and the rows in each leaf of the proposed trees, shape (leaves, 3).
        squares: the limbs of each output's sum of the people's squared gradients, shape (outputs, limbs).
        held_out: the number of held-out people, and the limbs of their total loss and of their total weight.
    """

    bands: Array
    leaves: Array
    squares: Array
    held_out: Array

    @staticmethod
    def count_values(outputs: int, n_bands: int, n_leaves: int) -> int:
        """Return the length of :meth:`to_vector`."""
        return outputs * (2 * n_bands + LIMBS) + 3 * n_leaves + _HELD_OUT_SIZE

    def to_vector(self) -> Array:
        """Return the totals as one vector."""
        return np.concatenate([part.ravel() for part in self])

    @staticmethod
    def from_vector(vector: Array, outputs: int, n_bands: int) -> Totals:
        """Invert :meth:`to_vector`."""
        ends = [outputs * 2 * n_bands, -outputs * LIMBS - _HELD_OUT_SIZE, -_HELD_OUT_SIZE]
        bands, leaves, squares, held_out = np.split(np.rint(vector), ends)
        return Totals(bands.reshape(outputs, 2, n_bands), leaves.reshape(-1, 3), squares.reshape(outputs, -1), held_out)
