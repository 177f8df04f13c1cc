"""Cox models with strata, entry times and weights equal lifelines, or their definition where lifelines departs from it."""

import numpy as np
import pandas as pd
import pytest
from scipy import optimize

import hansa as hs
from hansa.analytics import Analysis, Answer, Cox, Table
from hansa.analytics.inference import concordance, cox_merging
from hansa.analytics.inference.follow_up import FollowUp
from hansa.errors import ConfigError, HansaError, RunError
from tests.analytics.cohorts import (
    COHORT,
    DAILY,
    SECURE,
    ask,
    ask_nodes,
    assert_same,
    compute_jackknife,
    make_cohort,
    repeat_rows,
    split_by_site,
)
from tests.deployment.federation import drive
from tests.generated.disclosure.real_nodes import ask_nodes as ask_real_nodes
from tests.generated.disclosure.real_nodes import make_policy, start_hospitals

pytestmark = pytest.mark.filterwarnings("ignore:::(lifelines|statsmodels|autograd|formulaic|patsy)")
STRATA = [(), ("site",), ("site", "stage"), ("stage",), ("stage", "female")]
PEOPLE = COHORT.assign(patient=COHORT.index)
ENCODED_SUMS = ("moments", "event", "event times", "pairs")
"""The sums whose few numbers are each sent as many limbs or bytes."""
each_kind_of_strata = pytest.mark.parametrize("strata", STRATA, ids="+".join)


def make_query(formula="age + arm", **settings):
    return Cox(formula=formula, time="days", event="died", **settings)


def get_robust_tests(answer):
    return answer.tables["proportional hazards"].columns["robust_chi_squared"]


def make_table(rows):
    data = hs.data.arrays(rows[["age", "female", "days"]], rows.died, features=["age", "female", "days"])
    return Table(data.partition(hs.data.IID(), parties=1, test=0.0).shard(0))


def fit_lifelines(frame, formula, strata=(), **options):
    fitter = pytest.importorskip("lifelines").CoxPHFitter()
    precise = {"precision": 1e-12, "r_precision": 1e-15}
    return fitter.fit(
        frame, "days", "died", formula=formula, strata=list(strata) or None, fit_options=precise, **options
    )


def assert_fit(answer, fit):
    summary = fit.summary.loc[answer.rows]
    names = {
        "coefficient": "coef",
        "standard_error": "se(coef)",
        "hazard_ratio": "exp(coef)",
        "hazard_ratio_low": "exp(coef) lower 95%",
        "hazard_ratio_high": "exp(coef) upper 95%",
    }
    for name, column in names.items():
        np.testing.assert_allclose(answer.columns[name], summary[column], rtol=1e-6, atol=1e-7, err_msg=name)
    assert answer.notes["log_likelihood"] == pytest.approx(fit.log_likelihood_)


@pytest.mark.slow
@each_kind_of_strata
def test_fit_and_diagnostics_equal_lifelines(strata):
    frame = make_cohort(seed=9)
    formula = "bmi + age * arm"
    answer = ask(make_query(formula, strata=strata), frame, secure=True)

    complete = frame.dropna().reset_index(drop=True)
    fit = fit_lifelines(complete, formula, strata)
    assert_fit(answer, fit)
    covariance = fit.variance_matrix_.loc[answer.rows, answer.rows]
    np.testing.assert_allclose(answer.tables["covariance"].values, covariance, rtol=1e-5, atol=1e-9)
    if "site" in strata:
        assert answer.notes["concordance"] == pytest.approx(fit.concordance_index_)


@pytest.mark.parametrize("strata", ["site", "stage"])
def test_proportional_hazards_are_tested_by_the_score_of_a_product_with_time(strata):
    answer = ask(make_query("age", strata=strata, ties="breslow"))
    age, days, died, stratum = (COHORT[name].to_numpy() for name in ("age", "days", "died", strata))

    risks = (days >= days[:, None]) * (stratum == stratum[:, None]) * np.exp(answer["coefficient"]["age"] * age)
    shares = risks / risks.sum(axis=1, keepdims=True)
    variances = died * (shares @ age**2 - (shares @ age) ** 2)
    times = days - np.average(days, weights=variances)
    expected = ((died * times) @ (age - shares @ age)) ** 2 / (variances @ times**2)
    assert answer.tables["proportional hazards"].columns["chi_squared"] == pytest.approx([expected, expected])


