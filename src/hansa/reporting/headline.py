"""A run's headline result: what the parties gain, and its primary metric against baselines or over rounds.

A metric's name is a prefix for the *split* on which it was measured, followed by its *stem*: ``test_`` and ``accuracy``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from markupsafe import Markup

from hansa.artifacts.gains import Gains
from hansa.artifacts.gains.party_scores import PartyScores, format_gain
from hansa.artifacts.metric_text import describe_metric, format_metric, get_full_scale, get_label
from hansa.artifacts.strict_json import finite
from hansa.core.metric_names import get_split, strip_split
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.learners.metrics import Declarations
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import EMPTY, captioned, chart_grid, paragraph, table
from hansa.presentation.svg_charts import Series
from hansa.presentation.templating import render_macro

LOCAL_ONLY: Final = "Local only (mean over sites)"
GUEST_ONLY: Final = "Guest's features only"
GLOBAL_MODEL: Final = "Global model"
FEDERATED: Final = "Federated"
CENTRALIZED: Final = "Centralized"

_SPLIT_LABELS: Final = {
    "test": "on the central test set",
    "party": "on the sites' local test sets",
    "train": "on the training examples",
}
# The display label of each baseline, by its name in the parties' metrics and in the run's baselines.
_PARTY_BASELINES: Final = {"common": GLOBAL_MODEL}
_BASELINES: Final = {"local only": LOCAL_ONLY, "guest alone": GUEST_ONLY, "central": CENTRALIZED}
_BAR_ORDER: Final = (LOCAL_ONLY, GUEST_ONLY, GLOBAL_MODEL, FEDERATED, CENTRALIZED)
_BASELINE_PHRASES: Final = {
    LOCAL_ONLY: "local-only training",
    GUEST_ONLY: "training on the guest's features only",
    GLOBAL_MODEL: "the global model",
    CENTRALIZED: "centralized training",
}
"""What a sentence calls each baseline, in the order in which it mentions them."""
_TIE_TOLERANCE: Final = 0.02
"""The relative difference up to which two results count as equally good."""


def describe_split(metric: str, vertical: bool = False) -> str:
    """Return where a metric was measured, in words. A ``vertical`` run has no central test set.

    >>> describe_split("test_accuracy"), describe_split("contributors")
    ('on the central test set', '')
    """
    if vertical and get_split(metric) == "test":
        return "on the guest's test rows"
    return _SPLIT_LABELS.get(get_split(metric), "")


def get_baselines(metric: str, baselines: Mapping[str, Any], all_parties: bool = False) -> dict[str, float]:
    """Return the baselines' finite values of a metric, keyed by display label.

    Baselines are evaluated on the central test set, which pools all parties' test examples.

    >>> get_baselines("test_loss", {"central": {"loss": 0.5}, "local only": {"loss": 0.9}})
    {'Local only (mean over sites)': 0.9, 'Centralized': 0.5}

    Args:
        metric: the name in the round metrics.
        baselines: as in :class:`~hansa.artifacts.records.RunEnd`.
        all_parties: whether ``party_*`` metrics cover all parties, and hence the same examples as the central test set.
    """
    is_comparable = get_split(metric) == "test" or (all_parties and get_split(metric) == "party")
    if not is_comparable:
        return {}

    by_label = {}
    for name, label in _BASELINES.items():
        baseline_metrics = baselines.get(name)
        if isinstance(baseline_metrics, Mapping):
            value = finite(baseline_metrics.get(strip_split(metric)))
            if value is not None:
                by_label[label] = value
    return by_label


def get_party_baselines(metric: str, metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the finite values of a per-party metric for the global model, keyed by display label.

    >>> get_party_baselines("party_loss", {"party_loss": 0.1, "party_common_loss": 0.2})
    {'Global model': 0.2}
    """
    if get_split(metric) != "party":
        return {}

    by_label = {}
    for model, label in _PARTY_BASELINES.items():
        value = finite(metrics.get(f"party_{model}_{strip_split(metric)}"))
        if value is not None:
            by_label[label] = value
    return by_label


def render_gains(gains: Gains) -> Markup:
    """Render the comparison on the parties' own test rows as HTML: the verdict, the charts, the table and its remarks."""
    scores = gains.primary
    html = EMPTY
    for model in scores.outcomes:
        html += paragraph(f"{scores.judge(model)}.", "lead") + paragraph(scores.explain(model))

    return html + chart_grid(map(captioned, gains.draw())) + tabulate_gains(gains)


def tabulate_gains(gains: Gains) -> Markup:
    """Render the table of the models' mean scores over the sites, with its remarks."""
    head, *rows = gains.tabulate()
    return table(head, rows) + paragraph(" ".join(gains.list_remarks()), "faint")


