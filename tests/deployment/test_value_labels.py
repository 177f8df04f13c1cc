"""Nodes with labelled files answer as nodes with CSV codes do, and a submitter learns of a column that does not fit."""

import pandas as pd
import pytest

import hansa as hs
from hansa.data.site.binding import Binding
from tests.analytics.labelled_sites import LABELS, STUDY, make_tables, write_sites
from tests.deployment.approved_runs import POLICY, run_approved
from tests.deployment.federation import drive
from tests.deployment.table_sites import start_sites
from tests.generated.disclosure.real_nodes import read_answer

pytestmark = pytest.mark.slow

WOMAN = 'variables.woman = "CASE WHEN sex = 2 THEN 1 ELSE 0 END"\naggregation = [{ name = "secure_sum" }]\n'


def bind(paths):
    return {name: Binding(f"csv:{path}") for name, path in paths.items()}


def test_a_study_of_labelled_files_has_the_answer_of_csv_codes(tmp_path):
    plan, _ = hs.plan.parse(STUDY, {})

    async def ask_twice(folder, suffixes):
        async with start_sites(folder, bind(write_sites(folder, suffixes)), policy=POLICY) as fed:
            return [await read_answer(fed, await run_approved(fed, plan)) for _ in range(2)]

    expected, _ = drive(ask_twice(tmp_path / "codes", ("csv", "csv", "csv")))
    assert all(table.kind != "withheld" for table in expected.tables.values())
    for answer in drive(ask_twice(tmp_path / "labels", ("csv", "sav", "dta"))):
        assert str(answer) == str(expected)


@pytest.mark.filterwarnings("ignore")
def test_the_submitter_learns_of_a_column_that_an_expression_cannot_convert(tmp_path):
    tables = make_tables()
    tables["west"]["sex"] = tables["west"].sex.map(LABELS["sex"])
    query = 'protocol = { name = "analysis", query = { name = "statistics", columns = ["woman"] } }'
    training = 'target = "died"\nfeatures = ["age", "woman"]\nprotocol = { name = "fedavg", rounds = 1 }\nlearner.name = "softmax"'
    remark = "t 1 of 3 sites, an expression cannot convert values of sex"

    async def scenario():
        async with start_sites(tmp_path, bind(write_sites(tmp_path, ["csv"] * 3, tables)), policy=POLICY) as fed:
            answer = await read_answer(fed, await run_approved(fed, hs.plan.parse(WOMAN + query, {})[0]))
            assert remark in str(answer)

            run = await run_approved(fed, hs.plan.parse(WOMAN + training, {})[0].for_parties(3))
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert sum(remark in event.text for event in await fed.events(run)) == 1

    drive(scenario())


def test_a_labelled_target_that_a_query_numbers_is_named_and_works_with_a_codebook(tmp_path):
    paths = write_sites(tmp_path, ("csv", "sav", "dta"))
    bindings = {name: Binding(f"csv:{path}?target=died") for name, path in paths.items()}
    text = WOMAN + 'protocol = { name = "analysis", query = { name = "statistics", columns = ["died"] } }\n'

    async def scenario():
        async with start_sites(tmp_path, bindings, policy=POLICY) as fed:
            refused = await run_approved(fed, hs.plan.parse(text, {})[0])
            assert "value labels for 'died'" in await read_answer(fed, refused)

            plan, _ = hs.plan.parse(text + 'codebook.died.categories = ["0", "1"]', {})
            answer = await read_answer(fed, await run_approved(fed, plan))
            assert answer["mean"]["died"] == pytest.approx(pd.concat(make_tables()).died.mean())

    drive(scenario())
