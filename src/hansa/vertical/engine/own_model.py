"""The comparison of a joint model with the one that the guest trains alone, on the run's test rows.

The guest needs nobody for it, because its part of the model keeps the joint predictions of those rows. A simulation, the
guest's node and the valuation of the hosts all use :meth:`OwnModel.compare`.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Protocol, final

import numpy as np
from msgspec.structs import replace

from hansa.core.assessment import Assessment, Comparison, GuestComparison
from hansa.core.examples import Examples, Shard
from hansa.core.metric_names import strip_split
from hansa.core.party import public_rng
from hansa.core.plurals import format_count
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import DataError
from hansa.learners.boosting.concordance import compute_c_index
from hansa.learners.evaluation.intervals import find_t_quantile
from hansa.learners.evaluation.model_scores import convert_to_probabilities, find_layout
from hansa.learners.evaluation.paired import add_verdict, compare_pairs, pair_scores
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.metrics import Targets, compute_metrics, select_rows
from hansa.vertical.engine.own_rows import OwnRows

_JACKKNIFE_GROUPS: Final = 20


class Settings(Protocol):
    """The settings that every vertical training has."""

    @property
    def test(self) -> float: ...
    @property
    def label_epsilon(self) -> float | None: ...


@final
@dataclass(frozen=True, eq=False)
class OwnFit:
    """The result of the guest's own model.

    Args:
        kind: what it predicts; None if that is unknown, as with a custom loss.
        train, test: its rows.
        predicted: its probabilities or numbers for the test rows.
        further_metrics: what the protocol reports besides the common metrics of its ``kind``.
    """

    kind: Targets | None
    train: Aligned
    test: Aligned
    predicted: Array
    further_metrics: Mapping[str, float] = field(default_factory=dict)

    @property
    def metrics(self) -> dict[str, float]:
        """All its test metrics, without the prefix ``test_``."""
        return {**self.further_metrics, **self.measure(self.predicted)}

    def measure(self, predicted: Array) -> dict[str, float]:
        """Return the common metrics of any predictions for the test rows."""
        y = self.test.y
        if self.kind is None or (self.kind == "classes" and y.size != len(y)):  # as with a class for each token
            return {}

        metrics = compute_metrics(self.kind, y.ravel() if y.size == len(y) else y, predicted, self.test.weights)
        return {strip_split(name, "test"): value for name, value in metrics.items()}


@dataclass(frozen=True)
class OwnModel(ABC):
    """A protocol's plain counterpart: the same model with the same settings, without hosts, cryptography or noise.

    Attributes:
        rng_label: the label of the guest's public randomness from which the training gets its key.
    """

    rng_label: ClassVar[str] = "own model"

    protocol: Settings

    @property
    def min_classes(self) -> int:
        """The smallest number of classes that the protocol's randomized response assumes."""
        return 2

    @abstractmethod
    def fit(self, rows: OwnRows, guest: str, key: Key) -> OwnFit:
        """Train the model of the party ``guest``, and predict the test rows."""

    def get_party_state(self, part: Any) -> Any:
        """Return the record in the guest's part that has its alignment and its schema."""
        return part

    def get_joint_predictions(self, part: Any) -> Array | None:
        """Return the joint model's predictions of the test rows, if the guest's part has kept them."""
        predictions = part.trained_on.test_predictions
        return None if predictions is None else np.asarray(predictions.array)

    def compare_finished(self, shard: Shard, part: Any, guest: str, seed: int) -> GuestComparison:
        """Compare a finished run's model on the true labels. No noise or rule protects the result, so it must stay local.

        Raises:
            DataError: the models cannot be compared.
        """
        state = self.get_party_state(part)
        rows = OwnRows.of(shard, state.trained_on, state.alignment, self.protocol.test, shard.train.y)
        _, test = rows.divided()
        if not len(test) or (test.weights is not None and not test.weights.any()):
            raise DataError("the run held out no rows")

        own = self.fit(rows, guest, public_rng(seed, guest, self.rng_label))
        compared = self.compare(own, part)
        return replace(compared, notes=self._describe(rows, own))

    def compare(self, own: OwnFit, part: Any) -> GuestComparison:
        """Compare the guest's own model with the joint one, of which it holds ``part``.

        Raises:
            DataError: the models cannot be compared.
        """
        if own.kind is None:
            return GuestComparison(alone=own.metrics)

        joint = self.get_joint_predictions(part)
        if joint is None:
            raise DataError("the run kept no predictions of its test rows; run it again")
        if not (np.isfinite(joint).all() and np.isfinite(own.predicted).all()):
            raise DataError("a model's predictions of the test rows are not finite; lower the learning rate")

        metrics = GuestComparison(alone=own.metrics, federated=own.measure(joint))
        test = select_rows(own.test.own, own.test.rows, own.test.y)
        counted = np.arange(len(test)) if test.weights is None else np.flatnonzero(test.weights)
        scores = (test.subset(counted), joint[counted], own.predicted[counted])

        if own.kind == "times":
            paired = _compare_concordance(*scores)
        elif own.kind == "classes":
            paired = _compare_classifiers(*scores)
        else:
            paired = _compare_regressions(*scores)
        return replace(metrics, paired=paired)

    def _describe(self, rows: OwnRows, own: OwnFit) -> list[str]:
        """Return whom the joint model can score and how the own model was trained, as clauses."""
        n_rows = len(rows.shard.train)
        n_shared = len(rows.shared)
        percent = math.floor(1000 * n_shared / n_rows) / 10  # rounded down, so that 100% means all
        notes = [
            f"the federated model can score only the shared rows: {n_shared:,} of the guest's {n_rows:,} ({percent:g}%)",
            f"alone, the guest trained the same kind of model on {format_count(len(own.train), 'row')} of its own",
        ]
        if rows.schema.inputs != list(rows.shard.features):
            notes.append("it used only the columns that the feature selection kept, and may do better with all")
        if self.protocol.label_epsilon is not None:
            notes.append("it needs no label noise, and both models are scored on the true labels here")
        return notes


