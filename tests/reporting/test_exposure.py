"""A study that names its exposure opens with one table and one figure of it, in which no estimate goes missing."""

from dataclasses import replace
from importlib import import_module

import numpy as np
import pytest

import hansa as hs
from hansa import analytics as an
from hansa.analytics.formulas.parser import parse_formula
from hansa.artifacts.saved_run import read_run
from hansa.errors import ConfigError
from hansa.presentation.exposure_terms import is_term_of, list_stated_terms
from hansa.reporting.exposure.estimates import list_panels
from hansa.reporting.exposure.main_table import summarize_exposure, tabulate_panel
from tests.analytics.compound.cohort import PATIENTS, ask, load, make_plan


def logistic(formula, **settings):
    return an.Regression(formula=formula, family="logistic", **settings)


def simulate(folder, analyses, exposure="treated", frame=PATIENTS, min_rows=1, **settings):
    plan = make_plan(an.Study(analyses, exposure=exposure), min_rows=min_rows, **settings)
    hs.simulate(plan, load(frame), folder=folder, replace=True, progress=False)
    return [tabulate_panel(panel) for panel in list_panels(read_run(folder))]


def read_column(table, name):
    index = next(index for index, heading in enumerate(table.head) if name in heading)
    return {row.label: row.cells[index] for row in table.rows if row.cells[index]}


def test_exposure_must_be_a_covariate():
    study = an.Study({"crude": logistic("ill ~ treated")})
    assert "exposure" not in make_plan(study).to_toml()

    for name in ("treat", "ill"):
        with pytest.raises(ConfigError, match="covariate of none"):
            replace(study, exposure=name)


@pytest.mark.parametrize(
    ("exposure", "variable", "is_own"),
    [
        ("age", "bs(age, knots=[55, 65], lower_bound=40, upper_bound=80)", True),
        ("age", "ns(age, knots=c(55, 65), Boundary.knots=c(45, 75), intercept=FALSE)", True),
        ("age", "splines::ns(age, 3)", True),
        ("age", "cr(log(age), df=3)", True),
        ("age", "base::log(age)", True),
        ("age", "{age / 1e1}", True),
        ("age", "poly(age, 2, raw=TRUE)", True),
        ("age", "ns(I(age / pressure), df=2)", False),
        ("age", "`age (months)`", False),
        ("age (months)", "`age (months)`", True),
        ("age [days]", "`age [days]`", True),
        ("age [days]", "log(`age [days]`)", True),
        ("age", "`age [days]`", False),
        ("sex", "C(sex, levels=['male', 'female'])", True),
        ("sex", "C(sex, Treatment)", True),
        ("sex", "sex", True),
    ],
)
def test_coefficients_belong_to_the_columns_that_their_variable_reads(exposure, variable, is_own):
    frame = PATIENTS.assign(**{"age (months)": PATIENTS.age * 12, "age [days]": PATIENTS.age * 365})
    formula = f"visits ~ treated + {variable}"
    names = ask(an.Regression(formula=formula), frame).rows

    of_variable = [name for name in names if name not in ("(intercept)", "treated")]
    assert of_variable and [name for name in names if is_term_of(exposure, name)] == (of_variable if is_own else [])
    assert set(list_stated_terms({"formula": formula})) == set(parse_formula(formula).columns) - {"visits"}


@pytest.mark.slow
def test_a_spline_and_the_terms_beside_it_keep_their_lines(tmp_path, monkeypatch):
    monkeypatch.setattr(import_module("hansa.simulation.simulate"), "choose_checker", lambda *_: None)
    smf = pytest.importorskip("statsmodels.formula.api")
    spline = "bs(age, knots=[60], degree=1, lower_bound=20, upper_bound=100)"
    analyses = {
        "alone": logistic(f"ill ~ {spline} + treated"),
        "package": logistic("ill ~ splines::ns(age, 2)"),
        "both": logistic(f"ill ~ {spline} + sqrt(age)"),
        "product": logistic("ill ~ age + I(age * treated)"),
        "own knots": an.MetaAnalysis(logistic("ill ~ ns(age, df=2) + treated")),
        "same knots": an.MetaAnalysis(logistic(f"ill ~ {spline} + treated")),
        "by sex": logistic(f"ill ~ {spline}", by="sex"),
    }
    (table,) = simulate(tmp_path, analyses, "age")

    fit = smf.logit(f"ill ~ {spline} + np.sqrt(age)", PATIENTS).fit(disp=0)
    estimates = read_column(table, "Odds ratio")
    odds_ratio, _, _ = estimates.pop("both, sqrt(age)").partition(" ")
    assert float(odds_ratio) == pytest.approx(np.exp(fit.params["np.sqrt(age)"]), rel=0.02)

    del estimates["product, age"]
    assert estimates == {
        **dict.fromkeys(["alone", "package", f"both, {spline}", "sex=female", "sex=male"], "see the curve"),
        **dict.fromkeys(["own knots", "same knots"], "no pooled curve"),
    }

    notes = {row.label: " ".join(table.footnotes.get(mark, "") for mark in row.marks.split(",")) for row in table.rows}
    assert "only a part of its effect" in notes["both, sqrt(age)"]
    assert "interaction with the exposure" in notes["product, age"]
    assert "interaction with the exposure" not in notes["package"]


