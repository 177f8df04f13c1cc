"""What the summaries and the report say first about a model: its held-out quality, and whether it beats a constant.

The figures are those of the run's assessments. Where it has none, as with a script, the last round's metrics stand in.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from hansa._installation import join_command
from hansa.artifacts.assessment_text import (
    NO_BETTER,
    compare_with_constant,
    describe_assessment,
    is_stated,
    matches_majority,
    state_headline,
)
from hansa.artifacts.metric_text import format_metric, get_label
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun
from hansa.core.assessment import DIFFERENCE_METRICS, Assessment
from hansa.core.escaping import printable
from hansa.core.metric_names import Split, get_split, has_split, select_split, strip_split
from hansa.core.plurals import format_count
from hansa.core.study.embeddings import collapse_features
from hansa.data.signature.signature import Signature
from hansa.errors import join_names
from hansa.learners.metrics import AUTO_METRICS, WITHHELD, select_ranked
from hansa.privacy.data_versions import list_data_versions
from hansa.reporting import facts
from hansa.reporting.assessments import SPLITS, has_one_test_set, list_assessments, matches_central_metrics
from hansa.reporting.facts import get_table, read_settings
from hansa.reporting.lineage import read_signature

_UNDER_DP: Final = (
    "Nodes report no held-out quality, because epsilon would not cover it; predict rows whose outcome you know, or bind a"
    " test set on the hub"
)
_Z_95: Final = 1.645
"""The one-sided 95% quantile of the normal distribution."""


def has_short_summary(run: SavedRun) -> bool:
    """Return whether a run's plan leaves the choice of metrics open. A plan that names its metrics gets all of them listed."""
    return facts.get_table(facts.read_settings(run), "learner").get("metrics") == list(AUTO_METRICS)


def list_replaced_metrics(names: Iterable[str]) -> set[str]:
    """Return the metrics that a short summary does not list: those that it states, and those of the training."""
    replaced = set()
    for name in names:
        stem = strip_split(name)
        if stem != name and (is_stated(stem) or stem in ("loss", "mse", "steps", WITHHELD)):
            replaced.add(name)
        elif name in DIFFERENCE_METRICS:
            replaced.add(name)
    return replaced


def list_assessed_metrics(assessments: Iterable[Assessment], metrics: Mapping[str, float]) -> set[str]:
    """Return the names of the metrics that would give a second value for an assessment's headline."""
    names = set()
    for assessment in assessments:
        if assessment.headline in assessment.metrics:
            splits = {SPLITS[assessment.source]}
            if has_one_test_set(metrics):
                splits |= {"party", "test"}
            names |= {f"{split}_{assessment.headline}" for split in splits}
    return names


def summarize_saved(run: SavedRun) -> list[str]:
    """Return :func:`summarize_quality` for a run folder; nothing unless the run has completed."""
    if facts.get_status(run) != "completed":
        return []

    is_private = run.statement is not None and bool(run.statement.dp)
    lines = summarize_quality(
        run.records,
        list_assessments(run),
        is_short=has_short_summary(run),
        is_private=is_private,
        classes=read_classes(run),
        pools_test_rows=run.virtual,  # A folder does not record a separate test set, but its tables list those metrics.
    )
    return lines + warn_of_changed_data(run)


def warn_of_changed_data(run: SavedRun) -> list[str]:
    """Return a warning if a run with held-out figures went on with new data, which the site has split again."""
    has_held_out_figures = has_split(run.metrics, "party", "test")
    if run.statement is None or not has_held_out_figures:
        return []

    versions = list_data_versions(run.statement.fingerprints)
    changed = [printable(machine, 100) for machine in sorted(versions) if len(versions[machine]) > 1]
    if not changed:
        return []

    return [
        (
            f"The data of {join_names(changed)} changed during the run, so the model may have trained on rows that are now"
            " held out, and its figures may be too good"
        )
    ]


def read_classes(run: SavedRun) -> Sequence[object]:
    """Return the names of the model's classes or targets; none if the folder does not have them."""
    # A run that only scores a model has that model's signature in its plan.
    scored = get_table(read_settings(run), "protocol")
    if isinstance(scored.get("signature"), str):
        with suppress(msgspec.DecodeError, RecursionError):
            return msgspec.json.decode(scored["signature"], type=Signature).output_names

    signature = read_signature(run)
    return () if signature is None else signature.output_names