def _compare_classifiers(test: Examples, joint: Array, alone: Array) -> Comparison | None:
    """Return the paired comparison of two AUCs."""
    layout = find_layout("probabilities", joint, test)
    if layout is None:
        return None

    joint = convert_to_probabilities(joint, "probabilities")
    alone = convert_to_probabilities(alone, "probabilities")
    return compare_pairs([pair_scores(layout, joint, alone, test)], "guest")


def _compare_regressions(test: Examples, joint: Array, alone: Array) -> Comparison | None:
    """Return the paired comparison of two values of R²."""
    layout = find_layout("numbers", joint, test)
    if layout is None:
        return None

    # A large offset would cancel the digits of the variance.
    target = test.y.astype(np.float64).reshape(len(test), -1)
    origin = target[0]
    pair = pair_scores(layout, joint.reshape(target.shape) - origin, alone.reshape(target.shape) - origin, test)
    return compare_pairs([pair._replace(target=target - origin)], "guest")


def _compare_concordance(test: Examples, joint: Array, alone: Array) -> Comparison | None:
    """Return the paired comparison of two C-indices, by the delete-a-group jackknife (Kott, 2001).

    If d_g is the difference without the people of group g, its variance is (G - 1) / G * sum of (d_g - mean d)².
    """

    def score(risks: Array, rows: Array | slice = slice(None)) -> float:
        return compute_c_index(test.y[rows], risks[rows], None if test.weights is None else test.weights[rows])

    def assess(risks: Array) -> Assessment:
        return Assessment(source="guest", rows=len(test), metrics={"c_index": score(risks)}, headline="c_index")

    gain = score(joint) - score(alone)
    if not math.isfinite(gain):
        return None

    result = Comparison(federated=assess(joint), alone=assess(alone), gain=gain)
    persons = np.arange(len(test)) if test.persons is None else np.unique(test.persons, return_inverse=True)[1]
    if persons.max() + 1 < _JACKKNIFE_GROUPS:
        return replace(result, notes=[f"a verdict needs the rows of {_JACKKNIFE_GROUPS} people"])

    subsets = [persons % _JACKKNIFE_GROUPS != group for group in range(_JACKKNIFE_GROUPS)]
    gains = [score(joint, rows) - score(alone, rows) for rows in subsets]
    margin = find_t_quantile(_JACKKNIFE_GROUPS - 1) * math.sqrt((_JACKKNIFE_GROUPS - 1) * np.var(gains))
    return add_verdict(result, gain - margin, gain + margin) if math.isfinite(margin) else result
