"""An answer as LaTeX tables, for a document that loads the packages booktabs and longtable."""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Sequence
from typing import Final

from hansa.presentation.answer_view import DISPLAY_TABLES, AnswerView
from hansa.presentation.effects import make_model_table
from hansa.presentation.exports.sheets import Sheet, list_sheets, make_sheet
from hansa.presentation.incomplete_answers import drop_gaps, select_gaps
from hansa.presentation.model_layout import arrange_model
from hansa.presentation.number_formats import DASH, explain_mark, format_cell

_PREAMBLE: Final = r"% Needs \usepackage{booktabs} and \usepackage{longtable}."
_DIGITS: Final = 4
_MAX_CHARACTERS: Final = 78
"""The approximate width of an article's text, in the tables' font. A wider table has its text wrapped. If that is not
enough, it continues below, with its row labels repeated."""
_COLUMN_GAP: Final = 3
_CELL_WIDTHS: Final = (_MAX_CHARACTERS, 30, 20, 16, 14, 12, 8)

_REPLACEMENTS: Final = {
    **{character: "\\" + character for character in "&%$#_{}"},
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    # The default font encoding has other glyphs in the places of these, or joins them into ligatures.
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    '"': r"\texttt{\char34}",
    "`": r"\textasciigrave{}",
    "'": r"\textquotesingle{}",
    # At the start of a row, these would be read as arguments of the command that ends the previous one.
    "[": "{[}",
    "]": "{]}",
    "*": "{*}",
    # pdfLaTeX does not know these.
    "≤": r"$\leq$",
    "≥": r"$\geq$",
    "∞": r"$\infty$",
    "−": "$-$",
    "×": r"$\times$",
    "†": r"\dag{}",
    "±": r"$\pm$",
    "α": r"$\alpha$",
    "β": r"$\beta$",
    "γ": r"$\gamma$",
    "Δ": r"$\Delta$",
    "κ": r"$\kappa$",
    "δ": r"$\delta$",
    "ε": r"$\varepsilon$",
    "η": r"$\eta$",
    "λ": r"$\lambda$",
    "ρ": r"$\rho$",
    "σ": r"$\sigma$",
    "τ": r"$\tau$",
    "χ": r"$\chi$",
    "μ": r"$\mu$",
    **{raised: f"$^{{{plain}}}$" for raised, plain in zip("⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻", "0123456789+-", strict=True)},
    **{lowered: f"$_{digit}$" for digit, lowered in enumerate("₀₁₂₃₄₅₆₇₈₉")},
    DASH: "--",
}


def render_latex(answer: AnswerView) -> str:
    """Return all tables of an answer. That of a model is preceded by the short form that a paper prints."""
    tables_by_path = dict(answer.walk())
    blocks = [_PREAMBLE]
    for sheet in list_sheets(answer):
        table = arrange_model(tables_by_path[sheet.path])
        if table.kind in DISPLAY_TABLES:
            continue

        model_table = make_model_table(table)
        if model_table is not None:
            estimates = make_sheet(model_table)._replace(remarks=select_gaps(sheet.remarks))
            blocks.append(_render_sheet(estimates, f"{sheet.title}: estimates"))
        blocks.append(_render_sheet(make_sheet(table, sheet.path), sheet.title))
    return "\n\n".join(blocks) + "\n"


def escape(text: str) -> str:
    r"""Return LaTeX that typesets ``text`` literally, on one line.

    >>> print(escape("50% of a_b <5 --"))
    50\% of a\_b \textless{}5 -{}-
    """
    one_line = "".join(character if character.isprintable() else " " for character in text)
    pieces = [_REPLACEMENTS.get(character, character) for character in one_line]
    for index in range(1, len(pieces)):
        if pieces[index - 1].endswith(("-", ",")) and pieces[index].startswith(pieces[index - 1][-1]):
            pieces[index - 1] += "{}"  # prevents a ligature
    return "".join(pieces)