def summarize_vertical(run: SavedRun) -> list[str]:
    """Return the held-out figures of a completed vertical training on nodes that has no assessment; otherwise nothing."""
    is_vertical = "guest" in facts.get_placement(run, "roles").values()
    if not is_vertical or facts.get_status(run) != "completed" or list_assessments(run):
        return []

    figures = _format_figures(run.metrics, "test")
    return [f"{figures} on the held-out rows"] if figures else []


def summarize_quality(
    records: Sequence[RoundRecord],
    assessments: Sequence[Assessment],
    *,
    is_short: bool,
    is_private: bool,
    classes: Sequence[object] = (),
    pools_test_rows: bool = False,
) -> list[str]:
    """Return the first lines of a completed run's summary.

    Args:
        records: the run's rounds.
        assessments: the result of :func:`~hansa.reporting.assessments.select_assessments`.
        is_short: whether these lines replace the list of metrics. Otherwise, an assessment is stated only if the plan
            asks for its headline metric, if the accuracy is only that of a constant, or if it calls for a warning.
        is_private: whether the run has differential privacy.
        classes: the model's classes, if they are known.
        pools_test_rows: see :func:`state_unassessed`.
    """
    if not records:
        return []

    record = records[-1]
    lines = []
    if assessments and (is_short or _is_needed(assessments[0], record)):
        first, *others = assessments
        lines += describe_assessment(first, classes)
        lines += [line for other in others for line in describe_further(other, first)]

    lines += state_penalty(record)
    if is_short:
        lines += state_unassessed(record, assessments, pools_test_rows=pools_test_rows)
        has_site_figures = record.parties or "party_count" in record.metrics
        if is_private and not has_site_figures and all(each.source == "central" for each in assessments):
            lines.append(_UNDER_DP)
        if classes and not any(assessment.by_label for assessment in assessments):
            lines.append(f"Classes: {join_names([printable(str(name), 60) for name in classes])}")

    # Every kind of run may report an AUC or R², but a prediction or a feature selection has no model to judge.
    if record.round and not assessments and (warning := _judge_unassessed(record)):
        lines.append(warning)
    return lines


def state_penalty(record: RoundRecord) -> list[str]:
    """Return the line on the penalty that a run has chosen among the learner's; nothing if the learner has just one."""
    if "chosen_l2" not in record.metrics:
        return []

    penalty = f"Penalty: l2 = {record.metrics['chosen_l2']:g}"
    if "chosen_l2_loss" in record.metrics:
        return [f"{penalty}, which had the lowest loss on validation rows among the plan's values"]
    return [f"{penalty}, the middle one of the plan's values, because no site could hold out validation rows"]


def _is_needed(assessment: Assessment, record: RoundRecord) -> bool:
    is_listed = f"{SPLITS[assessment.source]}_{assessment.headline}" in record.metrics
    corrects_metrics = matches_majority(assessment) or bool(compare_with_constant(assessment))
    return is_listed or assessment.source == "guest" or assessment.is_noised or corrects_metrics


def describe_further(assessment: Assessment, first: Assessment) -> list[str]:
    """Return the lines of an assessment on other rows than the ``first``, without the remarks that would repeat."""
    headline = state_headline(assessment)
    if first.is_noised and not assessment.is_noised:
        headline += ", without noise"

    caveats = [printable(caveat, 400) for caveat in assessment.caveats if caveat not in first.caveats]
    lines = ["; ".join([headline, *caveats])]
    if assessment.beats_constant is False and first.beats_constant is not False:
        lines.append(NO_BETTER)
    return lines


def suggest_prediction(folder: Path, signature: Signature | None = None) -> str:
    """Return the last line of a summary."""
    recipe = (None if signature is None else signature.recipe) or {}
    embedded = list(recipe.get("embeddings", ()))
    reads_class_folders = embedded == ["path"] and collapse_features(recipe["columns"], embedded) == embedded
    rows = "FOLDER" if reads_class_folders else "FILE.csv"
    return f"Next: {join_command(['hansa', 'predict', str(folder), rows])}"


