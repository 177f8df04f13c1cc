"""The report's section on a scorecard: the points of each band, the deciles of the score, and their stability.

It reads only the parties' result files in the run's folder. The hub has none, a node has its own, and a simulation has those
of all parties. So a report never holds a table that its folder does not hold already.
"""

from __future__ import annotations

import csv
import io
import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from markupsafe import Markup

from hansa.artifacts import result_table
from hansa.artifacts.assessment_text import format_share
from hansa.artifacts.run_files import read_text
from hansa.artifacts.saved_run import SavedRun
from hansa.core.csv_output import unescape_cell
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import EMPTY, captioned, chart_grid, collapsible, paragraph, table
from hansa.presentation.templating import render_macro
from hansa.reporting import facts

_SCORE: Final = "(score)"
"""The name of the score among the features of a stability table."""
_UNFOLDED_COLUMNS: Final = 12
_STABLE_BELOW: Final = 0.1
_SHIFTED_ABOVE: Final = 0.25

_Row: TypeAlias = Mapping[str, str]


class _Card(NamedTuple):
    """A party's result files. A table that the folder lacks is empty, as ``deciles`` is at a host."""

    party: str
    bands: Sequence[_Row]
    deciles: Sequence[_Row]
    stability: Mapping[str, float]


def render_scorecard(run: SavedRun) -> Markup:
    """Render the tables of points in the run's folder, or a prediction's stability tables; empty if it has neither."""
    protocol = facts.get_table(facts.read_settings(run), "protocol")
    if protocol.get("name") == "joint_prediction" and protocol.get("stability"):
        return _render_drift(run)

    # A stored run may have a protocol of that name, with the scale as its own settings.
    scale = protocol if protocol.get("name") == "scorecard" else facts.get_table(protocol, "scorecard")
    cards = _read_cards(run) if scale else []
    if not cards:
        return EMPTY

    html = paragraph(_describe_scale(scale)) + _render_holdings([card.party for card in cards])
    for card in cards:
        html += _render_deciles(card) + _render_points(card)
    return html


def _list_parties(run: SavedRun) -> list[str]:
    """Return the parties that have a result file in the folder, with the guest first."""
    prefix, _, suffix = result_table.PATTERN.partition("*")
    names = [path.name.removeprefix(prefix).removesuffix(suffix) for path in run.folder.glob(result_table.PATTERN)]
    return sorted((name for name in names if "." not in name), key=lambda name: (name != "guest", name))


def _read_cards(run: SavedRun) -> list[_Card]:
    """Return the card of each party that has one in the folder."""
    cards = []
    for party in _list_parties(run):
        bands = _read_rows(run, party, {"feature", "bin", "rows", "points"})
        deciles = _read_rows(run, f"{party}.bands", {"points", "rows", "bad_rate"})
        if bands or deciles:
            cards.append(_Card(party, bands, deciles, _read_stability(run, f"{party}.stability")))
    return cards


def _read_stability(run: SavedRun, name: str) -> dict[str, float]:
    """Return the stability index of each feature in a result file."""
    rows = _read_rows(run, name, {"feature", "stability_index"})
    return {row["feature"]: _read_number(row["stability_index"]) for row in rows}


def _read_rows(run: SavedRun, name: str, columns: set[str]) -> list[_Row]:
    """Return the rows of a result file; none if it is missing, or lacks one of these columns."""
    reader = csv.DictReader(io.StringIO(read_text(result_table.path(run.folder, name))), restval="")
    if not columns <= set(reader.fieldnames or ()):
        return []
    return [{column: unescape_cell(cell) for column, cell in row.items() if column is not None} for row in reader]


def _describe_scale(scale: Mapping[str, object]) -> str:
    """Return how to read a score."""
    sentences = ["A score is the sum of the points of a row's bands, over the columns of all parties."]
    points, odds, pdo = (scale.get(name) for name in ("points", "odds", "pdo"))
    if all(isinstance(value, int | float) for value in (points, odds, pdo)):
        sentences.append(
            f"At {points:g} points the odds of good to bad are {odds:g} to 1, and every {pdo:g} more points double them."
        )
    if scale.get("bad_class") is not None:
        sentences.append(f"The bad class is '{scale['bad_class']}'.")
    return " ".join(sentences)


def _render_holdings(parties: Sequence[str]) -> Markup:
    """Say whose tables the report holds, because a host's table of points helps to read a person's bands from a score."""
    names = " and ".join(map(_name_party, parties))
    if len(parties) == 1:
        return paragraph(f"This report holds only the table of {names}. The other parties' tables stay with them.")

    advice = "On nodes, each party gets only its own. Share this report only with those who may see all of them."
    return render_macro("report/parts.html", "verdict", f"This report holds the tables of {names}", advice)