@pytest.mark.slow
@pytest.mark.parametrize("strata", ["site", "stage"])
def test_copies_of_a_person_add_no_precision(strata):
    settings = {"strata": strata, "ties": "breslow"}
    expected = ask(make_query("age", robust=True, **settings))
    answer = ask(make_query("age", **settings), pd.concat([PEOPLE, PEOPLE]), person="patient")

    np.testing.assert_allclose(answer.values, expected.values, rtol=1e-6)
    assert get_robust_tests(answer) == pytest.approx(get_robust_tests(expected))
    assert "clustered by person" in str(answer)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"strata": "site"},
        {"strata": "site", "robust": True},
        {"strata": "site", "grid": (20, 40, 60)},
        {"grid": (20, 40, 60), "likelihood_ratio_tests": ("age",)},
    ],
)
def test_splitting_a_follow_up_changes_nothing_even_on_a_coarse_grid(settings):
    middle = (PEOPLE.enrolled + PEOPLE.days) / 2
    intervals = pd.concat([PEOPLE.assign(enrolled=middle), PEOPLE.assign(days=middle, died=0)])
    query = make_query(entry="enrolled", **settings)

    answer = ask_nodes(query, intervals, person="patient")
    assert_same(answer, ask_nodes(query))
    assert ("need no clustering" in str(answer)) != query.robust
    assert "far off" not in str(answer)


def test_start_stop_rows_count_by_their_time_at_risk_in_a_merged_interval():
    # In each stratum, the times 1 and 3 are merged, 5 stays alone, and 6 and 9 are merged.
    events = np.tile(np.bincount([1, 3, 5, 6, 9]), (2, 1))
    axis = {"strata": np.repeat([0, 1], 3), "times": np.tile([3.0, 5.0, 9.0], 2), "tied": np.ones(6, np.uint8)}
    state = cox_merging.add_starts(axis, events)
    assert state["tied"].tolist() == [0, 1, 0] * 2

    entry, time, died = np.array([[-1.0, 0, 1, 2, 6, 7], [10, 1, 4, 5, 9, 7], [0, 1, 0, 1, 0, 0]])
    rows, origins = cox_merging.apply_merging(FollowUp(time, died > 0, entry, np.arange(6) % 2, np.ones(6)), state)
    fractions = [np.bincount(origins, rows.weights * (rows.entry < end) * (end <= rows.time)) for end in (3, 5, 9)]
    expected = [[1, 1, 1], [0.125, 0, 0], [0.5, 0, 0], [0.25, 1, 0], [0, 0, 0.75], [0, 0, 0]]
    assert np.transpose(fractions).tolist() == expected


@pytest.mark.slow
def test_pooled_risk_sets_are_clustered_only_if_the_plan_may_expose_rows():
    query = make_query("age", grid=DAILY)
    twice = pd.concat([PEOPLE, PEOPLE])

    answer = ask_nodes(query, twice, person="patient")
    assert "clusters" not in answer.notes and "treat the rows as independent" in str(answer)
    assert ask(query, twice, person="patient", min_rows=1).notes["clusters"] == len(PEOPLE)
    with pytest.raises(HansaError, match="min_rows"):
        ask_nodes(make_query("age", grid=DAILY, cluster="patient"), twice)


@pytest.mark.slow
@each_kind_of_strata
def test_entry_times_equal_lifelines_also_on_a_daily_grid(strata):
    frame = make_cohort(seed=9)
    answer = ask(make_query(strata=strata, entry="enrolled"), frame)
    assert_fit(answer, fit_lifelines(frame, "age + arm", strata, entry_col="enrolled"))
    assert_same(ask(make_query(strata=strata, entry="enrolled", grid=DAILY), frame), answer)