def _render_sheet(sheet: Sheet, title: str) -> str:
    """Render a table in as many parts as its width needs, followed by its notes and remarks."""
    blocks = [rf"\noindent {escape(gap)}\par" for gap in select_gaps(sheet.remarks)]
    if sheet.rows:
        # Wrap as little as the smallest number of parts allows.
        splits = {width: _split_columns(sheet, width) for width in _CELL_WIDTHS}
        cell_width = min(splits, key=lambda width: len(splits[width]))

        for part, columns in enumerate(splits[cell_width]):
            caption = f"{title} (continued)" if part else title
            blocks.append(_render_table(sheet, columns, caption, cell_width))
    else:
        blocks.append(rf"\paragraph{{{escape(title)}}}")

    sentences = []
    if sheet.notes:
        sentences.append("; ".join(f"{escape(name)}: {_format_cell(value)}" for name, value in sheet.notes) + ".")
    sentences += map(escape, drop_gaps(sheet.remarks))
    if sheet.has_missing_values:
        sentences.append(escape(explain_mark(DASH)))
    if sentences:
        blocks.append(r"\noindent " + "\n".join(sentences))

    return "\n".join([r"{\footnotesize", *blocks, r"\par}"])


def _wrap(text: str, width: int) -> list[str]:
    """Return a cell's lines. They break before a bracket if they can, which keeps an interval together."""
    if len(text) <= width:
        return [text]

    pieces = re.split(r" (?=[(\[])", text)
    wrapper = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False)
    return [line for piece in pieces for line in wrapper.wrap(piece)] or [""]


def _split_columns(sheet: Sheet, cell_width: int) -> list[list[int]]:
    """Return the indices of the columns of each part of a table; every part starts with the row labels."""
    widths = [
        max(len(line) for cell in column for line in _wrap(format_cell(cell, _DIGITS), cell_width)) + _COLUMN_GAP
        for column in zip(sheet.header, *sheet.rows, strict=True)
    ]

    parts = [[0]]
    for column in range(1, len(widths)):
        has_column = len(parts[-1]) > 1
        if has_column and sum(widths[index] for index in parts[-1]) + widths[column] > _MAX_CHARACTERS:
            parts.append([0])
        parts[-1].append(column)
    return parts


def _render_table(sheet: Sheet, columns: Sequence[int], caption: str, cell_width: int) -> str:
    def render_cell(cell: float | str, column: int) -> str:
        if not isinstance(cell, str) or len(lines := _wrap(cell, cell_width)) < 2:
            return _format_cell(cell)

        alignment = "r" if column else "l"
        stacked = r"\\".join(map(escape, lines))
        return rf"\begin{{tabular}}[t]{{@{{}}{alignment}@{{}}}}{stacked}\end{{tabular}}"

    def render_row(cells: Sequence[float | str]) -> str:
        return " & ".join(render_cell(cells[column], column) for column in columns) + r" \\"

    heading = [r"\toprule", render_row(sheet.header), r"\midrule"]
    lines = [
        rf"\begin{{longtable}}{{l{'r' * (len(columns) - 1)}}}",
        rf"\caption{{{escape(caption)}}} \\",
        *heading,
        r"\endfirsthead",
        *heading,
        r"\endhead",
        *map(render_row, sheet.rows),
        r"\bottomrule",
        r"\end{longtable}",
    ]
    return "\n".join(lines)


def _format_cell(cell: float | str) -> str:
    r"""Return a cell's LaTeX, with a number's sign and exponent as mathematics.

    >>> print(*map(_format_cell, (828.0, -0.25, 1.16402e-06, math.inf)))
    828 $-$0.25 $1.164 \times 10^{-6}$ $\infty$
    """
    if isinstance(cell, str):
        return escape(cell)
    if math.isinf(cell):
        return r"$\infty$" if cell > 0 else r"$-\infty$"

    text = format_cell(cell, _DIGITS)
    scientific = re.fullmatch(r"(.+)e([-+]\d+)", text)
    if scientific:
        mantissa = scientific[1].replace("~", r"{\sim}")
        return rf"${mantissa} \times 10^{{{int(scientific[2])}}}$"
    return escape(text.replace("-", "−"))
