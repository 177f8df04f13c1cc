"""A request costs a node and the hub the same, however many it has answered."""

import sqlite3
from collections import Counter
from contextlib import closing
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from hansa.core.disclosure.row_sets import ContentSketcher
from hansa.deployment.guard.ledger import query_history
from hansa.deployment.wire import api
from tests.deployment.federation import TWO, drive, federation
from tests.deployment.guard.clinic import ANY, NODE, from_age, settle, start_clinic, submit
from tests.deployment.hub.runs import FEDAVG

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("requests", [20, pytest.param(200, marks=pytest.mark.explore)])
def test_last_request_costs_what_the_second_did(tmp_path, monkeypatch, requests):
    work = Counter()

    def count(owner, name, measure):
        original = getattr(owner, name)

        def counted(*arguments, **keywords):
            result = original(*arguments, **keywords)
            work[name] += measure(result, keywords)
            return result

        monkeypatch.setattr(owner, name, counted)

    async def scenario():
        async with start_clinic(tmp_path, replace(ANY, approval="manual", max_queries={"*": 200})) as fed:
            ages = np.arange(2100)
            table = {"mrn": ages, "age": ages, "cd4": 300 + ages * 37 % 900, "ill": ages % 2}
            pd.DataFrame(table).to_csv(tmp_path / "clinic.csv", index=False)

            node = fed.nodes[NODE]
            count(node.database, "read", lambda rows, _: max(0, len(rows) - 1))  # the test's polling reads single rows
            count(node.runs, "described", lambda *_: 1)
            count(ContentSketcher, "sketch", lambda *_: 1)
            count(query_history, "find_differencing", lambda _, keywords: len(keywords["answered"]))

            costs = []
            for number in range(requests):
                work.clear()
                run, _ = await submit(fed, from_age(10 * number))
                node.offers.pending()
                node.offers.approve(run)
                assert await settle(fed, run) == "completed"
                costs.append(dict(work))
            return costs[1], costs[-1]

    second, last = drive(scenario(), patience=900.0)

    # The screen lists the IDs of the last 50 runs, to find a related plan.
    assert last.pop("read") <= second.pop("read") + min(requests, 50) + 10
    assert last == second and all(second.values())


def test_hub_reads_no_earlier_run_to_serve_a_new_one(tmp_path, monkeypatch):
    statements = {}

    async def scenario():
        async with federation(tmp_path, TWO) as fed:
            read = fed.hub.database.read

            def record(statement, *values):
                statements[statement] = values
                return read(statement, *values)

            monkeypatch.setattr(fed.hub.database, "read", record)
            run = await fed.submit(FEDAVG)
            await fed.until(lambda: fed.hub.runs.table.get(run).status == "completed")
            await fed.caller.ask(api.ListRuns(begins=run[:6]), api.RunList)

    drive(scenario())
    with closing(sqlite3.connect(tmp_path / "hub" / "hub.db")) as database:
        plans = [database.execute(f"EXPLAIN QUERY PLAN {text}", values) for text, values in statements.items()]
        steps = {step for plan in plans for *_, step in plan if " runs" in step}

    # Only the metrics pass over all runs, to count them in an index.
    assert {step for step in steps if "SCAN" in step or "runs_listed" in step} == {
        "SCAN runs USING COVERING INDEX runs_in"
    }
