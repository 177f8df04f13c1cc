"""Compare runs by metrics, time to target, cost, party credits and differing settings.

:func:`compare` summarizes each run as a :class:`Row`, finds the settings that differ, and groups the runs into experiments
by their manifests. The resulting :class:`Comparison` renders them as JSON data, or as a table. That table is transposed:
each :class:`Row` becomes a column, and each of its *lines* is a list of a label and one cell per run. With several
experiments, a second table has one column for each.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final, final

from hansa.artifacts import metric_series, saved_run
from hansa.artifacts.assessment_text import describe_rows, format_interval
from hansa.artifacts.metric_text import get_label
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.strict_json import finite
from hansa.core.assessment import DIFFERENCE_METRICS, Assessment
from hansa.core.escaping import printable
from hansa.core.patterns.progress import drop_hidden_spread
from hansa.core.plurals import format_count
from hansa.errors import ConfigError
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.learners.metrics import Declarations
from hansa.presentation.svg_charts import shorten
from hansa.reporting.assessments import find_repeated_metric, list_assessments
from hansa.reporting.experiments.experiment import COMPLETED, MeanStd, average, format_label
from hansa.reporting.experiments.layout import Layout
from hansa.reporting.experiments.notes import list_notes
from hansa.reporting.experiments.run_groups import group_runs
from hansa.reporting.experiments.run_totals import Row, check_target, summarize_run
from hansa.reporting.experiments.setting_differences import fill_in_defaults, list_differences
from hansa.reporting.experiments.summary import ExperimentSummary
from hansa.reporting.experiments.table import format_result, list_caveats
from hansa.reporting.joint_privacy import describe_privacy
from hansa.reporting.quality import qualify_site_mean

SETTINGS_HEADING: Final = "settings that differ"
"""The heading of the section of :meth:`Comparison.lines` that lists the settings."""
MAX_COLUMN_WIDTH = 32
"""Maximum width of a text column; longer values are elided in the middle."""
MAX_CREDITS: Final = 20
"""The maximum number of parties whose credits are listed."""
_NOTE_WIDTH: Final = 120
_DIFFERENT_WEIGHTS: Final = (
    "Runs that start from different weights are different experiments, so they are not averaged. If the seed is to draw"
    " the initial weights, pass a function that builds the model, instead of a model object."
)


@final
@dataclass(frozen=True, repr=False)
class Comparison:
    """The result of :func:`compare`. Printing it shows its tables.

    Args:
        rows: one per run, in the given order.
        target: the target metric and value.
        settings: each setting that differs, with its value in each run; None where a run does not have it.
        privacy: sentences on the DP guarantee of each run, and of all runs together.
        declared: what the runs' own metrics declare.
        summary: the experiments, with their means as data frames, Markdown, LaTeX and figures.
        positions: for each experiment, the indices of its runs in ``rows``.
        assessments: each run's assessments, the most important first.
        unlisted: the metrics that the table omits, because in each run they are hidden or repeat the headline.
    """

    rows: tuple[Row, ...]
    target: tuple[str, float] | None
    settings: Mapping[str, tuple[Any, ...]]
    privacy: tuple[str, ...] = field(default=(), kw_only=True, compare=False)
    declared: Declarations = field(default_factory=dict, kw_only=True, compare=False)
    summary: ExperimentSummary = field(kw_only=True, compare=False)
    positions: Sequence[Sequence[int]] = field(kw_only=True, compare=False)
    assessments: Sequence[Sequence[Assessment]] = field(default=(), kw_only=True, compare=False)
    unlisted: frozenset[str] = field(default=frozenset(), kw_only=True, compare=False)

    def __repr__(self) -> str:
        return self.text()

    @property
    def repeats(self) -> bool:
        """Whether all runs belong to one experiment, and at least two of them count."""
        experiments = self.summary.experiments
        return len(experiments) == 1 and len(experiments[0].runs) > 1

    @property
    def notes(self) -> list[str]:
        """Sentences on the runs that were left out of a mean, and on what cannot be verified."""
        if len(self.rows) == 1:
            return []

        has_repetitions = len(self.summary.experiments) < len(self.rows)
        caveats = list_caveats(Layout(self.summary.experiments)) if has_repetitions else []
        return [*self.summary.notes, *caveats]

    def spread(self, values: Sequence[float | None]) -> MeanStd | None:
        """Return the mean and standard deviation over the runs that count; None unless :attr:`repeats`, or if one lacks a value.

        Args:
            values: one value per run.
        """
        if not self.repeats:
            return None

        pairs = zip(values, self.summary.experiments[0].repetitions, strict=True)
        return average([value for value, repetition in pairs if repetition.status == COMPLETED])

    def experiments(self) -> list[list[Row]]:
        """Return the runs of each experiment, including those that do not count."""
        return [[self.rows[position] for position in positions] for positions in self.positions]

    def data(self) -> dict[str, Any]:
        """Return plain data, for JSON."""
        metrics = {name: self.spread([row.final.get(name) for row in self.rows]) for name in self._metrics()}
        credits = {party: self.spread(values) for party, values in self._credits().items()}

        experiments = []
        for experiment, rows in zip(self.summary.experiments, self.experiments(), strict=True):
            spreads = {name: experiment.average(name) for name in self._metrics() if len(experiment.runs) > 1}
            experiments.append(
                {
                    "runs": [row.folder for row in rows],
                    "labels": dict(experiment.labels),
                    "averaged": [str(run.folder) for run in experiment.runs],
                    "final": _spreads_to_json(spreads),
                }
            )

        target = None
        if self.target is not None:
            metric, value = self.target
            target = {"metric": metric, "value": value}

        data: dict[str, Any] = {
            "runs": [asdict(row) for row in self.rows],
            "spread": {"final": _spreads_to_json(metrics), "credits": _spreads_to_json(credits)},
            "experiments": experiments,
            "target": target,
            "settings": {key: [_to_json(value) for value in values] for key, values in self.settings.items()},
            "notes": self.notes,
        }
        if self.privacy:
            data["privacy"] = list(self.privacy)
        return data

    def lines(self) -> list[list[str]]:
        """Return the table's rows: a label and one cell per run. Empty rows and single-cell headings separate sections."""
        heading = ["", *_headings(self.rows)]
        if self.repeats:
            heading.append("mean ± std")

        lines = [heading, *self._cost_lines(), *self._headline_lines()]
        if self.target is not None:
            lines += self._target_lines(*self.target)
        for metric in self._metrics():
            if metric not in self.unlisted and metric not in DIFFERENCE_METRICS:
                lines += self._metric_lines(metric)
        lines += self._credit_lines()
        lines += self._setting_lines()

        if self.privacy:
            lines.append([])
            lines += [[sentence] for sentence in self.privacy]
        return lines

    def _cost_lines(self) -> list[list[str]]:
        """Return the lines of the status, the rounds, the time and the traffic."""
        rows = self.rows
        lines = [
            ["status", *(row.status for row in rows)],
            ["rounds", *(f"{row.rounds:,}" for row in rows)],
            ["wall-clock seconds", *(f"{row.seconds:,.1f}" for row in rows)],
        ]
        if any(row.time for row in rows):
            lines.append(["virtual seconds", *(f"{row.time:,.1f}" for row in rows)])

        lines.append(["messages", *(_format_count(row.messages) for row in rows)])
        lines.append(["bytes", *(_format_count(row.bytes) for row in rows)])
        return lines

    def _headline_lines(self) -> list[list[str]]:
        """Return the lines of the runs' headlines, whose intervals show how much of a difference may be chance."""
        leading = [assessments[0] if assessments else None for assessments in self.assessments]
        metrics = dict.fromkeys(each.headline for each in leading if each is not None and each.headline in each.metrics)

        lines: list[list[str]] = []
        for metric in metrics:
            columns = [_format_headline(assessment, metric) for assessment in leading]
            lines += map(list, zip([get_label(metric), "  95% CI", "  on"], *columns, strict=True))

        if any(each is not None and each.difference is not None for each in leading):
            columns = list(map(_format_difference, leading))
            lines += map(list, zip(["paired difference", "  95% CI", "  from"], *columns, strict=True))
        return lines

    def _metric_lines(self, metric: str) -> list[list[str]]:
        """Return the line of a metric's final values, and one of its best values if any run was better earlier."""
        final_line = [metric, *(_format_metric(row.final, metric) for row in self.rows)]
        for index, assessments in enumerate(self.assessments):
            if metric in self.rows[index].final:
                final_line[1 + index] += qualify_site_mean(metric, assessments)

        if metric_series.is_quality_metric(metric, declared=self.declared):
            final_line += self._spread_cell([row.final.get(metric) for row in self.rows])

        was_better_earlier = any(metric in row.best and row.best[metric] != row.final.get(metric) for row in self.rows)
        if was_better_earlier:
            return [final_line, ["  best", *(_format_metric(row.best, metric) for row in self.rows)]]
        return [final_line]

    def _setting_lines(self) -> list[list[str]]:
        """Return the section of the settings that differ between the runs."""
        if not self.settings:
            if len(self.rows) <= 1:
                return []
            return [[], ["the runs have identical settings"]]

        lines = [[], [SETTINGS_HEADING]]
        for key, values in self.settings.items():
            cells = ["-" if value is None else str(value) for value in values]
            lines.append([f"  {key}", *cells])
        return lines

    def text(self) -> str:
        """Render a plain-text table with one column per run, followed by one with a column per experiment."""
        blocks = [_align_columns(lines) for lines in (self.lines(), self.experiment_lines()) if lines]

        wrapped_notes = [
            textwrap.fill(printable(note, 4000), _NOTE_WIDTH, break_on_hyphens=False) for note in self.notes
        ]
        if wrapped_notes:
            blocks.append("\n".join(wrapped_notes))
        return "\n\n".join(blocks)

    def experiment_lines(self) -> list[list[str]]:
        """Return the rows of the per-experiment table; empty if there is only one experiment or no repeated runs."""
        experiments = self.summary.experiments
        if len(experiments) in (1, len(self.rows)):
            return []

        counts = [len(experiment.runs) for experiment in experiments]
        lines = [["mean ± std", *(format_count(count, "run") for count in counts)]]
        for setting in experiments[0].labels:
            lines.append([f"  {setting}", *(format_label(experiment.labels[setting]) for experiment in experiments)])

        for metric in self._metrics():
            if metric_series.is_quality_metric(metric, declared=self.declared):
                lines.append([f"  {metric}", *(format_result(experiment, metric) for experiment in experiments)])
        return lines

    def _metrics(self) -> list[str]:
        """Return the names of all runs' metrics, in order of appearance."""
        return list(dict.fromkeys(metric for row in self.rows for metric in row.final))

    def _credits(self) -> dict[str, list[float | None]]:
        """Return each party's credit per run, by descending total. A party that a run never sampled gets 0."""
        parties = dict.fromkeys(party for row in self.rows for party in row.credits)
        values: dict[str, list[float | None]] = {}
        for party in parties:
            # A run without contribution valuation has no value at all.
            values[party] = [row.credits.get(party, 0.0) if row.credits else None for row in self.rows]

        totals = {party: sum(value or 0.0 for value in values[party]) for party in parties}
        ranked = sorted(parties, key=lambda party: (-totals[party], party))
        return {party: values[party] for party in ranked}

    def _credit_lines(self) -> list[list[str]]:
        by_party = self._credits()
        if not by_party:
            return []

        lines = [[], ["site credits"]]
        for party, values in list(by_party.items())[:MAX_CREDITS]:
            cells = ["-" if value is None else f"{value:,.4f}" for value in values]
            lines.append([f"  {party}", *cells, *self._spread_cell(values)])

        if len(by_party) > MAX_CREDITS:
            lines.append([f"  and {len(by_party) - MAX_CREDITS:,} more"])
        return lines

    def _spread_cell(self, values: Sequence[float | None]) -> list[str]:
        """Return the mean ± standard deviation cell, if applicable."""
        spread = self.spread(values)
        return [] if spread is None else [str(spread)]

    def _target_lines(self, metric: str, value: float) -> list[list[str]]:
        """Return the lines that say when each run first met the target."""
        sign = "<=" if smaller_is_better(metric, declared=self.declared) else ">="
        reached = [row.reached for row in self.rows]
        rounds = ["-" if point is None else f"{point.round:,}" for point in reached]
        seconds = ["-" if point is None else f"{point.seconds:,.1f}" for point in reached]
        lines = [[f"rounds to {metric} {sign} {value:g}", *rounds], ["  wall-clock seconds", *seconds]]

        if any(row.time for row in self.rows):
            virtual_seconds = ["-" if point is None else f"{point.time:,.1f}" for point in reached]
            lines.append(["  virtual seconds", *virtual_seconds])
        return lines


