"""Inferential queries equal statsmodels, lifelines and SciPy on the pooled file."""

from __future__ import annotations

from datetime import date

import numpy as np
import pytest
from scipy import optimize, stats

import hansa as hs
from hansa.analytics import Analysis, Contingency, Cox, GroupComparison, Regression, Survival
from hansa.analytics.inference import event_times
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError, DataError, RunError
from hansa.simulation.simulate import try_simulate

pd = pytest.importorskip("pandas")

pytestmark = pytest.mark.filterwarnings("ignore:::(lifelines|statsmodels|autograd|formulaic|patsy)")
SECURE = hs.clip(1.0) | hs.secure_sum()
SEEDS = range(12)
RESPONSES = {"linear": "pressure", "logistic": "died", "poisson": "visits"}


def make_cohort(seed=0, rows=300):
    rng = np.random.default_rng(seed)
    age, arm = rng.normal(60, 10, rows).round(1), rng.choice(["drug", "placebo", "sürgery"], rows, p=[0.5, 0.4, 0.1])
    effect, years = 0.04 * (age - 60) + 0.5 * (arm == "placebo"), rng.uniform(0.5, 3, rows).round(2)
    death, last_seen = np.ceil(rng.exponential(40 * np.exp(-effect))), rng.integers(5, 90, rows)
    return pd.DataFrame({
        "site": np.where(arm == "sürgery", "a", rng.choice([*"abc"], rows)),  # one level exists at a single party
        "age": age, "arm": arm, "ward": rng.choice([2, 10, 41000121], rows), "years": years,
        "bmi": np.where(rng.random(rows) < 0.1, np.nan, rng.lognormal(3.2, 0.2, rows).round(2)),
        "pressure": (130 + 10 * effect + rng.normal(0, 8, rows)).round(1), "visits": rng.poisson(years * np.exp(effect)),
        "days": np.minimum(death, last_seen), "died": (death <= last_seen).astype(int),
        "copies": rng.integers(0, 4, rows), "survey": rng.lognormal(0, 0.5, rows).round(3),
    })  # fmt: skip


COHORT = make_cohort()


@pytest.fixture
def ask(tmp_path):
    def run(query, frame=COHORT, options="", secure=False, min_rows=None):
        file = tmp_path / f"{len([*tmp_path.iterdir()])}.csv"
        frame.assign(label=np.arange(len(frame)) % 2).to_csv(file, index=False)
        target = "" if "target=" in options else "&target=label"
        data = hs.data.load(f"csv:{file}?party=site&missing=keep{target}{options}")
        protocol = Analysis(query=query, min_rows=min_rows or (5 if secure else 1))
        plan = hs.Plan(protocol, aggregation=SECURE if secure else hs.mean())
        return hs.simulate(plan, data).results["server"]

    return run


def repeat_rows(frame):
    return frame.loc[frame.index.repeat(frame.copies)].reset_index(drop=True)


def fit_glm(family, terms, frame, fit=None, **options):
    sm = pytest.importorskip("statsmodels.api")
    families = {"linear": sm.families.Gaussian, "logistic": sm.families.Binomial, "poisson": sm.families.Poisson}
    model = sm.GLM.from_formula(f"{RESPONSES[family]} ~ {terms}", frame, family=families[family](), **options)
    return model.fit(tol=1e-13, **(fit or {"use_t": family == "linear"}))


def fit_cox(frame, columns, **options):
    fitter = pytest.importorskip("lifelines").CoxPHFitter()
    precise = {"precision": 1e-12, "r_precision": 1e-15}
    return fitter.fit(frame[[*columns, "days", "died"]], "days", "died", fit_options=precise, **options)


def assert_coefficients(answer, coefficients, errors, rtol=1e-6):
    names = [name.replace("(intercept)", "Intercept") for name in answer.rows]
    assert sorted(names) == sorted(coefficients.index)
    np.testing.assert_allclose(answer.columns["coefficient"], coefficients[names], rtol=rtol, atol=1e-8)
    np.testing.assert_allclose(answer.columns["standard_error"], errors[names], rtol=rtol)


def assert_same(answer, expected, rtol=1e-8):
    assert (answer.rows, answer.names) == (expected.rows, expected.names)
    np.testing.assert_allclose(answer.values, expected.values, rtol=rtol, atol=1e-12)
    for name in expected.notes.keys() - {"rows", "events", "rounds"}:
        np.testing.assert_allclose(answer.notes[name], expected.notes[name], rtol=rtol)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("family", RESPONSES)