@pytest.mark.slow
@pytest.mark.parametrize("strata", [(), ("site",)], ids="+".join)
def test_contrasts_and_likelihood_ratio_tests_equal_lifelines(strata):
    formula = "bmi + age * female"
    tests = {"bmi": "age * female", "age:female": "bmi + age + female"}
    settings = {"contrasts": ("age + age:female",), "likelihood_ratio_tests": (*tests, "bmi + age + female")}
    answer = ask(make_query(formula, strata=strata, **settings))

    complete = COHORT.dropna()
    full = fit_lifelines(complete, formula, strata)
    smaller = [fit_lifelines(complete, terms, strata).log_likelihood_ for terms in tests.values()]
    expected = [*(2 * (full.log_likelihood_ - np.array(smaller))), full.log_likelihood_ratio_test().test_statistic]
    assert answer.tables["likelihood ratio tests"].columns["chi_squared"] == pytest.approx(expected, abs=1e-6)

    in_women = fit_lifelines(complete.assign(female=1 - complete.female), formula, strata).summary.loc["age"]
    contrast = answer.tables["contrasts"].columns
    assert contrast["hazard_ratio_low"] == pytest.approx([in_women["exp(coef) lower 95%"]])


@pytest.mark.slow
@pytest.mark.parametrize("strata", ["site", "stage"])
def test_breslow_equals_statsmodels(strata):
    columns = ["age", "female"]
    model = pytest.importorskip("statsmodels.api").PHReg(
        COHORT.days, COHORT[columns], COHORT.died, entry=COHORT.enrolled + 0.5, strata=COHORT[strata].to_numpy(str)
    )
    fit = model.fit()
    answer = ask(make_query("age + female", strata=strata, entry="enrolled", ties="breslow"))
    np.testing.assert_allclose(answer.columns["coefficient"], fit.params, rtol=1e-6)
    np.testing.assert_allclose(answer.columns["standard_error"], fit.bse, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("strata", STRATA[1:4], ids="+".join)
def test_robust_errors_equal_lifelines_without_ties(strata):
    frame = COHORT.assign(days=COHORT.days + np.random.default_rng(0).random(len(COHORT)))
    answer = ask(make_query(strata=strata, robust=True, weights="survey"), frame)
    assert_fit(answer, fit_lifelines(frame, "age + arm", strata, weights_col="survey", robust=True))


@pytest.mark.slow
@pytest.mark.parametrize("strata", ["site", "stage"])
def test_robust_errors_are_the_infinitesimal_jackknife_with_ties_and_entry_times(strata):
    frame = COHORT[:80].assign(days=np.ceil(COHORT.days / 10), enrolled=COHORT.enrolled // 10)
    age, days, enrolled, stratum = (frame[name].to_numpy() for name in ("age", "days", "enrolled", strata))
    is_at_risk = (enrolled < days[:, None]) & (days >= days[:, None]) & (stratum == stratum[:, None])

    def fit(weights):
        def score(beta):
            risks = is_at_risk * weights * np.exp(beta * age)
            return (weights * frame.died.to_numpy()) @ (age - risks @ age / risks.sum(axis=1))

        return optimize.brentq(score, -1, 1, xtol=1e-15)

    beta, error = compute_jackknife(fit, frame.survey.to_numpy())
    answer = ask(
        make_query("age", strata=strata, entry="enrolled", robust=True, ties="breslow"), frame, weight="survey"
    )
    assert [answer[name]["age"] for name in ("coefficient", "standard_error")] == pytest.approx([beta, error], rel=1e-5)


@pytest.mark.slow
def test_local_and_pooled_risk_sets_give_the_same_robust_fit():
    frame = COHORT.assign(centre=COHORT.site)
    settings = {"entry": "enrolled", "robust": True, "weights": "survey"}
    assert_same(ask(make_query(strata="site", **settings), frame), ask(make_query(strata="centre", **settings), frame))


@pytest.mark.slow
@pytest.mark.parametrize("strata", ["site", "stage"])
def test_weight_two_equals_a_repeated_row(strata):
    query = make_query("age", strata=strata, entry="enrolled")
    assert_same(ask(query, weight="copies"), ask(query, repeat_rows(COHORT)))


@pytest.mark.slow
def test_scale_of_sampling_weights_and_offsets_between_sites_change_nothing():
    query = make_query(strata="site", robust=True, weights="survey")
    shifted = COHORT.assign(survey=COHORT.survey * 1e-9, age=COHORT.age + 1e4 * (COHORT.site == "b"))
    answer = ask(query, shifted, secure=True)
    expected = ask(query)

    np.testing.assert_allclose(answer.values, expected.values, rtol=1e-6)
    assert get_robust_tests(answer) == pytest.approx(get_robust_tests(expected), rel=1e-7)
    assert answer.notes["concordance"] == pytest.approx(expected.notes["concordance"])


@pytest.mark.parametrize("seed", range(3))
def test_concordance_counts_the_pairs_of_its_definition(seed):
    rng = np.random.default_rng(seed)
    time, risk, stratum = rng.integers(1, 9, (3, 80))
    rows = FollowUp(time, rng.random(80) < 0.6, time - rng.integers(1, 7, 80), stratum % 3, rng.random(80))

    event_time = time[:, None]
    is_at_risk = (rows.entry < event_time) & ((time > event_time) | ((time == event_time) & ~rows.died))
    is_comparable = rows.died[:, None] & is_at_risk & (rows.stratum[:, None] == rows.stratum)
    pairs = np.outer(rows.weights, rows.weights) * is_comparable
    agreement = (np.sign(risk[:, None] - risk) + 1) / 2
    np.testing.assert_allclose(concordance.sum_pairs(rows, risk), [(pairs * agreement).sum(), pairs.sum()])


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"strata": ("site", "stage"), "robust": True, "entry": "enrolled"}])
def test_default_policy_answers_a_model_by_site_exactly(settings):
    query = make_query(**{"strata": "site", **settings})
    assert_same(ask_nodes(query), ask(query))


