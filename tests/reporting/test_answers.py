"""The report of each registered query shows its question, its whole answer and a plot."""

from __future__ import annotations

import csv
import re
from html import escape, unescape
from pathlib import Path
from urllib.parse import unquote

import pytest

from hansa.config import registry
from hansa.config.built_in_entries import COMPONENTS
from hansa.presentation.answer_view import DISPLAY_TABLES, make_view
from hansa.presentation.model_layout import arrange_model
from hansa.presentation.number_formats import format_cell
from hansa.presentation.plots.choice import PLOTS
from hansa.reporting.report import report
from tests.reporting.html_page import Page
from tests.reporting.queries import QUERIES, analyze


def test_every_registered_query_is_covered() -> None:
    assert set(registry.BUILT_IN["queries"]) == {*QUERIES}
    assert all(query.question for query in COMPONENTS["queries"].values())
    assert QUERIES.keys() - PLOTS.keys() == {"per_site"}  # its answer has the kind "groups"


@pytest.mark.slow
@pytest.mark.parametrize("name", QUERIES)
def test_report_shows_question_table_and_plot(tmp_path: Path, name: str) -> None:
    answer = analyze(name, tmp_path)
    page = report(tmp_path)
    result = page.partition('id="result"')[2].partition('id="asked"')[0]
    words = Page(page).text
    assert "Federated analysis" in words and "training" not in words.partition("Data flows")[0]
    assert re.search(r'class="lead">[^…<]+\?<', result) and QUERIES[name][1] in unescape(result)
    if 'class="answer"' in result and answer.accounting:
        read = "rows read (approximate)" if answer.accounting.approximate else "rows read"
        assert f"<dt>{read}</dt><dd>600" in result and "<dt>sites that contributed</dt><dd>3" in result
    assert all(sentence in words for sentence in answer.sentences)
    assert name == "table_one" or re.search(r"<path ", result)
    assert "to plot" not in result and not re.search(r"\bnan\b", result.replace(",nan", "").partition("<a href")[0])

    shown = [re.findall("<td>(.+?)</td>", body) for body in re.findall("<tbody>.*?</tbody>", result)]
    for _, table in make_view(answer).walk():
        if table.kind in DISPLAY_TABLES:  # a figure shows these
            continue
        if table.kind == "study":
            assert re.findall(r'href="#analysis-\d+">(.+?)</a><span class="faint"> 600 rows', result) == table.rows
            continue

        rows = list(zip(*arrange_model(table).list_cells(), strict=True))[:200]
        assert not rows or [escape(format_cell(cell)) for row in rows for cell in row] in shown

    (link,) = re.findall('href="data:text/csv;charset=utf-8,(.*?)"', result)
    header, *rows = csv.reader(unquote(link).splitlines())
    assert header[1:] == answer.names and len(rows) == len(answer.rows)
