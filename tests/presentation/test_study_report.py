"""What a co-author reads: each remark once, curves, subgroups, reference levels and enough digits."""

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Answer, ModelVariable, Regression, Statistics, Study
from hansa.presentation.answer_html import render_for_report
from hansa.presentation.answer_view import ASSUMES_INDEPENDENT_GROUPS, make_view
from hansa.presentation.effects import format_term, make_model_table
from hansa.presentation.number_formats import format_interval
from hansa.presentation.plots.choice import list_plots
from hansa.presentation.rounded_numbers import Rounded
from hansa.presentation.short_tables import shorten_table
from tests.presentation.models import SPLINE, ask, draw_sites, read_points


def read_lines(answer):
    table = make_model_table(make_view(answer))
    return dict(zip(table.rows, zip(*table.texts.values(), strict=True), strict=True))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*never equals")
def test_analysis_gets_only_the_labels_that_it_depends_on():
    variables = {"near": "ward IN ('a', 'x')", "score": "1 + CASE WHEN near THEN 1 ELSE 0 END", "kept": "arm <> 7"}
    analyses = {
        "unrelated": Statistics(("age",)),
        "chained": Statistics(("score",)),
        "weighted": Statistics(("age",), weights="score"),
        "grouped": Statistics(("age",), by="near"),
        "model": Regression(formula="y ~ near"),
        "predicted": Statistics(("fitted",)),
    }
    study = Study(analyses, variables={"fitted": ModelVariable("model")})
    answer = ask(study, draw_sites(), variables=variables, cohort={"known": "kept AND centre <> 'east'"})

    for path, table in make_view(answer).walk():
        if table.accounting:
            columns = {absent.column for absent in table.accounting.absent_labels}
            assert "centre" in columns
            assert ("ward" in columns) == (path != ("unrelated",)), path


def test_shared_remark_stands_once_and_every_table_refers_to_it():
    warned = Answer.of([], {}, remarks=["The sites are few."])
    study = Answer.of([], {}, kind="study", tables={"first": warned, "other": Answer.of([], {}), "last": warned})
    _, first, other, last = str(render_for_report(make_view(study), {}, {})).split("<h3")

    assert 'id="remark-1"' in first and "The sites are few." in first
    assert "remark" not in other
    assert 'href="#remark-1"' in last and "see first" in last and "The sites are few." not in last


def test_curve_of_a_cubic_spline_without_knots_is_the_cubic_polynomial():
    sites = draw_sites(40)
    answer = ask(Regression(formula="y ~ bs(age, df=3, lower_bound=45, upper_bound=75)"), sites)
    curve = answer.tables["curve of age"]
    points, reference = read_points(curve)

    rows = pd.concat(sites.values())
    coefficients, covariance = np.polyfit(rows.age - reference, rows.y, 3, cov=True)
    powers = np.vander(points - reference, 4) * [1, 1, 1, 0]
    np.testing.assert_allclose(curve.columns["coefficient"], powers @ coefficients, atol=1e-8)
    np.testing.assert_allclose(curve.columns["standard_error"], np.sqrt(np.diag(powers @ covariance @ powers.T)))

    (plot,) = list_plots(make_view(answer), {})
    assert plot.chart.description == "Reference: age = 60"


@pytest.mark.slow
def test_rounded_model_has_few_rounded_points_and_no_extreme_value():
    sites = draw_sites()
    sites["north"].loc[sites["north"].query("ward == 'c' and died == 1").index[2:], "died"] = 0
    for site in ("south", "west"):
        sites[site].loc[sites[site].ward == "c", "died"] = 0

    models = {"sum": "died ~ ns(age, df=2) + ward", "product": f"died ~ {SPLINE} * ward"}
    answer = ask(Study({name: Regression(formula=text) for name, text in models.items()}), sites)
    assert list(answer.tables["sum"].tables) == ["curve of age", "term_order"]  # the covariance is withheld
    curve = answer.tables["sum"].tables["curve of age"]
    points, _ = read_points(curve)

    low, high = pd.concat(sites.values()).age.quantile([0.04, 0.96])
    assert len(points) == 7 and low < points[0] < points[-1] < high
    assert all(text.startswith("~") for name in curve.names for text in curve.texts[name])
    assert "marked points" in answer.tables["sum"].plot().svg
    assert list(answer.tables["product"].tables) == ["curve of age at ward=a", "term_order"]