def test_glm_with_factors_and_missing_values_matches_statsmodels(ask, family, seed):
    frame = make_cohort(seed)
    query = Regression(("age", "arm", "ward", "bmi"), RESPONSES[family], family, factors=("ward",))
    answer = ask(query, frame, secure=True)

    # A linear model's exact errors would give a small cell of two factors.
    cells = frame.dropna().groupby(["arm", "ward"]).size()
    if family == "linear" and cells.min() < 5:
        assert "covariance" not in answer.tables
        answer = ask(query, frame, secure=True, min_rows=1)

    fit = fit_glm(family, "age + arm + C(ward) + bmi", frame)
    assert_coefficients(answer, fit.params, fit.bse)
    assert answer["p_value"]["age"] == pytest.approx(fit.pvalues["age"], rel=1e-4)
    assert family == "linear" or answer.notes["log_likelihood"] == pytest.approx(fit.llf)
    assert "The reference level of arm is drug." in answer.sentences


@pytest.mark.slow
@pytest.mark.parametrize("family", RESPONSES)
def test_glm_with_offset_and_survey_weights_matches_statsmodels(ask, family):
    exposure = {"exposure": "survey"} if family == "poisson" else {}
    query = Regression(("age",), RESPONSES[family], family, offset="years", robust=True, **exposure)
    answer = ask(query, COHORT.assign(w=COHORT.survey * 1e9), "&weight=w", True)
    options = {"offset": COHORT.years, "var_weights": COHORT.survey, **dict.fromkeys(exposure, COHORT.survey)}
    fit = fit_glm(family, "age", COHORT, {"cov_type": "HC0"}, **options)
    assert_coefficients(answer, fit.params, fit.bse)
    assert "sandwich" in str(answer)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("tied", [True, False])
def test_cox_at_exact_times_matches_lifelines(ask, tied, seed):
    frame = make_cohort(seed)
    frame["days"] += 0 if tied else np.random.default_rng(seed).random(len(frame))
    answer = ask(Cox(("age", "arm", "bmi"), "days", event="died"), frame, secure=True)
    fit = fit_cox(frame.dropna(), ["age", "arm", "bmi"], formula="age + arm + bmi")
    assert_coefficients(answer, fit.params_, fit.standard_errors_, 1e-5)
    assert answer.notes["log_likelihood"] == pytest.approx(fit.log_likelihood_)
    # lifelines' score residuals are exact only without ties.
    query = Cox(("age",), "days", event="died", robust=not tied)
    fit = fit_cox(frame, ["age", "survey"], weights_col="survey", robust=not tied)
    assert_coefficients(ask(query, frame, "&weight=survey"), fit.params_, fit.standard_errors_, 1e-5)


@pytest.mark.slow
def test_breslow_matches_statsmodels(ask):
    fit = pytest.importorskip("statsmodels.api").PHReg(COHORT.days, COHORT[["age"]], COHORT.died).fit()
    answer = ask(Cox(("age",), "days", tuple(range(1, 91)), "died", ties="breslow"))
    assert_coefficients(answer, pd.Series(fit.params, ["age"]), pd.Series(fit.bse, ["age"]))
    assert not answer.sentences


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_kaplan_meier_and_log_rank_match_lifelines(ask, seed):
    lifelines, frame = pytest.importorskip("lifelines"), make_cohort(seed)
    answer = ask(Survival("days", event="died", by="arm", interval="log-log"), frame, secure=True, min_rows=1)
    test = lifelines.statistics.multivariate_logrank_test(frame.days, frame.arm, frame.died)
    assert answer.notes["p_value"] == pytest.approx(test.p_value)
    times = np.array(answer.rows, float)
    for arm, rows in frame.groupby("arm"):
        fit = lifelines.KaplanMeierFitter().fit(rows.days, rows.died, timeline=times)
        expected = np.column_stack([fit.survival_function_, fit.confidence_interval_])
        expected[(times > rows.days.max()) & (expected[:, 0] > 0)] = np.nan
        curves = [answer.columns[f"arm {arm} {name}"] for name in ("survival", "ci_lower", "ci_upper")]
        np.testing.assert_allclose(np.transpose(curves), expected, atol=1e-9)
        assert answer.notes[f"arm {arm} median"] == fit.median_survival_time_


