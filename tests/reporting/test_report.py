"""The HTML report: its content for runs in any state, escaping of untrusted names, and the SVG charts."""

from __future__ import annotations

import math
import re
import xml.etree.ElementTree as ET
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.errors import ConfigError
from hansa.monitoring.run_folder import RunFolder, add_baselines
from hansa.presentation import svg_charts
from hansa.reporting.report import report
from tests.monitoring.folders import CURVE, record, write, write_run_named
from tests.reporting.html_page import Page

INJECTIONS = [
    "<script>alert(1)</script>",
    '"><img src=x onerror=alert(1)>',
    "'onmouseover='alert(1)",
    "</title></style></svg></pre><iframe src=//evil>",
    "&lt;b&gt;",
    "a\x00b\x1b[31m\u202ekcab",
    "]]><!--",
]


def structure(page: str) -> tuple[set[str], set[str]]:
    """Return a page's tags and attribute names, which an injected name must not extend."""
    parsed = Page(page)
    return parsed.tags, {name for name, _ in parsed.attributes}


@pytest.mark.parametrize("name", INJECTIONS)
def test_injected_name_adds_no_markup(tmp_path: Path, name: str) -> None:
    harmless = report(write_run_named(tmp_path / "harmless", "a name that is long enough to wrap" * 3))
    page = report(write_run_named(tmp_path / "hostile", name))
    assert structure(page)[0] <= structure(harmless)[0]
    assert structure(page)[1] <= structure(harmless)[1]
    assert not re.search("[\x00-\x08\x0b-\x1f\u202a-\u202e]", page)


def test_injected_name_is_shown_escaped(tmp_path: Path) -> None:
    words = Page(report(write_run_named(tmp_path, "<script>alert(1)</script>"))).text
    assert words.count("<script>alert(1)</script>") >= 6


def test_page_is_self_contained(tmp_path: Path) -> None:
    page = report(write(tmp_path, CURVE))
    parsed = Page(page)
    assert not parsed.tags & {"script", "link", "img", "iframe", "object", "image", "use"}
    assert not {name for name, _ in parsed.attributes} & {"src", "href", "xlink:href", "onload"}
    assert "url(" not in page and "@import" not in page
    assert "default-src 'none'" in page


def test_report_matches_run_folder(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "run")
    folder.begin(RunInfo("digits", 'name = "digits"\n', "abc123", 2, 40, 1234))
    for n, accuracy in enumerate((0.125, 0.75, 0.5)):
        parties = {"a": {"accuracy": 0.25, "examples": 4.0}, "b": {"accuracy": 1.0, "examples": 4.0}}
        metrics = {"test_accuracy": accuracy, "test_loss": math.inf if n == 1 else 1.0}
        folder.round(RoundRecord(n, metrics, parties if n == 2 else {}, "b: late" if n == 1 else "", 7.0 * n, 0.1))
    traffic = {"TrainTask": {"messages": 3, "bytes": 3_000}, "Contribution": {"messages": 1, "bytes": 1_000}}
    folder.end(
        RunEnd(
            "failed",
            "server, round 2: it broke",
            61.0,
            traffic,
            {"b": "ValueError: no"},
            {"central": {"accuracy": 0.9}},
        )
    )
    words = Page((tmp_path / "run" / "report.html").read_text(encoding="utf-8")).text
    for expected in (
        "failed after 2 rounds:", "server, round 2: it broke", "0.5000", "0.7500", "b: late", "ValueError: no", "abc123",
        "1,234", "61.0 s", "14.0 s", "4.0 kB", "75%", "this run", "central", "0.9000", "accuracy over virtual time",
        "1 value is not finite", "50.0%", "90.0%", "40 sites",
    ):  # fmt: skip
        assert expected in words, expected


def test_summary_covers_result_configuration_and_privacy(tmp_path: Path) -> None:
    names = ("leeds", "york", "hull", "ripon")
    data = hs.data.from_parties({name: (np.eye(4) + value, np.arange(4) % 2) for value, name in enumerate(names)})
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=4), hs.learners.Softmax(), hs.clip(2.5) | hs.mean(), name="beds")
    hs.simulate(plan, data, folder=tmp_path / "run", baselines=True)
    page = (tmp_path / "run" / "report.html").read_text(encoding="utf-8")
    words, _, folded = Page(page).text.partition("Technical details")
    for expected in (
        "The federation reaches an accuracy of", "Local only (mean over sites)", "\nFederated\n",
        "Centralized", "Federated averaging (FedAvg)", "up to 2, 4 sites per round",
        "4 sites contributed updates", *names, "The server received", "The clients received",
        "one party's model update", "from client: 8 messages", "trainable parameters to L2 norm 2.5", "Guarantee:", "no secure aggregation",
    ):  # fmt: skip
        assert expected in words, expected
    # The plan leaves these at their defaults; no clock moved, and no message of this kind was sent.
    assert "protocol.deadline" in folded and "learner.optimizer.momentum" in folded
    assert "virtual time" not in page and "could not take part" not in words


