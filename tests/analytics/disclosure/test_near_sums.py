"""Of two sums of one approval that differ in a few people, one is rounded. Everything else stays exact."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Contingency, Cox, Regression, Statistics, Study, TableOne
from hansa.analytics.disclosure.footprints import FootprintLayout
from hansa.analytics.table import Table
from hansa.driver import api
from hansa.driver.runners import ThreadRunner
from hansa.presentation.answer_view import make_view
from tests.generated.disclosure.hospitals import MIN_ROWS, POLICY, change_rules, make_plan, simulate_at_nodes
from tests.generated.disclosure.patients import divide_among_sites, make_patients

PATIENTS = make_patients().assign(ill=lambda frame: 1 * (frame.cd4 < 600))
MEAN = Statistics(("cd4",))
MODEL = Regression(formula="cd4 ~ bmi")
slow = partial(pytest.param, marks=pytest.mark.slow)


def ask(query, patients=PATIENTS, policy=POLICY, is_secure=True, variables=None, **options):
    data = hs.data.load(divide_among_sites(patients), **options)
    plan = make_plan(query, is_secure, variables=variables or {})
    return simulate_at_nodes(plan, data, policy).raise_if_failed().results["server"]


def is_rounded(answer):
    """Return whether an estimate is rounded. Nearly equal numbers of rows are marked by a rule of their own."""
    return any(
        text.startswith("~") and name not in ("count", "rows") and label != "rows"
        for _, table in make_view(answer).walk()
        for name, texts in table.texts.items()
        for label, text in zip(table.rows, texts, strict=True)
    )


def list_rounded(study):
    assert all(table.kind != "withheld" for table in study.tables.values()), study
    return [name for name, table in study.tables.items() if is_rounded(table)]


@pytest.mark.parametrize(
    ("missing", "rounded"), [slow(0, []), (1, ["model"]), slow(MIN_ROWS - 1, ["model"]), slow(MIN_ROWS, [])]
)
def test_the_narrower_analysis_is_rounded_if_it_lacks_a_few_people(missing, rounded):
    patients = PATIENTS.assign(bmi=PATIENTS.bmi.fillna(25).mask(PATIENTS.index < missing))
    study = ask(Study({"model": MODEL, "mean": MEAN, "other": Statistics(("age",), by="arm")}), patients)

    assert list_rounded(study) == rounded
    assert study.tables["mean"]["mean"]["cd4"] == pytest.approx(patients.cd4.mean())


@pytest.mark.slow
@pytest.mark.parametrize("is_secure", [True, False])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (MEAN, replace(MEAN, by="arm")),
        (MEAN, replace(MEAN, weights="visits")),
        (replace(MEAN, by="sex"), Regression(formula="cd4 ~ recorded_sex")),
        (Regression(formula="cd4 ~ planned"), Regression(formula="cd4 ~ given")),
    ],
    ids=["sum of groups", "weights", "changed group", "changed covariate"],
)
def test_other_differences_than_in_the_rows_used_are_found(first, second, is_secure):
    assert list_rounded(ask(Study({"first": first, "second": second}), is_secure=is_secure)) == ["second"]


@pytest.mark.slow
def test_the_tables_that_compare_the_arms_of_a_trial_stay_exact():
    analyses = {"all": Statistics(("cd4", "ill")), "table": TableOne(("cd4",), by="arm")}
    assert list_rounded(ask(Study({**analyses, "primary": Contingency("arm", "ill")}))) == ["all"]


@pytest.mark.slow
def test_a_table_one_is_rounded_in_all_its_forms_but_only_in_the_shared_lines():
    tables = {"by sex": TableOne(("cd4",), by="sex", categorical=("ill",))}
    tables["by arm"] = TableOne(("cd4", "planned"), by="arm", categorical=("ill",))
    formatted = ask(Study(tables)).tables["by arm"].tables["formatted"]
    overall = dict(zip(formatted.rows, formatted.texts[formatted.names[0]], strict=True))

    others = PATIENTS[1:]
    assert overall["cd4, mean (SD)"] == f"~{round(others.cd4.mean(), -1):.0f} (~{round(others.cd4.std(), -1):.0f})"
    assert overall["cd4, median [Q1, Q3]"].startswith(f"~{round(others.cd4.median(), -1):.0f} [~")
    assert overall["ill=1, n (%)"].startswith(f"~{(others.ill.sum() + 5) // 10 * 10} (~")
    assert overall["planned, mean (SD)"] == f"{others.planned.mean():.1f} ({others.planned.std():.1f})"


@pytest.mark.slow
def test_a_total_does_not_undo_the_suppression_in_a_group():
    patients = PATIENTS.assign(ill=PATIENTS.ill.where(PATIENTS.sex == "m", PATIENTS.transplant))
    means = Statistics(("ill", "age"))
    study = ask(Study({"groups": replace(means, by="sex"), "all": means}), patients)

    assert list_rounded(study) == ["groups"]
    assert list(map(bool, study.tables["groups"].tables["sex=m"].get_texts("mean"))) == [True, False]


@pytest.mark.slow
def test_a_total_does_not_count_the_events_of_a_withheld_group():
    patients = PATIENTS.assign(ill=PATIENTS.ill.where(PATIENTS.sex == "m", PATIENTS.transplant))
    model = Regression(formula="ill ~ planned", family="logistic")
    study = ask(Study({"groups": replace(model, by="sex"), "all": model}), patients)

    assert study.tables["groups"].tables["sex=f"].kind == "withheld"
    assert list_rounded(study) == ["groups"]


@pytest.mark.slow
def test_the_sizes_of_groups_are_counts_of_an_outcome():
    model = Regression(formula="ill ~ bmi", family="logistic")
    study = ask(Study({"ages": Statistics(("age",), by="ill"), "model": model}))
    assert list_rounded(study) == ["model"]
    assert np.isnan(study.tables["model"].notes["events"])


@pytest.mark.slow
@pytest.mark.parametrize("is_new_node", [True, False])
@pytest.mark.parametrize(
    ("model", "exact_lines"),
    [
        (Cox(formula="bmi + sex", time="planned", event="ill", strata="site"), 2),
        (Cox(formula="bmi * sex", time="planned", event="ill", strata="site"), 0),
        (Cox(formula="arm + sex", time="planned", event="ill", strata="site"), 0),
        (Regression(formula="ill ~ bmi + sex", family="poisson", exposure="planned"), 2),
        (Regression(formula="ill ~ bmi + sex", family="poisson"), 0),
    ],
    ids=["cox", "interaction", "only factors", "rates", "no follow-up"],
)
def test_a_table_of_a_covariate_does_not_round_the_slopes_of_a_survival_model(model, exact_lines, is_new_node):
    policy = POLICY if is_new_node else change_rules(POLICY, check_implied_counts=True)
    study = ask(Study({"groups": Statistics(("age",), by="sex"), "model": model}), policy=policy)
    assert study.tables["model"].get_texts("coefficient").count("") == (exact_lines if is_new_node else 0)


@pytest.mark.slow
@pytest.mark.parametrize(("checks_implied_counts", "decimals"), [(True, 0), (False, 1)])
def test_new_nodes_keep_the_second_digit_of_the_standard_error(checks_implied_counts, decimals):
    policy = change_rules(POLICY, check_implied_counts=checks_implied_counts)
    model = ask(Study({"mean": MEAN, "model": MODEL}), policy=policy).tables["model"]

    slope, _ = np.polyfit(PATIENTS.bmi[1:], PATIENTS.cd4[1:], 1)
    assert 1 < model["standard_error"]["bmi"] < 10
    assert model["coefficient"]["bmi"] == round(slope, decimals)


def test_only_the_variant_of_a_column_is_rounded():
    answer = ask(Statistics(("cd4", "younger", "bmi")), variables={"younger": "CASE WHEN age < 79 THEN cd4 END"})
    mean = PATIENTS.cd4[PATIENTS.age < 79].mean()
    assert answer.get_texts("mean") == ["", f"~{round(mean, -1):.0f}", ""]


@pytest.mark.slow
def test_the_visits_of_one_person_count_once():
    visits = PATIENTS.assign(mrn=PATIENTS.index).iloc[[0, 1, 2] * 2 * MIN_ROWS + list(range(len(PATIENTS)))]
    assert list_rounded(ask(Study({"mean": MEAN, "model": MODEL}), visits, person="mrn")) == ["model"]


@pytest.mark.slow
def test_a_single_query_and_the_trusted_profile_stay_exact():
    assert not is_rounded(ask(replace(MODEL, by="sex")))
    assert not is_rounded(ask(Study({"mean": MEAN, "model": MODEL}), policy=replace(POLICY, profile="trusted")))


@pytest.mark.slow
def test_groups_show_their_sizes_and_a_small_one_costs_only_itself():
    answer = ask(Statistics(("cd4", "bmi"), by="ward"), PATIENTS.assign(bmi=PATIENTS.bmi.mask(PATIENTS.index < 3)))
    assert answer["rows"] == {f"ward={ward}": (PATIENTS.ward == ward).sum() for ward in "ab"}


@pytest.mark.slow
def test_without_checksums_the_numbers_of_rows_are_compared():
    policy = change_rules(POLICY, scope="site")
    study = ask(Study({"mean": MEAN, "model": MODEL, "groups": replace(MEAN, by="sex")}), policy=policy)

    assert list_rounded(study) == ["model"]
    assert "only by their numbers of rows" in study.sentences[-1]


@pytest.mark.slow
def test_a_driver_gets_the_later_answer_rounded(monkeypatch):
    answers = []

    def main(fed):
        answers.extend([fed.query("model"), fed.query("mean")])

    monkeypatch.setattr(hs.Driven, "_launch", lambda *_: ThreadRunner(partial(api.run_function, main)))
    monkeypatch.setattr("tests.generated.disclosure.hospitals.check", lambda *_: None)
    protocol = hs.Driven(main=f"{__name__}:ask", queries={"mean": MEAN, "model": MODEL}, rounds=0, min_rows=MIN_ROWS)
    plan = hs.Plan(protocol, aggregation=hs.clip(1.0) | hs.secure_sum())
    data = hs.data.load(divide_among_sites(PATIENTS[["cd4", "bmi", "ill"]]), target="ill", missing="mean")

    simulate_at_nodes(plan, data).raise_if_failed()
    assert list(map(is_rounded, answers)) == [False, True]


def test_checksums_depend_on_the_key():
    table = Table(hs.data.load(PATIENTS[["cd4", "ill"]], target="ill").partition(hs.data.IID(), parties=1).shard(0))
    MEAN.check(table)
    layout = FootprintLayout(MEAN, MEAN.first(), 5)

    first, again, other = (layout.read(layout.compute_sums(table, key, 1))[0].checksums for key in (b"a", b"a", b"b"))
    assert first == again
    assert not np.equal(first, other).any()