def test_model_by_site_sends_nothing_per_time():
    query = Cox(("age", "female"), "days", strata="site")
    tables = list(map(make_table, split_by_site(COHORT).values()))

    state = query.first()
    while isinstance(state, dict):
        sizes = [np.prod(shape) for name, shape in query.shapes(state).items() if name not in ENCODED_SUMS]
        # The largest is the information of both coefficients and their trends, for the test of proportional hazards.
        assert max(sizes) <= 4 * 4 and "times" not in state
        by_party = [query.sums(table, state) for table in tables]
        state = query.next(state, {name: sum(1.0 * sums[name] for sums in by_party) for name in by_party[0]})

    assert state.kind == "cox" and not query.exposes_rows
    assert not any("@site" in table.reading.columns for table in tables)


@pytest.mark.slow
def test_model_by_site_needs_no_secure_sum_if_each_site_has_enough_rows():
    query = make_query("age + female", strata="site")
    assert_same(ask(query, min_rows=5), ask(query))
    with pytest.raises(RunError, match="secure_sum"):
        ask(query, COHORT.drop(COHORT.index[COHORT.site == "c"][15:]), min_rows=5)


@pytest.mark.slow
@pytest.mark.parametrize("strata", [("site", "recorded"), ("recorded",)], ids="+".join)
def test_nodes_refuse_a_covariate_that_varies_in_one_row_of_a_stratum(strata):
    frame = COHORT.assign(recorded=COHORT.female)
    frame.loc[frame.days.where(frame.site == "a").idxmax(), "recorded"] ^= 1
    with pytest.raises(RunError, match=r"'female.* single"):
        ask_nodes(make_query("age + female", strata=strata, grid=(20, 40, 60, 90), ridge=1.0), frame)


@pytest.mark.slow
def test_nodes_merge_a_grid_within_each_pooled_stratum():
    answer = ask_nodes(make_query(strata="stage", grid=DAILY))
    exact = ask(make_query(strata="stage"))
    assert "merged" in str(answer)
    np.testing.assert_allclose(answer.columns["coefficient"], exact.columns["coefficient"], atol=0.1)
    with pytest.raises(HansaError, match="min_rows"):
        ask_nodes(make_query(strata="stage"))


@pytest.mark.parametrize(
    ("formula", "message"),
    [
        ("age + order", "separation .* by 'order'"),
        ("age + female + months", "age, months are collinear"),
        ("age + beds", "beds are collinear or constant"),
    ],
)
def test_model_by_site_without_a_maximum_says_why(formula, message):
    frame = COHORT.assign(order=-COHORT.days + 0.5 * COHORT.died, months=12 * COHORT.age, beds=COHORT.site.map(ord))
    with pytest.raises(RunError, match=message):
        ask(make_query(formula, strata="site", ties="breslow"), frame)


