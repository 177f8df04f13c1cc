"""Train the models that parties would have without a federation.

A local model must be a fair opponent. It starts from the run's initial model and uses the plan's learner, but has neither
DP noise nor clipping, which a party alone would not need. It trains in every round, however rarely the federation samples
its party. To keep it from overfitting, the party first holds out some of its training rows and finds the best number of
rounds on them. It then trains on all its training rows for that many rounds. No test row affects training.

The simulator trains many such models in a batch, and :func:`hansa.learners.alone.train_alone` trains a single one.
"""

from __future__ import annotations

import math
import typing
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, final, runtime_checkable

import numpy as np

from hansa.core.capabilities import get_capabilities, list_requirements
from hansa.core.examples import Examples, LocalData
from hansa.core.fitted_steps import SPLIT_BY
from hansa.core.introspection import get_field_values, implements
from hansa.core.learner import BatchLearner, Learner, LocalWork, uses_dp_sgd
from hansa.core.learner.script_reports import RunsScripts
from hansa.core.params import Params
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.core.row_keys import hold_out_by_key, hold_out_latest, number_groups
from hansa.core.tensor import Array
from hansa.learners.metrics import direction, of_classes, own_metrics, rank_metrics, values
from hansa.learners.training.stopping import StoppingRule
from hansa.privacy.dp_sgd import ForwardsDPSGD, replace_dp_sgd

if typing.TYPE_CHECKING:
    from hansa.data.federated import Origin

MAX_ROUNDS_FACTOR: Final = 2
"""A local model whose validation loss still falls may train for this multiple of the plan's rounds."""
VALIDATION_FRACTION: Final = 0.2
MIN_ROWS_TO_VALIDATE: Final = 10
"""A party with fewer training rows holds none out, and trains for all rounds."""


@runtime_checkable
class TrainsAlone(typing.Protocol):
    """A protocol whose model cannot be trained by a learner alone, so its pooled baseline is a single-party run."""

    def alone(self) -> Protocol:
        """Return the protocol with which a single party that holds all rows trains the model; a dataclass with ``rounds``."""
        ...


def remove_dp_sgd(learner: Learner) -> Learner:
    """Return the learner without DP-SGD, or unchanged if it cannot train without."""
    # A script that calls ``make_private`` refuses to train under a plan without DP-SGD.
    if not uses_dp_sgd(learner) or isinstance(learner, RunsScripts):
        return learner

    settings = get_field_values(learner)
    has_setting = "dp_sgd" in settings or "private" in settings or implements(learner, ForwardsDPSGD)
    return replace_dp_sgd(learner, None) if has_setting else learner


def split_validation(train: Examples, key: Key, origin: Origin | None = None) -> tuple[Examples, Examples] | None:
    """Split training rows into those to fit and those to validate on; None if they are too few, or read lazily.

    The split imitates that of the test rows, which ``origin`` describes: it holds out the latest rows of a time series, and
    keeps the rows of a group or person together. A model that memorizes would otherwise seem to generalize.
    """
    if isinstance(train, LocalData):
        return None

    train = train.drop_zero_weights()
    if len(train) < MIN_ROWS_TO_VALIDATE:
        return None

    if origin and origin.unstable_split.startswith(f"{SPLIT_BY}=time"):  # such a split has sorted the rows by time
        is_held_out = hold_out_latest(np.arange(len(train)), VALIDATION_FRACTION)
    elif (row_keys := _find_row_keys(train, origin)) is not None:
        is_held_out = hold_out_by_key(row_keys, VALIDATION_FRACTION, key)
    else:
        is_held_out = key.permutation(len(train)) < math.ceil(VALIDATION_FRACTION * len(train))

    if not is_held_out.any():
        return None
    return train.subset(~is_held_out), train.subset(is_held_out)


def _find_row_keys(train: Examples, origin: Origin | None) -> Array | None:
    """Return the keys that have chosen the test rows, or else keys of the groups or persons; None for independent rows."""
    if origin is not None and train.rows is not None:
        if origin.row_keys is not None:
            row_keys: Array = origin.row_keys[train.rows]
            return row_keys
        if origin.groups is not None:
            return number_groups(origin.groups[train.rows])
    return None if train.persons is None else number_groups(train.persons)


def list_candidate_rounds(rounds: int, limit: int) -> list[int]:
    """Return the rounds after which a model is validated. They grow geometrically, as its progress slows down.

    >>> list_candidate_rounds(10, limit=20)
    [1, 2, 3, 5, 7, 10, 14, 20]
    """
    candidates = {rounds, limit}
    round = 1
    while round < limit:
        candidates.add(round)
        round = math.ceil(1.4 * round)
    return sorted(candidates)


def select_round(
    curve: Mapping[int, Mapping[str, float]], learner: Learner, *, validation: Examples | None = None
) -> int:
    """Return the round at which to stop, given a model's metrics by round on the ``validation`` rows.

    It is the round that :mod:`hansa.learners.training.stopping` keeps, unless the last round is as good in the metric by which
    the parties are compared. On a few validation rows, one confident mistake raises the loss of a model that still improves.

    >>> select_round({1: {"loss": 0.5, "accuracy": 0.8}, 9: {"loss": 0.7, "accuracy": 0.7}}, None)
    1
    >>> select_round({1: {"loss": 0.5, "accuracy": 0.8}, 9: {"loss": 0.7, "accuracy": 0.8}}, None)
    9
    """
    best_round = _find_lowest_loss(curve)
    if validation is not None and math.isfinite(curve[best_round].get("loss", math.nan)):
        rounds = sorted(curve)
        losses = [curve[round].get("loss", math.nan) for round in rounds]
        best_round = rounds[_make_stopping_rule(validation, curve[best_round]).choose(losses)]

    last_round = max(curve)
    best = curve[best_round]
    last = curve[last_round]
    if not math.isfinite(last.get("loss", 0.0)):  # the training has diverged
        return best_round

    declared = own_metrics(learner)
    for metric in rank_metrics(best, declared):
        improvement = best[metric] - last.get(metric, math.nan)
        if direction(metric, declared) == "smaller":
            improvement = -improvement
        if math.isfinite(improvement):
            return best_round if improvement > 0 else last_round
    return last_round


