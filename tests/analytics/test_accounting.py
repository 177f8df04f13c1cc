"""Every answer accounts for its rows, sites and labels, and no count that it shows reveals a small one."""

import itertools
import json
from base64 import b64decode
from dataclasses import replace

import msgspec
import numpy as np
import pandas as pd
import pytest
from msgspec import UNSET

import hansa as hs
from hansa import analytics
from hansa.aggregation import Contribution
from hansa.analytics import Analysis, Attrition, Cox, Histogram, RecordLevelDP, Regression, Statistics
from hansa.analytics.accounting.row_counts import READ, USED, RowCounts, RowFlow
from hansa.analytics.compound.query import CompoundQuery
from hansa.analytics.row_selection import RowSelection, require_all_columns
from hansa.config import registry
from hansa.core.disclosure import Criteria
from hansa.core.message import decode, fields_of
from hansa.deployment.wire.worker_messages import Result
from hansa.deployment.worker.result import wrap_message
from hansa.presentation.accounting import AbsentLabel, Accounting, Exclusion
from hansa.simulation import Crash, FaultPlan
from tests.analytics.separate_tables import SECURE, ask, read_apart
from tests.deployment.federation import drive
from tests.generated.disclosure.hospitals import SITES
from tests.generated.disclosure.real_nodes import make_policy, start_hospitals

# A simulation also warns of a column that a criterion finds empty, or without a label.
pytestmark = pytest.mark.filterwarnings("ignore:at site")

XY = ("x", "y")
RANGE = {"low": (-4.0, -4.0), "high": (4.0, 4.0)}
ARMS = ("drug", "placebo")
GRID = (2.0, 4.0, 6.0)


def has_all(*columns):
    return lambda rows: rows[list(columns)].notna().all(axis=1)


def has_any(*columns):
    return lambda rows: rows[list(columns)].notna().any(axis=1)


def has_arm_and(*columns):
    return lambda rows: has_all(*columns)(rows) & rows.arm.isin(ARMS)


SUBJECTS = {
    "attrition": (Attrition(), has_all()),
    "statistics": (Statistics(XY), has_any(*XY)),
    "correlation": (analytics.Correlation(XY), has_any(*XY)),
    "quantiles": (analytics.Quantiles(("x",), (0.5,)), has_all("x")),
    "quantile_sketch": (analytics.QuantileSketch(XY, (0.5,), 0.1, min_value=0.01, max_value=10.0), has_any(*XY)),
    "principal_components": (analytics.PrincipalComponents(XY), has_all(*XY)),
    "histogram": (Histogram("x", (0.0,)), has_all("x")),
    "drift": (analytics.Drift("y", (0.0,)), has_all("y")),
    "quality": (analytics.DataQuality(XY), has_all()),
    "kmeans": (analytics.KMeans(XY, 2, rounds=2, **RANGE), has_all(*XY)),
    "gaussian_mixture": (analytics.GaussianMixture(XY, 1, rounds=2, **RANGE), has_all(*XY)),
    "frequent_values": (analytics.HeavyHitters("arm", values=ARMS), has_arm_and()),
    "frequency_sketch": (analytics.FrequencySketch("arm", 10, width=64), has_all("arm")),
    "distinct_values": (analytics.DistinctValues(("arm", "x"), size=1024), has_all("arm", "x")),
    "contingency": (analytics.Contingency("arm", "died", ARMS, (0, 1)), has_arm_and()),
    "comparison": (analytics.GroupComparison("x", "arm", ARMS), has_arm_and("x")),
    "table_one": (analytics.TableOne(XY, "arm", groups=ARMS), has_arm_and()),
    "regression": (Regression(("x", "arm"), "y", levels={"arm": ARMS}), has_arm_and(*XY)),
    "mixed_model": (analytics.MixedModel(formula="y ~ x + arm", levels={"arm": ARMS}), has_arm_and(*XY)),
    "performance": (analytics.Performance("x", "y", family="linear"), has_all(*XY)),
    "survival": (analytics.Survival("months", GRID, "died", "arm", ARMS), has_arm_and()),
    "balance": (analytics.Balance("arm", XY, arms=ARMS), has_arm_and()),
    "cox": (Cox(("x",), "months", GRID, "died"), has_all("x")),
}
"""Each query, with a function that returns the mask of the rows that it uses."""


