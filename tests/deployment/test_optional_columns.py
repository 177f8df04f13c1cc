"""Nodes that lack an optional column answer and train as a rehearsal does, and keep their history of queries."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.data.read_context import ReadContext
from hansa.data.site.binding import Binding
from hansa.data.sources import load_source
from hansa.deployment.guard.policy.query_checks import find_differencing
from hansa.deployment.wire.definitions import summarize_study
from hansa.deployment.wire.plan_summary import Answered
from hansa.simulation.plan_data import prepare_data
from tests.analytics.separate_tables import OPTIONAL, make_tables
from tests.deployment.approved_runs import POLICY, run_approved
from tests.deployment.federation import drive
from tests.deployment.table_sites import start_sites
from tests.generated.disclosure.real_nodes import read_answer

pytestmark = pytest.mark.slow

LEARNERS = {
    "softmax": 'protocol = { name = "fedavg", rounds = 5 }\nlearner.name = "softmax"',
    "trees": 'protocol = { name = "boosting", rounds = 3 }\nlearner.name = "boosted_trees"',
}


def make_query(columns=("age", "lactate"), optional_columns=OPTIONAL, **settings):
    protocol = Analysis(query=Statistics(columns))
    return hs.Plan(protocol, aggregation=hs.secure_sum(), optional_columns=optional_columns, **settings)


def make_training(learner):
    settings = f'target = "died"\noptional_columns = {OPTIONAL}\nvariables.unit = "UPPER(ward)"'
    return hs.plan.parse(f'{settings}\naggregation = [{{ name = "secure_sum" }}]\n{LEARNERS[learner]}', {})[0]


def test_new_nodes_answer_twice_and_train(tmp_path):
    tables = make_tables()
    expected = pd.concat(tables)[["age", "lactate"]].mean().to_dict()
    for name, table in tables.items():
        table.to_csv(tmp_path / f"{name}.csv", index=False)
    bindings = {name: Binding(f"csv:{tmp_path / name}.csv") for name in tables}

    async def scenario():
        async with start_sites(tmp_path, bindings, policy=POLICY) as fed:
            for optional_columns in (OPTIONAL, ["LACTATE"]):
                answer = await read_answer(fed, await run_approved(fed, make_query(optional_columns=optional_columns)))
                assert "2 of 3 sites" in str(answer)
                assert answer["mean"] == pytest.approx(expected)

            misspelled = await run_approved(fed, make_query(("lactat",), ["lactat"]))
            assert "no site has the column 'lactat'" in await read_answer(fed, misspelled)

            for learner in LEARNERS:
                view = await fed.end(await run_approved(fed, make_training(learner).for_parties(3)))
                assert view.status == "completed", view.cause

    drive(scenario())


def test_data_version_and_sketches_do_not_depend_on_the_plan():
    from hansa.deployment.wire.row_sketches import EarlierQuery, SketchRequest
    from hansa.deployment.worker.review.sketching import sketch_plan

    earlier = make_query(cohort={"low": "COALESCE(lactate, 0) < 3"})
    request = SketchRequest(min_rows=5, earlier=(EarlierQuery(summarize_study(earlier.study).encoded, ("age",)),))
    source = hs.data.load(make_tables()).partition(hs.data.ByColumn("file"))

    def review(plan):
        context = ReadContext(is_private=False, for_query=True, column_order=())
        digests = [
            load_source(frame, {"study": plan.study}, context).report.digests for frame in make_tables().values()
        ]
        assert all(digests)

        shard = prepare_data(plan, source).shard(0)
        own, of_earlier = sketch_plan(plan, shard, request, "version")
        assert of_earlier.sketches
        return digests, own.table, of_earlier

    assert review(make_query()) == review(make_query(("age",), ()))


def test_any_change_of_parties_waits_for_the_owner():
    def find(definitions, parties):
        earlier = Answered("first", tuple("abcde"), True, ("lactate",), definitions=definitions)
        return find_differencing(POLICY, Answered("second", tuple(parties), True, ("lactate",)), "2", [("1", earlier)])

    optional = summarize_study(make_query().study).to_history()
    assert find(optional, "abc") is not None  # perhaps only one of d and e has the column
    assert find(optional, "abcde") is None
    assert find(None, "abc") is None


@pytest.mark.filterwarnings("ignore:.*missing in every row")
@pytest.mark.parametrize("learner", LEARNERS)
def test_training_reads_absent_features_as_missing(learner):
    plan = make_training(learner)
    source = hs.data.load(make_tables(5, 2)).partition(hs.data.ByColumn("file"))

    data = prepare_data(plan, source)
    lacking = pd.DataFrame(data.shard(0).train.x, columns=data.features)
    assert lacking[["lactate", "seen"]].isna().all(axis=None)
    np.testing.assert_array_equal(lacking[["ward=missing", "unit=missing", "ward=icu"]].mean(), [1, 1, 0])

    hs.simulate(plan, source, progress=False)