def _make_stopping_rule(validation: Examples, metrics: Collection[str]) -> StoppingRule:
    persons = validation.persons
    people = len(validation) if persons is None else len(np.unique(persons))
    return StoppingRule(people, is_log_likelihood=of_classes(metrics))


def is_improving(curve: Mapping[int, Mapping[str, float]]) -> bool:
    """Return whether a model's validation loss has fallen in the second half of its training so far."""
    return 2 * _find_lowest_loss(curve) > max(curve)


def _find_lowest_loss(curve: Mapping[int, Mapping[str, float]]) -> int:
    """Return the round with the lowest loss, or the last round if no loss is finite."""
    finite_rounds = [round for round, metrics in curve.items() if math.isfinite(metrics.get("loss", math.nan))]
    return min(finite_rounds, key=lambda round: curve[round]["loss"], default=max(curve))


@final
@dataclass(frozen=True)
class SoloTrainer:
    """Trains one model on each of several sets of rows, in one batch if the learner can.

    Args:
        learner: the learner, without DP-SGD.
        protocol: the run's protocol, which may ask for more local training than the learner's own settings do; None if unknown.
        initial: the model from which each training starts.
        rounds: the plan's number of rounds. One call of the learner's ``fit`` is one round.
        on_round: receives a description of each round before it begins, to show progress.
    """

    learner: Learner
    protocol: Protocol | None
    initial: Params
    rounds: int
    on_round: Callable[[str], None]

    def choose_rounds(
        self, splits: Sequence[tuple[Examples, Examples]], keys: Sequence[Key], at_least: int, limit: int
    ) -> list[int]:
        """Return the best number of rounds for each pair of training and validation rows.

        Every model trains for ``at_least`` rounds. It continues up to ``limit``, until its loss has not fallen in the second
        half of its training.
        """
        candidates = list_candidate_rounds(self.rounds, limit)
        models = [self.initial] * len(splits)
        curves: list[dict[int, Mapping[str, float]]] = [{} for _ in splits]
        trains = [train for train, _ in splits]

        active = list(range(len(splits)))
        for round in range(1, limit + 1):
            if not active:
                break

            self.on_round(f"choosing when to stop, round {round} of at most {limit}")
            self._train_round(models, trains, keys, active, round)
            if round not in candidates:
                continue

            for index in active:
                _, validation = splits[index]
                curves[index][round] = values(self.learner.evaluate(models[index], validation.after_round(round)))
            if round >= at_least:
                active = [index for index in active if is_improving(curves[index])]

        return [
            select_round(curve, self.learner, validation=validation)
            for curve, (_, validation) in zip(curves, splits, strict=True)
        ]

    def train(self, trains: Sequence[Examples], keys: Sequence[Key], rounds: Sequence[int]) -> list[Params]:
        """Return the model of each set of rows after its number of rounds."""
        models = [self.initial] * len(trains)
        total = max(rounds)
        for round in range(1, total + 1):
            self.on_round(f"training, round {round} of {total}")
            active = [index for index, last_round in enumerate(rounds) if round <= last_round]
            self._train_round(models, trains, keys, active, round)
        return models

    def _train_round(
        self, models: list[Params], trains: Sequence[Examples], keys: Sequence[Key], active: Sequence[int], round: int
    ) -> None:
        """Replace the models at the indices ``active`` by their successors."""
        starts = [models[index] for index in active]
        datas = [trains[index] for index in active]
        works = [self._make_work(data, round) for data in datas]
        rngs = [keys[index].child("fit", round) for index in active]
        if uses_dp_sgd(self.learner):
            rngs = [Key.of_secret(rng.digest) for rng in rngs]

        if len(active) > 1 and isinstance(self.learner, BatchLearner):
            updates = self.learner.fit_many(starts, datas, works, rngs)
        else:
            updates = [self.learner.fit(*call) for call in zip(starts, datas, works, rngs, strict=True)]

        for index, update in zip(active, updates, strict=True):
            models[index] = models[index] + update.delta.array

    def _make_work(self, train: Examples, round: int) -> LocalWork:
        """Return a round's work: the learner's own, or the protocol's number of epochs or steps if that is more."""
        epochs, batch_size, requested = self._lengths
        if requested.get("epochs", 0) > epochs:
            return LocalWork(round=round, statistics=True, epochs=requested["epochs"])

        if "steps" in requested and batch_size and requested["steps"] > epochs * math.ceil(len(train) / batch_size):
            return LocalWork(round=round, statistics=True, steps=requested["steps"])
        return LocalWork(round=round, statistics=True)

    @cached_property
    def _lengths(self) -> tuple[int, int, dict[str, int]]:
        """The learner's epochs and batch size (0 if unknown), and the training settings that the protocol replaces."""
        requested = {}
        for requirements in () if self.protocol is None else list_requirements(self.protocol):
            for name, value in {**requirements.defaults, **requirements.overrides}.items():
                if isinstance(value, int):
                    requested[name] = value

        capabilities = get_capabilities(self.learner)
        return capabilities.get_setting("epochs") or 1, capabilities.get_setting("batch_size") or 0, requested
