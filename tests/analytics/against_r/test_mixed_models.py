"""Mixed models equal lme4, with an intercept per site, per person, or per value of a column."""

import numpy as np
import pytest

from hansa.analytics import MixedModel
from tests.analytics.r_oracle import load_r_data, run_r
from tests.analytics.simulation import ask

pytestmark = pytest.mark.slow

BILIRUBIN = "log(bili) ~ sex + years + decades"
LIVER = "hepato ~ years + decades"
MODELS = {
    "sleep": ("sleep", {"formula": "Reaction ~ Days + (1 | person)"}),
    "sleep by ML": ("sleep", {"formula": "Reaction ~ Days + (1 | id)", "method": "ml"}),
    "person": ("visits", {"formula": f"{BILIRUBIN} + (1 | person)"}),
    "ward": ("visits", {"formula": f"{BILIRUBIN} + (1 | site:ward)", "method": "ml"}),
    "site": ("visits", {"formula": f"{BILIRUBIN} + (1 | site)", "site_effects": True}),
    "logistic person": ("visits", {"formula": f"{LIVER} + (1 | person)", "family": "binomial"}),
    "logistic site": ("visits", {"formula": f"{LIVER} + (1 | site)", "family": "binomial", "site_effects": True}),
}


@pytest.fixture(scope="module")
def tables():
    sleep = load_r_data("lme4::sleepstudy").rename(columns={"Subject": "id"})
    sleep["hospital"] = np.repeat(["a", "b", "c"], [50, 60, 70])

    # The sites differ in follow-up, and so in how ill their patients are.
    visits = load_r_data("survival::pbcseq").sample(frac=1, random_state=0)
    visits["hospital"] = np.array([*"abcd"])[np.digitize(visits.futime, [1500, 2500, 3500])]
    visits = visits.assign(years=visits.day / 365.25, decades=visits.age / 10 - 5)
    visits["ward"] = (visits.id % 5).where(visits.id % 23 > 0)
    return {"sleep": sleep, "visits": visits[["hospital", "id", "ward", "bili", "hepato", "sex", "years", "decades"]]}


def write_call(table, settings):
    arguments = f"{settings['formula']}, transform({table}, site = hospital, person = id)"
    if "family" in settings:
        return f"glmer({arguments}, family = binomial, nAGQ = 25, control = glmerControl('bobyqa', tolPwrss = 1e-12))"
    return f"lmer({arguments}, REML = {str('method' not in settings).upper()}, control = lmerControl('bobyqa'))"


@pytest.fixture(scope="module")
def fits(tables):
    models = ", ".join(f"`{name}` = {write_call(*model)}" for name, model in MODELS.items())
    code = f"""
        library(lme4)
        lapply(list({models}), function(fit) list(
            coefficient = fixef(fit), standard_error = coef(summary(fit))[, 2], sd = sqrt(VarCorr(fit)[[1]][1]),
            sigma = sigma(fit), likelihood = c(logLik(fit)), clusters = ngrps(fit), effects = ranef(fit)[[1]][, 1]))
    """
    return run_r(code, **tables)


@pytest.mark.parametrize("name", MODELS)
def test_mixed_model_equals_lme4(tables, fits, name):
    table, settings = MODELS[name]
    answer = ask(MixedModel(**settings), tables[table], person="id")
    fit = fits[name]

    for column in ("coefficient", "standard_error"):
        np.testing.assert_allclose(answer.columns[column], fit[column], atol=1e-4)

    _, sd, residual_variance, _ = answer.tables["variance components"].columns["estimate"]
    assert sd == pytest.approx(fit["sd"], rel=1e-4)
    assert "family" in settings or residual_variance == pytest.approx(fit["sigma"] ** 2, rel=1e-5)

    notes = answer.notes
    assert notes.get("log_likelihood", notes.get("restricted_log_likelihood")) == pytest.approx(
        fit["likelihood"], rel=1e-6
    )
    assert notes.get("clusters", notes["sites"]) == fit["clusters"]
    if "site_effects" in settings:
        np.testing.assert_allclose(answer.tables["site effects"].columns["coefficient"], fit["effects"], atol=1e-4)


@pytest.mark.parametrize("name", ["person", "ward", "logistic person"])
def test_new_nodes_answer(tables, fits, name):
    table, settings = MODELS[name]
    answer = ask(MixedModel(**settings), tables[table], person="id", at_nodes=True)

    # Clusters that the plan chooses get a rounded answer.
    tolerance = np.divide(fits[name]["standard_error"], 4) if name == "ward" else 1e-4
    assert any(answer.get_texts("coefficient")) == (name == "ward")
    assert (np.abs(np.subtract(answer.columns["coefficient"], fits[name]["coefficient"])) < tolerance).all()