def compare(folders: Sequence[str | Path], target: tuple[str, float] | None = None) -> Comparison:
    """Compare runs from their folders, as ``hansa compare`` does.

    Runs whose manifests differ only in the seeds of the run and of the partition are repetitions of one experiment. Their
    mean takes only completed runs, and each pair of seeds once.

    The folders of networked runs have no digests of their data or code, so a note says what could not be verified. If
    two simulations with your own code have the same settings and seed but different results, they must differ in
    something else, and their experiment gets no mean.

    Args:
        folders: the run folders. A folder of runs, such as a grid's, stands for all of them.
        target: a (metric, value) pair, met by the first round that is at least as good: at most the value for a loss or
            error, at least the value otherwise.

    Raises:
        ConfigError: no folder is given, a folder is invalid or corrupt, or no run has the target metric.
    """
    folders = [folders] if isinstance(folders, str | Path) else list(folders)
    run_folders = saved_run.list_run_folders([Path(folder) for folder in folders])
    if not run_folders:
        raise ConfigError("no runs to compare; pass at least one run folder")
    return compare_runs([saved_run.read_run(folder) for folder in run_folders], target)


def compare_runs(
    runs: Sequence[SavedRun], target: tuple[str, float] | None = None, *, names: Sequence[str] = ()
) -> Comparison:
    """Compare runs that were read, as :func:`compare` does; ``names`` replace their own.

    Raises:
        ConfigError: no run has the target's metric.
    """
    if target is not None:
        check_target(runs, *target)

    rows = tuple(summarize_run(run, target) for run in runs)
    if names:
        rows = tuple(replace(row, name=name) for row, name in zip(rows, names, strict=True))

    groups = group_runs(runs)
    notes = list_notes(groups.experiments)
    if _differ_only_in_weights(runs):
        notes += (_DIFFERENT_WEIGHTS,)

    has_repetitions = len(groups.experiments) < len(runs)
    if groups.unlabelled and has_repetitions:
        notes += (f"The experiments also differ in {', '.join(groups.unlabelled)}.",)

    return Comparison(
        rows,
        target,
        fill_in_defaults(list_differences(runs), runs),
        privacy=describe_privacy(runs, _headings(rows)),
        declared={name: traits for run in runs for name, traits in run.declared_metrics.items()},
        summary=ExperimentSummary(experiments=groups.experiments, notes=notes),
        positions=groups.positions,
        assessments=[list_assessments(run) for run in runs],
        unlisted=_find_unlisted_metrics(runs),
    )


