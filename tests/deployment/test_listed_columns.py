"""Nodes refuse a plan that lists a column which no site has, as a simulation does."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.data.site.binding import Binding
from hansa.deployment.wire.api import RolePlacement
from hansa.errors import DataError
from tests.analytics.separate_tables import make_tables
from tests.deployment.approved_runs import POLICY, run_approved
from tests.deployment.federation import ANYTHING, drive
from tests.deployment.table_sites import start_sites

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:the plan's split_key names")]

HORIZONTAL = """
target = "died"
features = ["age", "risk"]
protocol = { name = "fedavg", rounds = 1 }
learner.name = "softmax"
aggregation = [{ name = "clip", clip_norm = 100.0 }, { name = "secure_sum" }]
"""
VERTICAL = """
protocol.name = "psi"
data.roles.guest.site0 = "csv:site0.csv?ids=id"
data.roles.host.site1 = "csv:site1.csv?ids=id"
"""
MISTAKES = {"drop": '["hiv"]', "encode": '["hiv"]', "dates": '["hiv"]', "split_key": '"hiv"'}


def parse(text):
    return hs.plan.parse(text, {})[0]


def test_horizontal_run_needs_each_column_at_one_site(tmp_path):
    tables = make_tables(covering=3)
    tables["site0"]["hiv_status"] = tables["site0"].treated
    tables["site1"]["name"] = "anon"
    for name, table in tables.items():
        table.to_csv(tmp_path / f"{name}.csv", index=False)

    bindings = {name: Binding(f"csv:{tmp_path / name}.csv") for name in tables}
    bindings["site1"] = Binding(f"csv:{tmp_path}/site1.csv?drop=name")

    mistaken = [parse(f"{HORIZONTAL}preparation.{option} = {value}") for option, value in MISTAKES.items()]
    in_source = parse(f'{HORIZONTAL}data.source = "csv:site*.csv?drop=hiv"')
    starter = hs.starter_plan(f"{tmp_path}/site2.csv", "died", private=True)
    private = replace(starter, preparation={**starter.preparation, "drop": ["hiv"]}, features=("age", "risk"))

    for plan in mistaken:
        with pytest.raises(DataError, match="no site has the column 'hiv'"):
            hs.simulate(plan, hs.data.load(tables))

    async def scenario():
        async with start_sites(tmp_path, bindings, policy=POLICY) as fed:
            for plan in (*mistaken, in_source, private):
                view = await fed.end(await run_approved(fed, plan.for_parties(3)))
                assert view.status == "failed" and "no site has the column 'hiv'" in view.cause, view.cause

            correct = parse(f'{HORIZONTAL}preparation.drop = ["HIV_status", "name"]')
            view = await fed.end(await run_approved(fed, correct.for_parties(3)))
            assert view.status == "completed", view.cause

    drive(scenario(), 300)


def test_vertical_run_needs_each_column_at_one_party(tmp_path):
    tables = make_tables(sites=2)
    tables["site0"] = tables["site0"][["age", "died"]].assign(id=range(120))
    tables["site1"] = tables["site1"][["risk", "treated"]].assign(id=range(120), hiv_status=[0, 1] * 60)
    for name, table in tables.items():
        table.to_csv(tmp_path / f"{name}.csv", index=False)
    bindings = {name: Binding(f"csv:{tmp_path / name}.csv?ids=id") for name in tables}

    async def scenario():
        async with start_sites(tmp_path, bindings, policy=ANYTHING) as fed:

            async def run(text):
                roles = {"guest": RolePlacement(("site0",)), "host": RolePlacement(("site1",))}
                return await fed.end(await fed.submit(parse(text).to_toml(), roles=roles))

            in_source = VERTICAL.replace("site1.csv?", "site1.csv?drop=hiv&")
            for text in (f'{VERTICAL}preparation.drop = ["hiv"]', in_source):
                view = await run(text)
                assert view.status == "failed" and "no site has the column 'hiv'" in view.cause, view.cause

            view = await run(f'{VERTICAL}preparation.drop = ["hiv_status"]')
            assert view.status == "completed", view.cause

    drive(scenario(), 300)
