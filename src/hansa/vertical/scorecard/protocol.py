"""Scaling of a vertical logistic regression to a scorecard, in which each party gets the points of its own bins.

    host -> guest   masked, so that only the sums over all hosts are revealed: the number of its features, its constant,
                    and what its features add to the log odds on average
    guest -> host   the points per unit of the log odds, and each feature's share of the constant
    host -> guest   its masked score of each row of the training, for the distribution of the score

:mod:`hansa.vertical.scorecard.card` has the formulas, and :mod:`hansa.vertical.scorecard.reasons` the reason codes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, final

import numpy as np
from msgspec import structs

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements
from hansa.core.learner import Learner
from hansa.core.party import Party
from hansa.core.patterns.progress import add_notes
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
    Progress,
    Protocol,
    ProtocolFacts,
    Role,
    VerticalFacts,
    Withdraw,
    sent_by,
)
from hansa.core.round_notes import RoundNote, Topic
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import UNCOUNTED, Terms
from hansa.errors import DataError
from hansa.vertical.engine import checkpoint, masked_scores
from hansa.vertical.engine.aligned_rows import Aligned, fingerprint_ids
from hansa.vertical.engine.checkpoint import finalize_part, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.feature_bins import encode_woe, locate_all, tabulate_bins
from hansa.vertical.engine.masked_scores import aggregate_scores
from hansa.vertical.engine.receive import needed
from hansa.vertical.engine.stability import compute_stability_index
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.linear.point_scale import (
    ModelTerms,
    PointScale,
    PointSettings,
    agree_on_scale,
    convert_to_whole_points,
    cut_at_deciles,
    find_bad_class,
)
from hansa.vertical.scorecard.card import JointScore, ScoreBands, ScorecardPart
from hansa.vertical.scorecard.drift import Distribution, PopulationStability

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. The guest learns the number of the hosts' features, the average of their summed points, and"
    " that sum for every training and test row, as in ``joint_prediction``. A host learns which class is bad, and its"
    " features' share of the intercept, which suggests the class frequency. No label, table of points or bin count leaves"
    " a party. Every node can fetch the population stability index of the score. A sum of whole points still narrows down a"
    " person's bins, and it determines them if the hosts have few features, if the sum is extreme, or if ``pdo`` is so"
    " large that few combinations share a sum. The regression itself stays unrounded: its scores of its test rows, and any"
    " prediction that names it instead of the card, usually give every bin of a row.",
    reveals=(
        Leak(
            f"{THE_GUEST} sees the hosts' total of whole points for each shared person, which narrows down that person's"
            " bins, and can give them away if the hosts have few columns",
            Harm.INFERENCE,
        ),
        Leak(f"{EACH_HOST} learns roughly how frequent the outcome is", Harm.SITE),
    ),
)

_SUMMARY_ROUND: Final = 1
_SCORES_ROUND: Final = 2


@final
@dataclass(frozen=True, kw_only=True)
class Scorecard(Protocol):
    """A credit scorecard from an earlier run's logistic regression on weights of evidence (WoE). Each party gets the
    points of its own bins, and their population stability index between the training and the test rows.

    The plan names the regression, as in ``[inputs] model = "run:credit"``, and each party reads the table that it trained
    on. A prediction that names this run as its model then also returns points and reason codes.

    *Guarantees*: a row's score is the sum of the points of its bins in all parties' tables, and it is
    ``points + pdo * log2(good odds / odds)`` for the odds that a prediction with the card gives. These are the
    regression's, up to the rounding of whole points.

    >>> import hansa as hs
    >>> ids, x = np.arange(400), np.random.default_rng(0).normal(size=(400, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 1).astype(int), ids=ids)
    >>> data = {"guest": bank, "host": hs.data.arrays(x[:, 1:2], None, ids=ids)}
    >>> selection = hs.vertical.FeatureSelection(woe_encode=True, bins=4, security_level="toy")
    >>> bins = hs.simulate(hs.Plan(selection), data)
    >>> regression = hs.Plan(hs.vertical.MPCRegression(), inputs={"columns": "run:bins"})
    >>> model = hs.simulate(regression, data, inputs={"columns": bins})
    >>> card = hs.simulate(hs.Plan(Scorecard(), inputs={"model": "run:model"}), data, inputs={"model": model})
    >>> list(card.results["host"].table())
    ['feature', 'bin', 'rows', 'event_rate', 'woe', 'coefficient', 'points']

    Args:
        points: the score at which the odds of good to bad are ``odds`` to 1.
        odds: those odds.
        pdo: the points that double the odds.
        reasons: the maximum number of reason codes for a predicted row.
        bad_class: the class that lowers the score. None takes 1, or the second of two named classes if it is the rarer.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    handles_gaps = True
    reads_float64 = True

    points: float = 600.0
    odds: float = 50.0
    pdo: float = 20.0
    reasons: int = 4
    bad_class: str | int | None = None
    deadline: float = 600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        _ = self.scale  # it validates those settings
        validation.positive("Scorecard.deadline", self.deadline)

    @property
    def scale(self) -> PointSettings:
        """The settings that a regression's ``scorecard`` has too."""
        return PointSettings(self.points, self.odds, self.pdo, self.reasons, self.bad_class)

    def requirements(self) -> Requirements:
        return Requirements(data_options=("missing", "weight", "split_by", "inputs.model"))

    def terms(self) -> Terms:
        return Terms(1, self.deadline, min_parties=2, rows_a_day=UNCOUNTED)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_float64=self.reads_float64,
            handles_gaps=self.handles_gaps,
            vertical=VerticalFacts(uses_labels=False),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> ScorecardPart:
            return await _build_card(self, me)

        async def host(me: Party) -> ScorecardPart:
            return await _build_card(self, me)

        to_guest = checkpoint.GUEST | masked_scores.GUEST | sent_by("host", kinds=(Withdraw,))
        to_host = checkpoint.HOST | masked_scores.HOST | sent_by("guest", kinds=(PointScale,))
        return {
            "guest": Role(guest, to_guest, starts=True, owns_data=True, saves=ScorecardPart, result=ScorecardPart),
            "host": Role(
                needed(host),
                to_host,
                starts=True,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=ScorecardPart,
                result=ScorecardPart,
            ),
        }


