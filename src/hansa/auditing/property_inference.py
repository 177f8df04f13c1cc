"""Property inference audit: whether updates or the final model reveal how common a class is."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, final

import numpy as np

from hansa.attacks import hit_rate, property_scores
from hansa.auditing.server_view import observe_first_round, require_synchronous
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.simulation.modified_data import TransformedData
from hansa.simulation.plan_data import split_for_audit
from hansa.simulation.simulate import simulate

_MIN_PER_SIDE: Final = 4
"""The minimum number of runs, and of parties, with the property and without it."""
_MAX_PARTIES: Final = 200
"""The maximum number of parties whose updates are compared."""
_Z_95: Final = 1.645
"""The 95th percentile of the standard normal distribution."""
_NULL_AUC_STD: Final = 0.82
"""The AUC's standard deviation under the null hypothesis, times sqrt(number of vectors); measured on noise."""


@final
@dataclass(frozen=True)
class PropertyLeak:
    """The result of :func:`audit_property`.

    Args:
        label: the class whose prevalence was inferred.
        view: the server's AUC for separating parties with many examples of the class from those with few; None if it
            sees no individual updates.
        model: the AUC for separating final models trained on all examples of the class from those trained on half.
        runs: the number of training runs.
        parties: the number of parties whose updates were compared.
    """

    label: int
    view: float | None
    model: float
    runs: int
    parties: int

    def __str__(self) -> str:
        from_updates = "the server sees no single update"
        if self.view is not None:
            from_updates = f"AUC {self.view:.0%}; chance reaches {compute_chance_auc(self.parties):.0%}"

        from_model = f"AUC {self.model:.0%} after {self.runs} runs; chance reaches {compute_chance_auc(self.runs):.0%}"
        return "\n".join(
            [
                f"property: whether class {self.label} is common; random guessing has an expected AUC of 50%",
                f"in a party's data, from its update: {from_updates}",
                f"in all data, from the final model: {from_model}",
                "not seen: other properties, and several rounds together",
            ]
        )


def compute_chance_auc(vectors: int) -> float:
    """Return the 95th percentile of the AUC on pure noise, given the number of vectors.

    >>> round(compute_chance_auc(16), 2), round(compute_chance_auc(100), 2)
    (0.84, 0.63)
    """
    return min(1.0, 0.5 + _Z_95 * _NULL_AUC_STD / math.sqrt(vectors))


def audit_property(plan: Plan, data: FederatedData, *, runs: int = 16, seed: int = 0) -> PropertyLeak:
    """Infer the prevalence of a class from the first round's updates and from the final model.

    The target is the class whose prevalence varies most across parties, among those that are common at two or more. The
    server knows the data of every second party and infers the property of the others from their updates. The owner of
    the final model uses shadow models, trained with all or with half of the examples of that class.

    Random guessing averages 50%, but in one audit of twenty it exceeds 71% with 40 parties, and 84% with 16 runs. A
    lower result is not significant. A secure sum hides the updates, but does not affect the attack on the final model.

    Args:
        plan: a plan with synchronous server rounds.
        data: the federated dataset, with at least 8 parties that have examples.
        runs: the number of training runs, at least 8.
        seed: the seed of the runs and the subsets.

    Raises:
        ConfigError: the plan cannot run or has no synchronous server rounds, or the data have no classes or no label
            skew.
    """
    plan = plan.for_parties(len(data))
    data = split_for_audit(plan, data)
    protocol = require_synchronous(plan)
    if runs < 2 * _MIN_PER_SIDE or len(data) < 2 * _MIN_PER_SIDE:
        raise ConfigError(
            f"audit_property needs at least {2 * _MIN_PER_SIDE} runs and as many parties, not {runs} and {len(data)}"
        )
    if data.example.y.dtype.kind not in "iu":
        raise ConfigError("audit_property needs a classification task, but the data have no classes")

    label, is_common = _choose_label(data)
    cohort = min(len(data), _MAX_PARTIES)

    update_auc = None
    if not plan.aggregation.is_secure:
        update_auc = _attack_updates(replace(plan, protocol=replace(protocol, cohort=cohort)), data, is_common)

    model_auc = _attack_final_models(plan, data, label, runs, Key.root(seed).child("property"))
    return PropertyLeak(label=label, view=update_auc, model=model_auc, runs=runs, parties=cohort)


def _attack_updates(plan: Plan, data: FederatedData, is_common: Array) -> float:
    """Return the AUC for telling from a party's first update whether the class is common in its data."""
    updates = observe_first_round(plan, data)
    indices = {name: index for index, name in enumerate(data.names)}
    has_property = np.array([is_common[indices[update.parties[0]]] for update in updates])
    return _cross_validate_auc(np.array([update.delta for update in updates]), has_property)


def _attack_final_models(plan: Plan, data: FederatedData, label: int, runs: int, key: Key) -> float:
    """Return the AUC for telling models trained on all examples of a class from those trained on half of them."""
    has_all_examples = np.arange(runs) % 2 == 1
    models = []
    for number in range(runs):
        reseeded = replace(plan, seed=int(key.child("run", number).generator().integers(2**31)))
        population = data
        if not has_all_examples[number]:
            population = TransformedData(data, partial(_halve_class, label, key.child("half", number)), resized=True)

        params = simulate(reseeded, population, progress=False).params
        if params is None:
            raise ConfigError("audit_property: this protocol ends without a model")
        models.append(params.flat[: params.layout.trained])

    return _cross_validate_auc(np.array(models), has_all_examples)


def _halve_class(label: int, key: Key, party: int, examples: Examples) -> Examples:
    """Drop each of a party's examples of class ``label`` with probability 1/2, unless that would leave none."""
    draws = key.child("party", party).generator().random(len(examples))
    dropped = (examples.y.ravel() == label) & (draws < 0.5)
    return examples if dropped.all() else examples.subset(np.flatnonzero(~dropped))


def _choose_label(data: FederatedData) -> tuple[int, Array]:
    """Return the class whose prevalence varies most across parties, and a mask of the parties above its median."""
    labels = [data.shard(party).train.y.ravel() for party in range(min(len(data), _MAX_PARTIES))]
    n_classes = 1 + max(int(y.max(initial=0)) for y in labels)

    # Both have the shape (parties, classes).
    prevalence = np.array([np.bincount(y, minlength=n_classes) / max(len(y), 1) for y in labels])
    common = prevalence > np.median(prevalence, axis=0)

    # Each side needs one party to train the discriminant on and one to test it on.
    eligible = np.minimum(common.sum(0), (~common).sum(0)) >= 2
    if not eligible.any():
        raise ConfigError("audit_property: no class is more common in at least 2 parties than in 2 others")

    label = int(np.where(eligible, prevalence.std(0), -1).argmax())
    return label, common[:, label]


def _cross_validate_auc(vectors: Array, has_property: Array) -> float:
    """Return the discriminant's AUC under stratified two-fold cross-validation."""
    # Every second vector of each side is in the first fold.
    first_fold = np.zeros(len(vectors), bool)
    for side in (has_property, ~has_property):
        first_fold[np.flatnonzero(side)[::2]] = True
    folds = (first_fold, ~first_fold)

    scores = np.zeros(len(vectors))
    for train in folds:
        positives = vectors[train & has_property]
        negatives = vectors[train & ~has_property]
        scores[~train] = property_scores(vectors[~train], positives, negatives)

    fold_aucs = [hit_rate(scores[test], has_property[test]) for test in folds]
    return float(np.mean(fold_aucs))
