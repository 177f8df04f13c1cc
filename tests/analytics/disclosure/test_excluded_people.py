"""A model keeps its terms: after a finding, it equals the unchecked model without the people whom it counts as left out."""

from dataclasses import replace

import numpy as np
import pytest

from hansa import analytics as an
from hansa.analytics.rounds import server
from tests.analytics.disclosure.extreme_patients import (
    INDEX,
    MODELS,
    PATIENTS,
    ask,
    ask_without,
    assert_same_estimates,
    run,
)
from tests.generated.disclosure.hospitals import MIN_ROWS, POLICY, change_rules

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("model", MODELS)
def test_every_model_keeps_its_confounder(model):
    answer = ask(MODELS[model]("treated + troponin"))

    assert_same_estimates(answer, ask_without([0], MODELS[model]("treated + troponin")))
    assert (answer.accounting.left_out, answer.accounting.rows_used) == ([], len(PATIENTS) - 1)
    assert "Some people are left out of this model for an extreme value of troponin" in answer.sentences[0]
    assert not answer.fit.exclusions


@pytest.mark.parametrize("model", MODELS)
def test_node_that_checks_implied_counts_leaves_nobody_out(model):
    refused = run(MODELS[model]("treated + troponin"), policy=change_rules(POLICY, check_implied_counts=True))
    assert "'troponin'" in refused.cause


def test_node_refuses_a_server_that_leaves_someone_out_against_its_rules(monkeypatch):
    leave_out = server.leave_out
    monkeypatch.setattr(server, "leave_out", lambda *arguments, may_exclude: leave_out(*arguments, may_exclude=True))

    refused = run(MODELS["linear"]("treated + troponin"), policy=change_rules(POLICY, check_implied_counts=True))
    assert "MessageRefused" in refused.cause


@pytest.mark.parametrize(
    ("terms", "rows", "estimable"),
    [
        ("treated + masked", [0, 1], "treated + masked"),
        ("0 + troponin + age", [0], "0 + troponin + age"),
    ],
)
def test_estimates_equal_those_of_statsmodels_without_the_people(terms, rows, estimable):
    formulas = pytest.importorskip("statsmodels.formula.api")
    expected = (
        formulas.ols(f"score ~ {estimable}", PATIENTS.drop(rows)).fit().params.rename({"Intercept": "(intercept)"})
    )

    answer = ask(MODELS["linear"](terms))
    assert dict(zip(answer.fit.names, answer.fit.coefficients, strict=True)) == pytest.approx(expected.to_dict())
    assert answer.accounting.rows_used == len(PATIENTS) - len(rows)


def test_level_that_becomes_rare_without_the_extreme_person_is_named():
    patients = PATIENTS.assign(ward=np.where(INDEX < MIN_ROWS, "a", PATIENTS.ward))
    assert ask(MODELS["linear"]("ward + age"), patients=patients).accounting.rows_used == len(patients)
    assert "'ward'" in run(MODELS["linear"]("ward + troponin"), patients).cause


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("flag", ["dialysis", "I(1 - dialysis)", "in_words"])
def test_every_model_names_its_rare_flag(model, flag):
    patients = PATIENTS.assign(in_words=np.where(PATIENTS.dialysis, "yes", "no"))
    assert f"'{flag}'" in run(MODELS[model](f"age + {flag}"), patients).cause


@pytest.mark.parametrize(("terms", "named"), [("treated + assigned", "assigned"), ("treated * frail", "frail")])
def test_rare_combination_of_flags_is_named(terms, named):
    assert named in run(MODELS["linear"](terms)).cause


@pytest.mark.parametrize("flag", ["dialysis", "ward=a"])
@pytest.mark.parametrize("profile", ["checked", "trusted"])
def test_rare_flag_is_refused_under_each_profile(profile, flag):
    patients = PATIENTS.assign(ward=np.where(PATIENTS.dialysis, "a", "b"))
    refused = run(an.Regression(("age", flag), target="score"), patients, replace(POLICY, profile=profile))
    assert f"'{flag}'" in refused.cause


@pytest.mark.parametrize("hide_empty_cells", [False, True])
def test_refusal_does_not_tell_whether_anyone_has_the_flag(hide_empty_cells):
    policy = change_rules(POLICY, hide_empty_cells=hide_empty_cells)
    query = MODELS["linear"]("age + dialysis")
    assert run(query, PATIENTS.assign(dialysis=0), policy).cause == run(query, PATIENTS, policy).cause != ""