def draw_sites():
    """Return three sites' tables. The last has no value of x, y or arm."""
    sites = {}
    for index, site in enumerate(SITES):
        rng = np.random.default_rng(index)
        rows = pd.DataFrame(
            {
                "age": rng.integers(20, 90, 200),
                "x": rng.normal(size=200).round(2),
                "y": rng.normal(size=200).round(2),
                "arm": rng.choice([*ARMS, "other"], 200),
                "months": rng.integers(1, 9, 200),
                "died": rng.integers(0, 2, 200),
            }
        )
        for column in ("x", "y", "arm"):
            is_missing = rng.random(200) < (1.0 if site == SITES[-1] else 0.3)
            rows[column] = rows[column].mask(is_missing)
        sites[site] = rows
    return sites


def test_every_query_is_a_subject():
    names = set(registry.BUILT_IN["queries"])
    compound = {name for name in names if issubclass(registry.find("queries", name), CompoundQuery)}
    assert names - compound == SUBJECTS.keys() - compound  # a compound query reports the accounting of its parts


@pytest.mark.slow(except_for=["attrition-secure", "histogram-secure", "quality-plain"])
@pytest.mark.parametrize(("name", "form"), [(name, form) for name in SUBJECTS for form in ("plain", "secure")])
def test_counts_equal_pandas(name, form):
    query, find_used = SUBJECTS[name]
    sites = draw_sites()
    used_by_site = [int(find_used(rows).sum()) for rows in sites.values()]

    settings = (1, hs.mean()) if form == "plain" else (5, SECURE)
    accounting = ask(query, read_apart(sites), *settings).accounting
    assert (accounting.rows_read, accounting.rows_used) == (600, sum(used_by_site))
    assert sum(step.rows for step in accounting.left_out) == 600 - sum(used_by_site)
    assert (accounting.sites, accounting.contributing_sites) == (3, np.count_nonzero(used_by_site))


@pytest.mark.usefixtures("no_output_checker")
def test_rows_are_left_out_for_the_first_reason_that_applies():
    sites = {site: rows.assign(weight=(rows.age > 30) * 1.5) for site, rows in draw_sites().items()}
    pooled = pd.concat(sites.values())
    weighted = pooled[pooled.weight > 0]
    complete = weighted.dropna(subset=["x", "arm"])

    answer = ask(SUBJECTS["comparison"][0], hs.data.load(sites, weight="weight"), 5, hs.mean())
    assert answer.accounting.left_out == [
        Exclusion("a missing or zero weight", len(pooled) - len(weighted)),
        Exclusion("a missing value in x or arm", len(weighted) - len(complete)),
        Exclusion("an unlisted or rare value of arm", (complete.arm == "other").sum()),
    ]
    assert f"Rows: 600 read, {(complete.arm != 'other').sum()} used, from 2 of 3 sites" in str(answer)


def test_counts_cover_the_sites_that_remain_after_a_dropout():
    plan = hs.Plan(Analysis(query=Statistics(("age",)), quorum=0.5, deadline=5.0), aggregation=hs.mean())
    faults = FaultPlan(crashes=(Crash("south", at=1.0),), delay=(0.6, 0.6))
    run = hs.simulate(plan, hs.data.load(draw_sites()), faults=faults)

    accounting = run.results["server"].accounting
    assert (accounting.rows_read, accounting.rows_used, accounting.sites) == (400, 400, 2)


def with_gaps(rows_by_column):
    """Return sites whose only missing values are the first of some columns at one site."""
    sites = {site: rows[["age", "months"]].astype(float) for site, rows in draw_sites().items()}
    for column, count in rows_by_column.items():
        sites["north"].loc[: count - 1, column] = np.nan
    return hs.data.load(sites)


@pytest.mark.parametrize("aggregation", [SECURE, hs.mean()], ids=["secure", "plain"])
def test_small_number_of_missing_values_is_hidden(aggregation):
    data = with_gaps({"age": 2})
    accounting = ask(Statistics(("age",)), data, 5, aggregation).accounting
    assert (accounting.rows_read, accounting.rows_used) == (598, 598)
    assert (accounting.left_out, accounting.approximate) == ([], "read")

    assert ask(Statistics(("age", "months")), data, 5, aggregation).get_texts("count") == ["~600", ""]
    quality = ask(analytics.DataQuality(("age", "months")), data, 5, aggregation)
    np.testing.assert_array_equal(quality.columns["missing"], [np.nan, 0])


