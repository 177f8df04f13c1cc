"""What the summaries and the report say first about a model: its held-out quality, and whether it beats a constant.

The parties' own figures lead, because nodes report them too. A central test set usually exists only in a simulation.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

import numpy as np

from hansa._installation import join_command
from hansa.artifacts.classification import Classification
from hansa.artifacts.metric_text import format_metric, get_label
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun
from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.errors import join_names
from hansa.learners.metrics import AUTO_METRICS, WITHHELD, get_traits, select_ranked
from hansa.reporting import facts
from hansa.reporting.classification import select_result

_UNDER_DP: Final = (
    "Nodes report no held-out quality, because epsilon would not cover it; predict rows whose outcome you know, or bind a"
    " test set on the hub"
)
_CONSTANT: Final = "as far as the test rows can show, the model is no better than a constant"
_Z_95: Final = 1.645
"""The one-sided 95% quantile of the normal distribution."""


def has_short_summary(run: SavedRun) -> bool:
    """Return whether a run's plan leaves the choice of metrics open. A plan that names its metrics gets all of them listed."""
    return facts.get_table(facts.read_settings(run), "learner").get("metrics") == list(AUTO_METRICS)


def list_replaced_metrics(names: Iterable[str]) -> set[str]:
    """Return the metrics that a short summary does not list: those that it states, and those of the training."""
    replaced = set()
    for name in names:
        split, _, stem = name.partition("_")
        if split in ("train", "test", "party") and (_is_stated(stem) or stem in ("loss", "mse", "steps", WITHHELD)):
            replaced.add(name)
    return replaced


def _is_stated(stem: str) -> bool:
    traits = get_traits(stem)
    return traits.rank is not None and traits.label is not None


def summarize_saved(run: SavedRun) -> list[str]:
    """Return :func:`summarize_quality` for a run folder; nothing unless the run has completed."""
    if facts.get_status(run) != "completed":
        return []

    is_private = run.statement is not None and bool(run.statement.dp)
    is_short = has_short_summary(run)
    classes = run.signature.classes if is_short else ()
    return summarize_quality(run.records, select_result(run), is_short=is_short, is_private=is_private, classes=classes)


def summarize_vertical(run: SavedRun) -> list[str]:
    """Return the held-out figures of a completed vertical training on nodes; nothing for any other run."""
    is_vertical = "guest" in facts.get_placement(run, "roles").values()
    if not is_vertical or facts.get_status(run) != "completed":
        return []

    figures = _format_figures(run.metrics, "test")
    return [f"{figures} on the held-out rows"] if figures else []


def summarize_quality(
    records: Sequence[RoundRecord],
    result: Classification | None,
    *,
    is_short: bool,
    is_private: bool,
    classes: Sequence[object] = (),
) -> list[str]:
    """Return the first lines of a completed run's summary.

    Args:
        records: the run's rounds.
        result: a classifier's confusion matrix and ROC curves, if the run has them.
        is_short: whether to state the figures. Otherwise the caller lists the metrics, and this only warns.
        is_private: whether the run has differential privacy.
        classes: the model's classes, if they are to be listed.
    """
    if not records:
        return []

    record = records[-1]
    lines = _state_figures(record) if is_short else []
    if is_short and is_private and not record.parties and "party_count" not in record.metrics:
        lines.append(_UNDER_DP)
    if classes:
        lines.append(f"Classes: {join_names([printable(str(name), 60) for name in classes])}")

    # Every kind of run may report an AUC or R², but a prediction or a feature selection has no model to judge.
    finding = _compare_with_constant(record, result) if record.round else ""
    return [*lines, f"Warning: {finding}"] if finding else lines


def suggest_prediction(folder: Path) -> str:
    """Return the last line of a summary."""
    return f"Next: {join_command(['hansa', 'predict', str(folder), 'FILE.csv'])}"


def _state_figures(record: RoundRecord) -> list[str]:
    """Return a line for the parties' held-out rows, and one for a central test set that has other rows."""
    metrics = record.metrics
    lines = []
    if figures := _format_figures(metrics, "party"):
        sites = format_count(metrics.get("party_count", 0), "site")
        n_rows = "the" if "party_unseen_count" in metrics else f"{_count_rows(record):,.0f}"
        lines.append(f"{figures} on {n_rows} held-out rows of {sites}")

    is_same_test = math.isclose(metrics.get("test_loss", math.nan), metrics.get("party_loss", math.nan), rel_tol=1e-4)
    lacks_auc = "test_roc_auc" in metrics and "party_roc_auc" not in metrics
    if (lacks_auc or not is_same_test) and (figures := _format_figures(metrics, "test")):
        lines.append(f"{figures} on the central test set")

    if n_withholding := metrics.get(f"party_{WITHHELD}"):
        sites = format_count(n_withholding, "site")
        lines.append(f"{sites} withheld metrics, because the held-out rows, or those of one class, are below min_rows")
    return lines


def _format_figures(metrics: Mapping[str, float], split: str) -> str:
    prefix = f"{split}_"
    values = {name.removeprefix(prefix): value for name, value in metrics.items() if name.startswith(prefix)}
    stated = [stem for stem in select_ranked(values) if _is_stated(stem) and not math.isnan(values[stem])]
    return ", ".join(f"{get_label(stem)} {format_metric(stem, values[stem])}" for stem in stated)


def _count_rows(record: RoundRecord) -> float:
    if not record.parties and "examples" in record.sums:
        return record.sums["examples"][0]
    return sum(scores.get("examples", 0.0) for scores in record.parties.values())


def _compare_with_constant(record: RoundRecord, result: Classification | None) -> str:
    """Return why the model is no better than a constant; empty if it is better, or if the run cannot tell.

    An AUC must pass a one-sided Mann-Whitney test: without any signal, its variance is about 1 / (12 n p (1 - p)) for n rows,
    of which the share p is in one class. Parties do not report p, so without a confusion matrix it is taken to be 1/2,
    which warns least. R² must pass a paired test of the squared errors against those of the mean, whose statistic is about
    sqrt(n R² / (1 - R²)) / 2 for a calibrated model.
    """
    metrics = record.metrics
    n_rows = _count_rows(record)
    r2 = metrics.get("party_r2", metrics.get("test_r2", math.nan))
    if r2 <= 0 or 0 < n_rows * r2 <= 4 * _Z_95**2 * (1 - r2):
        return f"{_CONSTANT}, with an R² of {r2:.2g}"

    auc = metrics.get("party_roc_auc", metrics.get("test_roc_auc", math.nan))
    majority = 0.5
    accuracy = math.nan
    if result is not None and result.curves and np.any(result.confusion):
        confusion = np.array(result.confusion)
        n_rows = max(n_rows, confusion.sum())
        majority = confusion.sum(axis=1).max() / confusion.sum()
        accuracy = confusion.trace() / confusion.sum()
        if math.isnan(auc):
            auc = float(np.mean([curve.auc for curve in result.curves]))

    precision = 12 * n_rows * majority * (1 - majority)
    margin = _Z_95 / math.sqrt(precision) if precision > 0 else 0.0
    if auc <= 0.5 + margin:
        return f"{_CONSTANT}, with an AUC of {auc:.2f}"
    if accuracy <= majority:
        return f"always predicting the most frequent class is at least as accurate ({majority:.1%}); use the model's probabilities"
    return ""
