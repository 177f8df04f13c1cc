"""Bagging and cyclic training of boosted trees: clients grow trees on their local data, and the server appends them.

With bagging, every client grows trees in every round. All of them fit the residuals of the same model, so each client
scales its leaf values by its share of the total sample weight; otherwise a round would take as many steps at once as
there are clients. With cyclic training, one client grows trees per round, at full weight.

Threat model: that of :mod:`hansa.horizontal.gbdt.server`.

Source: the tree-based bagging and cyclic XGBoost training of NVIDIA FLARE and Flower, with FLARE's scaled steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.patterns.phase import Arrived, at_least, gather
from hansa.core.protocol import Numbered
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.boosting.boosted_trees import BoostedTrees
from hansa.learners.boosting.encoding import encode_without_covers
from hansa.learners.boosting.external_trees import GrowsTrees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree


class TreeTask(Numbered, frozen=True):
    """The request to grow one boosting round's trees on local data.

    Args:
        number: the boosting round.
        grown: the previous round's trees, which the receiver adds to its cached scores.
        whole: whether ``grown`` holds the trees of all earlier rounds, so that the scores are recomputed from it.
        total_weight: with bagging, the sample weight of all clients' rows. If None, the server averages the trees.
    """

    tag = "hansa.tree-task/2"
    discloses = "the trees that each party grew on its own rows: bin edges and leaf values; the total sample weight"

    number: int
    grown: Params
    whole: bool = False
    total_weight: float | None = None


class OwnTrees(Numbered, frozen=True):
    """The trees that a client grew on its local data."""

    tag = "hansa.own-trees/1"
    discloses = (
        "trees grown on one party's rows alone: split features and leaf values,"
        " with the learner's minimum of rows per leaf"
    )
    plain_contents = ("whole trees grown on its rows alone",)

    trees: Params


def grow_local_trees(
    learner: GrowsTrees, data: Examples, codes: Array, scores: Array, task: TreeTask, rng: Key
) -> Params:
    """Grow one round's trees on a client's local data, and return them as a model.

    Args:
        learner: grows the trees.
        data: the local rows; only their targets and weights are read.
        codes, scores: the rows' bin indices, shape (columns, rows), and their current scores, shape (rows, outputs).
        task: the request.
        rng: the key for row and column subsampling.
    """
    model = learner.form.trees(task.grown)
    y = learner.form.targets(len(model.start), data)
    if data.weights is None:
        trees = learner.grow(model, codes, y, scores, rng)
    else:
        trees = learner.grow(model, codes, y, scores, rng, weights=data.weights)

    share = 1.0 if task.total_weight is None else data.total / task.total_weight
    return encode_without_covers(model, [replace(tree, value=tree.value * share) for tree in trees])


async def gather_trees(
    me: Party, learner: BoostedTrees, parties: Sequence[str], task: TreeTask, seconds: float, *, quorum: int = 1
) -> tuple[list[Tree], Arrived]:
    """Return the responders' trees in the order of ``parties``, averaged unless the clients have scaled them."""
    model = learner.trees(task.grown)
    n_expected = len(model.start) * learner.num_parallel_tree
    by_party: dict[str, Trees] = {}

    def take(party: str, answer: OwnTrees) -> str | None:
        try:
            local_model = learner.trees(answer.trees)
        except ConfigError as error:
            return str(error)

        if len(local_model.trees) != n_expected or _get_dimensions(local_model) != _get_dimensions(model):
            return "trees of another model"

        by_party[party] = local_model
        return None

    await broadcast(me, parties, task)
    arrived = await gather(
        me, OwnTrees, parties, round=task.round, until=me.now() + seconds, take=take, has_quorum=at_least(quorum)
    )
    local_trees = [tree for party in parties if party in by_party for tree in by_party[party].trees]
    divisor = len(by_party) if task.total_weight is None else 1

    return [replace(tree, value=tree.value / divisor) for tree in local_trees], arrived


def _get_dimensions(model: Trees) -> tuple[int, int, int]:
    """Return a model's numbers of outputs, features and bins."""
    return len(model.start), len(model.bins.edges), model.bins.count