@pytest.mark.slow(except_for=["Regression0", "Regression2"])
@pytest.mark.parametrize(
    "query",
    [
        *(Regression(("age",), target, family) for family, target in RESPONSES.items()),
        Cox(("age",), "days", event="died"),
        Cox(("age",), "days", (10, 30, 60), "died", ties="breslow"),
        Survival("days", event="died", by="ward", groups=(2, 10)),
        GroupComparison("bmi", "ward", (2, 10, 41000121)),
        Contingency("arm", "died", ("drug", "placebo"), (0, 1)),
    ],
    ids=lambda query: type(query).__name__,
)
def test_weight_two_equals_a_repeated_row(ask, query):
    weighted = ask(query, COHORT, "&weight=copies")
    assert_same(weighted, ask(query, repeat_rows(COHORT)))
    assert "frequencies" in str(weighted)


@pytest.mark.slow
@pytest.mark.parametrize(("scale", "shift"), [(1e9, 0), (1e-9, 0), (1, 1e9), (1e9, 1e18)])
def test_results_do_not_depend_on_units(ask, scale, shift):
    base = COHORT.assign(age=COHORT.age.round(), pressure=COHORT.pressure.round())
    frame = base.assign(**{name: base[name] * scale + shift for name in ("age", "pressure", "days")})
    frame["visits"] *= scale
    queries = [Regression(("age",), target, family) for family, target in RESPONSES.items()]
    for query in (*queries, Cox(("age",), "days", event="died")):
        unit = 1 if query is queries[0] else scale
        expected, answer = ask(query, base)["coefficient"]["age"], ask(query, frame, secure=True)
        assert answer["coefficient"]["age"] * unit == pytest.approx(expected, rel=1e-6)
    query = GroupComparison("pressure", "died", (0, 1))
    assert ask(query, frame, secure=True).notes == pytest.approx(ask(query, base).notes, rel=1e-6)


@pytest.mark.slow(except_for=["poisson-0"])
@pytest.mark.parametrize("direction", [0, 1])
@pytest.mark.parametrize("family", ["logistic", "poisson", "cox"])
def test_separation_names_the_column_and_ridge_resolves_it(ask, family, direction):
    marker = (np.arange(len(COHORT)) % 7 == 0) & (COHORT.died == 0)
    frame = COHORT.assign(marker=(marker == direction) * 1e-6, age=COHORT.age * 1e-9)

    def make(ridge):
        if family == "cox":
            return Cox(("age", "marker"), "days", event="died", ridge=ridge)
        return Regression(("age", "marker"), "died", family, ridge)

    with pytest.raises(RunError, match=r"separation .* by 'marker':.*set ridge"):
        ask(make(0.0), frame)
    assert np.isfinite(ask(make(1e-12), frame).values[:2]).all()


@pytest.mark.slow(except_for=["query2-the columns age, months are collinear"])
@pytest.mark.parametrize(
    ("query", "message"),
    [
        (Regression(("bmi", "age"), "old", "logistic"), "separation .* by 'age':"),
        (Cox(("age", "order"), "days", event="died"), "separation .* by 'order':"),
        (Regression(("age", "bmi", "months"), "pressure"), "the columns age, months are collinear"),
        (Cox(("age", "bmi", "months"), "days", event="died"), "the columns age, months are collinear"),
        (Regression(("age",), "died", "logistic", event_value=7), "no row has the event"),
        (
            Regression(("arm",), "pressure", reference={"arm": "Drugs"}),
            "'Drugs' of 'arm' has too few rows or does not occur",
        ),
    ],
)
def test_fit_without_a_maximum_says_why(ask, query, message):
    with pytest.raises(RunError, match=message):
        ask(query, COHORT.assign(old=(COHORT.age > 60) * 1, order=-COHORT.days, months=12 * COHORT.age + 6))


