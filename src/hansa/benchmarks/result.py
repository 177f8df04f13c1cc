"""A benchmark's measured figures beside the published ones."""

from __future__ import annotations

import statistics
import textwrap
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from hansa.benchmarks.setting import TEST_SET, Benchmark
from hansa.data.public import DATA_SETS
from hansa.reporting.units import duration
from hansa.simulation.run import Run

_WIDTH: Final = 110


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class BenchmarkResult:
    """The result of :func:`hansa.benchmark`. Its text is the report that ``hansa benchmark`` prints.

    Args:
        benchmark: the published setting.
        method: the name of the protocol that ran.
        variations: the method's hyperparameters that differ from its published ones, or else from its defaults.
        departures: each way in which the data, model or budget differed from the published setting.
        scores: the final accuracy for each seed: on the ``"test set"``, and by client where the source reports that.
        published: the source's accuracies for this method with these hyperparameters; empty if it has none.
        runs: the run of each seed.
        clients: the number of clients.
        train_examples, test_examples: the number of examples of all clients, and of the test set.
    """

    benchmark: Benchmark
    method: str
    variations: tuple[str, ...]
    departures: tuple[str, ...]
    scores: Mapping[str, tuple[float, ...]]
    published: Mapping[str, float]
    runs: tuple[Run, ...]
    clients: int
    train_examples: int
    test_examples: int

    @property
    def comparable(self) -> bool:
        """Whether the data, split, model and budget were those of the published setting."""
        return not self.departures

    @property
    def measured(self) -> dict[str, float]:
        """The mean of each score over the seeds."""
        return {name: statistics.fmean(values) for name, values in self.scores.items()}

    @property
    def seeds(self) -> tuple[int, ...]:
        """The seeds of the runs."""
        return tuple(run.plan.seed for run in self.runs)

    def to_dict(self) -> dict[str, Any]:
        """Return the result as plain data, as ``hansa benchmark --json`` prints it."""
        return {
            "benchmark": self.benchmark.name,
            "method": self.method,
            "variations": list(self.variations),
            "comparable": self.comparable,
            "departures": list(self.departures),
            "seeds": list(self.seeds),
            "scores": {name: list(values) for name, values in self.scores.items()},
            "measured": self.measured,
            "published": dict(self.published),
            "citation": self.benchmark.citation,
            "notes": list(self.benchmark.notes),
        }

    def __repr__(self) -> str:
        sections = [self._describe_runs(), self._list_departures(), self._format_table(), self._describe_source()]
        return "\n\n".join("\n".join(lines) for lines in sections if lines)

    def _describe_runs(self) -> list[str]:
        terms = self.runs[0].plan.protocol.terms()
        budget = f"{terms.rounds:,} rounds"
        if terms.cohort is not None:
            budget += f" with a cohort of {terms.cohort:,}"

        facts = {
            "data": f"{self.clients:,} clients, {self.train_examples:,} training and {self.test_examples:,} test examples",
            "method": ", ".join([self.method, *self.variations]),
            "budget": budget,
            "seeds": ", ".join(map(str, self.seeds)),
            "time": duration(sum(run.seconds for run in self.runs)),
        }
        return [self.benchmark.title, *(f"  {label:<7} {text}" for label, text in facts.items())]

    def _list_departures(self) -> list[str]:
        if self.comparable:
            return []

        heading = "This is a reduced form, or an altered one, so its figures are not comparable with published ones:"
        return [heading, *(f"  - {departure}" for departure in self.departures)]

    def _format_table(self) -> list[str]:
        if self.comparable:
            rows = [("accuracy", "measured", "published")]
        else:
            rows = [("accuracy", "reduced form", "published for the full setting")]

        for name, values in self.scores.items():
            measured = f"{statistics.fmean(values):.4f}"
            if len(values) > 1:
                measured += f" ± {statistics.stdev(values):.4f}"
            published = f"{self.published[name]:.4f}" if name in self.published else "none"
            rows.append((name, measured, published))

        name_width = max(len(row[0]) for row in rows)
        measured_width = max(len(row[1]) for row in rows)
        return [
            f"{name:<{name_width}}  {measured:<{measured_width}}  {published}" for name, measured, published in rows
        ]

    def _describe_source(self) -> list[str]:
        paragraphs = []
        if len(self.runs) > 1:
            paragraphs.append("± is the standard deviation over the seeds.")
        if not self.published:
            paragraphs.append(self._explain_missing_figure())
        paragraphs += self.benchmark.notes

        data_set = DATA_SETS[self.benchmark.data_set]
        paragraphs.append(f"Source: {self.benchmark.citation}")
        paragraphs.append(f"Data: {data_set.title}; {data_set.credit}; licence: {data_set.licence}")
        return [
            textwrap.fill(text, _WIDTH, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
            for text in paragraphs
        ]

    def _explain_missing_figure(self) -> str:
        figures = [
            f"{name} {method.published[TEST_SET]:.4f}"
            for name, method in self.benchmark.methods.items()
            if method.published
        ]
        if not figures:
            return "There is no published figure to show for this setting."

        return (
            "There is no published figure for this method with these hyperparameters. On the test set of the full"
            f" setting, the source reports {', '.join(figures)}."
        )
