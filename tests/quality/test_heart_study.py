"""The studies of ``examples/study`` give, from the raw files, what pandas, statsmodels and lifelines give on the pooled rows."""

import runpy
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[2] / "examples" / "study"
SITES = ("cleveland", "hungarian", "switzerland", "va")
PAIN = {1: "typical", 2: "atypical", 3: "non-anginal", 4: "asymptomatic"}


def simulate_exactly(plan_file):
    plan = hs.Plan.load(plan_file)
    plan = replace(plan, protocol=replace(plan.protocol, min_rows=1))
    node = Path(plan_file).with_name("node.toml")
    node.write_text("policy = { min_rows = 1, per_site_output = true }")
    answer = hs.simulate(plan, node=node, progress=False).results["server"]
    assert not answer.sentences
    return plan, answer.tables


def read_cohort(folder, header):
    tables = [pd.read_csv(folder / f"processed.{site}.data", names=header, na_values="?") for site in SITES]
    rows = pd.concat([table.assign(site=site) for site, table in zip(SITES, tables, strict=True)], ignore_index=True)
    rows = rows[rows.age.between(35, 75) & (rows.trestbps > 0)].dropna(subset=["thalach", "exang", "oldpeak"])
    return rows.assign(
        disease=(rows.num > 0).astype(int),
        sex=rows.sex.map({0: "female", 1: "male"}),
        pain=rows.cp.map(PAIN),
        chol=rows.chol.where(rows.chol > 0),
        age10=(rows.age - 55) / 10,
        hypertension=(rows.trestbps >= 140).astype(int),
        reserve=10 * rows.thalach / (220 - rows.age),
    )


def assert_same_coefficients(answer, expected, tolerance=1e-6):
    expected = expected.rename({"Intercept": "(intercept)"}).to_dict()
    assert answer["coefficient"] == pytest.approx(expected, rel=tolerance)


def test_heart_study(tmp_path, real_data):
    smf = pytest.importorskip("statsmodels.formula.api")
    from sklearn.metrics import roc_auc_score

    shutil.copytree(real_data("heart-disease-4-hospitals"), tmp_path / "data", copy_function=shutil.copyfile)
    plan, tables = simulate_exactly(shutil.copy(EXAMPLE / "heart.toml", tmp_path))
    analyses = plan.protocol.query.analyses
    rows = read_cohort(tmp_path / "data", plan.data.options["header"])

    def fit_logit(formula, subset=rows):
        return smf.logit(formula, subset).fit(disp=0, tol=1e-12)

    assert tables["attrition by site"].columns == {
        "cleveland": [303, 298, 298, 298],
        "hungarian": [294, 278, 277, 277],
        "switzerland": [123, 121, 119, 115],
        "va": [200, 198, 141, 138],
        "total": [920, 895, 835, 828],
    }
    derived = rows[list(analyses["derived variables"].columns)]
    assert tables["derived variables"]["std"] == pytest.approx(derived.std().to_dict())
    for site, part in rows.groupby("site"):
        column = tables["table 1 by site"][f"site={site}"]
        assert column["thalach q75"] == pytest.approx(part.thalach.quantile(0.75))
        assert column["chol missing"] == part.chol.isna().sum()

    assert_same_coefficients(tables["main model"], fit_logit(analyses["main model"].formula).params)
    for site, part in rows.groupby("site"):
        expected = fit_logit(analyses["meta-analysis"].model.formula, part).params["oldpeak"]
        assert tables["meta-analysis"].tables["oldpeak"]["coefficient"][site] == pytest.approx(expected)

    mixed = smf.mixedlm(analyses["peak heart rate"].formula, rows, groups=rows.site).fit(method="powell", ftol=1e-14)
    assert_same_coefficients(tables["peak heart rate"], mixed.fe_params, tolerance=1e-4)

    score = fit_logit(analyses["propensity"].formula).predict(rows)
    weights = pd.Series(np.where(rows.hypertension, 1 / score, 1 / (1 - score)), rows.index)
    assert tables["balance"].tables["arms"].columns["weight"] == pytest.approx(weights.groupby(rows.hypertension).sum())

    formula = analyses["leave-one-site-out validation"].model.formula
    risks = pd.concat(fit_logit(formula, rows.drop(part.index)).predict(part) for _, part in rows.groupby("site"))
    auc = tables["leave-one-site-out validation"]["auc"]["all predictions"]
    assert auc == pytest.approx(roc_auc_score(rows.disease, risks[rows.index]))


@pytest.mark.filterwarnings("ignore:::(lifelines|formulaic)")
def test_lung_study(tmp_path, monkeypatch):
    lifelines = pytest.importorskip("lifelines")
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(EXAMPLE / "lung_data.py"))
    _, tables = simulate_exactly(shutil.copy(EXAMPLE / "lung.toml", tmp_path))

    rows = pd.concat([pd.read_csv(f"data/lung-{site}.csv").assign(site=site) for site in "abcd"], ignore_index=True)
    for name, strata in (("cox", None), ("cox by site", ["site"])):
        fitter = lifelines.CoxPHFitter()
        fit = fitter.fit(rows, "time", "status", formula="age + female + ecog", strata=strata)
        assert_same_coefficients(tables[name], fit.params_, tolerance=1e-4)
