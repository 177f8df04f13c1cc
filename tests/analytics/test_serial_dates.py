"""Excel's serial numbers are never pooled with dates, and the conversion that the errors name gives the right dates."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Regression, Statistics, Survival
from hansa.errors import DataError, RunError
from hansa.plan import DataSpec
from tests.deployment.federation import drive
from tests.generated.disclosure.hospitals import SITES
from tests.generated.disclosure.real_nodes import ask_nodes, make_policy, start_hospitals

SERIALS = 45123 + np.arange(40)
DATES = pd.date_range("2023-07-16", periods=40).strftime("%Y-%m-%d")  # Excel shows 45123 as 16 July 2023
WITH_DATES = pd.DataFrame({"admitted": DATES, "dose": np.arange(40) % 7, "died": np.arange(40) % 2})
WITH_SERIALS = WITH_DATES.assign(admitted=SERIALS)
SECURE = hs.clip(1.0) | hs.secure_sum()


def write_sites(folder, last_table, **last_options):
    """Return the data of two sites that export dates, and of a third with ``last_table``."""
    sites = {}
    for site, table in {"a": WITH_DATES, "b": WITH_DATES, "c": last_table}.items():
        table.to_csv(folder / f"{site}.csv", index=False)
        sites[site] = {"path": str(folder / f"{site}.csv")}

    sites["c"] |= last_options
    return DataSpec("csv:?target=died", sites=sites)


def ask(query, data):
    plan = hs.Plan(Analysis(query=query), aggregation=SECURE, data=data)
    return hs.simulate(plan, progress=False).results["server"]


@pytest.mark.parametrize("query", [Statistics(columns=("admitted",)), Regression(("admitted",), "dose")])
def test_query_rejects_serial_numbers_beside_dates(query, tmp_path):
    with pytest.raises(DataError, match="'admitted' holds dates at site 'a', but numbers at site 'c'"):
        ask(query, write_sites(tmp_path, WITH_SERIALS))


def test_training_rejects_serial_numbers_beside_dates(tmp_path):
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=3), hs.learners.Softmax(), data=write_sites(tmp_path, WITH_SERIALS))
    with pytest.raises(DataError, match="'admitted' holds numbers, but that of the other sites holds dates"):
        hs.simulate(plan, progress=False)


def test_unread_and_empty_columns_do_not_conflict(tmp_path):
    assert ask(Statistics(columns=("dose",)), write_sites(tmp_path, WITH_SERIALS))["count"]["dose"] == 120

    without_dates = write_sites(tmp_path, WITH_DATES.assign(admitted=np.nan))
    assert ask(Statistics(columns=("admitted",)), without_dates)["count"]["admitted"] == 80


def test_mapping_converts_serial_numbers(tmp_path):
    query = Statistics(columns=("admitted",))
    expected = ask(query, write_sites(tmp_path, WITH_DATES))

    columns = {"admitted": "DATE '1899-12-30' + admitted", "dose": "dose", "died": "died"}
    assert ask(query, write_sites(tmp_path, WITH_SERIALS, columns=columns)).columns == expected.columns


def test_follow_up_rejects_a_serial_number_beside_a_date():
    sites = hs.data.load(dict.fromkeys("abc", WITH_DATES.assign(left=SERIALS + 30)))
    plan = hs.Plan(Analysis(query=Survival(time="left", event="died", entry="admitted")), aggregation=SECURE)
    with pytest.raises(RunError, match="only one of the columns 'left' and 'admitted' holds dates"):
        hs.simulate(plan, sites, progress=False)


@pytest.mark.slow
def test_hub_rejects_a_node_with_serial_numbers(tmp_path):
    tables = dict.fromkeys(SITES, WITH_DATES) | {SITES[-1]: WITH_SERIALS}

    async def scenario():
        async with start_hospitals(tmp_path, tables, make_policy()) as federation:
            return [await ask_nodes(federation, Statistics(columns=(name,))) for name in ("admitted", "dose")]

    cause, answer = drive(scenario(), patience=120.0)

    assert SITES[-1] in cause and "holds numbers where they have dates" in cause
    assert answer["count"]["dose"] == 40 * len(SITES)