def test_all_rows_of_a_person_are_left_out():
    options = {"patients": PATIENTS.assign(id=INDEX % 150), "person": "id"}
    query = MODELS["linear"]("treated + troponin")
    answer = ask(query, **options)

    assert_same_estimates(answer, ask_without([0, 150], query, **options))
    assert (answer.accounting.left_out, answer.accounting.rows_used) == ([], len(PATIENTS) - 2)
    assert "Some people are left out" in answer.sentences[0]


def test_smaller_models_of_a_test_lack_the_same_people():
    query = replace(MODELS["logistic"]("treated + troponin"), likelihood_ratio_tests=("treated", "troponin"))
    answer, expected = (each.tables["likelihood ratio tests"] for each in (ask(query), ask_without([0], query)))
    np.testing.assert_allclose(answer.values, expected.values, rtol=1e-6)


@pytest.mark.parametrize("weights", [None, "age"])
def test_residuals_do_not_give_her_outcome(weights):
    model = an.Regression(formula="score ~ troponin", weights=weights)
    analyses = {"model": model, "mean": an.Statistics(("error",), weights=weights)}
    answer = ask(an.Study(analyses, variables={"error": an.ModelVariable("model", "residual")})).tables["mean"]
    assert answer["mean"]["error"] == pytest.approx(0, abs=1e-6)
    assert "Some people are left out of the model 'model'" in " ".join(answer.sentences)


def test_smaller_cox_model_may_have_only_a_redundant_column():
    patients = PATIENTS.assign(planned=np.where(INDEX == 0, 20.0, PATIENTS.age))
    query = replace(MODELS["cox by site"]("age + planned"), likelihood_ratio_tests=("age",))
    answer = ask(query, patients=patients)

    assert (answer.accounting.left_out, answer.accounting.rows_used) == ([], len(PATIENTS) - 1)
    assert np.isnan(answer["coefficient"]["planned"])
    assert_same_estimates(answer, ask_without([0], MODELS["cox by site"]("age")))


def test_validation_says_whom_its_fits_leave_out():
    answer = ask(an.Validation(MODELS["logistic"]("troponin"), folds=2))
    assert "Some people are left out of one or more of the folds' fits" in " ".join(answer.sentences)


def test_model_is_rounded_beside_a_mean_that_includes_her():
    answer = ask(an.Study({"model": MODELS["linear"]("troponin"), "mean": an.Statistics(("score",))}))
    assert all(answer.tables["model"].get_texts("coefficient"))


def test_discarded_sums_lack_her_too(monkeypatch):
    summaries = []
    finish_round = server.finish_round

    def record(setup, state, accounting, total, **options):
        if "moments" in total:
            summaries.append(total["moments"])
        return finish_round(setup, state, accounting, total, **options)

    monkeypatch.setattr(server, "finish_round", record)
    ask(MODELS["linear"]("troponin"))
    discarded, used = summaries
    np.testing.assert_array_equal(discarded, used)


def test_tail_that_never_ends_is_refused():
    patients = PATIENTS.assign(troponin=np.where(INDEX < 6, 100.0 ** (8 - INDEX), PATIENTS.troponin))
    assert "take its logarithm" in run(MODELS["linear"]("age + troponin"), patients).cause


def test_more_than_a_few_people_are_not_left_out():
    copies = {f"copy{index}": PATIENTS.age + 5.0 * (index == INDEX) for index in range(32)}
    assert "10% of the people" in run(an.Regression(("age", *copies), target="score"), PATIENTS.assign(**copies)).cause


def test_nobody_is_left_out_for_their_outcome():
    assert "'assigned'" in run(an.Regression(formula="assigned ~ treated + age")).cause


def test_site_that_judges_its_own_rows_is_not_dropped():
    refused = run(MODELS["linear"]("troponin"), policy=change_rules(POLICY, scope="site"))
    assert "the model would lack that site" in refused.cause


def test_the_forest_plot_says_whom_the_model_leaves_out():
    answer = ask(an.Regression(formula="score ~ treated + troponin"))
    assert "Some people are left out" in answer.plot().svg
