"""Choose the assessments that a run's summary and pages show, so that one model has one figure on one set of rows."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.artifacts.assessment_text import is_stated
from hansa.artifacts.assessments import read_assessments
from hansa.artifacts.classification import Classification, read_results
from hansa.artifacts.saved_run import SavedRun
from hansa.core.assessment import FROM_SCORES, Assessment, Curve, Source
from hansa.core.metric_names import read_figures
from hansa.reporting import facts

SPLITS: Final[Mapping[Source, str]] = {"parties": "party", "guest": "test", "unseen": "party_unseen", "central": "test"}
"""The prefix of each source's metrics in a round's record. The sites' own rows lead, because nodes report them too."""


def list_assessments(run: SavedRun) -> list[Assessment]:
    """Return :func:`select_assessments` for a run folder."""
    assessments = read_assessments(run.status)
    if not assessments:
        is_vertical = facts.get_kind(run).layout == "vertical"
        assessments = [_convert(result, is_vertical) for result in read_results(run.status) if result.confusion]

    if facts.get_status(run) != "completed":  # The initial model would only draw a warning.
        assessments = [assessment for assessment in assessments if assessment.round != 0]
    return select_assessments(assessments, run.metrics)


def select_assessments(assessments: Iterable[Assessment], metrics: Mapping[str, float]) -> list[Assessment]:
    """Return one assessment for each set of rows, the most important first. ``metrics`` are the run's last ones."""
    by_source = {
        assessment.source: _add_stated_metrics(_withhold_noisy_figures(assessment), metrics)
        for assessment in assessments
    }

    # A simulation's central test set is usually the union of the sites' held-out rows.
    pooled = by_source.get("parties") or by_source.get("unseen")
    central = by_source.get("central")
    if pooled is not None and central is not None and pooled.headline in pooled.metrics:
        is_repeated = has_one_test_set(metrics) or _have_same_results(pooled, central)
        if is_repeated:
            del by_source["central"]

    return [by_source[source] for source in SPLITS if source in by_source]


def _add_stated_metrics(assessment: Assessment, metrics: Mapping[str, float]) -> Assessment:
    """Return the assessment with the run's other metrics on the same rows that belong beside the headline.

    The totals of the scores give only some metrics. The learner computes any other, and it arrives with the round.
    """
    if assessment.source not in SPLITS or assessment.is_noised or assessment.headline not in assessment.metrics:
        return assessment

    added = {}
    for figure in read_figures(metrics).values():
        stem = figure.name.stem
        is_on_same_rows = str(figure.name) == f"{SPLITS[assessment.source]}_{stem}"

        # If an assessment lacks its accuracy or a ranking metric, then a rule has withheld it.
        is_decided = stem in assessment.metrics or stem in ("accuracy", *FROM_SCORES)
        if is_on_same_rows and not is_decided and is_stated(stem) and math.isfinite(figure.value):
            added[stem] = figure.value

    return replace(assessment, metrics=assessment.metrics | added)


def _withhold_noisy_figures(assessment: Assessment) -> Assessment:
    """Return only the interval of an evaluation that is too noisy, so that no summary, chart or table shows its figures.

    The run's record may still have them.
    """
    if not assessment.is_too_noisy:
        return assessment

    assert assessment.interval is not None
    caveats = assessment.caveats
    if assessment.interval[1] < assessment.constant.get(assessment.headline, -math.inf):
        caveats = ["even so, the model is worse than a constant", *caveats]
    return replace(assessment, metrics={}, constant={}, class_shares=[], curves=[], thresholds=[], caveats=caveats)


def find_repeated_metric(assessments: Sequence[Assessment], metrics: Mapping[str, float]) -> str:
    """Return the central metric that repeats the sites' headline, but for the digit that binning changes; or nothing."""
    if [assessment.source for assessment in assessments] != ["parties"]:
        return ""

    headline = assessments[0].headline
    return f"test_{headline}" if f"party_{headline}" in metrics and has_one_test_set(metrics) else ""


def has_one_test_set(metrics: Mapping[str, float]) -> bool:
    """Return whether the server and the sites have scored the same model on the same rows, as their losses show."""
    return math.isclose(metrics.get("test_loss", math.nan), metrics.get("party_loss", math.nan), rel_tol=1e-4)


def matches_central_metrics(assessment: Assessment, metrics: Mapping[str, float]) -> bool:
    """Return whether a round's metrics on the central test set have the assessment's accuracy or mean squared error."""
    name = "accuracy" if assessment.class_shares else "mse"
    return math.isclose(assessment.metrics.get(name, math.nan), metrics.get(f"test_{name}", math.nan), rel_tol=1e-4)


def _have_same_results(first: Assessment, second: Assessment) -> bool:
    """Compare the rows and a metric that no binning affects. Unlike the loss, these include the smallest sites."""
    name = "accuracy" if first.class_shares else "mse"
    is_close = math.isclose(first.metrics.get(name, math.nan), second.metrics.get(name, math.nan), rel_tol=1e-4)
    return is_close and first.rows == second.rows


def _convert(result: Classification, is_vertical: bool) -> Assessment:
    """Return what a bare confusion matrix and its curves say. The matrix may hold weights, so it gives no number of rows."""
    assessment = Assessment(
        source="guest" if is_vertical else result.source,
        round=result.round,
        headline="roc_auc",
        metrics={"roc_auc": float(np.mean([curve.auc for curve in result.curves]))} if result.curves else {},
        class_shares=[None] * len(result.confusion),
        curves=[Curve(curve.label, curve.fpr, curve.tpr, curve.auc, curve.error) for curve in result.curves],
    )

    confusion = np.array(result.confusion)
    if not confusion.sum() > 0:  # Nodes have withheld it.
        return assessment

    shares = confusion.sum(axis=1) / confusion.sum()
    return replace(
        assessment,
        metrics={**assessment.metrics, "accuracy": float(confusion.trace() / confusion.sum())},
        constant={"roc_auc": 0.5, "accuracy": float(shares.max())},
        class_shares=shares.tolist(),
        confusion=confusion.tolist(),
    )
