"""How good one model is on one set of rows, as plain data that messages, run folders and pages share.

:mod:`hansa.learners.evaluation.assessing` computes it. The disclosure rules have been applied to everything in here.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, Protocol, TypeAlias, runtime_checkable

import msgspec
from msgspec.structs import replace

from hansa.core.chat_scores import ChatComparison, Memorization

Source: TypeAlias = Literal["parties", "unseen", "central", "guest", "site", "file"]
"""Whose rows were scored: the training sites' together, those of the sites that did not train, the server's test set, a
vertical run's guest's, one owner's, or a local file's."""
FROM_SCORES: Final = {
    "roc_auc": "roc_auc",
    "auc": "roc_auc",
    "pooled_roc_auc": "roc_auc",
    "average_precision": "average_precision",
    "ks": "ks",
    "calibration_error": "calibration_error",
}
"""The metrics that follow from the parties' summed histograms of scores, each with its name in an assessment."""
_MAX_NOISED_WIDTHS: Final = {"roc_auc": 0.2, "r2": 0.4}
"""The widest usable interval of a noised headline: two fifths of the range from a constant to a perfect model."""


@runtime_checkable
class _Named(Protocol):
    name: str


def asks_for_totals(metrics: Sequence[object] | None) -> bool:
    """Return whether a learner's setting ``metrics`` asks for an AUC or R², for which the parties pool their scores."""
    if not metrics:
        return False

    specs = [metrics] if isinstance(metrics, str) else metrics
    names = [spec if isinstance(spec, str) else spec.name for spec in specs if isinstance(spec, str | _Named)]
    return any(name in ("auto", "r2", *FROM_SCORES) for name in names)


class Curve(msgspec.Struct, frozen=True):
    """The ROC curve of one class against the rest.

    Args:
        label: the index of the positive class.
        fpr, tpr: the curve's corners, thinned out if there are many.
        auc: the area under the whole curve.
        error: a bound on the error of ``auc`` that binning the scores causes.
    """

    label: int
    fpr: list[float]
    tpr: list[float]
    auc: float
    error: float = 0.0


class Threshold(msgspec.Struct, frozen=True):
    """The result of predicting the second of two classes wherever its probability is at least ``threshold``.

    ``flagged`` is the share of all rows that get this prediction.
    """

    threshold: float
    flagged: float
    sensitivity: float
    specificity: float
    precision: float


class CalibrationBin(msgspec.Struct, frozen=True):
    """The mean predicted probability of some rows with neighbouring scores, and the share of them that has the event.

    With two classes the event is the second class. With more, it is that the most probable class is correct.
    """

    rows: float
    predicted: float
    observed: float


class Coefficient(msgspec.Struct, frozen=True):
    """An estimate with its 95% confidence interval, which is None if the rows have weights or share people."""

    value: float
    interval: tuple[float, float] | None = None


class NetBenefit(msgspec.Struct, frozen=True):
    """A point of a decision curve: the net benefit of acting where the risk reaches ``threshold``, and of acting always."""

    threshold: float
    model: float
    treat_all: float


class RiskFigures(msgspec.Struct, frozen=True, kw_only=True):
    """How good the probabilities of the second of two classes are; see :mod:`hansa.learners.evaluation.risk_figures`.

    Args:
        brier: the Brier score.
        intercept, slope: the calibration intercept and slope; None if the rows do not define one.
        net_benefit: the decision curve, in ascending order of the threshold.
    """

    brier: float
    intercept: Coefficient | None = None
    slope: Coefficient | None = None
    net_benefit: list[NetBenefit] = []


class Subgroup(msgspec.Struct, frozen=True):
    """The results of the people with one value of a column, or with several rare ones, without ROC curves and tables."""

    name: str
    assessment: Assessment


class WithinSites(msgspec.Struct, frozen=True):
    """A model's headline among the people of one site, averaged over the sites.

    Args:
        value, interval: the AUC or R², and its 95% confidence interval.
        sites: the number of sites whose rows define it.
    """

    value: float
    interval: tuple[float, float]
    sites: int


DIFFERENCE_METRICS: Final = ("paired_difference", "paired_difference_low", "paired_difference_high")
"""The names of a :class:`Difference`'s gain and interval among a round's metrics, from which a list of runs is made."""


class Difference(msgspec.Struct, frozen=True):
    """How much a model's headline exceeds another model's on the same rows. With several sites, both are within sites.

    Args:
        other: the other model's name.
        gain, interval: the paired difference, and its 95% confidence interval.
    """

    other: str
    gain: float
    interval: tuple[float, float]


