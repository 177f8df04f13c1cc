"""The figures draw an answer's numbers in the right places, and accept any answer."""

from __future__ import annotations

import math
import xml.etree.ElementTree as ET
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from scipy.stats import binomtest

from hansa.analytics import Answer
from hansa.errors import ConfigError
from hansa.presentation.accounting import Exclusion
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.plots.choice import PLOTS
from tests.presentation import answers


def find(answer: Answer, tag: str, css_class: str | None = None) -> list[ET.Element]:
    elements = ET.fromstring(answer.plot().svg).iterfind(f".//{{*}}{tag}")
    return [element for element in elements if css_class in (None, element.get("class"))]


def list_texts(answer: Answer) -> list[str | None]:
    return [element.text for element in find(answer, "text")]


def read_numbers(elements: list[ET.Element], attribute: str) -> np.ndarray:
    return np.array([float(element.attrib[attribute]) for element in elements])


def read_axis(answer: Answer, first: str, second: str) -> tuple[float, float]:
    """Return the positions of two labels of the x-axis."""
    labels = {
        text.text: float(text.attrib["x"]) for text in find(answer, "text") if text.get("text-anchor") == "middle"
    }
    return labels[first], labels[second]


def test_model_has_its_ratios_on_a_log_axis() -> None:
    squares = find(answers.MODEL, "rect", "bar")
    centres = read_numbers(squares, "x") + read_numbers(squares, "width") / 2
    one, ten = read_axis(answers.MODEL, "1", "10")

    odds_ratios = answers.MODEL.columns["odds_ratio"][1:]
    np.testing.assert_allclose(10 ** ((centres - one) / (ten - one)), odds_ratios, rtol=0.01)
    assert "3.48 (2.11 to 5.75)" in list_texts(answers.MODEL)


def test_separation_does_not_squeeze_the_other_terms() -> None:
    columns = {"coefficient": [0.7, 25.0], "low": [0.2, -9e4], "high": [1.2, math.inf], "odds_ratio": [2.0, 7e10]}
    model = Answer.of(["age", "flag"], columns, kind="regression")
    one, two = read_axis(model, "1", "2")
    assert two - one > 50
    assert len(find(model, "path")) == 2  # an arrow at each end


def test_meta_analysis_has_weights_diamonds_and_heterogeneity() -> None:
    areas = read_numbers(find(answers.META_ANALYSIS, "rect", "bar"), "width") ** 2
    np.testing.assert_allclose(100 * areas / areas.sum(), answers.META_ANALYSIS.columns["weight"][:4], rtol=0.02)
    assert len(find(answers.META_ANALYSIS, "polygon")) == 2

    svg = answers.META_ANALYSIS.plot().svg
    assert "I² = 60%" in svg and "τ² = 0.074" in svg


def test_numbers_at_risk_stand_below_their_times() -> None:
    positions = {text.text: text.get("x") for text in find(answers.SURVIVAL, "text")}
    assert positions["88"] == positions["71"] == positions["180"]
    assert positions["7"] == positions["–"] == positions["720"]
    assert len(find(answers.SURVIVAL, "polygon")) == 2


def test_numbers_at_risk_at_event_times_name_their_times() -> None:
    times = np.arange(3, 1000, 7)
    columns = {"at_risk": 5000 - times, "survival": 1 - times / 1000}
    curve = Answer.of([str(time) for time in times], columns, kind="survival")

    texts = list_texts(curve)
    shown_times = texts[texts.index("at time") + 1 : texts.index("all rows")]
    shown_counts = texts[texts.index("all rows") + 1 :]
    assert len(shown_times) >= 4
    assert shown_counts == [f"{5000 - int(str(time))}" for time in shown_times]


@pytest.mark.parametrize(("at_risk", "corners"), [([10, 8], 5), ([8, 4], 3)])
def test_curve_has_steps_only_if_its_events_are_at_its_times(at_risk: list[int], corners: int) -> None:
    curve = Answer.of(["1", "2"], {"at_risk": at_risk, "survival": [0.8, 0.4], "events": [2, 6]}, kind="survival")
    (line,) = find(curve, "polyline")
    assert len(line.attrib["points"].split()) == corners


def test_attrition_shows_remaining_and_excluded_rows() -> None:
    counts = [text.text for text in find(answers.ATTRITION, "text", "strong")]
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

    boxes = [text.text for text in find(study, "text", "strong")][::2]
    assert boxes == ["n = 920", "n withheld", "n = 855", "n = 835"]


def test_balance_places_both_differences() -> None:
    zero, tenth = read_axis(answers.BALANCE, "0.0", "0.1")
    for column, css_class in (("before", "missed"), ("after", "bar")):
        _, *centres = read_numbers(find(answers.BALANCE, "circle", css_class), "cx")  # the first is the legend's
        differences = 0.1 * (np.array(centres) - zero) / (tenth - zero)
        np.testing.assert_allclose(differences, answers.BALANCE.columns[column], atol=0.002)


def test_calibration_has_wilson_intervals() -> None:
    (diagonal,) = [line for line in find(answers.VALIDATION, "line") if line.get("stroke-dasharray")]
    zero = float(diagonal.attrib["y1"])
    one = float(diagonal.attrib["y2"])
    first_whisker = next(line for line in find(answers.VALIDATION, "line") if line.get("stroke"))

    limits = [(float(first_whisker.attrib[end]) - zero) / (one - zero) for end in ("y1", "y2")]
    np.testing.assert_allclose(limits, binomtest(19, 204).proportion_ci(method="wilson"), atol=0.001)


def test_figure_is_saved_as_svg_without_css_variables(tmp_path: Path) -> None:
    figure = answers.STUDY.plot(tmp_path / "study.svg")
    assert (tmp_path / "study.svg").read_text(encoding="utf-8") == figure._repr_svg_()
    assert "var(" not in figure.svg

    with pytest.raises(ConfigError, match=r"must end in \.svg.*rsvg-convert"):
        figure.save(tmp_path / "study.png")
    with pytest.raises(ConfigError, match="nothing to plot"):
        answers.TABLE_ONE.plot()


def test_notebook_shows_tables_and_plots() -> None:
    html = answers.STUDY._repr_html_()
    assert html.count("<svg") == 6
    assert all(content in html for content in ("53.5 (8.7)", "likelihood ratio tests", "no output per site"))


@pytest.mark.parametrize("kind", ["", "study", "regression", "meta_analysis", "attrition", "balance"])
def test_text_from_data_is_no_markup(kind: str) -> None:
    texts = [answers.MARKUP[0], '"><script>', "]]>\x00", "coefficient", "before"]
    html = replace(answers.make_hostile(texts), kind=kind)._repr_html_()
    tags = {element.tag.rpartition("}")[2] for element in ET.fromstring(html).iter()}
    assert "svg" in tags and "script" not in tags


NAMES = ["count", "mean", "deviation", "low", "high", "coefficient", "survival", "distinct", "standard_error", "1/2"]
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
    for plot in PLOTS.values():
        for svg in plot(answer, {}):
            assert not [element for element in ET.fromstring(svg).iter() if element.tag.endswith("}b")]
