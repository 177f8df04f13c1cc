"""Cross-validation of a regression: k-fold, by a column of folds, or leaving out one site at a time.

For each fold, the model is fitted on the rows of the other folds, and each site then predicts its own rows of that fold. No
prediction leaves a site. The last row of the answer pools the predictions of all folds.

Reference: Steyerberg and Harrell, "Prediction models need appropriate internal, internal-external, and external
validation", Journal of Clinical Epidemiology 69, 2016.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import Final, final

import msgspec
import numpy as np

from hansa.analytics.compound.groups import LEVELS, Levels, count_rows_used
from hansa.analytics.compound.query import CompoundQuery, Inputs, Outcomes, Part
from hansa.analytics.compound.selected import Selectable, Selected
from hansa.analytics.factors.labels import encode_levels
from hansa.analytics.fit import Fit
from hansa.analytics.inference.excluding_model import describe_excluded_people
from hansa.analytics.inference.model_output import get_exact, list_shown
from hansa.analytics.inference.rare_terms import describe_omitted_terms
from hansa.analytics.inference.regression import Regression
from hansa.analytics.performance.query import Performance
from hansa.analytics.query import Answer, Query
from hansa.analytics.table import Table
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import DisclosureError
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.rng import Key
from hansa.core.table import IN_COHORT
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees the sums of every fold's fit and of its predictions, and so each fold's own sums. The parties receive"
    " the coefficients of all folds."
)

_MAX_FOLDS: Final = 100
_DEFAULT_FOLDS: Final = 5
_PREDICTION: Final = "@prediction"
_OUTCOME: Final = "@outcome"
_ALL: Final = "all predictions"
_FIT: Final = "fit without "
"""The prefix of the name of the part that fits the model for a fold."""


class _FoldInputs(msgspec.Struct, frozen=True):
    """The inputs of a part.

    Args:
        levels: the labels of all folds.
        index: the fold that the part leaves out of its fit, or scores; None to score all folds.
        fits: for a part that scores, each fold's model, or None where the part does not need it or its fit has failed.
    """

    levels: list[str]
    index: int | None
    fits: list[Fit | None] = []


@final
@dataclass(frozen=True)
class Validation(Selectable, CompoundQuery):
    """The out-of-sample performance of a regression, per fold and for all predictions together.

    The measures and the table ``calibration`` are those of :class:`~hansa.analytics.Performance`.

    Args:
        model: the regression. Its ``where`` selects the rows that are scored as well as those that are fitted.
        folds: the number of folds; 5 unless ``by`` is set. Each site deals its rows to the folds in turn, in the order of its
            table and before any criterion. If it names a ``person`` column, it deals people, so that none is in two folds.
        by: a column whose values are the folds. ``"site"`` leaves out one site at a time, which is output per site.
        seed: if set, each site shuffles its rows before it deals them.
        bands: the bands of the calibration table, as in :class:`~hansa.analytics.Performance`.
    """

    model: Query
    _: KW_ONLY
    folds: int | None = None
    by: str | None = None
    seed: int | None = None
    bands: int | tuple[float, ...] = 5

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not isinstance(self.model, Regression) or self.model.by is not None:
            raise ConfigError("Validation: model must be a regression without by")
        if self.by is not None and (self.folds is not None or self.seed is not None):
            raise ConfigError("Validation: by names the folds, so folds and seed have no effect; remove them or by")
        if self.folds is not None and not 2 <= self.folds <= _MAX_FOLDS:
            raise ConfigError(f"Validation.folds must be between 2 and {_MAX_FOLDS}, not {self.folds}")
        if self.seed is not None and self.seed < 0:
            raise ConfigError(f"Validation.seed must not be negative, not {self.seed}")

        if self.by in self._regression.list_covariates():
            raise ConfigError(
                f"Validation: the model has the covariate '{self.by}', and so cannot predict a value of it that was left"
                " out; remove it from the model"
            )
        self._make_scoring()

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.by), group_column=self.by)

    def expand(self) -> Query:
        criterion = self._regression.where_criterion
        if criterion is None:
            return self
        return Selected(replace(self, model=replace(self._regression, where=None)), criterion)

    @property
    def _regression(self) -> Regression:
        assert isinstance(self.model, Regression)
        return self.model

    @property
    def _scores_target_column(self) -> bool:
        """Whether :class:`Performance` reads the target's column as the model does, and so can state the event itself.

        Otherwise it gets the model's own response, which may be computed, or coded as 0 and 1 in a linear model.
        """
        return self._regression.family == "logistic" and self._regression.computed_response is None

    def _make_scoring(self) -> Performance:
        """Return the query that compares the predictions with the response."""
        model = self._regression
        if self._scores_target_column:
            return Performance(_PREDICTION, model.target, event_value=model.event_value, bands=self.bands)
        return Performance(_PREDICTION, _OUTCOME, family=model.family, bands=self.bands)

    def list_stages(self) -> Sequence[Sequence[Query]]:
        discovery = [] if self.by is None else [Levels(self.by)]
        return [discovery, [self.model], [self._make_scoring()], [self._make_scoring()]]

    def check(self, table: Table) -> None:
        if self.by is not None:
            Levels(self.by).check(table)
        self.model.resolve().check(table)
        self._make_scoring().check(table.with_columns({_PREDICTION: np.zeros(0), _OUTCOME: np.zeros(0)}))

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        if self.by is not None and LEVELS not in outcomes:
            return {LEVELS: None}

        levels = self._list_levels(outcomes)
        labels = list(map(self._name_fold, levels))
        fits = [_get_fit(outcomes, label) for label in labels]

        parts = {}
        for index, label in enumerate(labels):
            parts[_FIT + label] = _FoldInputs(levels, index)
            if fits[index] is not None:
                own_fit = [fit if position == index else None for position, fit in enumerate(fits)]
                parts[label] = _FoldInputs(levels, index, own_fit)

        have_fits_ended = all(_FIT + label in outcomes for label in labels)
        if have_fits_ended and any(fits):
            parts[_ALL] = _FoldInputs(levels, None, fits)
        return parts

    def make_part(self, name: str, inputs: Inputs) -> Part:
        if name == LEVELS and self.by is not None:
            return Part(Levels(self.by))

        fold = msgspec.convert(inputs, _FoldInputs)
        columns: dict[str, Callable[[Table], Array]] = {_PREDICTION: partial(self._predict, fold=fold)}
        if not self._scores_target_column:
            columns[_OUTCOME] = self._regression.read_response

        if fold.index is None:
            return Part(self._make_scoring(), columns=columns)

        label = self._name_fold(fold.levels[fold.index])
        if name.startswith(_FIT):
            return Part(self.model, rows=partial(self._find_training_rows, fold=fold), rows_label=f"not {label}")

        held_out = partial(self._find_held_out_rows, fold=fold)
        return Part(self._make_scoring(), columns=columns, rows=held_out, rows_label=label)

    def combine(self, outcomes: Outcomes) -> Answer:
        labels = list(map(self._name_fold, self._list_levels(outcomes)))
        if not any(label in outcomes.answers for label in labels):
            raise outcomes.failures.get(labels[0]) or outcomes.failures[_FIT + labels[0]]
        if not all(list_shown(outcomes[_FIT + label]) for label in labels if label in outcomes.answers):
            raise DisclosureError(
                f"a level of {' or '.join(self._regression.list_covariates())} has fewer than min_rows people with or"
                " without the outcome, which the model's predictions would reveal",
                remedy="merge levels",
            )
        for label in labels:
            if outcomes.may_be_withheld(_FIT + label):
                raise DisclosureError(
                    f"the rows of {label} would have no predictions: without them, {outcomes.failures[_FIT + label].what}",
                    remedy="use smaller folds, or a smaller model",
                )

        pooled = outcomes[_ALL]

        # The scores of a fold that has none would follow from the pooled ones and the other folds' by subtraction.
        scored = [label for label in labels if label in outcomes.answers]
        if any(map(outcomes.may_be_withheld, labels)):
            scored.remove(min(scored, key=lambda label: count_rows_used(outcomes[label])))

        scores = [*(outcomes[label] if label in scored else None for label in labels), pooled]
        columns = {
            measure: [math.nan if score is None else score.columns[measure][0] for score in scores]
            for measure in pooled.names
        }

        answer = Answer.of(
            [*labels, _ALL],
            columns,
            remarks=self._list_remarks(labels, outcomes, pooled),
            kind="validation",
            tables=pooled.tables,
        )
        return msgspec.structs.replace(answer, accounting=pooled.accounting)

    def _list_remarks(self, labels: Sequence[str], outcomes: Outcomes, pooled: Answer) -> list[str]:
        remarks = [] if self.by is None else outcomes[LEVELS].sentences
        for label in labels:
            if _FIT + label in outcomes.failures:
                cause = outcomes.failures[_FIT + label]
                remarks.append(
                    f"The rows of {label} have no predictions, because the fit without them failed: {cause}."
                )
            else:
                remarks += describe_excluded_people(outcomes[_FIT + label], "one or more of the folds' fits")
                remarks += describe_omitted_terms(outcomes[_FIT + label], f"the fit without {label}")
        remarks += outcomes.describe_failures(labels)
        if any(_FIT + label in outcomes.failures for label in labels):
            remarks.append(f"The row '{_ALL}' covers only the folds that have predictions.")
        if any(map(outcomes.may_be_withheld, labels)):
            remarks.append(
                f"The row '{_ALL}' includes the folds without a line. The smallest other fold is hidden too, so that"
                " subtraction does not give them away."
            )

        # A remark that every fold shares stands once.
        shared = pooled.sentences
        for label in labels:
            sentences = outcomes.answers[label].sentences if label in outcomes.answers else []
            remarks += [f"{label}: {sentence}" for sentence in sentences if sentence not in shared]

        response = self._regression.computed_response
        if response is not None:
            remarks.append(f"The measures compare the predictions with {response.text}.")
        if self._regression.weights is not None:
            remarks.append(f"The fits are weighted by {self._regression.weights}, and the measures are not.")
        return list(dict.fromkeys([*remarks, *shared]))

    def _list_levels(self, outcomes: Outcomes) -> list[str]:
        """Return the values that tell the folds apart.

        Raises:
            RunError: the column has too few or too many.
        """
        if self.by is None:
            return [str(index) for index in range(self.folds or _DEFAULT_FOLDS)]

        levels = outcomes[LEVELS].rows
        if not 2 <= len(levels) <= _MAX_FOLDS:
            raise RunError(f"'{self.by}' has {len(levels)} values, but validation needs 2 to {_MAX_FOLDS} folds")
        return levels

    def _name_fold(self, level: str) -> str:
        column = "fold" if self.by is None else self.by.removeprefix("@")
        return f"{column}={level}"

    def _assign_folds(self, table: Table, levels: Sequence[str]) -> Array:
        """Return the index of each row's fold; -1 for a row that is in none."""
        if self.by is not None:
            return encode_levels(table, self.by, levels)

        # A row keeps its fold whatever the cohort is, so that changing a criterion moves nobody to another fold.
        everyone = table.before_criteria()
        units = everyone.number_rows()
        if everyone.persons is not None:
            _, units = np.unique(everyone.persons, return_inverse=True)
        if self.seed is not None:
            generator = Key.root(self.seed).child("folds").generator()
            units = generator.permutation(units.max(initial=0) + 1)[units]

        folds: Array = units % (self.folds or _DEFAULT_FOLDS)
        return folds if table.attrition is None else folds[table.attrition.excluded_by == IN_COHORT]

    def _find_held_out_rows(self, table: Table, fold: _FoldInputs) -> Array:
        is_held_out: Array = self._assign_folds(table, fold.levels) == fold.index
        return is_held_out

    def _find_training_rows(self, table: Table, fold: _FoldInputs) -> Array:
        folds = self._assign_folds(table, fold.levels)
        is_training: Array = (folds >= 0) & (folds != fold.index)
        return is_training

    def _predict(self, table: Table, fold: _FoldInputs) -> Array:
        """Return each row's prediction from the model that has not seen it; NaN if ``fold`` lacks that model."""
        folds = self._assign_folds(table, fold.levels)
        predictions = np.full(len(table), np.nan)
        for index, fit in enumerate(fold.fits):
            if fit is not None:
                predictions = np.where(folds == index, self._regression.predict_mean(table, fit), predictions)
        return predictions


def _get_fit(outcomes: Outcomes, label: str) -> Fit | None:
    """Return the model for a fold; None if its fit has not ended, or has failed."""
    answer = outcomes.answers.get(_FIT + label)
    if answer is None:
        return None
    return get_exact(answer).fit or None
