"""The additive statistics from which a model's quality on the rows of several sites follows.

Ranks are not additive, but histograms are. For each one-vs-rest task, a site counts its negatives and its positives by
score. For a regression, it sums targets and errors. A multi-label model has the totals of a binary classifier for each label,
one after another, each on the rows where that label is known.

*Disclosure*: a bin with one row shows that row's class and approximate score to whoever reads the totals. Only what
:mod:`~hansa.learners.evaluation.assessing` makes of them is fit for a report.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

import msgspec
import numpy as np

from hansa.core.examples import UNKNOWN_LABEL, Examples
from hansa.core.horizon import Horizon
from hansa.core.study.study import MAX_TARGETS
from hansa.core.tensor import Array
from hansa.learners.evaluation.censoring import weigh_outcomes
from hansa.learners.evaluation.intervals import AUC_SUMS, R2_SUMS, sum_auc_design_effect, sum_r2_influences
from hansa.learners.evaluation.score_grid import MIN_BINS, find_bins, list_tasks
from hansa.learners.evaluation.within_sites import (
    ScoredRows,
    WithinSums,
    make_concordance_terms,
    make_terms,
    score_site,
)

MAX_CLASSES: Final = 1000
MAX_OUTPUTS: Final = 32
MAX_TABULATED_CLASSES: Final = 40
"""With more classes, there is neither a confusion matrix nor a curve for each."""

_MAX_BINS: Final = 4096
_BINS_OF_ALL_TASKS: Final = 5632
_BINS_OF_ALL_LABELS: Final = 16384
_SIZE_CLASSES: Final = 32
_MOMENTS: Final = 5
_CORRECTION_SUMS: Final = 2
_SURVIVAL_SUMS: Final = 1 + len(WithinSums._fields)


class ScoreLayout(msgspec.Struct, frozen=True, omit_defaults=True):
    """The shape of the totals, on which the sites must agree.

    Args:
        classes: the number of classes; 0 for a regression.
        bins: the number of bins in a histogram.
        outputs: the number of a regression's targets, or of the labels of a multi-label model, which has 2 ``classes``.
        is_weighted: whether a classifier's tables are also summed with sample weights.
        has_probabilities: whether the scores are probabilities. Otherwise they are the sigmoid of a margin.
        within_sites: whether the totals have the sums for the score within sites.
        difference: whether they also have those for its difference from a second model's.
        horizon: a survival model's horizon. Its totals are a weighted classifier's; see :mod:`.censoring`.
    """

    classes: int
    # Stored offers have these four fields, and a lambda keeps a field in the encoding despite omit_defaults.
    bins: int = msgspec.field(default_factory=lambda: 0)
    outputs: int = msgspec.field(default_factory=lambda: 1)
    is_weighted: bool = msgspec.field(default_factory=lambda: False)
    has_probabilities: bool = msgspec.field(default_factory=lambda: True)
    within_sites: bool = False
    difference: bool = False
    horizon: Horizon | None = None

    def __post_init__(self) -> None:
        is_regression = self.classes == 0 and 1 <= self.outputs <= MAX_OUTPUTS
        is_classifier = 2 <= self.classes <= MAX_CLASSES and 2 <= self.bins <= _choose_bins(self.classes)
        if not (is_regression or is_classifier):
            raise ValueError(f"{self} is out of range")

    @property
    def is_multilabel(self) -> bool:
        """Whether the totals consist of those of several binary classifiers; see :meth:`ScoreTotals.split`."""
        return self.classes == 2 and 1 < self.outputs <= MAX_TARGETS

    def for_one_label(self) -> ScoreLayout:
        """Return the layout of each label's part of multi-label totals."""
        return msgspec.structs.replace(self, outputs=1)

    def with_within_sites(self) -> ScoreLayout:
        """Return the layout of totals that also give the score within sites."""
        return msgspec.structs.replace(self, within_sites=True)

    def with_difference(self) -> ScoreLayout:
        """Return the layout of totals that give the score within sites, and its difference from a second model's."""
        return msgspec.structs.replace(self, within_sites=True, difference=True)

    @property
    def n_pooled_sums(self) -> int:
        """The number of the totals' ``sums`` that describe all rows together, whatever their sites."""
        if self.horizon is not None:
            return _CORRECTION_SUMS + AUC_SUMS + _SURVIVAL_SUMS
        return _CORRECTION_SUMS + AUC_SUMS if self.classes else _MOMENTS * self.outputs + R2_SUMS

    @property
    def histogram_shape(self) -> tuple[int, int, int]:
        """The numbers of histograms, sides and bins."""
        return _count_histograms(self.classes), 2, self.bins

    @property
    def matrix_side(self) -> int:
        """The number of rows of the confusion matrix; 0 without one."""
        return self.classes if self.classes <= MAX_TABULATED_CLASSES else 0

    @property
    def table_size(self) -> int:
        """The number of cells in the histograms and the confusion matrix."""
        return _count_histograms(self.classes) * 2 * self.bins + self.matrix_side**2