def test_deployed_run_shows_members_and_wall_clock_time(tmp_path: Path) -> None:
    members = {"leeds": "", "york": "refused: its policy does not list mlp"}
    folder = RunFolder(tmp_path)
    folder.begin(RunInfo("beds", "", "ab", 9, 1, 5, settings={"run": "c0"}, members=members, virtual=False))
    for n in range(3):
        folder.round(RoundRecord(n, {"test_accuracy": n / 4}, {}, "", 60.0 * n, 60.0))
    folder.write_report()  # while still running
    words = Page((tmp_path / "report.html").read_text(encoding="utf-8")).text
    for expected in (
        "running after 2 of at most 9 rounds",
        "1 site joined the run",
        "york: refused: its policy",
        "50.0%",
    ):
        assert expected in words, expected
    assert "virtual" not in words and "server" not in words
    folder.end(RunEnd("completed", "", 150.0, {}))
    add_baselines(tmp_path, {"central": {"accuracy": 0.502}, "local only": {"accuracy": 0.7}})
    words = Page((tmp_path / "report.html").read_text(encoding="utf-8")).text
    assert "worse than local-only training, and about as good as centralized training" in words
    assert "60.0 s per round" in words


def test_status_line_matches_status(tmp_path: Path) -> None:
    for status, cause, expected in (
        ("completed", "", "completed after 1 round."),
        ("interrupted", "from the keyboard", "interrupted after 1 round:"),
        ("running", "", "no final status"),
        (None, "", "no final status"),
    ):
        words = Page(report(write(tmp_path, CURVE, status={"status": status, "cause": cause}))).text
        assert expected in words
        assert ("completed" in words) == (status == "completed")


def test_killed_run_without_status_shows_its_rounds(tmp_path: Path) -> None:
    write(tmp_path, CURVE)
    (tmp_path / "status.json").unlink()
    with (tmp_path / "metrics.jsonl").open("a") as out:
        out.write('{"round": 2, "metrics": {"test_acc')
    words = Page(report(tmp_path)).text
    assert "no final status" in words and "0.5000" in words and "One line of metrics.jsonl could not be parsed" in words


def test_no_curves_for_fewer_than_two_records(tmp_path: Path) -> None:
    for records in ([], CURVE[:1]):
        page = report(write(tmp_path, records, status={"status": "failed", "cause": "nobody came"}))
        words = Page(page).text
        assert "nobody came" in words and "Curves" not in words and "<svg" not in page


def test_privacy_budget_is_shown_with_spend(tmp_path: Path) -> None:
    spending = [record(r, {"epsilon": 1.5 * r, "epsilon_limit": 4.0}) for r in (1, 2)]
    page = report(write(tmp_path, records=[*CURVE[:1], *spending]))
    assert "epsilon 3 of a budget of 4 per site" in " ".join(Page(page).words)
    assert re.search(r"spent: from 1\.5\S* to 3\S*; budget: from 4", page)


def test_virtual_time_curves_need_advancing_clock(tmp_path: Path) -> None:
    static = report(write(tmp_path, CURVE))
    moving = report(write(tmp_path, [CURVE[0], {**CURVE[1], "time": 9.0}]))
    assert "over rounds" in static and "virtual time" not in static and "accuracy over virtual time" in moving


@pytest.mark.parametrize(("metric", "worst"), [("loss", "9"), ("accuracy", "0.0%")])
def test_worst_decile_is_highlighted(tmp_path: Path, metric: str, worst: str) -> None:
    parties = {f"p{n}": {metric: float(n), "examples": 1.0} for n in range(10)}
    page = report(write(tmp_path, [record(0, {}, parties=parties)]))
    marked = re.findall(r'<rect class="marked".*?/><text class="minor".*?>(.*?)</text>', page)
    assert marked == [worst]
    assert page.count('<rect class="bar"') == 9


def test_diverged_party_ranks_worst(tmp_path: Path) -> None:
    parties: dict[str, Any] = {f"p{n}": {"accuracy": 0.5, "examples": 1.0} for n in range(5)}
    parties["lost"] = {"accuracy": None, "examples": 1.0}
    page = report(write(tmp_path, [record(0, {}, parties=parties)]))
    assert "not finite" in page and 'class="marked"' not in page
    names = re.findall(r'text-anchor="end">(p\d|lost)</text>', page)
    assert names[0] == "lost" and len(names) == 6