@pytest.mark.slow
def test_interaction_includes_a_hidden_group():
    sites = draw_sites()
    for rows in sites.values():
        rows.loc[rows.query("ward == 'c' and arm == 1 and died == 1").index[1:], "died"] = 0

    answer = ask(Regression(formula="died ~ arm", family="logistic", by="ward"), sites)
    a, b, c = (np.isnan(table["coefficient"]["arm"]) for table in answer.tables.values())
    assert c and a != b
    assert answer.notes["arm interaction_p_value"] < 1e-5
    assert make_view(answer).marked_notes["arm interaction_p_value"].text.startswith("~")
    assert list(read_lines(answer)) == ["arm", "ward=a", "ward=b", "ward=c"]
    assert len(list_plots(make_view(answer), {})) == 1


@pytest.mark.slow
def test_interaction_is_rounded_with_its_groups():
    sites = draw_sites()
    sites["north"].loc[0, "arm"] = np.nan
    study = Study({"all": Statistics(("y",)), "groups": Regression(formula="y ~ arm", by="ward")})
    answer = ask(study, sites).tables["groups"]
    assert read_lines(answer)["arm"][1] == f"~{answer.notes['arm interaction_p_value']:.2g}"


@pytest.mark.slow
def test_interaction_needs_independent_and_comparable_groups():
    sites = draw_sites()
    for rows in sites.values():
        rows["id"] = rows.index // 2
        rows["visit"] = rows.index % 2
        rows["sex"] = rows.id % 2
        rows["gaps"] = rows.y.where(rows.index > 9)
        rows["room"] = rows.ward.mask((rows.sex == 1) & (rows.ward == "a"), "b")

    models = {
        "spanning": Regression(formula="y ~ arm", by="visit"),
        "apart": Regression(formula="y ~ arm + room", by="sex"),
        "unknown": Regression(formula="gaps ~ arm", by="sex"),
    }
    spanning, apart, unknown = ask(Study(models), sites, person="id").tables.values()
    assert not spanning.notes and "several groups" in spanning.sentences[0]
    assert list(apart.notes) == ["arm interaction_p_value"] and ASSUMES_INDEPENDENT_GROUPS not in apart.sentences
    assert {"room: c vs a", "room: c vs b"} <= set(read_lines(apart))
    assert ASSUMES_INDEPENDENT_GROUPS in unknown.sentences


def test_reference_levels_precede_the_other_levels():
    answer = ask(Regression(formula="y ~ C(ward, Treatment('b')) + C(arm)"), draw_sites(60))
    lines = read_lines(answer)
    assert list(lines) == ["(intercept)", "ward: b", "ward: a", "ward: c", "arm: 1", "arm: 2"]
    assert lines["ward: b"][0] == lines["arm: 1"][0] == "reference"


@pytest.mark.parametrize("factor", ["factor(a)", "as.factor(a)", "relevel(factor(a), ref='1')", "C(a, Treatment(1))"])
def test_level_is_named_after_its_column(factor):
    assert format_term(f"{factor}[T.2]") == "a: 2"


def test_interval_has_enough_digits_but_none_that_were_not_released():
    assert format_interval(0.9375, 0.8822, 0.9962, null=1) == "0.938 (0.882 to 0.996)"
    assert format_interval(1.0497, 1.0465, 1.0529, null=1) == "1.050 (1.046 to 1.053)"
    assert format_interval(*(Rounded.of(x, f"~{x}") for x in (1.2, 1.0, 1.4)), null=1) == "~1.2 (~1.0 to ~1.4)"


def test_short_table_merges_intervals_but_not_levels_called_low_and_high():
    curve = Answer.of(["30"], {"a survival": [0.86886], "a ci_lower": [0.86129], "a ci_upper": [0.87475]})
    assert shorten_table(make_view(curve)).texts == {"a survival (95% CI)": ["0.869 (0.861 to 0.875)"]}
    assert shorten_table(make_view(Answer.of(["x"], {"dose none": [9], "dose low": [8], "dose high": [10]}))) is None


def test_contrast_keeps_its_operators():
    contrast = Answer.of(["dose[T.high] - dose[T.low]"], {"coefficient": [1], "ci_lower": [0], "ci_upper": [2]})
    assert shorten_table(make_view(contrast)).rows == ["dose[high] - dose[low]"]