def _count_histograms(classes: int) -> int:
    """Return the number of tasks. With more than two classes, one is added: whether the most probable class is correct."""
    return classes + 1 if classes > 2 else len(list_tasks(classes))


def _choose_bins(classes: int) -> int:
    """Return fewer bins for more classes, whose errors from binning cancel in the mean of their AUCs."""
    return int(np.clip(_BINS_OF_ALL_TASKS // _count_histograms(classes), MIN_BINS, _MAX_BINS))


def make_layout(
    classes: int, *, outputs: int = 1, is_weighted: bool = False, has_probabilities: bool = True
) -> ScoreLayout:
    """Return the finest layout for a model. The arguments are as for :class:`ScoreLayout`."""
    if not classes:
        return ScoreLayout(0, outputs=outputs)

    bins = min(_choose_bins(classes), max(_BINS_OF_ALL_LABELS // outputs, MIN_BINS))
    return ScoreLayout(classes, bins, outputs, is_weighted=is_weighted, has_probabilities=has_probabilities)


@final
@dataclass(frozen=True, eq=False)
class ScoreTotals:
    """The statistics of some rows, as three flat vectors. The properties that return arrays are views of them.

    Multi-label totals hold each label's vectors in turn. Their ``counts`` end with :attr:`sites_by_label`, and with the
    people and the rows that have any label. Their tables and sums are read through :meth:`split`.

    Args:
        layout: their shape.
        counts: integers: the histograms, the confusion matrix, the people by class and by number of rows, and the rows.
        weighted: the histograms and the matrix with sample weights, if the layout has them.
        sums: a few numbers of any magnitude: the moments or the correction, what the interval needs, what a survival
            model adds, and then any sums for the score within sites and for its difference.
    """

    layout: ScoreLayout
    counts: Array
    weighted: Array
    sums: Array

    @staticmethod
    def zeros(layout: ScoreLayout) -> ScoreTotals:
        """Return the totals of no rows."""
        if layout.is_multilabel:
            part = ScoreTotals.zeros(layout.for_one_label())
            return ScoreTotals(
                layout,
                counts=np.zeros(layout.outputs * (len(part.counts) + 1) + _SIZE_CLASSES + 1, np.int64),
                weighted=np.zeros(layout.outputs * len(part.weighted)),
                sums=np.zeros(layout.outputs * len(part.sums)),
            )

        n_site_means = bool(layout.within_sites) + bool(layout.difference)
        return ScoreTotals(
            layout,
            counts=np.zeros(layout.table_size + layout.classes + _SIZE_CLASSES + 1, np.int64),
            weighted=np.zeros(layout.table_size if layout.is_weighted else 0),
            sums=np.zeros(layout.n_pooled_sums + n_site_means * len(WithinSums._fields)),
        )

    def __add__(self, other: ScoreTotals) -> ScoreTotals:
        if other.layout != self.layout:
            raise ValueError(f"totals of {self.layout} and of {other.layout} cannot be added")

        return ScoreTotals(
            self.layout, self.counts + other.counts, self.weighted + other.weighted, self.sums + other.sums
        )

    def split(self) -> list[ScoreTotals]:
        """Return a view of each label's totals, or just these totals unless they are multi-label."""
        if not self.layout.is_multilabel:
            return [self]

        n_labels = self.layout.outputs
        vectors = (self.counts[: -(n_labels + _SIZE_CLASSES + 1)], self.weighted, self.sums)
        parts = zip(*(np.split(vector, n_labels) for vector in vectors), strict=True)
        return [ScoreTotals(self.layout.for_one_label(), *part) for part in parts]

    def fill(self, other: ScoreTotals) -> None:
        """Overwrite these totals, which may be a view, with others of the same layout."""
        self.counts[:] = other.counts
        self.weighted[:] = other.weighted
        self.sums[:] = other.sums

    @property
    def sites_by_label(self) -> Array:
        """In multi-label totals, the number of sites whose rows count for each label."""
        return self.counts[: -_SIZE_CLASSES - 1][-self.layout.outputs :]

    def get_tables(self, *, weighted: bool) -> tuple[Array, Array]:
        """Return the histograms, whose negatives precede the positives, and the confusion matrix."""
        layout = self.layout
        cells = self.weighted if weighted and layout.is_weighted else self.counts[: layout.table_size]

        side = layout.matrix_side
        histograms, matrix = np.split(cells, [layout.table_size - side**2])
        return histograms.reshape(layout.histogram_shape), matrix.reshape(side, side)

    @property
    def people_by_class(self) -> Array:
        """The number of people with a row of each class."""
        return self.counts[self.layout.table_size :][: self.layout.classes]

    @property
    def people_by_size(self) -> Array:
        """At index i, the number of people with more than 2^(i - 1) rows and at most 2^i."""
        return self.counts[-_SIZE_CLASSES - 1 : -1]

    @property
    def people(self) -> int:
        """The number of people."""
        return int(self.people_by_size.sum())

    @property
    def rows(self) -> int:
        """The number of rows."""
        return int(self.counts[-1])

    @property
    def moments(self) -> Array:
        """A regression's weighted sums of 1, y, y², the squared error and the absolute error, shape (5, outputs)."""
        return self.sums[: _MOMENTS * self.layout.outputs].reshape(_MOMENTS, -1)

    @property
    def correction(self) -> Array:
        """What merging scores has taken from each site's AUC, times its rows outside its largest class; and those rows."""
        return self.sums[:_CORRECTION_SUMS]

    @property
    def interval_sums(self) -> Array:
        """What :mod:`.intervals` needs beyond the histograms or the moments."""
        if self.layout.classes:
            return self.sums[_CORRECTION_SUMS:][:AUC_SUMS]
        return self.sums[_MOMENTS * self.layout.outputs :][:R2_SUMS]

    @property
    def unfollowed(self) -> Array:
        """For a survival model, the one number of the people at sites whose follow-up does not reach the horizon."""
        return self.sums[_CORRECTION_SUMS + AUC_SUMS :][:1]

    @property
    def is_follow_up_short(self) -> bool:
        """Whether these are the totals of a survival model on rows that do not reach its horizon."""
        return self.layout.horizon is not None and self.unfollowed.item() > 0

    @property
    def concordance_sums(self) -> Array:
        """The terms of a :class:`~.within_sites.WithinSums` for a survival model's C-index; empty for other models."""
        if self.layout.horizon is None:
            return self.sums[:0]
        return self.sums[_CORRECTION_SUMS + AUC_SUMS + 1 : self.layout.n_pooled_sums]

    @property
    def within_sums(self) -> Array:
        """The terms of a :class:`~.within_sites.WithinSums`; empty if the layout has none."""
        return self.sums[self.layout.n_pooled_sums :][: len(WithinSums._fields)]

    @property
    def difference_sums(self) -> Array:
        """The same for the difference from a second model."""
        return self.sums[self.layout.n_pooled_sums + len(WithinSums._fields) :]

    @property
    def has_merged_scores(self) -> bool:
        """Whether merging neighbouring scores has changed their order."""
        return any(part.correction[0] != 0 for part in self.split())

    def find_min_count(self, min_people: int) -> int:
        """Return a number of rows that belong to at least ``min_people`` people, whichever rows they are."""
        remaining = max(min_people - 1, 0)
        most_rows = 0
        for exponent in reversed(range(_SIZE_CLASSES)):
            taken = min(remaining, int(self.people_by_size[exponent]))
            most_rows += taken * 2**exponent
            remaining -= taken

        return most_rows + 1


def sum_scores(
    layout: ScoreLayout, target: Array, scores: Array, weights: Array | None = None, persons: Array | None = None
) -> ScoreTotals:
    """Return the totals of one site's rows.

    Args:
        layout: their shape.
        target: class indices, a regression's targets, survival times, or a column for each label.
        scores: finite probabilities, of all classes, of the second of two or of each label; or predictions in the shape of ``target``.
        weights: the sample weights. A row of weight 0 counts nowhere.
        persons: each row's person; None if each row is one.
    """
    totals = ScoreTotals.zeros(layout)
    weights = np.ones(len(target)) if weights is None else weights.astype(np.float64)
    is_counted = weights > 0
    if not is_counted.any():
        return totals

    counted = slice(None) if is_counted.all() else is_counted  # a slice copies nothing
    target = target[counted]
    scores = scores[counted].astype(np.float64, copy=False).reshape(len(target), -1)
    weights = weights[counted]
    persons = np.arange(len(target)) if persons is None else np.unique(persons[counted], return_inverse=True)[1]

    size_classes = np.ceil(np.log2(np.bincount(persons))).astype(np.int8)
    totals.people_by_size[:] = np.bincount(size_classes, minlength=_SIZE_CLASSES)
    totals.counts[-1] = len(target)

    if layout.is_multilabel:
        for label, part in enumerate(totals.split()):
            label_weights = np.where(target[:, label] == UNKNOWN_LABEL, 0.0, weights)
            part.fill(sum_scores(part.layout, target[:, label], scores[:, label], label_weights, persons))
            totals.sites_by_label[label] = part.rows > 0
        return totals

    if layout.horizon is not None:
        times = Horizon(1.0).write(*layout.horizon.read(target))
        totals.concordance_sums[:] = make_concordance_terms(times, scores[:, -1], weights, persons)

        target, weights, reaches_horizon = weigh_outcomes(layout.horizon, target, weights)
        totals.unfollowed[:] = 0 if reaches_horizon else totals.people

    if layout.classes:
        if scores.shape[1] == 1:
            scores = np.hstack([1 - scores, scores])
        _count_classes(totals, target.astype(np.int64).ravel(), scores, weights, persons)
    else:
        _sum_errors(totals, target.astype(np.float64).reshape(scores.shape), scores, weights, persons)

    if layout.within_sites:
        rows = ScoredRows(layout.classes, target, scores, weights, persons)
        totals.within_sums[:] = make_terms(score_site(rows), rows)
    return totals


def read_outcomes(layout: ScoreLayout, examples: Examples) -> tuple[Array, Array | None]:
    """Return the targets and the weights against which some examples' scores are measured."""
    if layout.horizon is None:
        return examples.y, examples.weights

    events, weights, _ = weigh_outcomes(layout.horizon, examples.y, examples.weights)
    return events, weights


def _count_classes(totals: ScoreTotals, labels: Array, scores: Array, weights: Array, persons: Array) -> None:
    """Fill in a classifier's totals."""
    layout = totals.layout
    predicted = scores.argmax(axis=1)

    # A row's cell in a histogram is its bin among the negatives, or among the positives that follow them.
    def find_cells(is_positive: Array, probabilities: Array) -> Array:
        return np.where(is_positive, layout.bins, 0) + find_bins(probabilities, layout.bins)

    task_cells = [find_cells(labels == label, scores[:, label]) for label in list_tasks(layout.classes)]
    tables = [(cells, 2 * layout.bins) for cells in task_cells]
    if layout.classes > 2:
        tables.append((find_cells(predicted == labels, scores.max(axis=1)), 2 * layout.bins))
    if layout.matrix_side:
        tables.append((labels * layout.classes + predicted, layout.classes**2))

    totals.counts[: layout.table_size] = np.concatenate([np.bincount(cells, None, size) for cells, size in tables])
    if layout.is_weighted:
        totals.weighted[:] = np.concatenate([np.bincount(cells, weights, size) for cells, size in tables])

    labels_of_people = np.unique(persons * layout.classes + labels) % layout.classes
    totals.people_by_class[:] = np.bincount(labels_of_people, minlength=layout.classes)
    totals.correction[:] = 0, len(labels) - np.bincount(labels).max()
    totals.interval_sums[:] = sum_auc_design_effect(task_cells, layout.bins, weights, persons)


def _sum_errors(totals: ScoreTotals, target: Array, predicted: Array, weights: Array, persons: Array) -> None:
    """Fill in a regression's totals."""
    errors = predicted - target
    terms = (np.ones_like(target), target, np.square(target), np.square(errors), np.abs(errors))
    totals.moments[:] = [(weights[:, None] * term).sum(axis=0) for term in terms]

    if totals.layout.outputs == 1:
        totals.interval_sums[:] = sum_r2_influences(target[:, 0], errors[:, 0], weights, persons)
