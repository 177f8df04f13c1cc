"""The choice of a linear model's penalty on validation rows, within one training.

The best ``l2`` depends on how well the features predict the target, which nobody knows beforehand. For a learner that lists P
values, the run therefore trains 2 P models side by side, as one vector:

- P *candidates* train on each site's training rows without its validation rows. In every round, the sites add up each
  candidate's loss on the validation rows.
- P *twins* train on all training rows, with the same penalties.

After a round, the global model is the twin of the candidate with the lowest validation loss. So the result has learned from
all training rows, and no test row has chosen anything. The loss is a mean, so a candidate's penalty is multiplied by the ratio
of all rows to its own, which gives it the same prior as its twin.

*Disclosure*: the difference between a twin's and its candidate's update describes the validation rows. A site therefore holds
rows out only if both parts pass its rules by themselves.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final, final

import numpy as np
from msgspec import structs

from hansa.aggregation.statistics.exact_sum import has_robust_rule, is_noisy
from hansa.core.capabilities import get_learner_facts
from hansa.core.disclosure.tallies import count_people
from hansa.core.examples import Examples, Shard, join_examples, make_empty_like
from hansa.core.extra_tensors import Extra
from hansa.core.learner import Learner, LocalWork, Metrics, uses_dp_sgd
from hansa.core.model.scaling import Scaling
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import Aggregation
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Pass, Slots
from hansa.learners.numpy.learner import NetworkLearner
from hansa.learners.numpy.penalties import measure_losses, train_side_by_side
from hansa.learners.training.local_models import split_validation

_MODELS: Final = "twins and candidates"
_CHOICE: Final = "chosen penalty"
_LOSSES: Final = "validation losses"
_MEANING: Final = (
    "the loss of each penalty on its validation rows, and their number; one half of its update leaves those rows out, so the"
    " difference between the halves describes them"
)
_CACHE_KEY: Final = "penalty choice/split"
_MAX_SPLITS: Final = 5
"""The number of splits that a site tries before it does without validation rows."""


def add_penalty_choice(algorithm: Algorithm, learner: Learner, aggregation: Aggregation[Any, Any]) -> Algorithm:
    """Return the algorithm that trains with each of the learner's penalties. Its server step must be elementwise.

    Raises:
        ConfigError: the validation losses would void a DP guarantee, or could not be added up.
    """
    remedy = "set l2 to one number"
    if uses_dp_sgd(learner) or is_noisy(aggregation):
        raise ConfigError(f"differential privacy does not cover the choice among several values of l2; {remedy}")
    if has_robust_rule(aggregation) or aggregation.group_size is not None:
        raise ConfigError(f"a robust rule cannot add up the validation losses of several values of l2; {remedy}")

    assert isinstance(learner, NetworkLearner)
    choice = _PenaltyChoice(algorithm, learner, get_learner_facts(learner).penalties)
    n_penalties = len(choice.penalties)
    return replace(
        algorithm,
        server_step=choice.step,
        init_server_state=choice.init_server_state,
        broadcast_state=(_MODELS,),
        passes=choice.list_passes,
        vectors_per_update=2 * n_penalties,
        extras={_LOSSES: Extra((n_penalties + 1,), _MEANING, reduce="sum", dtype="float64")},
        compute_extras=choice.sum_validation_losses,
        metrics=choice.report,
    )


@final
@dataclass(frozen=True)
class _PenaltyChoice:
    """The hooks of :func:`add_penalty_choice`. The slot of the models has the twins in its first half."""

    algorithm: Algorithm
    learner: NetworkLearner
    penalties: tuple[float, ...]

    def init_server_state(self, params: Params) -> Slots:
        models = np.tile(params.flat, 2 * len(self.penalties))
        choice_slots = {
            _MODELS: models,
            _CHOICE: np.array([len(self.penalties) // 2]),
            _LOSSES: np.zeros(len(self.penalties) + 1),
        }
        return {**self.algorithm.init_server_state(_as_params(models)), **choice_slots}

    def step(self, params: Params, slots: Slots, mean: Mean[Any], round: int, fraction: float) -> tuple[Array, Slots]:
        inner_slots = {name: value for name, value in slots.items() if name not in (_MODELS, _CHOICE, _LOSSES)}
        models, next_slots = self.algorithm.server_step(_as_params(slots[_MODELS]), inner_slots, mean, round, fraction)

        # A round without validation rows keeps the earlier losses, and equal losses keep the earlier choice.
        totals = mean.extras[_LOSSES] if mean.extras[_LOSSES][-1] > 0 else slots[_LOSSES]
        losses = totals[:-1]
        index = int(slots[_CHOICE][0])
        if losses.min() < losses[index]:
            index = int(losses.argmin())

        chosen = models.reshape(-1, params.size)[index].copy()
        return chosen, {**next_slots, _MODELS: models, _CHOICE: np.array([index]), _LOSSES: totals}

    def report(self, slots: Slots) -> Metrics:
        index = int(slots[_CHOICE][0])
        *losses, weight = slots[_LOSSES].tolist()

        metrics = {"chosen_l2": self.penalties[index]}
        if weight > 0:
            metrics["chosen_l2_loss"] = losses[index] / weight
        return metrics

    def list_passes(self, local: ClientRound) -> list[Pass]:
        return [Pass(LocalWork(round=local.round), fit=_Training(self, local).fit)]

    def sum_validation_losses(self, local: ClientRound, model: Params, update: Update) -> Slots:
        """Return each received candidate's total loss on the validation rows, followed by their total weight."""
        _, candidates = np.split(local.server_state[_MODELS].reshape(-1, local.params.size), 2)
        means = self.measure(local.params, candidates, _scale(local.params, local.validation))
        return {_LOSSES: np.append(means, 1.0) * local.validation.total}

    def measure(self, params: Params, models: Array, scaled: Examples) -> Array:
        """Return the mean losses of some models, with a regression's in the target's own units."""
        _, std = Scaling.of(params).target if params.layout.scaling else (0.0, 1.0)
        return measure_losses(self.learner, self.learner.network(params), models, scaled) * std**2


