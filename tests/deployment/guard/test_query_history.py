"""The owner is asked when a query's rows or sites nearly equal those of one that has released something."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Balance, GroupComparison, Histogram, Regression, Statistics, Study, TableOne
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.guard.policy import Policy
from hansa.deployment.wire import api
from tests.deployment.federation import drive
from tests.deployment.guard.clinic import ANY, NODE, from_age, make_query, read_warning, settle, start_clinic, submit
from tests.deployment.guard.histories import History

pytestmark = pytest.mark.essential

CHECKED = Policy(profile="checked")
MEAN = Statistics(("cd4",))
NODES = ("node-0", "node-1", "node-2", "node-3")


def make_patients(size=80, seed=0):
    """The first patient stands out in every way."""
    rng = np.random.default_rng(seed)
    is_her = np.arange(size) == 0
    columns = {
        "mrn": 1000 * seed + np.arange(size),
        "cd4": rng.integers(300, 1200, size),
        "age": np.where(is_her, 97, rng.integers(20, 80, size)),
        "bmi": np.where(is_her, np.nan, rng.normal(25, 3, size)),
        "dose": np.where(is_her, 0, rng.integers(1, 9, size)),
        "share": np.where(is_her, 2, 1),
        "ward": np.where(is_her, "a", rng.choice(["b", "c"], size)),
        "died": rng.integers(0, 2, size),
    }
    return pd.DataFrame(columns)


NEAR_THE_MEAN = {
    "cohort": (MEAN, {"cohort": {"young": "age < 90"}}, "definitions"),
    "blanked": (Statistics(("v",)), {"variables": {"v": "CASE WHEN age < 90 THEN cd4 / 2 END"}}, "definitions"),
    "doubled": (Statistics(("v",)), {"variables": {"v": "cd4 * share"}}, "definitions"),
    "rescaled": (Statistics(("v",)), {"variables": {"v": "cd4 * (2 + (age = 97))"}}, "definitions"),
    "other weight": (Statistics(("cd4",), weights="share"), {}, "definitions"),
    "zero weight": (Statistics(("cd4",), weights="dose"), {}, "selection"),
    "groups": (GroupComparison("cd4", by="ward", groups=("b", "c")), {}, "selection"),
    "table": (TableOne(("cd4",), by="ward", groups=("b", "c")), {}, "selection"),
    "arms": (Balance(columns=("cd4",), treatment="ward", arms=("b", "c")), {}, "selection"),
    "domain": (Regression(formula="cd4 ~ log(dose)"), {}, "selection"),
    "incomplete": (Regression(("bmi",), target="cd4"), {}, "missing"),
    "in a study": (Study({"r": Regression(("bmi",), target="cd4")}), {}, "missing"),
    "rare level": (Statistics(("cd4",), by="ward"), {}, "missing"),
}


@pytest.mark.slow(except_for=["other weight--1"])
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("name", NEAR_THE_MEAN)
def test_difference_of_one_person_is_asked_once(name, order):
    query, study, cause = NEAR_THE_MEAN[name]
    requests = [(MEAN, {}), (query, study)][::order] * 2
    with History(make_patients(), CHECKED) as history:
        assert [history.ask(query, **study) for query, study in requests] == [set(), {cause}, set(), set()]


CHANGES = {
    "erased": lambda table, count: table[count:],
    "added": lambda table, count: pd.concat([table, make_patients(count, seed=1)]),
    "corrected": lambda table, count: table.assign(cd4=table.cd4 + 1000 * (table.index < count)),
    "erased, with a new column": lambda table, count: table[count:].assign(exported=2),
}


@pytest.mark.slow(except_for=["corrected-30-3"])
@pytest.mark.parametrize("visits", [1, 3])
@pytest.mark.parametrize("count", [0, 1, 4, 5, 30])
@pytest.mark.parametrize("change", CHANGES)
def test_version_is_asked_about_if_few_people_changed(change, count, visits):
    patients = make_patients()
    with History(pd.concat([patients] * visits), CHECKED, person="mrn") as history:
        history.ask(MEAN)
        changed = CHANGES[change](patients, count) if count else patients
        history.frame = pd.concat([changed] * visits).sample(frac=1, random_state=0).iloc[:, ::-1]
        assert history.ask(MEAN) == ({"version"} if 0 < count < 5 else set())
        assert not history.ask(MEAN)


def test_only_common_columns_count_under_any_name_of_the_data():
    with History(make_patients(), CHECKED) as history:
        history.ask(MEAN)
        assert not history.ask(Statistics(("dose",)), cohort={"young": "age < 90"})
        assert history.ask(Histogram("CD4", (700.0,)), data="copy", cohort={"young": "age < 90"})


@pytest.mark.parametrize(
    ("columns", "criterion", "warns"),
    [(("bmi", "dose"), "age >= 18", False), (("bmi", "dose"), "mrn <> 7", True), (("bmi", "age"), "age >= 18", True)],
    ids=["same rows", "one person fewer", "further common column"],
)
def test_refined_study_warns_only_of_new_differences(columns, criterion, warns):
    def make_study(covariates):
        return Study({"means": Statistics(("cd4", "age")), "model": Regression(covariates, target="cd4")})

    with History(make_patients(), CHECKED) as history:
        assert not history.ask(make_study(("bmi",)))
        assert bool(history.ask(make_study(columns), cohort={"eligible": criterion})) == warns


def test_analysis_of_a_study_is_no_repeat_when_asked_alone():
    model = Regression(("bmi",), target="cd4")
    with History(make_patients(), CHECKED) as history:
        assert not history.ask(Study({"mean": MEAN, "model": model}))
        assert history.ask(model) == {"missing"}


@pytest.mark.parametrize(
    ("policy", "held"),
    [
        (Policy(profile="trusted"), []),
        (Policy(disclosure=DisclosureRules(check_complements=False)), ["cohort", "incomplete"]),
        (Policy(), ["cohort", "groups", "incomplete"]),
        (CHECKED, ["cohort", "groups", "incomplete"]),
    ],
)
def test_policy_decides_which_causes_hold_a_run(policy, held):
    for name in ("cohort", "groups", "incomplete"):
        query, study, _ = NEAR_THE_MEAN[name]
        with History(make_patients(), policy) as history:
            history.ask(MEAN)
            history.ask(query, **study)
            assert history.was_held == (name in held)


def make_secure_query():
    return replace(make_query(), aggregation=hs.clip(1.0) | hs.secure_sum())


async def approve_at(fed, run, names):
    for name in names:
        await fed.until(lambda name=name: fed.nodes[name].runs.state(run) == "pending")
        fed.nodes[name].offers.approve(run)
    assert (await fed.end(run)).status == "completed"


@pytest.mark.slow
def test_run_that_released_nothing_is_not_compared(tmp_path):
    async def scenario():
        async with start_clinic(tmp_path, replace(ANY, min_parties=2), NODES) as fed:

            async def withdraw(*_):
                raise ValueError("this party fails before its first sum")

            answer = hs.analytics.Analysis._answer_question
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(
                    hs.analytics.Analysis,
                    "_answer_question",
                    lambda self, me, *rest: (withdraw if me.name == "node-3" else answer)(self, me, *rest),
                )
                failed, status = await submit(fed, replace(make_secure_query(), cohort={"most": "age > 20"}), NODES)
            assert status != "completed" and fed.nodes[NODE].runs.start(failed)
            assert (await submit(fed, make_secure_query(), NODES[:3]))[1] == "completed"

            run, _ = await submit(fed, make_secure_query(), NODES)
            assert "at node-3" in read_warning(fed, run)
            await approve_at(fed, run, NODES[:3])
            for parties in (NODES[:3], NODES):
                assert (await submit(fed, make_secure_query(), parties))[1] == "completed"

    drive(scenario())


@pytest.mark.slow
def test_roster_that_shrinks_after_approval_reaches_the_owner(tmp_path):
    async def scenario():
        async with start_clinic(tmp_path, replace(ANY, min_parties=2), NODES) as fed:
            assert (await submit(fed, make_secure_query(), NODES))[1] == "completed"
            settings = fed.nodes["node-3"].settings
            await fed.stop_node("node-3")
            await fed.start_node("node-3", replace(settings, policy=replace(ANY, protocols=("fedavg",))))

            run = await fed.submit(make_secure_query().to_toml(), parties=list(NODES), least=3)
            assert f"hansa resume {run}" in (await fed.end(run)).cause
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await approve_at(fed, run, NODES[:3])

    drive(scenario())


@pytest.mark.slow
def test_concurrent_runs_over_other_sites_are_compared(tmp_path):
    async def scenario():
        async with start_clinic(tmp_path, replace(ANY, min_parties=2, approval="manual"), NODES) as fed:
            node = fed.nodes[NODE]
            first, _ = await submit(fed, make_secure_query(), NODES)
            second, _ = await submit(fed, make_secure_query(), NODES[:3])
            assert not read_warning(fed, second)

            await approve_at(fed, first, NODES)
            node.offers.approve(second)
            assert await settle(fed, second) == "pending"
            assert "at node-3" in read_warning(fed, second)

    drive(scenario())


@pytest.mark.slow
def test_queries_without_sketches_are_evaluated_once(tmp_path):
    async def scenario():
        async with start_clinic(tmp_path, ANY) as fed:
            node = fed.nodes[NODE]
            for plan in (make_query(), from_age(40)):
                await submit(fed, plan)
            node.database.write("DELETE FROM released_sketches")
            node.database.write("DELETE FROM settled_comparisons")
            await fed.stop_node(NODE)
            node = await fed.start_node(NODE, node.settings)

            (data,) = node.settings.data
            assert len(node.budgets.query_history.list_unsketched(data)) == 2
            statuses = [(await submit(fed, from_age(years)))[1] for years in (21, 41, 40)]
            assert statuses == ["pending", "pending", "completed"]
            assert not node.budgets.query_history.list_unsketched(data)

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("keeps_definitions", [True, False])
def test_kept_definitions_do_not_cover_a_difference_that_the_owner_has_not_seen(tmp_path, keeps_definitions):
    variables = {"valid": "CASE WHEN age > 20 THEN cd4 END"}

    async def scenario():
        async with start_clinic(tmp_path, replace(ANY, expressions="approved" if keeps_definitions else "any")) as fed:
            first, _ = await submit(fed, make_query(variables=variables))
            if keeps_definitions:
                fed.nodes[NODE].offers.approve_with_definitions(first)
            assert await settle(fed, first) == "completed"
            return (await submit(fed, make_query("valid", variables=variables)))[1]

    assert drive(scenario()) == "pending"


@pytest.mark.slow
def test_repeat_is_held_only_after_an_erasure(tmp_path):
    async def scenario():
        async with start_clinic(tmp_path, ANY) as fed:
            for _ in range(3):
                assert (await submit(fed, make_query()))[1] == "completed"

            pd.read_csv(tmp_path / "clinic.csv")[2:].to_csv(tmp_path / "clinic.csv", index=False)
            run, _ = await submit(fed, make_query())
            assert "erased" in read_warning(fed, run)
            await approve_at(fed, run, [NODE])
            assert (await submit(fed, make_query()))[1] == "completed"

    drive(scenario())
