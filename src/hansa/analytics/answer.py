"""The answer to a query. :mod:`hansa.presentation` prints, exports and plots it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec import UNSET, UnsetType, field, structs

from hansa.analytics.fit import Fit
from hansa.core.message import Message
from hansa.core.tensor import Array
from hansa.presentation.accounting import Accounting
from hansa.presentation.answer_view import AnswerView, make_view
from hansa.presentation.labels import Labels
from hansa.presentation.plain_text import format_answer
from hansa.presentation.rounded_numbers import read_cell

if TYPE_CHECKING:
    from hansa.presentation.figure import Figure


class Answer(Message, frozen=True, omit_defaults=True):
    """The answer to a query: a table of numbers.

    >>> print(Answer.of(["age"], {"count": [303.0], "mean": [54.4]}, {"parties": 4}))
         count  mean
    age    303  54.4
    parties: 4

    Args:
        rows, names: the row and column labels.
        values: each column's values, one per row; NaN where suppressed as a small cell.
        notes: scalar results, by name.
        remarks: sentences that qualify the answer, such as an approximation or a fit that did not converge; see
            :attr:`sentences`.
        texts: for some columns, one text per row that replaces the number in output: a date, an integer that
            float64 cannot hold, or the digits of a rounded number, such as ``~80``. An empty text keeps the number.
        accounting: the rows that were read, excluded and used, and the sites that contributed. It is unset, and so false,
            under DP noise; a remark then says so.
        kind: what the table holds, such as ``"regression"``, from which a report chooses its plots; empty if unspecified.
        tables: further tables by name, such as a covariance matrix, the answer in each group, or a study's analyses.
        fit: the parameters from which a regression predicts.
    """

    tag = "hansa.answer/1"
    discloses = "the answer to the query"
    holds = "answer"

    rows: list[str]
    names: list[str]
    values: list[list[float]]
    # Unlike dict, a lambda keeps this released field in the encoding despite omit_defaults.
    notes: dict[str, float] = field(default_factory=lambda: {})  # noqa: PIE807
    remarks: list[str] | UnsetType = UNSET
    texts: dict[str, list[str]] | UnsetType = UNSET
    accounting: Accounting | UnsetType = UNSET
    kind: str = ""
    tables: dict[str, Answer] = {}
    fit: Fit | UnsetType = UNSET

    @staticmethod
    def of(
        rows: Sequence[str],
        columns: Mapping[str, Sequence[float]],
        notes: Mapping[str, float] | None = None,
        *,
        remarks: Sequence[str] = (),
        texts: Mapping[str, Sequence[str]] | None = None,
        kind: str = "",
        tables: Mapping[str, Answer] | None = None,
        fit: Fit | None = None,
    ) -> Answer:
        """Build an answer from named columns."""
        values = [[float(value) for value in column] for column in columns.values()]
        nonempty_texts = {name: list(column) for name, column in (texts or {}).items() if any(column)}

        return Answer(
            rows=list(rows),
            names=list(columns),
            values=values,
            notes=dict(notes or {}),
            remarks=list(remarks) or UNSET,
            texts=nonempty_texts or UNSET,
            kind=kind,
            tables=dict(tables or {}),
            fit=fit or UNSET,
        )

    @property
    def sentences(self) -> list[str]:
        """The remarks; empty if there are none."""
        return list(self.remarks or ())

    def with_remarks(self, *remarks: str) -> Answer:
        """Return the answer with further remarks."""
        return structs.replace(self, remarks=[*self.sentences, *remarks] or UNSET)

    def get_texts(self, column: str) -> list[str]:
        """Return a column's entries in ``texts``; they are empty where the number is the whole value."""
        if self.texts and self.texts.get(column):
            return self.texts[column]
        return [""] * len(self.rows)

    @property
    def columns(self) -> dict[str, list[float]]:
        """Each column's values, by name."""
        return dict(zip(self.names, self.values, strict=True))

    def __getitem__(self, column: str) -> dict[str, float]:
        """Return one column, keyed by row label."""
        return dict(zip(self.rows, self.columns[column], strict=True))

    def table(self) -> dict[str, Array]:
        """Return the answer as arrays by column, starting with the row labels."""
        columns = self.columns
        table = {"row": np.array(self.rows)}
        for name, values in columns.items():
            table[name] = np.array(values)

        for name, texts in (self.texts or {}).items():
            cells = list(map(read_cell, columns[name], texts, strict=True))
            if any(isinstance(cell, str) for cell in cells):
                table[name] = np.array(cells, object)
        return table

    # Exports and plots are imported when they are used, because a node that only answers queries needs none of them.

    def to_pandas(self) -> Any:
        """Return the table as a pandas data frame, with NaN for suppressed cells.

        Its ``attrs`` hold the ``notes`` and the ``remarks``. Each answer in ``tables`` gives a data frame of its own.

        Raises:
            MissingExtra: pandas is not installed.
        """
        from hansa.presentation.exports.data_frames import make_data_frame

        return make_data_frame(make_view(self))

    def to_csv(self, path: str | Path) -> list[Path]:
        """Write every table as a CSV file, and the notes and remarks as one more. Return the files' paths.

        Numbers have full precision, and a suppressed or undefined one is ``NA``. A label may come from another site, so an
        apostrophe precedes each text that a spreadsheet would evaluate, such as ``=1+1``, or convert, such as ``007`` or
        ``SEPT2``. The workbook and the data frames have such labels unchanged.

        Args:
            path: a folder. If it ends in ``.csv``, it is the file of the answer's own table instead, and the others are
                named after it, such as ``model-notes.csv`` beside ``model.csv``.

        Raises:
            ConfigError: a file cannot be written.
        """
        from hansa.presentation.exports.csv_files import render_csv_files
        from hansa.presentation.exports.writing import write_files

        target = Path(path)
        if target.suffix == ".csv":
            return write_files(target.parent, render_csv_files(make_view(self), target.stem))
        return write_files(target, render_csv_files(make_view(self)))

    def to_excel(self, path: str | Path, *, labels: Mapping[str, Any] | None = None) -> Path:
        """Write an ``.xlsx`` workbook with one sheet per table, and return its path. The notes follow each table.

        Numbers have full precision, and a suppressed or undefined one is a dash. Every text is stored as a string, so Excel
        neither evaluates nor converts it. With ``labels``, such as ``plan.labels``, the tables are those of a paper.

        Raises:
            ConfigError: the file cannot be written.
        """
        from hansa.presentation.exports.paper_view import prepare_for_paper
        from hansa.presentation.exports.workbook import render_workbook
        from hansa.presentation.exports.writing import write_file

        view = prepare_for_paper(self._label(labels), adds_estimates=True) if labels else make_view(self)
        return write_file(path, render_workbook(view))

    def to_latex(self, path: str | Path | None = None, *, labels: Mapping[str, Any] | None = None) -> str:
        """Return every table with its notes as LaTeX, for the packages booktabs and longtable; also write it to ``path``.

        Numbers have four significant digits. A model's table follows the short form that papers print, such as
        ``3.48 (2.11 to 5.75)``, which gets further decimals until the three numbers differ and show whether the interval
        excludes no effect. Special characters are escaped, and scripts other than Latin need XeLaTeX or LuaLaTeX.
        ``labels``, such as ``plan.labels``, replace the names of variables.

        Raises:
            ConfigError: the file cannot be written.
        """
        from hansa.presentation.exports.latex import render_latex
        from hansa.presentation.exports.paper_view import prepare_for_paper
        from hansa.presentation.exports.writing import write_file

        latex = render_latex(prepare_for_paper(self._label(labels)))
        if path is not None:
            write_file(path, latex.encode())
        return latex

    def plot(self, path: str | Path | None = None, *, labels: Mapping[str, Any] | None = None) -> Figure:
        """Return the plots that suit the answer as one figure; also save it as the SVG, PDF or PNG file ``path``.

        A model or a meta-analysis gets a forest plot, a spline its curve, a balance table a Love plot, a validation a
        calibration plot, and an attrition table a flow diagram. A forest or Love plot shows at most 100 rows.

        A survival curve has a step at every time that may be shown. On a coarse grid, straight lines join its estimates,
        because steps would overstate survival. An answer does not hold its query's settings, so only the figures of a
        run and of ``hansa analyze`` take axis labels from them. ``labels`` are as for :meth:`to_latex`.

        Raises:
            ConfigError: the answer has nothing to plot, or the file cannot be written.
        """
        from hansa.presentation.figure import make_figure
        from hansa.presentation.plots.choice import list_plots

        figure = make_figure(list_plots(self._label(labels), {}))
        if path is not None:
            figure.save(path)
        return figure

    def _label(self, labels: Mapping[str, Any] | None) -> AnswerView:
        from hansa.presentation.labelled_view import label_answer

        return label_answer(make_view(self), {}, Labels.of(labels or {}))

    def _repr_html_(self) -> str:
        """Render the tables and plots for notebooks."""
        from hansa.presentation.answer_html import render_for_notebook

        return render_for_notebook(make_view(self))

    def __str__(self) -> str:
        return format_answer(make_view(self))