class _Local(NamedTuple):
    """What a party computes from its own part and table.

    Args:
        model: its part of the regression.
        rows: the rows of the training, with the held-out ones last.
        bins: their bin in each feature.
        coefficients, terms: its terms of the model.
        distributions: its features' bin counts.
    """

    model: RegressionPart
    rows: Aligned
    bins: Array
    coefficients: list[float]
    terms: ModelTerms
    distributions: list[Distribution]


async def _build_card(protocol: Scorecard, me: Party) -> ScorecardPart:
    """Run the program of the guest or of a host."""
    card = await resume_checkpoint(me, ScorecardPart, protocol.deadline)
    if card is None:
        card = await _scale_model(protocol, me, _compute_local_terms(me, _get_model(me)))
        card = await save_checkpoint(me, card)

    return await finalize_part(me, card, protocol.deadline)


def _get_model(me: Party) -> RegressionPart:
    """Return the party's part of the regression that the plan names.

    Raises:
        DataError: that run trained no logistic regression on weights of evidence, or had other hosts.
    """
    model = me.inputs.get("model")
    if not isinstance(model, RegressionPart) or not model.whole:
        raise DataError(
            f"'{me.name}' has no part of a regression; name a finished vertical_regression or mpc_regression, as in"
            ' [inputs] model = "run:credit"'
        )
    if model.predicts != "classes" or model.weights.array.ndim != 1:
        raise DataError("a scorecard needs a model of the log odds of two classes; train with family = 'logistic'")
    if len(model.trained_on.bins) != len(model.center.array) or model.train_rows is None:
        raise DataError(
            "a scorecard needs a regression on weights of evidence; run feature_selection with woe_encode = true, and"
            " name that run in [inputs] columns of the regression"
        )

    if model.has_whole_points:
        raise DataError("that run is a scorecard already; set its scale in the scorecard table of its own plan")

    model.trained_on.check_hosts(me)
    return model