@pytest.mark.slow
def test_table_has_the_estimates_of_statsmodels(tmp_path, monkeypatch):
    # New nodes would withhold the meta-analysis, which shows each site's estimate.
    monkeypatch.setattr(import_module("hansa.simulation.simulate"), "choose_checker", lambda *_: None)
    smf = pytest.importorskip("statsmodels.formula.api")
    analyses = {
        "by sex": logistic("ill ~ treated + age", by="sex"),
        "crude": logistic("ill ~ treated"),
        "propensity": logistic("treated ~ age"),
        "pressure": an.Regression(("treated", "age"), "pressure"),
        "pooled": an.MetaAnalysis(logistic("ill ~ treated + age")),
    }
    ill, pressure = simulate(tmp_path, analyses)

    def describe(formula, rows):
        fit = smf.logit(formula, rows).fit(disp=0)
        return "{:.2f} ({:.2f} to {:.2f})".format(*np.exp([fit.params.treated, *fit.conf_int().loc["treated"]]))

    estimates = read_column(ill, "Odds ratio")
    assert list(estimates) == [
        "crude",
        "pooled, fixed effect",
        "pooled, random effects (REML)",
        "sex=female",
        "sex=male",
    ]
    assert estimates["crude"] == describe("ill ~ treated", PATIENTS)
    for sex, rows in PATIENTS.groupby("sex"):
        assert estimates[f"sex={sex}"] == describe("ill ~ treated + age", rows)

    joint = smf.logit("ill ~ sex * (treated + age)", PATIENTS).fit(disp=0)
    assert read_column(ill, "interaction") == {"by sex": f"{joint.pvalues['sex[T.male]:treated']:.3f}"}
    assert list(read_column(pressure, "Coefficient")) == ["pressure"]

    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert page.index(estimates["crude"]) < page.index("Appendix") < page.index('id="analysis-1"')
    for name in ("main-table.tex", "main-figure.svg"):
        assert estimates["crude"].partition(" ")[2] in (tmp_path / "answer" / name).read_text(encoding="utf-8")
    assert len(summarize_exposure(read_run(tmp_path))) < 25


@pytest.mark.slow
def test_refused_and_hidden_estimates_keep_their_lines(tmp_path):
    events = PATIENTS.index[(PATIENTS.sex == "male") & (PATIENTS.treated == 1) & (PATIENTS.ill == 1)]
    frame = PATIENTS.assign(ill=PATIENTS.ill.mask(PATIENTS.index.isin(events[2:]), 0))
    analyses = {
        "crude": logistic("ill ~ treated"),
        "oldest": logistic("ill ~ treated", where="age > 200"),
        "by sex": logistic("ill ~ treated", by="sex"),
        "modified": logistic("ill ~ treated * age"),
    }
    (table,) = simulate(tmp_path, analyses, frame=frame, min_rows=5)

    estimates = read_column(table, "Odds ratio")
    assert estimates["oldest"] == "no answer" and estimates["sex=male"] == "hidden or undefined"

    notes = {row.label: " ".join(table.footnotes.get(mark, "") for mark in row.marks.split(",")) for row in table.rows}
    assert "0 complete rows" in notes["oldest"] and "hidden" in notes["sex=male"]
    assert any("interaction with the exposure" in text for label, text in notes.items() if label.startswith("modified"))


@pytest.mark.slow
def test_each_level_of_an_exposure_has_a_line(tmp_path):
    (table,) = simulate(tmp_path, {"crude": logistic("ill ~ C(ward, Treatment('b'))")}, "ward")
    assert [row.label for row in table.rows] == ["crude, ward: a vs b", "crude, ward: c vs b"]


@pytest.mark.slow
def test_weighted_curve_says_so_and_a_level_named_like_a_site_is_no_site(tmp_path):
    frame = PATIENTS.assign(race=np.where(PATIENTS.sex == "male", PATIENTS.hospital[0], "white"))
    analyses = {
        "weighted": an.Survival("age", event="ill", weights="pressure"),
        "plain": an.Survival("age", event="ill"),
        "hazard": an.Cox(("treated",), "age", event="ill", strata="site", by="race"),
    }
    assert not simulate(tmp_path, analyses, None, frame)

    files = {path.name: path.read_bytes() for path in (tmp_path / "answer").iterdir()}
    assert b"Weighted number at risk" in files["weighted.svg"] and b"Number at risk" in files["plain.svg"]
    assert b"single sites" not in files["methods.txt"]
    assert not [name for name in files if name.startswith("main-")]
