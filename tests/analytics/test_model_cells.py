"""No model implies a small count, and a model adjusts for site without showing one."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import (
    Correlation,
    Cox,
    GroupComparison,
    MetaAnalysis,
    MixedModel,
    ModelVariable,
    Performance,
    Regression,
    Statistics,
    Study,
    Validation,
)
from hansa.errors import HansaError, RunError
from hansa.privacy.threat_models import Situation, find_threat_model
from tests.analytics.sparse_trial import CHECKED, PER_SITE, ROWS, TRUSTED, ask, draw_trial, in_both_profiles, logistic
from tests.generated.disclosure.hospitals import SITES, change_rules


def fit_pooled(formula, frame):
    import statsmodels.formula.api as smf

    return smf.logit(formula, frame).fit(disp=False)


def list_shown(answer):
    return [name for name, value in answer["coefficient"].items() if np.isfinite(value)]


@pytest.mark.slow
@pytest.mark.parametrize("is_secure", [True, False])
def test_an_odds_ratio_gives_the_events_only_if_they_are_no_small_count(is_secure):
    def recover_events(count):
        trial = draw_trial(count).eval("robust = 1 - frail")
        line = ask(logistic("bleed ~ robust"), trial, TRUSTED, is_secure=is_secure).to_pandas().iloc[0]
        return (1 + np.exp(line["coefficient"])) / line["standard_error"] ** 2

    assert recover_events(5) == pytest.approx(5)
    assert np.isnan(recover_events(4))


@pytest.mark.slow
@in_both_profiles
@pytest.mark.parametrize(
    ("family", "codes", "events"), [("logistic", (1, 2), 58), ("poisson", (0, 50), 2), ("linear", (-1, 1), 2)]
)
def test_an_unadjusted_model_keeps_only_its_totals(policy, family, codes, events):
    trial = draw_trial(events).assign(frail=lambda rows: np.array(codes)[rows.frail])
    query = Regression(
        formula="bleed ~ frail", family=family, contrasts=("2 * frail",), likelihood_ratio_tests=("frail",)
    )
    answer = ask(query, trial, policy)

    assert set(answer.tables) == {"contrasts", "likelihood ratio tests"}
    assert all(np.isnan(table.values).all() for table in (answer, *answer.tables.values()))
    assert set(answer.notes) <= {"rows", "events"}
    assert not answer.fit


@pytest.mark.slow
@pytest.mark.parametrize("events", [0, 2])
@pytest.mark.parametrize(
    "query",
    [
        logistic("bleed ~ arm + frail", likelihood_ratio_tests=("arm",)),
        Regression(formula="bleed ~ arm + frail", family="poisson", robust=True),
        MixedModel(formula="bleed ~ arm + frail", family="logistic"),
        Cox(formula="arm + frail", time="days", event="bleed", strata="site"),
        Cox(formula="arm + frail", time="days", event="bleed", grid=(100, 200, 300)),
    ],
)
def test_the_treatment_effect_survives_a_sparse_covariate(query, events):
    answer = ask(query, draw_trial(events))

    assert list_shown(answer) == ["arm"]
    assert "A level of frail" in " ".join(answer.sentences)
    assert "covariance" not in answer.tables
    assert all(np.isnan(table[table.names[0]].get("frail", np.nan)) for table in answer.tables.values())


@pytest.mark.slow
@pytest.mark.parametrize("events", [0, 2])
def test_a_trusted_adjusted_model_equals_the_pooled_fit(events):
    trial = draw_trial(events)
    answer = ask(logistic("bleed ~ arm + age + frail"), trial, TRUSTED)

    # Rows that a covariate separates add nothing to the likelihood at its supremum.
    pooled = fit_pooled("bleed ~ arm + age + frail", trial) if events else fit_pooled("bleed ~ arm + age", trial[60:])
    assert answer["coefficient"]["arm"] == pytest.approx(pooled.params["arm"], abs=1e-6)
    assert answer["standard_error"]["arm"] == pytest.approx(pooled.bse["arm"], abs=1e-6)
    assert ("frail" in list_shown(answer)) == bool(events)


@pytest.mark.slow
@pytest.mark.parametrize(("reference", "shown"), [("a", ["ward[T.b]", "arm"]), ("d", ["arm"])])
def test_the_other_levels_do_not_give_a_sparse_one_by_subtraction(reference, shown):
    assert list_shown(ask(logistic("bleed ~ ward + arm", reference={"ward": reference}), draw_trial())) == shown


@pytest.mark.slow
def test_the_cells_of_an_interaction_are_judged():
    assert list_shown(ask(logistic("bleed ~ arm * frail + age"), draw_trial(6))) == ["age"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        logistic("bleed ~ age + frail + renal"),
        Regression(formula="bleed ~ age + frail + renal", family="poisson"),
        Cox(formula="age + frail + renal", time="days", event="bleed", strata="site"),
    ],
)
def test_a_rare_pair_of_covariates_costs_only_the_covariance_matrix(query):
    trial = draw_trial(20).eval("renal = 1 * (57 <= index < 150)")
    answer = ask(query, trial)
    earlier = ask(query, trial, change_rules(CHECKED, check_implied_counts=True))

    np.testing.assert_allclose(answer.values, ask(query, trial, TRUSTED).values)
    assert "covariance" not in answer.tables and "covariance" not in earlier.tables
    assert "frail by renal" in " ".join(answer.sentences)
    assert all(earlier.get_texts("coefficient"))


@pytest.mark.slow
def test_events_are_counted_in_people():
    trial = draw_trial().assign(mrn=np.arange(ROWS))
    visits = pd.concat([trial] * 3)

    assert "frail" in list_shown(ask(logistic("bleed ~ frail"), visits))
    assert not list_shown(ask(logistic("bleed ~ frail"), visits, person="mrn"))


@in_both_profiles
def test_standard_errors_do_not_determine_a_cell_of_two_covariates(policy):
    trial = draw_trial(1)
    answer = ask(Regression(formula="age ~ frail + bleed"), trial, policy)
    errors = np.array(answer.columns["standard_error"])
    half_units = np.array([0.5 / 10 ** len(text.partition(".")[2]) for text in answer.get_texts("standard_error")])

    def is_possible(both):
        bleeds = trial.bleed.sum()
        factors = np.sqrt(np.diag(np.linalg.inv([[ROWS, 60, bleeds], [60, 60, both], [bleeds, both, bleeds]])))
        return ((errors - half_units) / factors).max() <= ((errors + half_units) / factors).min()

    assert "covariance" not in answer.tables
    assert all(answer.get_texts("standard_error"))
    assert all(map(is_possible, (1, 2, 3)))


@pytest.mark.slow
@pytest.mark.parametrize("events", [2, 20])
def test_other_queries_on_two_flags_give_no_small_cell(events):
    trial = draw_trial(events).eval("risk = 0.3 - 0.2 * frail")
    analyses = {
        "correlation": Correlation(("frail", "bleed", "arm")),
        "comparison": GroupComparison("bleed", by="frail"),
        "performance": Performance("risk", "bleed"),
        "validation": Validation(logistic("bleed ~ frail"), folds=2),
    }
    tables = ask(Study(analyses), trial, TRUSTED).tables

    numbers = [tables["correlation"]["frail"]["bleed"], *tables["comparison"].columns["mean"]]
    assert (np.isnan([*numbers, tables["performance"]["auc"]["risk"]]) == (events < 5)).all()
    assert (tables["validation"].kind == "withheld") == (events < 5)
    assert tables["correlation"]["arm"]["bleed"] == pytest.approx(trial.arm.corr(trial.bleed))


@pytest.mark.slow
def test_a_meta_analysis_hides_lines_of_its_sparse_term_only():
    tables = ask(MetaAnalysis(logistic("bleed ~ arm + frail")), draw_trial(14), PER_SITE).tables

    assert "west" in list_shown(tables["arm"])
    assert list_shown(tables["frail"])[:2] == ["south", "fixed"]


@pytest.mark.slow
def test_a_rare_level_counts_as_missing_in_a_comparison_and_refuses_a_model():
    trial = draw_trial()
    trial.loc[0, "ward"] = "isolation"
    answer = ask(GroupComparison("age", by="ward"), trial)

    assert len(answer.rows) == 4
    assert "Rows whose ward" in " ".join(answer.sentences)
    assert "isolation" not in repr(answer)

    with pytest.raises(RunError, match="'ward' has a value") as refusal:
        ask(Regression(formula="age ~ ward"), trial)
    assert "isolation" not in str(refusal.value)


@pytest.mark.slow
@pytest.mark.parametrize("term", ["site", "C(site)"])
def test_a_model_adjusts_for_site_without_showing_one(term):
    trial = draw_trial(0)
    trial.loc[:20, "hospital"] = "eastern"  # the reference level, which has no events
    answer = ask(logistic(f"bleed ~ arm + age + {term}", likelihood_ratio_tests=("arm", term)), trial)

    pooled = fit_pooled("bleed ~ arm + age + hospital", trial[21:])
    assert list_shown(answer) == ["arm", "age"]
    assert answer["coefficient"]["arm"] == pytest.approx(pooled.params["arm"], abs=1e-5)
    assert answer["standard_error"]["arm"] == pytest.approx(pooled.bse["arm"], abs=1e-5)
    assert np.isnan(answer.tables["likelihood ratio tests"].columns["p_value"]).tolist() == [False, True]
    assert not any(name in repr(answer) for name in ("eastern", *SITES, "deviance"))


@pytest.mark.slow
def test_a_covariate_does_not_take_the_place_of_a_site():
    trial = draw_trial().assign(scanner=lambda rows: np.where((rows.hospital == "west") & (rows.index > 2), "b", "a"))
    with pytest.raises(HansaError, match=r"'scanner\[T.b\]'.* single out") as refusal:
        ask(logistic("bleed ~ arm + scanner + site"), trial)
    assert "west" not in str(refusal.value)

    trial["scanner"] = np.where(trial.hospital == "west", "b", "a")
    with pytest.raises(HansaError) as refusal:
        ask(logistic("bleed ~ arm + scanner + site"), trial)
    assert "west" not in str(refusal.value)


@pytest.mark.slow
def test_an_interaction_with_site_hides_the_effect_at_the_reference_site():
    query = logistic("bleed ~ arm * site + age")

    assert list_shown(ask(query, draw_trial())) == ["age"]
    assert len(list_shown(ask(query, draw_trial(), PER_SITE))) == 7


@pytest.mark.parametrize(
    ("settings", "policy"),
    [
        ({"levels": {"site": ("north", "nowhere")}}, CHECKED),
        ({"by": "site"}, CHECKED),
        ({}, replace(CHECKED, profile="", approval="automatic")),
        ({}, change_rules(CHECKED, scope="site")),
    ],
)
def test_other_uses_of_the_site_and_stricter_nodes_need_per_site_output(settings, policy):
    with pytest.raises(HansaError, match="per_site_output"):
        ask(logistic("bleed ~ arm + site", **settings), draw_trial(), policy)


@pytest.mark.slow
def test_propensity_weights_use_the_exact_fit_of_hidden_terms():
    trial = draw_trial()
    analyses = {
        "propensity": logistic("arm ~ age + site"),
        "weighted": Statistics(("days",), weights="ipw"),
        "weights": Statistics(("ipw",)),
    }
    tables = ask(Study(analyses, variables={"ipw": ModelVariable("propensity", "ate")}), trial, TRUSTED).tables

    score = fit_pooled("arm ~ age + hospital", trial).predict()
    weights = 1 / np.where(trial.arm, score, 1 - score)
    assert tables["weighted"]["mean"]["days"] == pytest.approx(np.average(trial.days, weights=weights), rel=1e-9)
    assert tables["weights"].kind == "withheld"


@pytest.mark.parametrize("term", ["site", "age"])
def test_the_threat_model_says_when_the_server_sees_each_site(term):
    query = logistic(f"bleed ~ {term}")
    text = " ".join(find_threat_model(query, situation=Situation(query, None, True, 3)))
    assert ("each site's sums" in text) == (term == "site")
