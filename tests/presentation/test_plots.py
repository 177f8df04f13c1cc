"""The figures draw an answer's numbers in the right places, and accept any answer."""

from __future__ import annotations

import math
import re
import xml.etree.ElementTree as ET
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import matplotlib as mpl
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from scipy.stats import binomtest

from hansa.analytics import Answer
from hansa.errors import ConfigError
from hansa.presentation.accounting import Exclusion
from hansa.presentation.answer_view import AnswerView, make_view
from hansa.presentation.plots.chart import BLUE, Plot
from hansa.presentation.plots.choice import PLOTS, draw_table, list_plots
from hansa.presentation.plots.rendering import build_figure, render_svg
from tests.presentation import answers


def draw(answer):
    (axes,) = build_figure(list_plots(make_view(answer), {}), columns=1).axes
    return axes


def find_markers(axes, shapes):
    return [line for line in axes.lines if line.get_marker() in shapes]


def list_texts(axes):
    """Return the texts apart from the axes' own labels and the title."""
    return [text.get_text() for text in axes.texts[:-1]]


def list_counts(answer):
    return [text for text in list_texts(draw(answer)) if text.startswith(("n ", "Excluded"))]


def test_model_has_its_ratios_on_a_log_axis() -> None:
    svg = ET.fromstring(answers.MODEL.plot().svg)
    squares = svg.findall(f"{{*}}path[@fill='{BLUE}']")
    centres = np.array([float(re.findall(r"[\d.]+", square.get("transform"))[0]) for square in squares])
    positions = {text.text: float(text.get("x")) for text in svg.iterfind("{*}text")}

    decades = (centres - positions["1"]) / (positions["10"] - positions["1"])
    np.testing.assert_allclose(10**decades, answers.MODEL.columns["odds_ratio"][1:], rtol=0.001)
    assert "3.48 (2.11 to 5.75)" in positions
    assert squares[0].findtext("{*}title") == "sex=male: 3.48 (2.11 to 5.75)"
    assert svg.get("role") == "img" and "sex=male: 3.48" in svg.get("aria-label")


def test_separation_does_not_squeeze_the_other_terms() -> None:
    columns = {
        "coefficient": [0.7, 25.0],
        "ci_lower": [0.2, -9e4],
        "ci_upper": [1.2, math.inf],
        "odds_ratio": [2.0, 7e10],
    }
    axes = draw(Answer.of(["age", "flag"], columns, kind="regression"))
    (one, _), (two, _) = axes.transData.transform([(1, 0), (2, 0)])
    assert two - one > 50
    assert len(find_markers(axes, "<>")) == 2  # an arrow at each end


def test_meta_analysis_has_weights_diamonds_and_heterogeneity() -> None:
    axes = draw(answers.META_ANALYSIS)
    areas = np.array([square.get_markersize() for square in find_markers(axes, "s")]) ** 2
    np.testing.assert_allclose(100 * areas / areas.sum(), answers.META_ANALYSIS.columns["weight"][:4], rtol=0.02)
    assert len(axes.patches) == 2

    words = " ".join(list_texts(axes))
    assert "I² = 60%" in words and "τ² = 0.074" in words


def test_numbers_at_risk_stand_below_their_times() -> None:
    svg = ET.fromstring(answers.SURVIVAL.plot().svg)
    positions = {text.text: text.get("x") for text in svg.iterfind("{*}text")}
    assert positions["88"] == positions["71"] == positions["180"]
    assert positions["7"] == positions["–"] == positions["720"]
    assert len(svg.findall("{*}path[@opacity='0.15']")) == 2


def test_numbers_at_risk_at_event_times_name_their_times() -> None:
    times = np.arange(3, 1000, 7)
    columns = {"at_risk": 5000 - times, "survival": 1 - times / 1000}
    curve = Answer.of([str(time) for time in times], columns, kind="survival")

    texts = list_texts(draw(curve))
    shown_times = texts[texts.index("at time") + 1 : texts.index("all rows")]
    shown_counts = texts[texts.index("all rows") + 1 :]
    assert len(shown_times) >= 4
    assert shown_counts == [f"{5000 - int(str(time))}" for time in shown_times]


@pytest.mark.parametrize(("at_risk", "corners"), [([10, 8], 5), ([8, 4], 3)])
def test_curve_has_steps_only_if_its_events_are_at_its_times(at_risk: list[int], corners: int) -> None:
    curve = Answer.of(["1", "2"], {"at_risk": at_risk, "survival": [0.8, 0.4], "events": [2, 6]}, kind="survival")
    (line,) = draw(curve).lines
    assert len(line.get_xdata()) == corners


def test_attrition_shows_remaining_and_excluded_rows() -> None:
    counts = list_counts(answers.ATTRITION)
    assert counts == [
        "n = 920",
        "Excluded: n = 25",
        "n = 895",
        "Excluded: n = 60",
        "n = 835",
        "Excluded: n = 7",
        "n = 828",
    ]


def test_cohort_of_a_study_leaves_withheld_counts_open() -> None:
    steps = [Exclusion("a", None), Exclusion("b", None), Exclusion("c", 20)]
    accounting = replace(answers.ACCOUNTING, excluded=steps)
    study = Answer.of([], {}, kind="study", tables={"table": replace(answers.TABLE_ONE, accounting=accounting)})

    boxes = list_counts(study)[::2]
    assert boxes == ["n = 920", "n withheld", "n = 855", "n = 835"]