def _render_deciles(card: _Card) -> Markup:
    """Render the bad rate in each decile of the score, which only the guest has."""
    deciles = [row for row in card.deciles if _read_number(row["rows"]) > 0]
    if not deciles:
        return EMPTY

    is_held_out = deciles[0].get("sample") == "held-out"
    head = ["points", "held-out rows" if is_held_out else "training rows", "bad rate"]
    rows = [[row["points"], _format_count(row["rows"]), _format_rate(row["bad_rate"])] for row in deciles]
    caption = "The bad rate should fall as the points rise. Deciles with few bad rows may be out of order by chance."
    if "test_rows" in deciles[0]:
        head += ["held-out rows", "held-out bad rate"]
        for cells, row in zip(rows, deciles, strict=True):
            cells += [_format_count(row["test_rows"]), _format_rate(row.get("test_bad_rate", ""))]

    index = card.stability.get(_SCORE, math.nan)
    if math.isfinite(index):
        caption += f" The population stability index of the score is {_judge_stability(index)}."
    else:
        caption += " A prediction with stability = true compares new rows with these deciles."

    rates = {row["points"]: _read_number(row.get("test_bad_rate", row["bad_rate"])) for row in deciles}
    chart = svg_charts.bars("Bad rate of the held-out rows, by points", rates, format_value=format_share)
    titled = render_macro("report/parts.html", "titled_table", "Deciles of the score", table(head, rows), caption)
    return chart_grid([titled, captioned(chart)])


def _render_points(card: _Card) -> Markup:
    """Render a table for each of a party's columns, beginning with the one whose points vary most."""
    bands_by_column: dict[str, list[_Row]] = {}
    for row in card.bands:
        bands_by_column.setdefault(row["feature"], []).append(row)
    if not bands_by_column:
        return EMPTY

    def measure_range(column: str) -> float:
        points = [_read_number(row["points"]) for row in bands_by_column[column]]
        return max(points) - min(points)

    columns = sorted(bands_by_column, key=measure_range, reverse=True)
    tables = [_tabulate_column(name, bands_by_column[name], card.stability.get(name, math.nan)) for name in columns]

    explanation = "The counts and rates are those of the training rows."
    if "bad_rate" not in card.bands[0]:
        explanation = "The counts are those of the training rows."
    if card.stability:
        explanation += " A column's stability index compares the held-out rows with them."

    html = render_macro(
        "report/parts.html", "titled_table", f"The points of {_name_party(card.party)}", EMPTY, explanation
    )
    html += chart_grid(tables[:_UNFOLDED_COLUMNS])
    if len(tables) > _UNFOLDED_COLUMNS:
        title = f"The other {len(tables) - _UNFOLDED_COLUMNS:,} of {len(tables):,} columns"
        html += collapsible(title, chart_grid(tables[_UNFOLDED_COLUMNS:]))
    return html


def _tabulate_column(name: str, bands: Sequence[_Row], stability_index: float) -> Markup:
    """Render one column's bands. Those without training rows are listed too, because a new row may fall into them."""
    rates = {"bad_rate": "bad rate", "event_rate": "event rate"}
    rate_columns = [column for column in rates if column in bands[0]]

    rows = []
    for band in bands:
        band_rates = [_format_rate(band[column]) for column in rate_columns]
        rows.append([band["bin"], _format_count(band["rows"]), *band_rates, _format_points(band["points"])])

    cells = table([name, "rows", *(rates[column] for column in rate_columns), "points"], rows)
    caption = f"Stability index {_judge_stability(stability_index)}" if math.isfinite(stability_index) else ""
    return cells + paragraph(caption, "faint")


def _render_drift(run: SavedRun) -> Markup:
    """Render how a prediction's rows differ from those of the training, for each party whose table the folder has."""
    cells = []
    parties = []
    for party in _list_parties(run):
        # The guest's main result holds its predictions, and a host's the indices.
        stability = _read_stability(run, f"{party}.stability") or _read_stability(run, party)
        if stability:
            rows = [[name, _judge_stability(index)] for name, index in stability.items() if math.isfinite(index)]
            indices = table(["column", "stability index"], rows)
            cells.append(
                render_macro("report/parts.html", "titled_table", f"Stability at {_name_party(party)}", indices, "")
            )
            cells += _render_score_shift(run, party)
            parties.append(party)

    return _render_holdings(parties) + chart_grid(cells) if parties else EMPTY


def _render_score_shift(run: SavedRun, party: str) -> list[Markup]:
    """Return the table of both samples' rows in each decile of the score, if the party is the guest."""
    shifts = _read_rows(run, f"{party}.shifts", {"feature", "bin", "training_rows", "rows"})
    rows = [
        [row["bin"], _format_count(row["training_rows"]), _format_count(row["rows"])]
        for row in shifts
        if row["feature"] == _SCORE
    ]
    cells = table(["points", "at training", "now"], rows)
    return [render_macro("report/parts.html", "titled_table", "Rows by decile of the score", cells, "")] if rows else []


def _name_party(party: str) -> str:
    return "the guest" if party == "guest" else party


def _judge_stability(index: float) -> str:
    """Return a population stability index with its conventional reading."""
    if index < _STABLE_BELOW:
        return f"{index:.3f} (stable)"
    return f"{index:.3f} ({'a large' if index > _SHIFTED_ABOVE else 'a moderate'} shift)"


def _read_number(cell: str) -> float:
    try:
        return float(cell)
    except ValueError:
        return math.nan


def _format_count(cell: str) -> str:
    return f"{_read_number(cell):,.0f}"


def _format_rate(cell: str) -> str:
    rate = _read_number(cell)
    return format_share(rate) if math.isfinite(rate) else ""


def _format_points(cell: str) -> str:
    return f"{_read_number(cell):z.1f}".removesuffix(".0")