class Assessment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A model's results on one set of rows.

    Args:
        source: whose rows they are.
        rows: their number; 0 if it is withheld.
        sites: the number of sites that hold them; 0 for a source without sites.
        is_held_out: whether they are a test split, rather than all rows of a table.
        round: the round after which the model was scored; None for a finished model.
        metrics: the finite metrics, by the names of :mod:`hansa.learners.metrics`.
        headline: the metric that stands for the model: ``roc_auc`` or ``r2``. ``metrics`` lacks it if it is undefined.
        interval: the headline's 95% confidence interval, for this model on new rows of the same kind.
        constant: the metrics of the best constant prediction for these rows.
        class_shares: each class's share of the rows, which is None if it is withheld. It is empty for a regression.
        confusion: the weighted rows by true class and then by predicted class; a withheld cell is None.
        curves: one for two classes, and otherwise one for each class that has enough rows.
        thresholds: for two classes, in ascending order.
        calibration: in ascending order of the prediction.
        min_rows: the number of people on which each step of a curve or a table rests at least; 0 without such a rule.
        is_noised: whether the figures have the noise of differential privacy, which the interval includes.
        chose_stopping_round: whether these rows decided when the training ended.
        caveats: what a reader must know about the headline, including why there is none, each as a clause.
        within_sites: the headline without comparisons between the people of different sites; None unless at least two
            sites have the rows for it. See :mod:`hansa.learners.evaluation.within_sites`.
        difference: the comparison with a second model, if one was scored on the same rows.
        by_label: for a multi-label model, the results of each output as a binary classifier, without curves and tables.
            The other figures are then means over the labels that have an AUC.
        people: the number of people whose rows these are; 0 if it is withheld or unknown.
        events: those of them who have a row of the second of two classes; None if it is withheld or unknown.
        risks: the figures of that class's probabilities, if there are any.
        by, subgroups: the column that divides the people, and the results of each part.
        horizon: the time by which a survival model predicts the risk. The second class is then the event by that time,
            and the rows are weighted for censoring.
        c_index_interval: the 95% confidence interval of its metric ``c_index``, which compares the people of one site.
    """

    source: Source
    rows: int = 0
    sites: int = 0
    is_held_out: bool = True
    round: int | None = None
    metrics: dict[str, float] = {}
    headline: str = ""
    interval: tuple[float, float] | None = None
    constant: dict[str, float] = {}
    class_shares: list[float | None] = []
    confusion: list[list[float | None]] = []
    curves: list[Curve] = []
    thresholds: list[Threshold] = []
    calibration: list[CalibrationBin] = []
    min_rows: int = 0
    is_noised: bool = False
    chose_stopping_round: bool = False
    caveats: list[str] = []
    within_sites: WithinSites | None = None
    difference: Difference | None = None
    by_label: list[Assessment] = []
    people: int = 0
    events: int | None = None
    risks: RiskFigures | None = None
    by: str = ""
    subgroups: list[Subgroup] = []
    horizon: float | None = None
    c_index_interval: tuple[float, float] | None = None

    def __post_init__(self) -> None:
        n_classes = len(self.class_shares)
        matrix_fits = all(len(row) == len(self.confusion) == n_classes for row in self.confusion)
        curves_fit = all(len(curve.fpr) == len(curve.tpr) and 0 <= curve.label < n_classes for curve in self.curves)
        if not (matrix_fits and curves_fit):
            raise ValueError("the classes, the confusion matrix and the curves do not fit together")

    @property
    def is_too_noisy(self) -> bool:
        """Whether the figures have DP noise, and the headline's interval is so wide that its value would mislead."""
        if not self.is_noised or self.interval is None:
            return False

        low, high = self.interval
        return high - low > _MAX_NOISED_WIDTHS.get(self.headline, _MAX_NOISED_WIDTHS["roc_auc"])

    @property
    def beats_constant(self) -> bool | None:
        """Whether the headline's whole interval lies above a constant prediction's score; None if that is unknown.

        A model that only tells the sites apart is of no use at any of them, so the score within sites decides if there is one.
        """
        if self.headline not in self.metrics or self.headline not in self.constant:
            return None
        if self.within_sites is not None:
            return self.within_sites.interval[0] > self.constant[self.headline]

        lowest = self.metrics[self.headline] if self.interval is None else self.interval[0]
        return lowest > self.constant[self.headline]


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The federation's model and training alone, on the same rows.

    Args:
        federated: the results of the federation's model.
        alone: the results if each row is scored by a model that its site has trained alone.
        gain: the headline of ``federated`` minus that of ``alone``, within sites if they have that score; None if it is
            undefined.
        interval: the gain's 95% confidence interval, from each person's paired scores; None if they are too few.
        verdict: what the federation's model is, compared with training alone. It is unclear unless the interval excludes 0.
        notes: what a reader must know about the comparison, each as a clause.
    """

    federated: Assessment
    alone: Assessment
    gain: float | None = None
    interval: tuple[float, float] | None = None
    verdict: Literal["better", "worse", "unclear"] = "unclear"
    notes: list[str] = []


class OwnComparison(msgspec.Struct, frozen=True):
    """How far a node is with the comparison for its owner, which never leaves the site.

    Args:
        state: ``none`` if the run has trained no model on this site's rows, and ``available`` until the owner asks. A
            comparison that has ``failed`` may be tried again, unlike one that is ``impossible``.
        result: the comparison, once it is ``done``.
        reason: why it has failed or is impossible, as a clause.
        chats, memorization: what a language model has in place of ``result``.
    """

    state: Literal["none", "available", "running", "done", "failed", "impossible"]
    result: Comparison | None = None
    reason: str = ""
    chats: ChatComparison | None = None
    memorization: Memorization | None = None

    def without_quotes(self) -> OwnComparison:
        """Return the comparison without the memorized answers, for a folder that its owner may pass on."""
        if self.memorization is None:
            return self
        return replace(self, memorization=replace(self.memorization, examples=[]))

    @property
    def can_start(self) -> bool:
        """Whether the node would train a model if its owner asked."""
        return self.state in ("available", "failed")


class GuestComparison(msgspec.Struct, frozen=True, kw_only=True):
    """A vertical run's model and the one that its guest trains alone, on the run's test rows.

    Args:
        alone, federated: their metrics.
        paired: the verdict; None if the models have no AUC, R² or C-index.
        notes: whom the run's model can score and how the guest trained, each as a clause.
    """

    alone: dict[str, float]
    federated: dict[str, float] = {}
    paired: Comparison | None = None
    notes: list[str] = []

    def with_notes(self) -> Comparison | None:
        """Return :attr:`paired`, with these notes after its own."""
        if self.paired is None:
            return None
        return msgspec.structs.replace(self.paired, notes=[*self.paired.notes, *self.notes])
