"""The guest's result of a joint or online prediction."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

import msgspec
import numpy as np
from msgspec import structs

from hansa.core.examples import has_index_names
from hansa.core.message import Message
from hansa.core.plurals import format_count
from hansa.core.tensor import Array, Tensor
from hansa.vertical.engine.frames import HasTables
from hansa.vertical.inference.new_rows import NewRows
from hansa.vertical.scorecard.drift import PopulationStability
from hansa.vertical.scorecard.reasons import Scored


class Predictions(HasTables, Message, frozen=True):
    """The model's predictions for the guest's rows.

    Args:
        rows: the zero-based indices of the predicted rows in the guest's table, shape (n,).
        values: for each row, the probability of class 1, the probability of each class, or a regression value.
        ids: the rows' ids as NUL-terminated UTF-8 strings, shape (bytes,).
        classes: the class names, unless they are just the class indices.
    """

    tag = "hansa.predictions/1"
    discloses = "nothing: it stays with the guest"
    holds = "prediction table"

    rows: Tensor
    values: Tensor
    ids: Tensor | None = None
    classes: list[str] = []

    @staticmethod
    def of(rows: Array, values: Array, ids: Array, classes: Sequence[str]) -> Predictions:
        """Build the predictions for rows whose ids have shape (n,), or (n, k) for a composite key."""
        encoded = "".join(f"{value}\0" for value in ids.ravel().tolist()).encode()
        class_names = [] if has_index_names(classes) else list(classes)
        return Predictions(Tensor(rows), Tensor(values), Tensor(np.frombuffer(encoded, np.uint8)), class_names)

    def describe_coverage(self) -> str:
        """Say which rows have a prediction. This class does not count the others."""
        predicted = format_count(len(self.rows.array), "row")
        return (
            f"Predicted {predicted}. A row that a host lacks gets no prediction; the node's log counts any such rows."
        )

    def table(self) -> dict[str, Array]:
        """Return the row indices in ascending order, with one column for each id component and each predicted output."""
        order = np.argsort(self.rows.array)
        columns = {"row": self.rows.array[order]}
        if self.ids is not None and len(order):
            strings = self.ids.array.tobytes().decode().split("\0")[:-1]
            ids = np.array(strings, object).reshape(len(order), -1)[order]
            if ids.shape[1] == 1:
                ids = ids[:, 0]
            columns |= _to_columns("id", ids)

        # A binary classifier has one output, the probability of its second class.
        values = self.values.array[order]
        outputs = np.atleast_2d(values.T)
        is_binary = len(self.classes) == 2 and len(outputs) == 1
        names = self.classes[1:] if is_binary else self.classes
        if len(names) != len(outputs):  # regression, or unnamed classes
            columns |= _to_columns("prediction", values)
        else:
            columns |= {f"prediction_{name}": output for name, output in zip(names, outputs, strict=True)}
        return columns


class ScorecardPredictions(Predictions, frozen=True, kw_only=True):
    """A scorecard's predictions, with each row's score and reason codes.

    Args:
        points: each row's score, shape (n,).
        reasons: each row's reasons as indices into ``reason_names``, the costliest first, shape (n, reasons).
        reason_names: the guest's features, hosts' features as ``host: feature``, and the empty string, which stands
            where a row has fewer reasons.
        stability: if the plan asks for it, the comparison of these rows with the scorecard's training rows.
        shortfalls: as in :class:`~hansa.vertical.ScorecardAnswer`. A stored result may lack it, and then has those hosts
            among its reasons.
    """

    tag = "hansa.scorecard-predictions/1"

    points: Tensor
    reasons: Tensor
    reason_names: list[str]
    stability: PopulationStability | None = None
    shortfalls: dict[str, Tensor] | msgspec.UnsetType = msgspec.UNSET

    def table(self) -> dict[str, Array]:
        """Return the table of predictions, with ``points``, ``reason_1``, ``reason_2`` and so on, and ``shortfall_HOSTS``."""
        order = np.argsort(self.rows.array)
        columns = super().table()

        points = self.points.array[order]
        are_whole = len(points) and (points % 1 == 0).all()
        columns["points"] = points.astype(np.int64) if are_whole else points
        for rank, indices in enumerate(self.reasons.array[order].T, 1):
            columns[f"reason_{rank}"] = np.array(self.reason_names, object)[indices]
        for hosts, totals in (self.shortfalls or {}).items():
            columns[f"shortfall_{hosts}"] = totals.array[order]
        return columns

    def further_tables(self) -> Mapping[str, Mapping[str, Array]]:
        """Return the tables ``stability`` and ``shifts``, if the plan asked for them."""
        return {} if self.stability is None else self.stability.list_tables()


class Coverage(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How many of the guest's rows have a prediction, and why the others have none.

    Args:
        predicted: the rows with a prediction.
        unmatched: those whose id a host lacks, or is empty or repeated.
        incomplete: those that ``missing=drop`` removed.
    """

    predicted: int
    unmatched: int
    incomplete: int

    def describe(self) -> str:
        """Return the counts as sentences."""
        causes = []
        if self.unmatched:
            causes.append(f"{self.unmatched:,} with an ID that a host lacks, or that is empty or repeated")
        if self.incomplete:
            causes.append(f"{self.incomplete:,} that missing=drop removed for an empty cell")

        unpredicted = self.unmatched + self.incomplete
        summary = f"Predicted {self.predicted:,} of {format_count(self.predicted + unpredicted, 'row')}."
        if not causes:
            return summary
        return f"{summary} {format_count(unpredicted, 'row')} got no prediction: {'; '.join(causes)}."


class CountedPredictions(Predictions, frozen=True, kw_only=True):
    """Predictions with the number of rows that have none."""

    tag = "hansa.predictions/2"

    coverage: Coverage

    def describe_coverage(self) -> str:
        return self.coverage.describe()


class CountedScorecardPredictions(ScorecardPredictions, frozen=True, kw_only=True):
    """A scorecard's predictions with the number of rows that have none."""

    tag = "hansa.scorecard-predictions/2"

    coverage: Coverage

    def describe_coverage(self) -> str:
        return self.coverage.describe()


def collect_predictions(
    table: NewRows, rows: Array, values: Array, classes: Sequence[str], scored: Scored | None = None
) -> Predictions:
    """Return the guest's result for some rows of its table, and log how many others there are."""
    coverage = Coverage(
        predicted=len(rows), unmatched=len(table.ids) - len(rows), incomplete=table.total - len(table.ids)
    )
    if coverage.predicted < table.total:
        logging.getLogger(__name__).warning("%s", coverage.describe())

    predictions = Predictions.of(table.positions[rows], values, table.ids[rows], classes)
    if scored is None:
        return CountedPredictions(**structs.asdict(predictions), coverage=coverage)

    names, indices = np.unique(scored.reasons.ravel(), return_inverse=True)
    reason_indices = Tensor(indices.reshape(scored.reasons.shape).astype(np.int32))
    return CountedScorecardPredictions(
        **structs.asdict(predictions),
        points=Tensor(scored.points),
        reasons=reason_indices,
        reason_names=names.tolist(),
        shortfalls={hosts: Tensor(totals) for hosts, totals in scored.shortfalls.items()},
        coverage=coverage,
    )


def _to_columns(name: str, values: Array) -> dict[str, Array]:
    """Return a vector as one table column, or a matrix as the columns ``name_0``, ``name_1``, ..."""
    if values.ndim == 1:
        return {name: values}
    return {f"{name}_{index}": column for index, column in enumerate(values.T)}