@final
@dataclass(frozen=True)
class _Training:
    """A site's training in one round, as a bound method, which a runtime can hand to a worker."""

    choice: _PenaltyChoice
    local: ClientRound

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Return the deltas of all models as one update, with the training loss of the received global model."""
        learner = self.choice.learner
        network = learner.network(params)
        penalties = self.choice.penalties
        twins, candidates = np.split(self.local.server_state[_MODELS].reshape(-1, params.size), 2)

        fitted = _scale(params, self.local.data)
        all_rows = join_examples(fitted, _scale(params, self.local.validation))
        ratio = all_rows.total / fitted.total if fitted.total else 1.0
        stronger = [ratio * penalty for penalty in penalties]

        twin_deltas, steps = train_side_by_side(learner, network, twins, penalties, all_rows, work, rng)
        candidate_deltas, _ = train_side_by_side(learner, network, candidates, stronger, fitted, work, rng)
        (loss,) = self.choice.measure(params, params.flat[None], all_rows).tolist()

        delta = np.concatenate([twin_deltas, candidate_deltas]).ravel()
        return Update(Tensor(delta), all_rows.total, {"loss": loss, "steps": float(steps)})


def _as_params(models: Array) -> Params:
    return Params.of({"models": models}, dtype=models.dtype.name)


def _scale(params: Params, examples: Examples) -> Examples:
    """Return examples as the learner trains on them."""
    if not params.layout.scaling:
        return examples

    scaled: Examples = Scaling.of(params).apply(examples, params.flat.dtype)
    return scaled


def hold_out_validation(me: Party, local: ClientRound) -> ClientRound:
    """Divide a round's training rows into ``data`` and ``validation``. The split is the same in all rounds."""
    source, parts = me.cache.get(_CACHE_KEY, (None, None))
    if source is not me.data.train:
        parts = _split(me.data, me.rng("validation"))
        me.cache[_CACHE_KEY] = (me.data.train, parts)

    fitted, validation = parts
    return structs.replace(local, data=fitted, validation=validation)


def _split(shard: Shard, key: Key) -> tuple[Examples, Examples]:
    """Return the rows to fit and those to validate on. The latter are empty if the site's rules allow no split."""
    for attempt in range(_MAX_SPLITS):
        parts = split_validation(shard.train, key.child("split", attempt))
        if parts is not None and all(_may_leave(shard, part) for part in parts):
            return parts
    return shard.train, make_empty_like(shard.train)


def _may_leave(shard: Shard, rows: Examples) -> bool:
    """Return whether sums over some of a shard's training rows rest on enough people, and single out none of them."""
    from hansa.data.training_check import is_checked, neutralize_features  # it imports the plan, which imports this

    checker = shard.output_checker
    min_people = 1 if checker is None else checker.min_rows
    if count_people(rows.persons, np.ones(len(rows), bool)) < min_people:
        return False

    # The client cannot see the codebook, so it treats every column as declared, and rare levels are checked too.
    part = structs.replace(shard, train=rows)
    return not is_checked(part) or neutralize_features(part, declared=(shard.recipe or {})["columns"]) is part
