"""Train the model that one party would have without a federation, with any kind of learner.

A simulation's baselines, ``evaluation.compare`` and the comparison that a node shows its owner all use this method, which
:mod:`hansa.learners.training.local_models` describes.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from hansa.core.capabilities import get_capabilities
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import Learner
from hansa.core.model.bends import add_bends
from hansa.core.model.scaling import fill_gaps
from hansa.core.params import Params
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.learners.boosting.encoding import encode_trees
from hansa.learners.boosting.external_trees import GrowsTrees
from hansa.learners.boosting.local_boosting import boost_locally
from hansa.learners.metrics import values
from hansa.learners.training.local_models import (
    MAX_ROUNDS_FACTOR,
    SoloTrainer,
    is_improving,
    list_candidate_rounds,
    select_round,
    split_validation,
)

if TYPE_CHECKING:
    from hansa.data.federated import Origin

_MIN_BOOSTING_ROUNDS: Final = 20
"""The rounds for which trees grow before a rising validation loss may stop them."""


class LocalModel(NamedTuple):
    """A model of one party's rows, its number of rounds, and whether that number was chosen on validation rows."""

    params: Params
    rounds: int
    is_validated: bool


def train_alone(
    learner: Learner,
    initial: Params,
    train: Examples,
    key: Key,
    rounds: int,
    *,
    protocol: Protocol | None = None,
    origin: Origin | None = None,
    max_epochs: int | None = None,
    starts_additive: bool = False,
    additive_bends: bool = False,
) -> LocalModel:
    """Return one party's local model, to compare with a plan of ``rounds`` rounds.

    Args:
        learner: the plan's learner, without DP-SGD.
        initial: the model to start from. Trees take only its loss and its number of classes.
        train: the party's training rows.
        key: seeds the validation split and the training.
        rounds, protocol: as in :class:`SoloTrainer`.
        origin: how the test rows were split off, which the validation split imitates.
        max_epochs: a limit for a client that must answer within the run's deadline. It still trains for one round.
        starts_additive, additive_bends: whether trees begin with an additive model, and it has bends, as in the run.
    """
    split = split_validation(train, key.child("validation"), origin)
    if isinstance(learner, GrowsTrees):
        if split is not None:
            rounds = _choose_boosting_rounds(
                learner, initial, split, key, rounds, starts_additive, additive_bends=additive_bends
            )
        trees = grow_alone(learner, initial, train, key, rounds, starts_additive, additive_bends=additive_bends)
        return LocalModel(trees, rounds, is_validated=split is not None)

    limit = MAX_ROUNDS_FACTOR * rounds
    if max_epochs is not None:
        epochs_per_round = get_capabilities(learner).get_setting("epochs") or 1
        limit = max(1, min(limit, max_epochs // epochs_per_round))

    rounds = min(rounds, limit)
    trainer = SoloTrainer(learner, protocol, initial, rounds, on_round=lambda _: None)
    if split is not None:
        # Holding rows out may leave a last batch of one example, which BatchNorm cannot normalize.
        try:
            (rounds,) = trainer.choose_rounds([split], [key], trainer.rounds, limit)
        except ValueError:
            shortened = split[0].subset(np.arange(len(split[0]) - 1))
            (rounds,) = trainer.choose_rounds([(shortened, split[1])], [key], trainer.rounds, limit)

    (params,) = trainer.train([train], [key], [rounds])
    return LocalModel(params, rounds, is_validated=split is not None)


def derive_local_key(seed: int, party: int) -> Key:
    """Return the key of the local model of the party with this index, which is the same in a simulation and on a node."""
    return Key.root(seed).child("baselines").child("alone", party)


def init_like(learner: Learner, params: Params, train: Examples, key: Key) -> Params | None:
    """Initialize a model with the classes of ``params``, which the party's labels may lack; None if its layout differs."""
    if isinstance(learner, GrowsTrees):  # local boosting ignores the trees, the bins and the base score
        return params

    example = LocalData.empty() if isinstance(train, LocalData) else train.subset(np.arange(1))

    # A learner takes its number of classes from the largest label, so give the example the global model's last class.
    if not isinstance(example, LocalData) and example.y.dtype.kind in "iu" and example.y.ndim == 1:
        trainable = [name for name in params.layout.names if name not in params.layout.buffers]
        outputs = len(params[trainable[-1]])
        last_class = max(1, outputs - 1)
        example = Examples(example.x, np.full(1, last_class, example.y.dtype))

    fresh = learner.init(key, fill_gaps(example))
    fresh = add_bends(learner, fresh, params.layout.bends).with_scaling(params.layout.scaling)
    return fresh if fresh.layout == params.layout else None


def grow_alone(
    learner: GrowsTrees,
    like: Params,
    train: Examples,
    key: Key,
    rounds: int,
    starts_additive: bool = False,
    *,
    additive_bends: bool = False,
) -> Params:
    """Return a party's own trees after exactly ``rounds`` rounds."""
    ensembles = boost_locally(learner, like, train, key, starts_additive=starts_additive, additive_bends=additive_bends)
    return encode_trees(next(islice(ensembles, rounds, None)))


def _choose_boosting_rounds(
    learner: GrowsTrees,
    like: Params,
    split: tuple[Examples, Examples],
    key: Key,
    limit: int,
    starts_additive: bool,
    additive_bends: bool,
) -> int:
    """Return the best number of rounds up to ``limit``, for a pair of training and validation rows."""
    train, validation = split
    candidates = list_candidate_rounds(limit, limit)
    ensembles = boost_locally(learner, like, train, key, starts_additive=starts_additive, additive_bends=additive_bends)

    curve = {}
    for round, trees in enumerate(islice(ensembles, limit + 1)):
        if round in candidates:
            curve[round] = values(learner.form.evaluate(encode_trees(trees), validation))
            if round >= _MIN_BOOSTING_ROUNDS and not is_improving(curve):
                break

    return select_round(curve, learner.form, validation=validation)
