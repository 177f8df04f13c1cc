"""The report's comparison of personalized, global and local models, by mean and worst-decile party metric."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from markupsafe import Markup

from hansa.artifacts.metric_text import format_metric, get_full_scale, get_label
from hansa.core.patterns.progress import drop_hidden_spread
from hansa.learners.metrics import Declarations
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import EMPTY, hero, paragraph, table

# A metric is named party_{group}{model}{metric}_{statistic}. These tables label its group and its model.
_GROUPS: Final = {"": "", "unseen_": " (unseen)"}
_MODELS: Final = {
    "": "this run's model",
    "common_": "global model",
    "tuned_": "global model, fine-tuned locally",
    "prior_": "global model with local class priors",
    "neighbours_": "global model with local kNN correction",
    "local_": "local-only model, after local_epochs",
}


def render_model_comparison(metrics: Mapping[str, float], *, declared: Declarations | None = None) -> Markup:
    """Render the chart and table from each metric's last value; empty if the parties compared no models.

    >>> render_model_comparison({"party_accuracy_mean": 0.9, "party_accuracy_worst_decile": 0.5})
    Markup('')
    """
    metrics = drop_hidden_spread(metrics)

    # The label of each combination of group and model, by its part of the metrics' names.
    labels = {}
    for model, model_label in _MODELS.items():
        for group, group_label in _GROUPS.items():
            labels[f"{group}{model}"] = model_label + group_label

    metric = _select_metric(metrics, labels)
    if metric is None:
        return EMPTY

    rows = []
    ranges = dict[str, tuple[float, float]]()
    for prefix, name in labels.items():
        if f"party_{prefix}{metric}_mean" not in metrics:
            continue

        mean = metrics[f"party_{prefix}{metric}_mean"]
        worst = metrics[f"party_{prefix}{metric}_worst_decile"]
        ranges[name] = (worst, mean)

        # The fraction of the parties for which this model beats the global one.
        improved = metrics.get(f"party_{prefix}helped")
        is_global_model = prefix.endswith("common_")
        percentage = "" if improved is None or is_global_model else f"{improved:.0%}"
        rows.append([name, format_metric(metric, mean, declared), format_metric(metric, worst, declared), percentage])

    unseen = ""
    if any(name.endswith(_GROUPS["unseen_"]) for name in ranges):
        unseen = "; unseen sites were held out of training"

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


def _select_metric(metrics: Mapping[str, float], models: Mapping[str, str]) -> str | None:
    """Return the metric by which to compare, other than the loss if possible; None if no other model was evaluated."""
    candidates = []
    for model in models:
        for name in metrics:
            if model and name.startswith(f"party_{model}") and name.endswith("_worst_decile"):
                candidates.append(name.removeprefix(f"party_{model}").removesuffix("_worst_decile"))

    # One model's prefix can be the start of another's, so the shortest rest is the metric: "accuracy", and not
    # "tuned_accuracy".
    return min(candidates, key=lambda name: (name == "loss", len(name)), default=None)
