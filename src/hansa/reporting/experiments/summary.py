"""The results of several experiments as data frames, tables and figures. Grids and comparisons both return them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from hansa.artifacts import metric_series
from hansa.artifacts.saved_run import SavedRun
from hansa.core.csv_output import format_csv
from hansa.core.metric_names import get_split
from hansa.errors import ConfigError, nearest
from hansa.presentation.exports.data_frames import collect_rows
from hansa.presentation.exports.paper_table import PaperTable
from hansa.presentation.exports.writing import write_files
from hansa.presentation.figure import Figure
from hansa.reporting.experiments.experiment import COMPLETED, TOTALS, Experiment, MeanStd, get_final_value
from hansa.reporting.experiments.figure import plot_against_setting, plot_curves
from hansa.reporting.experiments.layout import Layout
from hansa.reporting.experiments.mean_curves import AXES, compute_mean_curve
from hansa.reporting.experiments.table import build_table, list_caveats


class _Records(NamedTuple):
    """A table of unformatted values, from which a data frame or a CSV file is made."""

    columns: list[str]
    rows: list[list[Any]]


@dataclass(frozen=True, kw_only=True, repr=False)
class ExperimentSummary:
    """Experiments with their means and standard deviations over seeds. Printing it shows their table.

    Only completed runs are averaged, and each table and figure says where runs are missing. The spread is the sample
    standard deviation, with n - 1.

    The methods take the names of metrics, such as ``"test_accuracy"``, and also a run's totals ``"rounds"``, ``"bytes"`` and
    ``"time"``, which is in simulated seconds.

    Args:
        experiments: the experiments.
        notes: sentences that apply to all of them, which follow each table's caption.
        metrics: the metrics that tables show by default, of which figures show the first; empty for the runs' main metric.
        x: what figures are drawn against by default; see :meth:`plot`.
    """

    experiments: tuple[Experiment, ...]
    notes: tuple[str, ...] = ()
    metrics: tuple[str, ...] = ()
    x: str = "round"

    def __repr__(self) -> str:
        return self._build_table((), 4).to_text()

    def _repr_markdown_(self) -> str:
        return self.to_markdown()

    def to_markdown(self, *metrics: str, digits: int = 4) -> str:
        """Return the table of the metrics' final values as Markdown, with its caption and notes.

        With one metric, the last setting has a column for each of its values.

        Raises:
            ConfigError: no run has one of the metrics.
        """
        return self._build_table(metrics, digits).to_markdown()

    def to_latex(self, *metrics: str, digits: int = 4) -> str:
        """Return the table of :meth:`to_markdown` for a LaTeX document that loads booktabs."""
        return self._build_table(metrics, digits).to_latex()

    def to_pandas(self, *metrics: str) -> Any:
        """Return a data frame with a row for each experiment and metric, by default every metric.

        Its columns are the settings, ``metric``, ``mean``, ``std``, and the numbers of ``runs`` that were averaged and that
        were ``left_out``.

        Raises:
            MissingExtra: pandas is not installed.
        """
        return collect_rows(*self._tabulate_means(metrics))

    def runs_to_pandas(self) -> Any:
        """Return a data frame with a row for each run: the settings, ``seed``, ``status``, ``folder`` and the final metrics.

        The metrics of a run that does not count are NaN. The rows suit a paired test between two methods.
        """
        return collect_rows(*self._tabulate_runs())

    def curves_to_pandas(self, metric: str = "", x: str = "round") -> Any:
        """Return the mean curves as a data frame: the settings, ``x`` (round, bytes or time), ``mean`` and ``std``."""
        if x not in AXES:
            raise ConfigError(f"x: a curve has no axis {x!r}; {nearest(x, AXES)}")
        return collect_rows(*self._tabulate_curves(self._select_metric(metric), x))

    def plot(self, metric: str = "", x: str = "") -> Figure:
        """Return a figure of a metric's mean, with a band of one standard deviation to each side.

        The first setting has a line for each value, and each combination of the others has a panel.

        Args:
            metric: the metric on the y-axis.
            x: ``"round"``, ``"bytes"`` or ``"time"`` for learning curves, or one of the settings, such as
                ``"privacy.epsilon"``, for the final values against that setting.

        Raises:
            ConfigError: the runs do not record the metric or ``x``.
        """
        layout = Layout(self.experiments)
        metric = self._select_metric(metric)
        x = find_axis(x or self.x, layout.settings)
        if x in AXES:
            return plot_curves(layout, metric, x)
        return plot_against_setting(layout, metric, x)

    def save(self, folder: str | Path, *metrics: str, x: str = "") -> list[Path]:
        """Write the tables and the figure into a folder, and return the files.

        They are ``table.md``, ``table.tex``, ``figure.svg``, and the numbers behind them: ``table.csv``, ``runs.csv`` and
        ``curves.csv``.

        Raises:
            ConfigError: as for :meth:`plot`, or a file cannot be written.
        """
        figure_metric = self._select_metrics(metrics)[0]
        x = x or self.x
        texts = {
            "table.md": self.to_markdown(*metrics) + "\n",
            "table.tex": self.to_latex(*metrics) + "\n",
            "figure.svg": self.plot(figure_metric, x).svg,
            "table.csv": format_csv(*self._tabulate_means(())),
            "runs.csv": format_csv(*self._tabulate_runs()),
            "curves.csv": format_csv(*self._tabulate_curves(figure_metric, x if x in AXES else "round")),
        }
        return write_files(Path(folder), {name: text.encode() for name, text in texts.items()})

    def to_dict(self) -> dict[str, Any]:
        """Return the means, the runs and the notes as plain data."""
        tables = {"means": self._tabulate_means(()), "runs": self._tabulate_runs()}
        data: dict[str, Any] = {}
        for name, (columns, rows) in tables.items():
            data[name] = [dict(zip(columns, row, strict=True)) for row in rows]

        data["notes"] = [*self.notes, *list_caveats(Layout(self.experiments))]
        return data

    def _build_table(self, metrics: Sequence[str], digits: int) -> PaperTable:
        return build_table(Layout(self.experiments), self._select_metrics(metrics), self.notes, digits)

    def _list_metrics(self) -> list[str]:
        """Return the names of the completed runs' metrics, and the totals."""
        records = [record for experiment in self.experiments for run in experiment.runs for record in run.records]
        return list(dict.fromkeys([*metric_series.list_metric_names(records), *TOTALS]))

    def _select_metric(self, metric: str) -> str:
        return self._select_metrics([metric] if metric else [])[0]

    def _select_metrics(self, metrics: Sequence[str]) -> list[str]:
        """Return the requested metrics after checking their names, or else the default ones."""
        runs = [run for experiment in self.experiments for run in experiment.runs]
        selected = list(metrics or self.metrics)
        if not selected:
            return [_select_main_metric(runs)]

        available = self._list_metrics()
        emulations = {run.secure_sum_emulation for run in runs}
        if "bytes" in selected and emulations == {"direct"}:
            raise ConfigError(
                "these runs emulated their secure sums, so their bytes are not those of the real protocol; repeat them"
                " with emulate_secure_sums = false under [simulation]"
            )

        for metric in selected:
            if runs and metric not in available:
                raise ConfigError(f"no completed run has the metric {metric!r}; {nearest(metric, available)}")
        return selected

    def _tabulate_means(self, metrics: Sequence[str]) -> _Records:
        selected = self._select_metrics(metrics) if metrics else self._list_metrics()

        rows = []
        for experiment in self.experiments:
            counts = [len(experiment.runs), len(experiment.left_out)]
            for metric in selected:
                spread = experiment.average(metric) or MeanStd(math.nan, math.nan)
                rows.append([*experiment.labels.values(), metric, spread.mean, spread.deviation, *counts])
        return _Records([*self.experiments[0].labels, "metric", "mean", "std", "runs", "left_out"], rows)

    def _tabulate_runs(self) -> _Records:
        metrics = self._list_metrics()

        rows = []
        for experiment in self.experiments:
            for repetition in experiment.repetitions:
                run = repetition.run
                values: list[float | None] = [None] * len(metrics)
                if run is not None and repetition.status == COMPLETED:
                    values = [get_final_value(run, metric) for metric in metrics]

                folder = "" if run is None else str(run.folder)
                numbers = [math.nan if value is None else value for value in values]
                rows.append([*experiment.labels.values(), repetition.seed, repetition.status, folder, *numbers])
        return _Records([*self.experiments[0].labels, "seed", "status", "folder", *metrics], rows)

    def _tabulate_curves(self, metric: str, axis: str) -> _Records:
        rows = []
        for experiment in self.experiments:
            for point in compute_mean_curve(experiment.runs, metric, axis):
                rows.append([*experiment.labels.values(), *point])
        return _Records([*self.experiments[0].labels, axis, "mean", "std"], rows)