def test_accounting_of_an_earlier_release_opens():
    stored = {"rows_read": 9, "excluded": [{"reason": "adults", "rows": 1}], "left_out": [], "rows_used": 8}
    accounting = msgspec.convert(stored | {"sites": 2, "contributing_sites": 2, "absent_labels": []}, Accounting)
    assert str(accounting) == 'Rows: 9 read, 8 used, from 2 of 2 sites\n  excluded by the criterion "adults": 1'


def test_server_of_a_plain_sum_sees_no_small_cohort_and_nothing_that_reveals_it():
    plan = hs.Plan(Analysis(query=Attrition()), aggregation=hs.mean(), cohort={"recorded": "age IS NOT NULL"})
    run = hs.simulate(plan, with_gaps({"age": 197}), record=("server",))
    sent = {number for message in run.view("server").of(Contribution) for number in message.delta.array.tolist()}
    assert 200 in sent and not sent & {3, 197}


@pytest.mark.usefixtures("no_output_checker")
def test_rows_used_do_not_reveal_a_rare_value_that_the_answer_omits():
    sites = {site: pd.DataFrame({"ward": ["a", "b"] * 20}) for site in SITES}
    sites["north"].loc[0, "ward"] = "c"
    answer = ask(analytics.HeavyHitters("ward"), hs.data.load(sites), 5, SECURE)
    assert answer["count"] == {"b": 60, "a": 59}
    assert answer.accounting.rows_read is answer.accounting.rows_used is None


@pytest.mark.parametrize("hide_empty_cells", [False, True])
def test_no_subtraction_recovers_a_withheld_count(hide_empty_cells):
    flow = RowFlow(("first", "second"), RowSelection([require_all_columns(["x"])]))
    rules = Criteria(min_rows=5, hide_empty_cells=hide_empty_cells)
    for parts in itertools.product((0, 1, 4, 30), repeat=5):
        counts = np.array([sum(parts), *parts], float)
        withheld = flow.find_withheld(RowCounts(counts, counts), rules)
        is_small = 0 < counts[USED] < 5 or (counts[USED] == 0 and hide_empty_cells)
        assert withheld.any() == withheld[USED] == is_small

        # If the rows read are shown, the withheld counts follow only as a sum, of several and not a small one.
        hidden = counts[withheld]
        assert withheld[READ] or len(hidden) == 0 or (len(hidden) > 1 and hidden.sum() >= 5)


@pytest.mark.usefixtures("no_output_checker")
def test_many_rows_of_one_person_are_a_small_cohort():
    sites = {site: rows[["age"]].assign(mrn=range(200)) for site, rows in draw_sites().items()}
    sites["north"].loc[:11, ["mrn", "age"]] = [0, 97]
    accounting = ask(Attrition(), hs.data.load(sites, person="mrn"), cohort={"oldest": "age > 95"}).accounting

    assert (accounting.rows_read, accounting.excluded[0].rows, accounting.rows_used) == (600, None, None)


def test_noisy_answer_has_a_remark_in_place_of_counts():
    plan = hs.Plan(
        Analysis(query=Histogram("x", (0.0,)), record_level_dp=RecordLevelDP(epsilon=1.0)), aggregation=hs.mean()
    )
    run = hs.simulate(plan, hs.data.load(draw_sites()), record=("server",))
    assert run.results["server"].accounting is UNSET
    assert "not counted" in run.results["server"].sentences[-1]
    assert {message.delta.array.size for message in run.view("server").of(Contribution)} == {2}


@pytest.mark.usefixtures("no_output_checker")
def test_result_files_have_the_accounting(tmp_path):
    plan = hs.Plan(Analysis(query=Statistics(("x",))))
    answer = hs.simulate(plan, hs.data.load(draw_sites()), folder=tmp_path).results["server"]
    counts = pd.read_csv(tmp_path / "accounting.csv", index_col="step")["count"]
    assert (counts["rows read"], counts["rows used"]) == (600, answer["count"]["x"])

    forms = wrap_message(answer, plan.protocol.roles(plan.learner, plan.aggregation)["server"]).answer
    assert json.loads(forms["json"])["accounting"]["contributing_sites"] == 2
    assert fields_of(b64decode(forms["frame"]))["accounting"]["contributing_sites"] == 2


