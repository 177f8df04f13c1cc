"""Progress lines, and the manual's tables and chart."""

import re
import threading

import pytest

from bench import progress, publish
from bench.figure import Figure, as_json

PAGE = """\
| `peers/flower` (c) | old | 1 s | x: 1 | 1 |
| | old | 1 s | x: 1 | 1 |
| `peers/flower_sum` | kept | 1 s | x: 1 | 1 |
| `vertical/psi` | old | 1 s | x: 1 | 1 |
"""


def test_only_rows_of_measured_suites_are_replaced():
    figures = [Figure(name, 6.0, "s", "y", 2.0) for name in ("peers/flower", "vertical/psi", "vertical/psi/transfer")]
    assert publish.replace_rows(PAGE, publish.read_figures("\n".join(map(as_json, figures)))).splitlines() == [
        "| `peers/flower` | FedAvg, logistic regression | 6.0 s | y: 2.0 | 3.00 |",
        "| `peers/flower_sum` | kept | 1 s | x: 1 | 1 |",
        "| `vertical/psi` | ECDH-PSI | 6.0 s | y: 2.0 | 3.00 |",
        "| | KKRT-PSI | 6.0 s | y: 2.0 | 3.00 |",
    ]


def test_suite_without_a_row_is_not_dropped_silently():
    with pytest.raises(SystemExit, match="peers/heu"):
        publish.replace_rows(PAGE, [Figure("peers/heu/paillier", 1.0, "s", "y", 1.0)])


def test_chart_shows_each_ratio(tmp_path):
    figures = [Figure(name, 2.0 * index + 1, "1/s", "y", 2.0) for index, name in enumerate(publish.BARS)]
    publish.draw_chart(figures, tmp_path / "chart.svg")
    shown = re.findall(r">([\d.]+)\N{MULTIPLICATION SIGN}<", (tmp_path / "chart.svg").read_text(encoding="utf-8"))
    assert [*map(float, shown)] == [figure.ratio for figure in figures]


def test_running_suite_prints_progress(monkeypatch):
    lines, ticked = [], threading.Event()

    def record(line, **_):
        lines.append(line)
        if "running" in line:
            ticked.set()

    monkeypatch.setattr(progress, "print", record, raising=False)
    with progress.report_progress("suite", interval=0.001):
        assert ticked.wait(60)
    assert lines[0] == "suite: started"
    assert lines[-1].startswith("suite: ended after")
