"""What a report says about a fleet run: its check-ins, its reports by outcome, its round times and its epsilon.

Devices are anonymous and unbounded in number, so a fleet run has counts where other runs have a list of parties.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final

from markupsafe import Markup

from hansa.artifacts import metric_series
from hansa.artifacts.metric_text import format_metric
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun
from hansa.core.plurals import format_count
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import EMPTY, captioned, chart_grid, figures, paragraph, table
from hansa.presentation.svg_charts import Series
from hansa.reporting import facts
from hansa.reporting.units import short_duration

_PROTOCOLS: Final = ("fleet", "fleet_statistics")
_REJECTED: Final = "reports_rejected_"
_CAUSES: Final = {
    "busy": "the gateway had no room for it",
    "duplicate": "it had been counted already, as after a retry",
    "invalid_proof": "it was garbled, or its norm exceeded the bound",
    "invalid_token": "its admission token was invalid or had expired",
    "malformed": "the request did not follow the API",
    "rate_limited": "the device made too many requests",
    "slow_upload": "its upload stalled or was too slow",
    "token_used": "the device had already sent another report in this round",
    "too_large": "it was longer than the task allows",
    "truncated": "it was shorter than the task requires",
    "undecryptable": "the helper could not decrypt its seed",
    "unknown_task": "the gateway did not know its task",
}


def is_fleet(run: SavedRun) -> bool:
    """Return whether a run's protocol is for anonymous devices."""
    return facts.get_table(facts.read_settings(run), "protocol").get("name") in _PROTOCOLS


def describe_participants(run: SavedRun) -> str:
    """Return the sentence that takes the place of a list of the devices."""
    n_devices = run.number("parties")
    if run.virtual and n_devices:
        return f"The simulated fleet has {format_count(n_devices, 'device')}. The run does not record which of them reported."
    return "Devices are anonymous, so the run records only how many reported. The helper and the gateways hold no data."


def render_device_metrics(run: SavedRun) -> Markup:
    """State the loss and accuracy that devices last reported; empty if they have reported none."""
    for record in reversed(run.records):
        measured = [
            f"{stem} {_format_device_metric(stem, record.metrics)}"
            for stem in ("accuracy", "loss")
            if f"device_{stem}" in record.metrics
        ]
        if measured:
            sentence = (
                f"Devices measured the model that they received in round {record.round:,}: {', '.join(measured)}."
            )
            caveat = "The mean over devices includes DP noise, which dominates it if a round has few devices."
            return paragraph(f"{sentence} {caveat}" if "epsilon" in record.metrics else sentence)
    return EMPTY


def _format_device_metric(stem: str, metrics: Mapping[str, float]) -> str:
    text = format_metric(stem, metrics[f"device_{stem}"])
    error = metrics.get(f"device_{stem}_standard_error")
    return f"{text} (standard error {format_metric(stem, error)})" if error else text


def render_fleet(run: SavedRun, *, with_charts: bool) -> Markup:
    """Render the fleet section; empty for another protocol, and before the first round has ended."""
    rounds = [record for record in run.records if "reports_accepted" in record.metrics]
    if not rounds or not is_fleet(run):
        return EMPTY

    totals = Counter[str]()
    for record in rounds:
        totals.update({name: round(value) for name, value in record.metrics.items() if metric_series.is_counter(name)})
    rejected = Counter({name.removeprefix(_REJECTED): n for name, n in totals.items() if name.startswith(_REJECTED)})

    tiles = [
        ("check-ins", f"{totals['check_ins']:,}", f"{totals['tasks']:,} received a task"),
        ("accepted reports", f"{totals['reports_accepted']:,}", f"in {format_count(len(rounds), 'round')}"),
        ("late reports", f"{totals['reports_late']:,}", "after their round was full or over"),
        ("rejected reports", f"{rejected.total():,}", ""),
        *_time_figures(run, rounds),
        *_epsilon_figures(rounds[-1]),
    ]
    causes = [[cause, f"{n:,}", _CAUSES.get(cause, "")] for cause, n in rejected.most_common()]

    html = figures(tiles) + table(["cause of rejection", "reports", "meaning"], causes, kind="words")
    declined = [
        [name.removeprefix("declined_"), f"{n:,}"] for name, n in totals.items() if name.startswith("declined_")
    ]
    html += table(["reason for declining", "devices"], declined, kind="words")
    if with_charts and len(rounds) > 1:
        html += _draw_rounds(rounds)
    return html


def _time_figures(run: SavedRun, rounds: Sequence[RoundRecord]) -> list[tuple[str, str, str]]:
    seconds = [value for _, value in metric_series.series(rounds, "round_seconds") if value is not None]
    if not seconds:
        return []

    clock = ", on the simulated clock" if run.virtual else ""
    return [("median round", short_duration(median(seconds)), f"longest {short_duration(max(seconds))}{clock}")]


def _epsilon_figures(last: RoundRecord) -> list[tuple[str, str, str]]:
    if "epsilon" not in last.metrics:
        return []

    limit = last.metrics.get("epsilon_limit")
    return [("epsilon", f"{last.metrics['epsilon']:.3g}", f"of a budget of {limit:g} per device" if limit else "")]


def _draw_rounds(rounds: Sequence[RoundRecord]) -> Markup:
    """Draw the check-ins, the reports by outcome, and the duration of each round."""

    def add_up(label: str, prefix: str) -> Series:
        points = [
            (record.round, sum(value for name, value in record.metrics.items() if name.startswith(prefix)))
            for record in rounds
        ]
        return Series(label, points)

    charts = {
        "check-ins": [add_up("check-ins", "check_ins"), add_up("tasks", "tasks")],
        "reports": [add_up(outcome, f"reports_{outcome}") for outcome in ("accepted", "late", "rejected")],
        "seconds": [add_up("seconds", "round_seconds")],
    }
    return chart_grid(
        captioned(svg_charts.lines(f"{name} per round", lines, "round", whole=True)) for name, lines in charts.items()
    )