def _find_unlisted_metrics(runs: Sequence[SavedRun]) -> frozenset[str]:
    listed: set[str] = set()
    for run in runs:
        repeated = find_repeated_metric(list_assessments(run), run.metrics)
        listed |= drop_hidden_spread(run.metrics).keys() - {repeated}
    return frozenset(name for run in runs for name in run.metrics) - listed


def _differ_only_in_weights(runs: Sequence[SavedRun]) -> bool:
    """Return whether some runs would be repetitions of one experiment, but for the weights of their model objects."""
    weights_by_experiment: dict[str, set[str]] = {}
    for run in runs:
        manifest = run.manifest
        settings = {path: value for path, value in manifest.experiment().items() if not path.startswith("weights.")}
        weights_by_experiment.setdefault(repr(sorted(settings.items())), set()).add(repr(manifest.weights))
    return any(len(weights) > 1 for weights in weights_by_experiment.values())


def _spreads_to_json(spreads: Mapping[str, MeanStd | None]) -> dict[str, dict[str, float]]:
    return {name: asdict(spread) for name, spread in spreads.items() if spread is not None}


def _to_json(value: Any) -> Any:
    """Make a value JSON-compatible, converting dates and non-finite numbers to strings."""
    if isinstance(value, list):
        return [_to_json(item) for item in value]
    if value is None or isinstance(value, str | bool) or finite(value) is not None:
        return value
    return str(value)