def test_outlier_is_no_separation(ask):
    outlier = COHORT.days.where(COHORT.died == 1).idxmin()
    frame = COHORT.assign(age=COHORT.age.mask(COHORT.index == outlier, 99999999.0))
    query = Regression(("age",), "died", "logistic")
    expected = ask(query, COHORT.drop(outlier))["coefficient"]
    assert ask(query, frame)["coefficient"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow(except_for=["1-0-named5"])
@pytest.mark.parametrize(
    ("event", "other", "named"),
    [
        ("DECEASED", "LIVING", None),
        ("yes", "no", None),
        (True, False, None),
        ("a", "b", "a"),
        (2, 1, 2),
        (1, 0, (1, 3)),
    ],
)
def test_event_is_named_or_unambiguous(ask, event, other, named):
    frame = COHORT.assign(status=np.where(COHORT.died, event, other))
    for make in (
        lambda name, value: Survival("days", (20, 40), name, event_value=value),
        lambda name, value: Regression(("age",), name, "logistic", event_value=value),
    ):
        answer = ask(make("target", named), frame, "&target=status")
        assert_same(answer, ask(make("died", None)))
        assert event is True or f"The event is target = {event}" in str(answer)


def test_ambiguous_event_is_rejected_before_round_one(ask):
    with pytest.raises(DataError, match="is the event\\? Set event_value"):
        ask(Cox(("age",), "days", event="status"), COHORT.assign(status=np.where(COHORT.died, "a", "b")))


def test_variant_spelling_counts_as_the_event(ask):
    cohort = COHORT.assign(status=np.where(COHORT.died, "Dead", "alive"))
    with pytest.warns(UserWarning, match="'Dead', which counts as the event"):
        answer = ask(Cox(("age",), "days", event="status", event_value="dead"), cohort)
    assert_same(answer, ask(Cox(("age",), "days", event="died")))


@pytest.mark.slow
def test_rare_level_is_neither_named_nor_fitted(ask):
    frame = COHORT.assign(arm=COHORT.arm.mask(COHORT.index < 3, "secret"))
    model = Regression(("arm",), "pressure", reference={"arm": "placebo"})
    with pytest.raises(RunError, match="'arm' has a value that fewer than min_rows") as refusal:
        ask(model, frame, secure=True)
    assert "secret" not in str(refusal.value)

    answer = ask(model, frame[3:], secure=True)
    levels = {"arm": ("placebo", "drug", "absent", "sürgery")}
    listed = ask(Regression(("arm",), "pressure", levels=levels), frame)
    assert_same(answer, listed)
    assert answer.rows == ["(intercept)", "arm[T.drug]", "arm[T.sürgery]"] and answer.notes["rows"] == len(frame) - 3
    assert "absent has no complete rows" in str(listed) and "not among its levels" in str(listed)
    with pytest.raises(RunError):  # without secure aggregation, a party would show its own small counts
        ask(Regression(("arm",), "pressure"), frame, min_rows=5)


def test_grid_says_what_it_changes_and_curve_ends_at_last_follow_up(ask):
    exact, coarse = (ask(Survival("days", grid, "died")) for grid in (tuple(range(1, 121)), (30, 60, 120)))
    assert exact.sentences == ["A curve ends at its group's last follow-up."] and np.isnan(exact["survival"]["120"])
    assert coarse["survival"]["60"] == pytest.approx(exact["survival"]["60"], abs=0.02) and "actuarial" in str(coarse)
    assert "has tied the times" in str(ask(Cox(("age",), "days", (30, 60), "died")))


def test_exact_times_need_a_policy_that_allows_single_rows():
    queries = [
        Survival("days"),
        Cox(("age",), "days"),
        Cox(("age",), "days", (1,), robust=True),
        Survival("days", (1,)),
    ]
    plans = [hs.Plan(Analysis(query=query), aggregation=SECURE) for query in queries]
    assert [summary_of(plan).rests_on for plan in plans] == [1, 1, 1, 5]


def test_event_times_decode_exactly_even_from_a_table_that_is_too_small():
    times = np.random.default_rng(0).normal(size=500).repeat(2)
    state = event_times.start_search(100)
    while "times" not in state:
        state = event_times.decode_times(
            sum(event_times.encode_times(part, state) for part in np.split(times, 8)), state
        )
    assert state["times"].tolist() == np.unique(times).tolist() and {*state["counts"]} == {2}


@pytest.mark.parametrize(
    ("values", "options"),
    [(("x", "y"), ""), ((2**60, 2**60 + 1), ""), ((date(2024, 1, 31), date(2024, 2, 1)), "&parse_dates=group")],
)
def test_groups_are_named_by_their_own_values(ask, values, options):
    frame = COHORT.assign(group=[values[died] for died in COHORT.died])
    expected = stats.ttest_ind(*(frame.age[frame.died == died] for died in (0, 1)), equal_var=False)
    for groups in (values, ()):
        answer = ask(GroupComparison("age", "group", groups), frame, options)
        assert answer.rows == [f"group {value}" for value in values]
        assert answer.notes["p_value"] == pytest.approx(expected.pvalue)


def test_comparison_handles_empty_and_constant_groups(ask):
    frame = COHORT.assign(age=COHORT.age.mask(COHORT.ward == 2, 0.1), flat=0.1)
    answer = ask(GroupComparison("age", "ward", (2, 3, 10, 41000121)), frame)
    expected = stats.f_oneway(*(rows.age for _, rows in frame.groupby("ward")))
    assert answer.notes["f"] == pytest.approx(expected.statistic) and answer["std"]["ward 2"] == 0
    flat = ask(GroupComparison("flat", "ward", (2, 10, 41000121)), frame)
    assert np.isnan(flat.notes["p_value"]) and "constant" in str(flat) and "ward = 3 has no" in str(answer)


def test_independence_test_leaves_out_empty_categories(ask):
    frame = COHORT[:40]
    answer = ask(Contingency("arm", "ward", ("drug", "none", "placebo", "sürgery")), frame)
    expected = stats.chi2_contingency(pd.crosstab(frame.arm, frame.ward))
    pearson = [answer.notes[name] for name in ("chi_squared", "degrees_of_freedom", "p_value")]
    assert pearson == pytest.approx([expected.statistic, expected.dof, expected.pvalue])
    assert "empty categories arm none" in str(answer) and "expected counts are below 5" in str(answer)


def test_settings_round_trip_and_are_validated():
    query = Cox(("arm",), "days", event_value=(2, "dead"), levels={"arm": ("a", 2**60, 1)}, reference={"arm": 1})
    plan = hs.Plan(Analysis(query=query), aggregation=SECURE)
    parsed = hs.plan.parse(plan.to_toml(), {})[0]
    assert parsed.digest == plan.digest and {parsed.protocol.query} == {query}
    for settings, message in (
        ({"exposure": "years"}, "needs family='poisson'"),
        ({"factors": ("b",)}, "not in columns"),
    ):
        with pytest.raises(ConfigError, match=message):
            Regression(("a",), **settings)


def test_codes_among_words_are_matched(ask):
    frame = COHORT.assign(ward=COHORT.ward.astype(str).replace("41000121", "other"))
    answer = ask(GroupComparison("age", "ward", (2, "other")), frame, "&encode=ward")
    assert answer.columns["count"] == [(frame.ward == label).sum() for label in ("2", "other")]


def test_perfect_fit_has_no_error(ask):
    answer = ask(Regression(("age",), "pressure"), COHORT.assign(pressure=3.0), secure=True)
    assert answer.columns["coefficient"] == [3.0, 0.0] and answer.columns["standard_error"] == [0.0, 0.0]


@pytest.mark.slow
def test_cox_keeps_its_digits_when_hazards_span_twenty_orders_of_magnitude(ask):
    rng = np.random.default_rng(0)
    dose = rng.lognormal(0, 1.3, 500)[: len(COHORT)]
    frame = COHORT.assign(dose=dose, days=rng.exponential(size=len(dose)) * np.exp(-dose), died=1)
    fit = pytest.importorskip("statsmodels.api").PHReg(frame.days, frame[["dose"]], frame.died).fit()
    answer = ask(Cox(("dose",), "days", event="died"), frame, secure=True)
    assert_coefficients(answer, pd.Series(fit.params, ["dose"]), pd.Series(fit.bse, ["dose"]))


@pytest.mark.slow
def test_separation_is_reported_when_a_linear_program_finds_it():
    outcomes = set()
    for seed in range(240):
        rng = np.random.default_rng(seed)
        x = np.column_stack([rng.lognormal(0, 2, 40), np.arange(40) < 4, rng.normal(size=40)])
        y = (rng.logistic(size=40) < 3 * x[:, 2] + x[:, 0] - 1).astype(int)
        signed = np.column_stack([np.ones(40), x]) * (2 * y - 1)[:, None]
        separable = optimize.linprog(-signed.sum(axis=0), -signed, np.zeros(40), bounds=(-1, 1)).fun < -1e-7
        data = hs.data.arrays(x, y, features=[*"abc"]).partition(hs.data.IID(), parties=1)
        run = try_simulate(hs.Plan(Analysis(query=Regression((*"abc",), family="logistic"), min_rows=1)), data)
        reported = "perfect separation" in str(run.error)
        assert reported or (run.status == "completed" and not separable)
        if reported and not separable:  # the maximum is finite, but the likelihood is flat around it
            assert (
                not pytest.importorskip("statsmodels.api")
                .Logit(y, signed * signed[:, :1])
                .fit(disp=0, maxiter=200)
                .bse.max()
                < 1e3
            )
        outcomes.add(separable)
    assert outcomes == {False, True}