def _compute_local_terms(me: Party, model: RegressionPart) -> _Local:
    """Bin the rows of the training, and find the terms of the party's own part.

    Raises:
        DataError: the party's table is not that of the training.
    """
    if fingerprint_ids(me.data.train.ids) != model.alignment.ids:
        raise DataError(
            f"the table of '{me.name}' has other ids than in the training; use the table and study cohort that it trained on"
        )

    features = model.trained_on.bins
    rows = Aligned(model.alignment, me.data.train)
    bins = locate_all(features, model.trained_on.select_inputs(me, rows.x))

    distributions = []
    for feature, feature_bins in zip(features, bins.T, strict=True):
        counts = _count_by_sample(feature_bins, len(feature.labels), model)
        distributions.append(Distribution(feature.name, feature.labels, *counts.tolist()))

    # The model is linear in the WoE, so its scores at 0 and at the unit vectors give its terms.
    (constant,) = model.scores(np.zeros((1, len(features)))).tolist()
    coefficients = (model.scores(np.eye(len(features))) - constant).tolist()
    terms = ModelTerms(
        by_bin=[coefficient * feature.woe.array for coefficient, feature in zip(coefficients, features, strict=True)],
        rows=[distribution.training_rows for distribution in distributions],
        constant=constant,
    )
    return _Local(model, rows, bins, coefficients, terms, distributions)


def _count_by_sample(bins: Array, n_bins: int, model: RegressionPart, weights: Array | None = None) -> Array:
    """Return the rows, or their weights, in each bin for the model's training and held-out rows, shape (2, bins)."""
    is_held_out = np.zeros(len(bins), np.bool_)
    is_held_out[model.train_rows :] = True
    return np.bincount(bins + n_bins * is_held_out, weights, minlength=2 * n_bins).reshape(2, n_bins)


async def _scale_model(protocol: Scorecard, me: Party, local: _Local) -> ScorecardPart:
    """Agree on the scale, and return this party's part. The guest's also has the distribution of the score."""
    is_guest = me.name == me.roster["guest"][0]
    bad_class = find_bad_class(protocol.scale, local.model, local.rows) if is_guest else None
    scale = await agree_on_scale(
        protocol.scale, me, local.terms, bad_class, local.model.whole, _SUMMARY_ROUND, protocol.deadline
    )

    card = ScorecardPart(
        model=convert_to_whole_points(local.model, local.terms, scale),
        slope=scale.slope,
        base=scale.base,
        coefficients=local.coefficients,
        reasons=protocol.reasons,
        held_out=PopulationStability(local.distributions),
        reasons_from="average",
        woe=Tensor(tabulate_bins(local.model.trained_on.bins)["woe"]),
    )

    own_scores = card.model.scores(encode_woe(card.features, local.bins))
    scores = await aggregate_scores(me, own_scores, _SCORES_ROUND, protocol.deadline)
    if scores is None or bad_class is None:
        return card

    bands = _divide_into_bands(protocol, local, scores, bad_class)

    training_rows, test_rows = bands.rows.array
    metrics = {"score_stability_index": compute_stability_index(training_rows, test_rows)} if test_rows.any() else {}
    notes = [RoundNote(Topic.FIT, text) for text in scale.notes]
    await me.send(OBSERVER, add_notes(Progress(0, metrics), notes))

    return structs.replace(
        card,
        held_out=PopulationStability([bands.compare(test_rows), *local.distributions]),
        joint=JointScore(scale.offset, scale.host_reference, bands),
    )


def _divide_into_bands(protocol: Scorecard, local: _Local, points: Array, bad_class: int) -> ScoreBands:
    """Cut the score at the rounded deciles of the training rows, and count the rows and the bad rate of each band."""
    cuts = cut_at_deciles(protocol.scale, points[: local.model.train_rows])
    bands = np.searchsorted(cuts, points, side="right")
    n_bands = len(cuts) + 1
    weights = np.ones(len(points)) if local.rows.weights is None else local.rows.weights
    band_weights = _count_by_sample(bands, n_bands, local.model, weights)
    bad_weights = _count_by_sample(bands, n_bands, local.model, weights * (local.rows.y == bad_class))
    bad_rates = np.divide(bad_weights, band_weights, out=np.full(band_weights.shape, np.nan), where=band_weights > 0)

    return ScoreBands(cuts.tolist(), Tensor(_count_by_sample(bands, n_bands, local.model)), Tensor(bad_rates))
