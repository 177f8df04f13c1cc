"""The two charts of the parties' gains: each model's mean score, and each party's gain."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from hansa.artifacts.gains.estimate import CONFIDENCE
from hansa.artifacts.gains.party_scores import PartyScores, count_parties, format_gain, format_interval
from hansa.artifacts.metric_text import format_metric, get_full_scale, get_label
from hansa.presentation import svg_charts
from hansa.presentation.chart_labels import abbreviate_labels
from hansa.presentation.svg_charts import WIDTH, Frame, Interval, number, text

_MAX_BARS: Final = 200
"""With more parties, the bars show evenly spaced quantiles of their gains."""
_MAX_NAMED_BARS: Final = 6


def draw_means(scores: PartyScores, labels: Mapping[str, str]) -> str:
    """Draw each model's mean score over the parties; ``labels`` names the models."""
    metric = scores.metric
    declared = {metric: scores.traits}
    name = get_label(metric, declared)
    title = f"Mean {name} on own test rows"
    if scores.better == "smaller":
        title += ", lower is better"

    return svg_charts.contrast(
        title,
        {labels[model]: scores.mean(model) for model in scores.models},
        highlight=labels[scores.outcomes[-1]],
        format_value=partial(format_metric, metric, declared=declared),
        full=get_full_scale(metric, declared),
    )


def draw_gains(scores: PartyScores) -> str:
    """Draw each party's gain over its local model, from the worst to the best, and the mean gain with its interval."""
    model = scores.outcomes[-1]
    gain = scores.gain(model)
    bars = sorted(scores.gain_by_party(model).items(), key=lambda bar: bar[1])
    if len(bars) > _MAX_BARS:
        bars = [bars[round(index * (len(bars) - 1) / (_MAX_BARS - 1))] for index in range(_MAX_BARS)]

    extent = [0.0, *(value for _, value in bars), *(gain.interval or ())]
    y_ticks = svg_charts.ticks(min(extent), max(extent), 4)
    tick_names = [number(value, y_ticks) for value in y_ticks]
    frame = Frame(
        left=12 + svg_charts.estimate_width(max(tick_names, key=len)),
        top=58,
        right=WIDTH - 50,
        bottom=190,
        x=Interval(0, max(1, len(bars))),
        y=Interval(y_ticks[0], y_ticks[-1]),
    )

    share = f"{gain.wins:,} of {count_parties(gain.parties)} gain over training alone"
    mean = f"mean gain {format_gain(gain.mean)}, {CONFIDENCE:.0%} interval: {format_interval(gain)}"
    if gain.parties == 1:
        share = f"gain over training alone: {format_gain(gain.mean)}"
        mean = (
            f"{CONFIDENCE:.0%} interval: {format_interval(gain)}"
            if gain.interval
            else "a single site gives no interval"
        )

    named = [party for party, _ in bars] if len(bars) <= _MAX_NAMED_BARS else []
    names, key = abbreviate_labels(named, frame.scale_x(1) - frame.scale_x(0))
    parts = [
        f'<text x="0" y="30">{text(share)}</text><text x="0" y="44">{text(mean)}</text>',
        *svg_charts.draw_y_axis(frame, y_ticks, tick_names),
        *_draw_bars(frame, bars, names),
    ]
    if gain.parties:
        parts += _draw_mean(frame, gain.mean, gain.interval)

    title = scores.judge(model) if scores.paired is None else "The guest's gain"  # its verdict is too long for a title
    return svg_charts.wrap_svg(title, 214, parts, f"{share}; {mean}", key=key)


def _draw_bars(frame: Frame, bars: list[tuple[str, float]], names: list[str]) -> list[str]:
    """Draw a bar for each party, the zero line, and below them the ``names``, which are empty for many bars."""
    zero = frame.scale_y(0)
    slot = frame.scale_x(1) - frame.scale_x(0)
    width = min(0.8 * slot, 48.0)
    label_y = frame.bottom + 16

    parts = []
    for index, (party, value) in enumerate(bars):
        middle = frame.scale_x(index + 0.5)
        top, bottom = sorted((zero, frame.scale_y(value)))
        kind = "bar" if value > 0 else "marked"
        parts.append(
            f'<rect class="{kind}" x="{middle - width / 2:.1f}" y="{top:.1f}" width="{width:.1f}"'
            f' height="{bottom - top:.1f}"><title>{text(party)}: {format_gain(value)}</title></rect>'
        )
        if names:
            name = names[index]
            parts.append(f'<text class="minor" x="{middle:.1f}" y="{label_y}" text-anchor="middle">{text(name)}</text>')

    if len(bars) > _MAX_NAMED_BARS:
        middle = (frame.left + frame.right) / 2
        caption = "the sites, from the smallest gain to the largest"
        parts.append(f'<text class="minor" x="{middle:.1f}" y="{label_y}" text-anchor="middle">{caption}</text>')

    parts.append(f'<line class="axis" x1="{frame.left:.1f}" x2="{WIDTH - 8}" y1="{zero:.1f}" y2="{zero:.1f}"/>')
    return parts


def _draw_mean(frame: Frame, mean: float, interval: tuple[float, float] | None) -> list[str]:
    """Draw the mean gain to the right of the bars, as a dot with a whisker for its interval."""
    x = frame.right + 24
    parts = [
        f'<circle class="bar" cx="{x}" cy="{frame.scale_y(mean):.1f}" r="4"/>',
        f'<text class="minor" x="{x}" y="{frame.bottom + 16}" text-anchor="middle">mean</text>',
    ]
    if interval is not None:
        low, high = (frame.scale_y(end) for end in interval)
        parts.append(
            f'<path class="whisker" d="M{x - 6} {low:.1f}h12M{x} {low:.1f}V{high:.1f}M{x - 6} {high:.1f}h12"/>'
        )
    return parts