def _select_main_metric(runs: Sequence[SavedRun]) -> str:
    """Return the runs' main metric, if possible one that all of them have. A decentralized run, for one, has no central test."""
    declared = {name: traits for run in runs for name, traits in run.declared_metrics.items()}
    records = [record for run in runs for record in run.records]

    shared_names = set(metric_series.list_metric_names(records))
    for run in runs:
        shared_names.intersection_update(metric_series.list_metric_names(run.records))

    # A training metric does not tell how good a model is, even if all runs have it.
    shared_records = []
    for record in records:
        names = [name for name in record.metrics if name in shared_names and get_split(name) != "train"]
        shared_records.append(replace(record, metrics={name: record.metrics[name] for name in names}))

    shared_metric = metric_series.select_primary_metric(shared_records, declared=declared)
    return shared_metric or metric_series.select_primary_metric(records, declared=declared) or "rounds"


def find_axis(x: str, settings: Sequence[str]) -> str:
    """Return the axis or the setting that ``x`` names. The end of a setting's dotted path is enough if it is unique.

    >>> find_axis("epsilon", ["method", "privacy.epsilon"])
    'privacy.epsilon'

    Raises:
        ConfigError: it names none.
    """
    if x in AXES or x in settings:
        return x

    matches = [setting for setting in settings if setting.endswith(f".{x}")]
    if len(matches) != 1:
        raise ConfigError(f"x: {x!r} is neither an axis nor a varied setting; {nearest(x, [*AXES, *settings])}")
    return matches[0]