def state_gain(scores: PartyScores, model: str) -> str:
    """Return what a site reaches alone, and what it gains from a model of the federation.

    That model's own mean over the sites is left out, since a reader would take it for a second value of the headline.
    """
    declared = {scores.metric: scores.traits}
    alone = f"{get_label(scores.metric, declared)} {format_metric(scores.metric, scores.mean('local'), declared)}"
    return f"On average, a site alone reaches {alone} on its own rows, and gains {format_gain(scores.gain(model).mean)}"


def render_verdicts(gains: Gains) -> Markup:
    """Render the comparison with training alone in one paragraph for each model of the federation."""
    scores = gains.primary
    html = EMPTY
    for model in scores.outcomes:
        evidence = f"{state_gain(scores, model)}." if scores.gain(model).parties > 1 else scores.explain(model)
        html += render_macro("report/parts.html", "verdict", scores.judge(model), evidence)
    return html


def qualify_baselines(baselines: Mapping[str, float]) -> str:
    """Return the caveat that belongs to local models' scores on the central test set; empty if there are none."""
    if LOCAL_ONLY not in baselines:
        return ""
    return (
        "Here each local model is tested on rows that are not its site's own, so this does not show whether any site"
        " gains."
    )


def render_result_chart(
    metric: str,
    points: Sequence[tuple[float, float | None]],
    baselines: Mapping[str, float],
    vertical: bool = False,
    *,
    declared: Declarations | None = None,
) -> str:
    """Render the result as SVG: a bar chart if there are baselines, otherwise a learning curve.

    Args:
        metric: the name in the round metrics.
        points: (round, value) pairs; the last finite value is the result.
        baselines: the baselines, as returned by :func:`get_baselines`.
        vertical: as for :func:`describe_split`.
        declared: what the run's own metrics declare.
    """
    stem = strip_split(metric)
    name = describe_metric(stem, declared)
    name = name[:1].upper() + name[1:]
    direction = ", lower is better" if smaller_is_better(metric, declared=declared) else ""
    split = describe_split(metric, vertical)

    final = next((value for _, value in reversed(points) if value is not None), None)
    if final is None or not baselines:
        full = get_full_scale(stem, declared)
        return svg_charts.lines(f"{name} by round{direction}", [Series(split, points)], "round", whole=True, full=full)

    values = {FEDERATED: final, **baselines}
    bars: dict[str, float] = {label: values[label] for label in _BAR_ORDER if label in values}

    return svg_charts.contrast(
        f"{name} {split}{direction}",
        bars,
        highlight=FEDERATED,
        format_value=lambda value: format_metric(stem, value, declared),
        full=get_full_scale(stem, declared),
    )


def describe_result(result: float, initial: float | None, baselines: Mapping[str, float], minimize: bool) -> str:
    """Describe how a result compares with the baselines; a relative difference of up to 2% counts as a tie.

    Args:
        result: the result.
        initial: the metric before training, if known.
        baselines: the baselines, as returned by :func:`get_baselines`.
        minimize: whether lower is better.

    >>> describe_result(0.9, 0.1, {LOCAL_ONLY: 0.7, CENTRALIZED: 0.904}, minimize=False)
    'On these rows, it is better than local-only training, and about as good as centralized training.'
    >>> describe_result(0.9, 0.1, {LOCAL_ONLY: 0.7, CENTRALIZED: 0.8}, minimize=False)
    'On these rows, it is better than local-only training, and than centralized training.'
    """
    if initial is not None and _describe_difference(result, initial, minimize) == "worse than":
        return "That is worse than before training."

    compared = [(baselines[label], phrase) for label, phrase in _BASELINE_PHRASES.items() if label in baselines]
    if not compared:
        return ""

    verdicts = [_describe_difference(result, baseline, minimize) for baseline, _ in compared]
    if len(verdicts) == 2 and verdicts[0] == verdicts[1]:
        # A repeated verdict keeps only its last word: "better than one, and than the other".
        verdicts[1] = verdicts[1].split()[-1]

    clauses = [f"{verdict} {phrase}" for verdict, (_, phrase) in zip(verdicts, compared, strict=True)]
    return f"On these rows, it is {', and '.join(clauses)}."


def _describe_difference(value: float, baseline: float, minimize: bool) -> str:
    """Return the words that compare a value with a baseline."""
    if abs(value - baseline) <= _TIE_TOLERANCE * max(abs(value), abs(baseline)):
        return "about as good as"

    is_lower = value < baseline
    is_better = is_lower if minimize else not is_lower
    return "better than" if is_better else "worse than"