def test_balance_places_both_differences() -> None:
    for column, circles in zip(("before", "after"), find_markers(draw(answers.BALANCE), "o"), strict=True):
        assert list(circles.get_xdata()) == answers.BALANCE.columns[column]


def test_calibration_has_wilson_intervals() -> None:
    (whiskers,) = draw(answers.VALIDATION).collections
    limits = whiskers.get_segments()[0][:, 1]
    np.testing.assert_allclose(limits, binomtest(19, 204).proportion_ci(method="wilson"), atol=0.001)


@pytest.mark.slow
def test_figure_is_saved_in_each_format(tmp_path: Path) -> None:
    figure = answers.STUDY.plot(tmp_path / "study.svg")
    assert (tmp_path / "study.svg").read_text(encoding="utf-8") == figure._repr_svg_()
    assert "var(" not in figure.svg

    assert figure.save(tmp_path / "study.PNG").read_bytes().startswith(b"\x89PNG")
    pdf = figure.save(tmp_path / "study.pdf").read_bytes()
    assert pdf.startswith(b"%PDF") and b"CreationDate" not in pdf

    drawn = figure.to_matplotlib()
    extents = [axes.get_tightbbox() for axes in drawn.axes]
    assert [extent.count_overlaps(extents) for extent in extents] == [1] * 6
    assert all(drawn.bbox.count_contains(extent.corners()) == 4 for extent in extents)

    with pytest.raises(ConfigError, match=r"must end in \.svg.*to_matplotlib"):
        figure.save(tmp_path / "study.gif")
    with pytest.raises(ConfigError, match="nothing to plot"):
        answers.TABLE_ONE.plot()


@pytest.mark.slow
def test_svg_depends_on_no_setting_or_thread_and_changes_no_setting() -> None:
    expected = answers.SURVIVAL.plot().svg
    with mpl.rc_context({"text.usetex": True, "font.family": "serif", "axes.grid": True, "savefig.bbox": "tight"}):
        before = mpl.rcParams.copy()
        with ThreadPoolExecutor(3) as pool:
            assert set(pool.map(lambda _: answers.SURVIVAL.plot().svg, range(3))) == {expected}
        assert mpl.rcParams.copy() == before


def test_inline_chart_shows_labels_as_they_are_and_has_no_styles_or_ids() -> None:
    labels = ["$5 to $10", r"$\frac{$", "<b>&amp;", "_other", "北京", "0.12345 #000000"]
    answer = Answer.of(["1"], {f"{label} survival": [0.5] for label in labels}, kind="survival")
    (chart,) = draw_table(make_view(answer), {})

    texts = [text.text for text in ET.fromstring(chart).iterfind("{*}text")]
    assert all(texts.count(label) == 2 for label in labels)  # in the legend and in the table
    assert not re.search(r"style|\bid=|href|url\(", chart)


@pytest.mark.slow
def test_notebook_shows_tables_and_plots() -> None:
    html = answers.STUDY._repr_html_()
    assert html.count("<svg") == 6
    assert all(content in html for content in ("53.5 (8.7)", "likelihood ratio tests", "no output per site"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["", "study", "regression", "meta_analysis", "attrition", "balance"])
def test_text_from_data_is_no_markup(kind: str) -> None:
    texts = [answers.MARKUP[0], '"><script>', "]]>\x00", "coefficient", "before"]
    html = replace(answers.make_hostile(texts), kind=kind)._repr_html_()
    tags = {element.tag.rpartition("}")[2] for element in ET.fromstring(html).iter()}
    assert "svg" in tags and "script" not in tags


NAMES = ["count", "mean", "std", "ci_lower", "ci_upper", "coefficient", "survival", "distinct", "standard_error", "1/2"]
NAMES += [
    "odds_ratio",
    "weight",
    "tau2",
    "at_risk",
    "events",
    "before",
    "after",
    "auc",
    "rows",
    "predicted",
    "observed",
]


@pytest.mark.slow
@given(st.data(), st.lists(st.sampled_from(["1", "2.5", "-3", "0", "inf", "<b>"]), min_size=1, max_size=3))
def test_plots_accept_any_answer(data: st.DataObject, rows: list[str]) -> None:
    omitted = data.draw(st.sets(st.sampled_from(NAMES)))
    names = [name for name in NAMES if name not in omitted]
    number = st.floats() | st.floats(-2, 2)
    column = st.lists(number, min_size=len(rows), max_size=len(rows))
    table = AnswerView(rows, names, [data.draw(column) for _ in names])

    notes = data.draw(st.dictionaries(st.sampled_from(["p_value", "I2", "Q"]), number))
    answer = replace(table, notes=notes, tables={"calibration": table})
    charts = {kind: plot(answer, {}) for kind, plot in PLOTS.items()}

    # Rendering is slow, so each example renders one of its charts.
    kind = data.draw(st.sampled_from([kind for kind in charts if charts[kind]]))
    svg = render_svg([Plot((), data.draw(st.sampled_from(charts[kind])))])
    assert not [element for element in ET.fromstring(svg).iter() if element.tag.endswith("}b")]