@pytest.mark.slow
def test_page_stays_small_for_large_run(tmp_path: Path) -> None:
    parties = {f"p{n}": {"accuracy": n / 10_000, "examples": 1.0} for n in range(10_000)}
    records = [record(n, {"test_loss": math.sin(n)}, note="late") for n in range(10_000)]
    page = report(write(tmp_path, [*records, record(10_000, {"test_loss": 0.0}, parties=parties)]))
    assert len(page) < 100_000
    assert "The first 200 of 10,000" in page
    marked = re.findall(r'class="marked" [^/]*height="([\d.]+)"', page)
    assert len(marked) == 2  # of 20 bins of 500 parties, the 1,000 worst fill two


def test_invalid_folder_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="it does not exist"):
        report(tmp_path / "nowhere")
    with pytest.raises(ConfigError, match=r"neither status\.json nor metrics\.jsonl"):
        report(tmp_path)
    write(tmp_path)
    for content in ("{", "[1]", "[" * 100_000):
        (tmp_path / "status.json").write_text(content)
        with pytest.raises(ConfigError, match=r"status\.json .*damaged"):
            report(tmp_path)
    (tmp_path / "status.json").write_bytes(b"\xff\xfe")
    with pytest.raises(ConfigError, match="UTF-8"):
        report(tmp_path)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=6,
)
STATUS = (
    "status", "rounds", "failures", "baselines", "seconds", "began", "virtual", "members", "statement", "settings", "parties",
)  # fmt: skip


@pytest.mark.slow
@given(
    st.lists(st.fixed_dictionaries({}, optional=dict.fromkeys(("round", "metrics", "parties", "note", "time"), JSON))),
    st.fixed_dictionaries({}, optional=dict.fromkeys(STATUS, JSON)),
    st.dictionaries(st.text(max_size=5), JSON, max_size=2),
)
def test_arbitrary_json_renders(
    tmp_path_factory: pytest.TempPathFactory, records: list[Any], status: dict[str, Any], traffic: dict[str, Any]
) -> None:
    Page(report(write(tmp_path_factory.mktemp("run"), records, status=status, traffic=traffic)))


def coordinates(svg: str) -> list[float]:
    tree = ET.fromstring(svg)
    numbers = []
    for element in tree.iter():
        attributes = ("x", "y", "x1", "x2", "y1", "y2", "cx", "cy", "width", "height")
        numbers += [float(element.attrib[name]) for name in attributes if name in element.attrib]
        numbers += [float(part) for part in re.split("[ ,]", element.attrib.get("points", "")) if part]
    return numbers


@given(st.lists(st.tuples(st.floats(), st.none() | st.floats()), max_size=8), st.booleans())
def test_line_chart_stays_within_viewbox(points: list[tuple[float, float | None]], whole: bool) -> None:
    numbers = coordinates(svg_charts.lines("any", [svg_charts.Series("s", points)], "x", whole))
    assert all(math.isfinite(value) and -1 <= value <= 441 for value in numbers)


@given(st.lists(st.floats(), max_size=8))
def test_bars_and_histograms_stay_within_viewbox(values: list[float]) -> None:
    rows = svg_charts.bars("any", {str(n): value for n, value in enumerate(values)})
    counts = svg_charts.histogram("any", values, values[:1], "x")
    assert all(math.isfinite(x) and -1 <= x <= 441 for x in coordinates(rows) + coordinates(counts))


@given(st.floats(-1e90, 1e90), st.floats(-1e90, 1e90), st.booleans())
def test_ticks_cover_range_in_increasing_order(a: float, b: float, whole: bool) -> None:
    low, high = min(a, b), max(a, b)
    numbers = svg_charts.ticks(low, high, 5, whole)
    slack = 0.01 * (numbers[1] - numbers[0])  # ticks are rounded to be short
    assert numbers[0] <= low + slack and high - slack <= numbers[-1]
    assert all(x < y for x, y in pairwise(numbers)) and 2 <= len(numbers) <= 12


def test_line_has_gap_at_non_finite_value() -> None:
    points = [(0.0, 1.0), (1.0, 2.0), (2.0, math.nan), (3.0, 3.0), (4.0, None), (5.0, 1.0), (6.0, 2.0)]
    svg = svg_charts.lines("gap", [svg_charts.Series("s", points)], "round")
    assert svg.count("<polyline") == 2 and svg.count("<circle") == 1


def test_downsampling_keeps_peak_and_endpoints() -> None:
    points: list[tuple[float, float | None]] = [(float(n), 0.0) for n in range(50_000)]
    points[31_111] = (31_111.0, 7.0)
    svg = svg_charts.lines("peak", [svg_charts.Series("s", points)], "round")
    numbers = re.findall(r'points="([^"]*)"', svg)[0].split()
    heights = [float(pair.split(",")[1]) for pair in numbers]
    assert len(numbers) < 500 and min(heights) < heights[0] - 100
    assert (numbers[0], numbers[-1]) == (
        min(numbers, key=lambda p: float(p.split(",")[0])),
        max(numbers, key=lambda p: float(p.split(",")[0])),
    )
