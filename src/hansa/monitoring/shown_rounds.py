"""What a line of progress leaves out of a round, so that it agrees with the run's summary."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from hansa.artifacts.assessment_text import is_accuracy_misleading
from hansa.artifacts.records import RoundRecord
from hansa.core.assessment import Assessment
from hansa.core.metric_names import MetricName, parse_metric_name


def omit_misleading_accuracy(record: RoundRecord, assessments: Iterable[Assessment]) -> RoundRecord:
    """Return a round for display, without an accuracy that the summary omits because it mostly reflects the base rate."""
    omitted = {
        str(MetricName("party", "accuracy", is_unseen=assessment.source == "unseen"))
        for assessment in assessments
        if assessment.source in ("parties", "unseen") and is_accuracy_misleading(assessment)
    }
    if not omitted:
        return record

    metrics = {
        name: value
        for name, value in record.metrics.items()
        if str(parse_metric_name(name).with_statistic("")) not in omitted
    }
    return replace(record, metrics=metrics)