def state_unassessed(
    record: RoundRecord, assessments: Sequence[Assessment], *, pools_test_rows: bool = False
) -> list[str]:
    """Return a line for the sites' held-out rows and one for the central test set, unless an assessment covers those rows.

    Args:
        record: the last round.
        assessments: the run's.
        pools_test_rows: whether the central test set is just the sites' held-out rows. Equal losses show that for most
            models, but a survival model's loss depends on which rows are scored together.
    """
    metrics = record.metrics
    assessed = {SPLITS[assessment.source] for assessment in assessments}
    is_same_test = has_one_test_set(metrics) or (pools_test_rows and "party_c_index" in metrics)
    lines = []

    is_covered = "party" in assessed or ("test" in assessed and is_same_test)
    if not is_covered and (figures := _format_figures(metrics, "party")):
        sites = format_count(metrics.get("party_count", 0), "site")
        n_rows = "the" if "party_unseen_count" in metrics else f"{_count_rows(record):,.0f}"
        lines.append(f"{figures} on {n_rows} held-out rows of {sites}")

    lacks_auc = "test_roc_auc" in metrics and not {"party_roc_auc", "party_unseen_roc_auc"} & metrics.keys()
    is_repeated = is_same_test or any(matches_central_metrics(assessment, metrics) for assessment in assessments)
    if "test" not in assessed and (lacks_auc or not is_repeated) and (figures := _format_figures(metrics, "test")):
        lines.append(f"{figures} on the central test set")

    if "party" not in assessed and (n_withholding := metrics.get(f"party_{WITHHELD}")):
        sites = format_count(n_withholding, "site")
        lines.append(f"{sites} withheld metrics, because the held-out rows, or those of one class, are below min_rows")
    return lines


def qualify_site_mean(metric: str, assessments: Iterable[Assessment] = ()) -> str:
    """Return the words that follow an AUC which is not that of the pooled rows; empty for any other metric.

    >>> qualify_site_mean("party_roc_auc"), qualify_site_mean("party_accuracy")
    (' (mean over sites)', '')
    """
    # Beside a pooled curve without an interval, the reported figure is the mean over the sites.
    pooled = {f"{SPLITS[each.source]}_roc_auc" for each in assessments if each.interval is not None}
    is_pooled = "pooled_" in metric or metric in pooled
    is_site_auc = get_split(metric) == "party" and metric.endswith("_auc")
    return " (mean over sites)" if is_site_auc and not is_pooled else ""


def _format_figures(metrics: Mapping[str, float], split: Split) -> str:
    values = select_split(metrics, split)
    stated = [stem for stem in select_ranked(values) if is_stated(stem) and not math.isnan(values[stem])]
    return ", ".join(
        f"{get_label(stem)} {format_metric(stem, values[stem])}{qualify_site_mean(f'{split}_{stem}')}"
        for stem in stated
    )


def _count_rows(record: RoundRecord) -> float:
    if not record.parties and "examples" in record.sums:
        return record.sums["examples"][0]
    return sum(scores.get("examples", 0.0) for scores in record.parties.values())


def _judge_unassessed(record: RoundRecord) -> str:
    """Return a warning if metrics that have no interval are no better than a constant's; otherwise nothing.

    An AUC must pass a one-sided Mann-Whitney test: without any signal, its variance is about 1 / (12 n p (1 - p)) for n rows,
    of which the share p is in one class. Parties do not report p, so it is taken to be 1/2,
    which warns least. R² must pass a paired test of the squared errors against those of the mean, whose statistic is about
    sqrt(n R² / (1 - R²)) / 2 for a calibrated model.
    """
    metrics = record.metrics
    n_rows = _count_rows(record)
    r2 = metrics.get("party_r2", metrics.get("test_r2", math.nan))
    if r2 <= 0 or 0 < n_rows * r2 <= 4 * _Z_95**2 * (1 - r2):
        return f"{NO_BETTER}, with an R² of {r2:.2g}"

    auc = metrics.get("party_roc_auc", metrics.get("test_roc_auc", math.nan))
    margin = _Z_95 / math.sqrt(3 * n_rows) if n_rows > 0 else 0.0
    return f"{NO_BETTER}, with an AUC of {auc:.2f}" if auc <= 0.5 + margin else ""