@pytest.mark.slow
def test_ridge_fit_says_so_and_reports_the_likelihood_without_its_penalty():
    answer = ask(make_query("female", strata="site", ridge=30.0, ties="breslow"))
    beta = answer["coefficient"]["female"]

    likelihood = 0.0
    for _, row in COHORT[COHORT.died == 1].iterrows():
        at_risk = COHORT[(COHORT.site == row.site) & (COHORT.days >= row.days)]
        likelihood += beta * row.female - np.log(np.exp(beta * at_risk.female).sum())
    assert answer.notes["log_likelihood"] == pytest.approx(likelihood)
    assert "penalized" in str(answer)


@pytest.mark.slow
def test_rows_that_are_never_at_risk_or_have_no_stratum_are_excluded_and_counted():
    frame = COHORT.copy()
    frame.loc[:9, "enrolled"] = frame.days[:10] + np.arange(10) % 2
    frame.loc[10:14, "stage"] = None
    query = make_query("age", strata=("site", "stage"), entry="enrolled")

    answer = ask(query, frame)
    assert_same(answer, ask(query, COHORT[15:]))
    assert answer.accounting.rows_used == len(COHORT) - 15 and "no time at risk" in str(answer)


def test_stored_column_named_site_divides_each_party():
    query = make_query("age", strata="site")
    tables = {name: rows.rename(columns={"stage": "site"}) for name, rows in split_by_site(COHORT).items()}
    answer = hs.simulate(hs.Plan(Analysis(query=query, min_rows=1)), hs.data.load(tables)).results["server"]

    assert_same(answer, ask(make_query("age", strata=("site", "stage"))))
    assert "column named site" in str(answer)


def test_fit_predicts_the_log_hazard_ratio():
    query = make_query("age + female", strata="stage")
    answer = ask(query)
    rows = split_by_site(COHORT)["a"]
    predicted = query.predict(make_table(rows), answer.fit)
    np.testing.assert_allclose(np.sort(predicted), np.sort(rows[["age", "female"]] @ answer.columns["coefficient"]))


@pytest.mark.slow
def test_events_at_one_time_give_no_test_of_proportional_hazards():
    for strata in ((), "site"):
        answer = ask(make_query("age", strata=strata), COHORT.assign(days=7.0))
        assert "proportional hazards" not in answer.tables and "not tested" in str(answer)


def test_settings_round_trip_and_are_validated():
    plan = hs.Plan(Analysis(query=make_query(strata="site", entry="enrolled")), aggregation=SECURE)
    assert hs.plan.parse(plan.to_toml(), {})[0].digest == plan.digest
    assert make_query(strata="site") == make_query(strata=["site"])

    for settings, message in (
        ({"strata": ("site", "site")}, "duplicate name in strata"),
        ({"strata": "arm"}, "'arm' is constant within its own strata"),
        ({"formula": "1"}, "no covariate"),
    ):
        with pytest.raises(ConfigError, match=message):
            make_query(**settings)
    with pytest.raises(ConfigError, match="time is required"):
        Cox(("age",))


@pytest.mark.slow
def test_real_nodes_answer_by_site_without_permission_for_output_per_site(tmp_path):
    offered = ("age", "female", "stage", "days", "died", "enrolled", "survey")
    policy = make_policy(columns=offered)
    assert not policy.per_site_output

    query = make_query("age + female", strata=("site", "stage"), entry="enrolled", weights="survey")
    frame = COHORT[["site", *offered]].assign(patient=COHORT.site + (COHORT.index // 6).astype(str))

    async def scenario():
        async with start_hospitals(tmp_path, split_by_site(frame), policy, person="patient") as federation:
            return await ask_real_nodes(federation, query)

    answer = drive(scenario(), patience=300.0)
    assert isinstance(answer, Answer), answer
    assert answer.notes["clusters"] == frame.patient.nunique()
    assert_same(answer, ask(query, frame, person="patient"))
