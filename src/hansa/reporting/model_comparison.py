"""The report's comparison of personalized, global and local models, by mean and worst-decile party metric."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from itertools import product
from typing import Final

from markupsafe import Markup

from hansa.artifacts.metric_text import format_metric, get_full_scale, get_label
from hansa.core.metric_names import MetricName, parse_metric_name, split_model
from hansa.core.patterns.progress import drop_hidden_spread
from hansa.learners.metrics import Declarations
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import EMPTY, hero, paragraph, table

_MODELS: Final = {
    "": "this run's model",
    "common": "global model",
    "tuned": "global model, fine-tuned locally",
    "prior": "global model with local class priors",
    "neighbours": "global model with local kNN correction",
    "local": "local-only model, after local_epochs",
}
"""The label of each model, by the word that stands for it in a metric's name."""


def render_model_comparison(metrics: Mapping[str, float], *, declared: Declarations | None = None) -> Markup:
    """Render the chart and table from each metric's last value; empty if the parties compared no models.

    >>> render_model_comparison({"party_accuracy_mean": 0.9, "party_accuracy_worst_decile": 0.5})
    Markup('')
    """
    metrics = drop_hidden_spread(metrics)

    metric = _select_metric(metrics)
    if metric is None:
        return EMPTY

    rows = []
    ranges = dict[str, tuple[float, float]]()
    unseen = ""
    for (model, model_label), is_unseen in product(_MODELS.items(), (False, True)):
        prefix = f"{model}_" if model else ""
        name = MetricName("party", prefix + metric, is_unseen=is_unseen)
        mean = metrics.get(str(name.with_statistic("mean")))
        if mean is None:
            continue

        if is_unseen:
            unseen = "; unseen sites were held out of training"
        row_label = f"{model_label} (unseen)" if is_unseen else model_label
        worst = metrics[str(name.with_statistic("worst_decile"))]
        ranges[row_label] = (worst, mean)

        # The fraction of the parties for which this model beats the global one.
        improved = metrics.get(str(MetricName("party", f"{prefix}helped", is_unseen=is_unseen)))
        percentage = "" if improved is None or model == "common" else f"{improved:.0%}"
        values = [format_metric(metric, value, declared) for value in (mean, worst)]
        rows.append([row_label, *values, percentage])

    label = get_label(metric, declared)
    title = f"{label[:1].upper()}{label[1:]}: worst decile to mean over sites"
    chart = svg_charts.ranges(
        title,
        ranges,
        highlight=_MODELS[""],
        format_value=partial(format_metric, metric, declared=declared),
        full=get_full_scale(metric, declared),
    )
    head = ["Model", f"{label}, mean over sites", "worst decile", "sites improved over global model"]

    return paragraph(f"Models compared on the sites' local test sets{unseen}:") + hero(chart) + table(head, rows)


def _select_metric(metrics: Mapping[str, float]) -> str | None:
    """Return the metric by which to compare, other than the loss if possible; None if no other model was evaluated."""
    candidates = []
    for name in map(parse_metric_name, metrics):
        model, metric = split_model(name.stem)
        if name.statistic == "worst_decile" and model in _MODELS and (model or name.is_unseen):
            candidates.append(metric)

    return min(candidates, key=lambda name: (name == "loss", len(name)), default=None)
