"""A rare term refuses a model by name, or with "omit" gives the fit of a second submission that does without it."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa import analytics as an
from hansa.analytics.rounds.setup import QuerySetup
from hansa.presentation.incomplete_answers import states_omission
from tests.analytics.disclosure import extreme_patients
from tests.analytics.disclosure.extreme_patients import INDEX, MODELS, assert_same_estimates
from tests.generated.disclosure.hospitals import POLICY, change_rules, make_plan, simulate_at_nodes
from tests.generated.disclosure.patients import divide_among_sites

pytestmark = pytest.mark.slow

PATIENTS = extreme_patients.PATIENTS.assign(
    in_words=np.where(INDEX == 7, "yes", "no"),
    tumour=1 * np.isin(INDEX, (8, 9)),
    unit=np.select([INDEX < 2, INDEX % 4 == 0, INDEX % 4 == 1], ["burns", "cardiac", "intensive"], "medical"),
    group=np.where(INDEX < 150, "young", "old"),
    cancer=1 * (INDEX % 7 < 3),
    gout=1 * ((INDEX == 10) | (INDEX >= 240)),
    asthma=1 * ((INDEX == 200) | (INDEX < 60)),
)
MERGED = PATIENTS.assign(unit=PATIENTS.unit.replace("burns", "medical"))


def run(query, patients=PATIENTS, **options):
    return extreme_patients.run(query, patients, **options)


def ask(query, patients=PATIENTS, rare_terms="omit"):
    return run(query, patients, rare_terms=rare_terms).raise_if_failed().results["server"]


def ask_unchecked(query, patients=PATIENTS):
    return extreme_patients.ask_without([], query, patients)


def list_footnotes(answer):
    return " ".join(filter(states_omission, answer.sentences))


@pytest.mark.parametrize("model", MODELS)
def test_refusal_names_every_rare_term(model):
    cause = run(MODELS[model]("age + dialysis + in_words + unit + I(1 - tumour) + treated * frail")).cause
    assert all(name in cause for name in ("dialysis", "in_words", "unit", "tumour", "frail", 'rare_terms = "omit"'))


def test_refusal_names_the_terms_of_all_groups():
    cause = run(replace(MODELS["linear"]("age + gout + asthma"), by="group")).cause
    assert "for group=young: 'gout'" in cause and "for group=old: 'asthma'" in cause


@pytest.mark.parametrize("model", MODELS)
def test_omitted_flags_give_the_model_without_them(model):
    answer = ask(MODELS[model]("treated + age * dialysis + in_words + I(1 - tumour)"))

    assert_same_estimates(answer, ask_unchecked(MODELS[model]("treated + age")))
    assert answer.accounting.rows_used == len(PATIENTS)
    assert all(name in list_footnotes(answer) for name in ("dialysis", "age:dialysis", "in_words", "tumour"))


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("settings", [{}, {"levels": {"unit": ("burns", "cardiac", "intensive", "medical")}}])
def test_rare_level_joins_the_most_frequent_one(model, settings):
    answer = ask(replace(MODELS[model]("treated + unit"), **settings))
    expected = ask_unchecked(MODELS[model]("treated + unit"), MERGED)

    assert answer["coefficient"]["treated"] == pytest.approx(expected["coefficient"]["treated"], rel=1e-5)
    assert np.isnan(answer["coefficient"]["unit[T.medical]"])
    assert "rare levels of unit, whose people count as medical" in list_footnotes(answer)
    assert "excluded" not in " ".join(answer.sentences)


def test_listed_level_that_nobody_has_is_no_rare_term():
    query = replace(MODELS["linear"]("treated + unit"), levels={"unit": ("cardiac", "intensive", "medical", "burns")})
    assert_same_estimates(ask(query, MERGED, "refuse"), ask_unchecked(query, MERGED))


def test_rare_part_of_an_interaction_is_omitted():
    answer = ask(MODELS["linear"]("treated * frail"))
    assert "treated:frail" in list_footnotes(answer)
    assert answer["coefficient"]["treated"] == pytest.approx(
        ask_unchecked(MODELS["linear"]("treated + frail"))["coefficient"]["treated"], rel=0.02
    )


@pytest.mark.parametrize(
    "formula", ["score ~ dialysis", "score ~ in_words", "assigned ~ treated + age", "tumour ~ age"]
)
def test_only_term_and_outcome_are_not_omitted(formula):
    assert "min_rows" in run(an.Regression(formula=formula), rare_terms="omit").cause


def test_omission_does_not_tell_whether_anyone_has_the_flag():
    query = MODELS["linear"]("age + dialysis")
    assert str(ask(query)) == str(ask(query, PATIENTS.assign(dialysis=0)))


def test_each_group_omits_its_own_terms():
    answer = ask(replace(MODELS["linear"]("age + gout + asthma"), by="group"))

    for group, kept, omitted in [("young", "asthma", "gout"), ("old", "gout", "asthma")]:
        model = answer.tables[f"group={group}"]
        expected = ask_unchecked(MODELS["linear"](f"age + {kept}"), PATIENTS[PATIENTS.group == group])
        assert model["coefficient"]["age"] == pytest.approx(expected["coefficient"]["age"])
        assert f"not adjusted for {omitted}," in list_footnotes(model)
    assert 0 < answer.notes["age interaction_p_value"] < 1


def test_each_site_of_a_meta_analysis_omits_its_own_terms():
    policy = replace(POLICY, per_site_output=True)
    query = an.MetaAnalysis(MODELS["linear"]("age + dialysis + in_words"), terms="age")
    answer = run(query, policy=policy, rare_terms="omit").raise_if_failed().results["server"]

    assert_same_estimates(answer, ask_unchecked(an.MetaAnalysis(MODELS["linear"]("age"))))
    assert "dialysis" in list_footnotes(answer)
    assert run(query, policy=policy).cause.count("'dialysis'") == 3


def test_smaller_models_of_a_test_omit_the_same_terms():
    tests = {"likelihood_ratio_tests": ("treated", "age")}
    answer = ask(replace(MODELS["logistic"]("treated + age + dialysis + unit"), **tests))
    expected = ask_unchecked(replace(MODELS["logistic"]("treated + age + unit"), **tests), MERGED)
    np.testing.assert_allclose(
        *(each.tables["likelihood ratio tests"].values for each in (answer, expected)), rtol=1e-5
    )


def test_propensity_weights_cover_everyone():
    def make_study(terms):
        analyses = {
            "propensity": an.Regression(formula=f"treated ~ {terms}", family="logistic"),
            "effect": an.Regression(formula="score ~ treated", weights="iptw"),
        }
        return an.Study(analyses, variables={"iptw": an.ModelVariable("propensity", "ate")})

    answer = ask(make_study("age + unit + dialysis")).tables["effect"]
    expected = ask_unchecked(make_study("age + unit"), MERGED).tables["effect"]

    assert answer.accounting.rows_used == len(PATIENTS)
    assert answer["coefficient"]["treated"] == pytest.approx(expected["coefficient"]["treated"], abs=0.05)
    assert "The model 'propensity' is not adjusted for dialysis" in list_footnotes(answer)


def test_extreme_person_is_left_out_beside_rare_terms():
    answer = ask(MODELS["linear"]("troponin + dialysis + unit"))
    expected = extreme_patients.ask_without([0], MODELS["linear"]("troponin + unit"), MERGED)
    assert answer["coefficient"]["troponin"] == pytest.approx(expected["coefficient"]["troponin"])


@pytest.mark.parametrize("term", ["oldest", "`in_words=yes`"])
def test_derived_flag_of_one_patient_is_omitted(term):
    variables = {"oldest": f"CASE WHEN age > {np.sort(PATIENTS.age)[-2]} THEN 1 ELSE 0 END"}
    plan = make_plan(MODELS["linear"](f"treated + {term}"), rare_terms="omit", variables=variables)
    answer = simulate_at_nodes(plan, hs.data.load(divide_among_sites(PATIENTS))).raise_if_failed().results["server"]
    assert_same_estimates(answer, ask_unchecked(MODELS["linear"]("treated")))


def test_node_refuses_an_omission_that_the_plan_does_not_state(monkeypatch):
    from hansa.analytics.rounds import server

    settle = server.settle_rare_terms

    def settle_as_if_stated(setup: QuerySetup, *arguments):
        return settle(replace(setup, omits_rare_terms=True), *arguments)

    monkeypatch.setattr(server, "settle_rare_terms", settle_as_if_stated)
    assert "MessageRefused" in run(MODELS["linear"]("age + dialysis")).cause


def test_only_a_plan_that_omits_states_the_setting():
    plans = [make_plan(MODELS["linear"]("age"), rare_terms=value) for value in ("refuse", "omit")]
    assert ["rare_terms" in plan.to_toml() for plan in plans] == [False, True]


@pytest.mark.parametrize("model", ["logistic", "cox by site", "mixed"])
@pytest.mark.parametrize(
    ("codes", "where"),
    [((0, 1), "cancer = 0"), ((1, 0), "cancer <> 0"), ((2, 1), "cancer = 2"), (("no", "yes"), "cancer = 'no'")],
)
def test_term_that_the_cohort_makes_constant_has_no_estimate(model, codes, where):
    patients = PATIENTS.assign(cancer=np.array(codes)[PATIENTS.cancer])
    answer = ask(replace(MODELS[model]("treated + age * cancer"), where=where), patients, "refuse")
    assert_same_estimates(answer, ask_unchecked(replace(MODELS[model]("treated + age"), where=where), patients))


@pytest.mark.parametrize("is_checked", [False, True])
def test_column_of_the_groups_may_be_a_covariate(is_checked):
    query = replace(MODELS["linear"]("age + cancer"), by="cancer")
    answer = ask(query, rare_terms="refuse") if is_checked else ask_unchecked(query)
    expected = ask_unchecked(replace(query, formula="score ~ age"))
    for group, model in expected.tables.items():
        assert_same_estimates(answer.tables[group], model)


def test_node_that_hides_every_zero_still_refuses_a_constant_flag():
    query = replace(MODELS["linear"]("age + cancer"), where="cancer = 0")
    assert "'cancer'" in run(query, policy=change_rules(POLICY, hide_empty_cells=True)).cause