def draw_coded_sites():
    """Return sites of which the last has other words for the status and the sex."""
    sites = {}
    for site, rows in draw_sites().items():
        statuses, sexes = (
            (["living", "deceased"], ["F", "M"]) if site == "west" else (["alive", "dead"], ["female", "male"])
        )
        coded = {"status": np.array(statuses)[rows.died], "sex": np.array(sexes)[np.arange(200) % 2]}
        sites[site] = rows[["age", "months"]].assign(**coded)
    return sites


@pytest.mark.slow(except_for=["Regression-str-list2", "Statistics-str-list"])
@pytest.mark.parametrize(
    ("query", "column", "labels"),
    [
        (Cox(("age",), "months", GRID, "status", event_value="dead"), "status", ["dead"]),
        (analytics.Survival("months", GRID, "status", event_value="dead"), "status", ["dead"]),
        (Regression(("age",), "status", "logistic", event_value="dead"), "status", ["dead"]),
        (Regression(("sex",), "age", reference={"sex": "male"}), "sex", ["male"]),
        (Regression(("sex",), "age", levels={"sex": ("female", "male")}), "sex", ["female", "male"]),
        (analytics.GroupComparison("age", "sex", ("female", "male")), "sex", ["female", "male"]),
        (analytics.Contingency("months", "sex", column_values=("female", "male")), "sex", ["female", "male"]),
        (analytics.HeavyHitters("sex", values=("male",)), "sex", ["male"]),
        (Statistics(("age", "sex=male")), "sex", ["male"]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_label_that_a_site_lacks_is_reported(query, column, labels):
    answer = ask(query, read_apart(draw_coded_sites()), 1, hs.mean())
    assert answer.accounting.absent_labels == [AbsentLabel(column, label, 1) for label in labels]
    assert answer.sentences[-1].startswith(f"At 1 of 3 sites, no row has {column} = {labels[0]}")


def test_categories_of_the_codebook_are_checked_for_the_columns_of_the_query():
    codebook = {"sex": {"categories": ["female", "male"]}, "status": {"categories": ["alive", "dead"]}}
    answer = ask(analytics.HeavyHitters("sex"), read_apart(draw_coded_sites()), 1, hs.mean(), codebook=codebook)
    assert answer.accounting.absent_labels == [AbsentLabel("sex", "female", 1), AbsentLabel("sex", "male", 1)]


def test_one_person_with_a_label_looks_like_none():
    sites = draw_coded_sites()
    without_person = ask(Statistics(("sex=male",)), read_apart(sites))
    sites["west"].loc[0, "sex"] = "male"
    with_person = ask(Statistics(("sex=male",)), read_apart(sites))
    assert with_person.accounting.absent_labels == without_person.accounting.absent_labels != []


COHORT = {"adults": "age BETWEEN 35 AND 75", "x recorded": "x IS NOT NULL"}


def count_remaining(rows):
    adults = rows[rows.age.between(35, 75)]
    return [len(rows), len(adults), adults.x.count()]


@pytest.mark.usefixtures("no_output_checker")
def test_attrition_equals_pandas():
    sites = draw_sites()
    expected = {site: count_remaining(rows) for site, rows in sites.items()}
    total = {"total": count_remaining(pd.concat(sites.values()))}

    by_site = ask(Attrition(by_site=True), hs.data.load(sites), 5, hs.mean(), cohort=COHORT)
    assert (by_site.rows, by_site.columns) == (["all records", *COHORT], expected | total)
    assert ask(Attrition(), hs.data.load(sites), cohort=COHORT).columns == total


@pytest.mark.slow(except_for=["correlation", "cox", "performance"])
@pytest.mark.parametrize("name", SUBJECTS)
def test_site_whose_rows_are_all_excluded_does_not_contribute(name):
    query, find_used = SUBJECTS[name]
    pooled = pd.concat(draw_sites().values())
    read, adults, recorded = count_remaining(pooled)
    cohort = pooled[pooled.age.between(35, 75) & pooled.x.notna()]

    accounting = ask(query, hs.data.load(draw_sites()), 1, hs.mean(), cohort=COHORT).accounting
    assert accounting.excluded == [Exclusion("adults", read - adults), Exclusion("x recorded", adults - recorded)]
    assert (accounting.rows_read, accounting.rows_used) == (read, find_used(cohort).sum())
    assert accounting.contributing_sites == 2


@pytest.mark.usefixtures("no_output_checker")
def test_attrition_merges_a_small_step_and_hides_a_small_cohort():
    sites = {site: pd.DataFrame({"age": np.arange(100)}) for site in SITES}
    cohort = {"first": "age >= 20", "small": "age <> 50", "nearly all": "age = 90", "none": "age > 0"}
    answer = ask(Attrition(), hs.data.load(sites), cohort=cohort)
    np.testing.assert_array_equal(answer.columns["total"], [300, 240, np.nan, np.nan])
    assert answer.rows[2] == "small and nearly all"
    assert [step.rows for step in answer.accounting.excluded] == [60, None, None]


def test_attrition_under_differential_privacy_is_noisy():
    analysis = Analysis(query=Attrition(), record_level_dp=RecordLevelDP(epsilon=1.0))
    answer = hs.simulate(hs.Plan(analysis, cohort=COHORT), hs.data.load(draw_sites())).results["server"]
    expected = count_remaining(pd.concat(draw_sites().values()))
    assert answer.accounting is UNSET and answer.columns["total"] != expected
    np.testing.assert_allclose(answer.columns["total"], expected, atol=120)


def test_labels_of_criteria_and_variables_are_reported():
    variables = {"sex": {"from": "sex", "recode": {"female": "woman", "MALE": "man"}}}
    cohort = {"women": "sex = 'woman'", "followed": "status IN ('alive', 'dead', 'living')"}
    answer = ask(Statistics(("age",)), read_apart(draw_coded_sites()), 1, hs.mean(), cohort=cohort, variables=variables)
    assert {(absent.column, absent.label): absent.sites for absent in answer.accounting.absent_labels} == {
        ("sex", "female"): 1,
        ("sex", "MALE"): 1,
        ("sex", "woman"): 1,
        ("status", "alive"): 1,
        ("status", "dead"): 1,
        ("status", "living"): 2,
    }


def test_order_of_a_variable_decides_the_reference():
    bands = {"from": "age", "cut": [0, 40, 65, 120], "labels": ["young", "middle", "old"]}
    answer = ask(Regression(("band",), "months"), hs.data.load(draw_sites()), 1, hs.mean(), variables={"band": bands})
    assert answer.rows[1:] == ["band[T.middle]", "band[T.old]"]


def ask_twice(fed):
    wards = fed.query("kinds")
    assert wards.rows == ["yes"] and wards.accounting.rows_read == 600
    assert fed.query("attrition").columns["total"][-1] == wards.accounting.rows_used


@pytest.mark.slow
def test_driver_gets_the_accounting_and_merged_spellings():
    sites = {site: rows.assign(kind="Y" if site == "south" else "yes") for site, rows in draw_sites().items()}
    protocol = hs.Driven(
        main=ask_twice, rounds=0, queries={"kinds": analytics.HeavyHitters("kind"), "attrition": Attrition()}
    )
    hs.simulate(hs.Plan(protocol, aggregation=SECURE, cohort=COHORT), read_apart(sites))


@pytest.mark.slow
def test_real_nodes_give_the_attrition_of_each_site(tmp_path):
    sites = draw_sites()
    plan = hs.Plan(Analysis(query=Attrition(by_site=True), min_rows=1), cohort=COHORT)
    policy = replace(make_policy(), min_rows=1, expressions="any", per_site_output=True)

    async def scenario():
        async with start_hospitals(tmp_path, sites, policy) as fed:
            run = await fed.submit(plan.to_toml())
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            return decode(decode(fed.hub.runs.table.get(run).result.inline, Result).frame, analytics.Answer)

    answer = drive(scenario(), patience=120.0)
    assert {site: answer.columns[site] for site in sites} == {
        site: count_remaining(rows) for site, rows in sites.items()
    }