def _headings(rows: Sequence[Row]) -> list[str]:
    """Return the runs' names, or their folders where two names are the same."""
    names = [row.name for row in rows]
    return [row.folder if names.count(row.name) > 1 else row.name for row in rows]


def _format_headline(assessment: Assessment | None, metric: str) -> list[str]:
    """Return the cells of a run's headline, its interval and its rows."""
    if assessment is None or metric not in assessment.metrics:
        return ["-"] * 3

    noise = ", with DP noise" if assessment.is_noised else ""
    interval = "-" if assessment.interval is None else format_interval(assessment.interval)
    rows = "the central test set" if assessment.source == "central" else describe_rows(assessment)
    return [f"{assessment.metrics[metric]:.4f}{noise}", interval, rows]


def _format_difference(assessment: Assessment | None) -> list[str]:
    """Return the cells of a run's paired difference, its interval and the other model."""
    if assessment is None or assessment.difference is None:
        return ["-"] * 3

    difference = assessment.difference
    low, high = difference.interval
    return [f"{difference.gain:+.4f}", f"{low:+.3f} to {high:+.3f}", printable(difference.other, 100)]


def _format_count(value: int | None) -> str:
    return "-" if value is None else f"{value:,}"


def _format_metric(values: Mapping[str, float | None], metric: str) -> str:
    if metric not in values:
        return "-"

    value = values[metric]
    if value is None:
        return "not finite"
    if value.is_integer() and not metric_series.is_quality_metric(metric):
        return f"{value:,.0f}"  # a count
    return f"{value:,.4f}" if abs(value) < 1e9 else f"{value:.4g}"


def _align_columns(lines: Sequence[Sequence[str]]) -> str:
    """Format a table with its labels aligned left and its other cells aligned right."""
    rows = [_clean_cells(line) for line in lines]

    # A heading has a single cell, which does not widen the first column.
    widths = [0] * max(len(row) for row in rows)
    for row in rows:
        if len(row) > 1:
            for column, cell in enumerate(row):
                widths[column] = max(widths[column], len(cell))

    formatted = []
    for row in rows:
        label = [cell.ljust(widths[0]) for cell in row[:1]]
        values = [cell.rjust(width) for cell, width in zip(row[1:], widths[1:], strict=False)]
        formatted.append("  ".join(label + values).rstrip())
    return "\n".join(formatted)


def _clean_cells(line: Sequence[str]) -> list[str]:
    """Make a line's cells printable and short. A name may hold line breaks, but a row of the table has one line."""
    if not line:
        return []

    label, *cells = line
    one_line_cells = [printable(" ".join(cell.split())) for cell in cells]
    return [printable(label), *(shorten(cell, MAX_COLUMN_WIDTH) for cell in one_line_cells)]
