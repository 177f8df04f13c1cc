"""The daily row quota of prediction services is shared by all runs on a dataset, and survives restarts."""

from __future__ import annotations

import shutil
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Shard
from hansa.core.message import decode, encode
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.ledger.owner_messages import ConfirmBudget
from hansa.deployment.guard.policy import Policy, RunRequest, check
from hansa.deployment.guard.privacy_ledger import DataBudgets
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.node.budget_handlers import confirm_budget
from hansa.deployment.operations import backup, restore
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.plan_summary import summary_of
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import PolicyRefused
from hansa.vertical import (
    JointPrediction,
    OnlinePrediction,
    PredictionAnswer,
    PredictionRequest,
    PredictionService,
    VerticalRegression,
)
from tests.deployment.federation import ANYTHING, DATA, drive, federation
from tests.deployment.store.databases import open_sqlite

pytestmark = pytest.mark.essential

SERVICE = hs.Plan(PredictionService(max_rows_per_day=3), inputs={"model": "run:model"}, name="service")
X = np.random.default_rng(0).normal(size=(40, 4))


def load(shard: Shard, binding: object, many: bool) -> Shard:
    return shard


def test_runs_on_same_dataset_share_daily_quota(tmp_path: Path) -> None:
    database, hours = open_sqlite(tmp_path / "node.db"), [0]
    with AuditLog(tmp_path / "audit", float) as audit:

        def count_rows(run: str, data: str, rows: int) -> str:
            """Count a request on a freshly restarted node."""
            budgets = DataBudgets(database, Policy, audit, lambda: 3600.0 * hours[0])
            offer = Offer(run, 1, "", "", "", "ada", data, {"host": ("shop",)}, {}, {}, 1.0)
            budgets.begin(offer, Start(run, 1, offer.roles), summary_of(SERVICE))
            assert budgets.counts(run)
            return budgets.count(RunSpec(run, 1, "", {}, frozenset(), {}), 1, rows)

        assert not count_rows("one", "accounts", 2)
        assert "served 2 of at most 3 rows" in count_rows("two", "accounts", 2)
        assert (
            not count_rows("two", "accounts", 1)
            and not count_rows("two", "others", 3)
            and not count_rows("two", "accounts", 0)
        )
        hours[0] = 24
        assert count_rows("three", "accounts", 1)
        hours[0] = 25
        assert not count_rows("three", "accounts", 3)
    database.close()


def test_reasons_for_rows_over_the_quota_are_withheld_too(tmp_path: Path) -> None:
    database = open_sqlite(tmp_path / "node.db")
    with AuditLog(tmp_path / "audit", float) as audit:
        budgets = DataBudgets(database, Policy, audit, float)
        offer = Offer("run", 1, "", "", "", "ada", "accounts", {"host": ("shop",)}, {}, {}, 1.0)
        budgets.begin(offer, Start("run", 1, offer.roles), summary_of(SERVICE))
        count = partial(budgets.count, RunSpec("run", 1, "", {}, frozenset(), {}))

        # Each query has an answer that counts its rows, followed by the reasons, which count none.
        is_withheld = [bool(count(query, rows)) for query, rows in [(1, 2), (1, 0), (2, 2), (2, 0), (3, 1), (3, 0)]]
        assert is_withheld == [False, False, True, True, False, False]
    database.close()


def test_policy_caps_plan_rows_per_day() -> None:
    request = RunRequest("r", SERVICE.digest, "ada", "accounts", ("bank", "shop"), server="")
    check(replace(ANYTHING, max_rows_per_day={"accounts": 3}), SERVICE, request)
    with pytest.raises(PolicyRefused, match="max_rows_per_day = 2 does not allow predictions for 3 rows"):
        check(replace(ANYTHING, max_rows_per_day={"*": 2}), SERVICE, request)
    for protocol in (JointPrediction(), OnlinePrediction()):
        plan = hs.Plan(protocol, inputs={"model": "run:model"})
        with pytest.raises(PolicyRefused, match=r"max_rows_per_day = 9 does not allow .*, which does not count rows"):
            check(replace(ANYTHING, max_rows_per_day={"*": 9}), plan, replace(request, digest=plan.digest))


@pytest.mark.slow
def test_neither_new_service_nor_restore_resets_quota(tmp_path: Path) -> None:
    ids = np.arange(40)
    bank = hs.data.arrays(X[:, :2], (X.sum(axis=1) > 0).astype(np.int64), ids=ids)
    tables = {"node-0": bank, "node-1": hs.data.arrays(X[:, 2:], None, ids=ids)}
    roles = {"guest": api.RolePlacement(("node-0",)), "host": api.RolePlacement(("node-1",))}

    async def scenario() -> None:
        async with federation(tmp_path, start=()) as fed:
            for name, table in tables.items():
                fed.workers[name] = InlineWorkers(partial(load, hs.data.Columns({name: table}).shard(0)))
                await fed.start_node(name)

            async def begin() -> str:
                run = await fed.submit(SERVICE.to_toml(), roles=roles)
                await fed.until(lambda: run in fed.nodes["node-0"].active, "it begins")
                return run

            async def ask(run: str, *rows: int) -> PredictionAnswer:
                request = PredictionRequest(1, [[str(row)] for row in rows])
                frame = await fed.nodes["node-0"].owner_requests.ask(run, request.tag, encode(request))
                answer = decode(frame, (PredictionAnswer,))
                assert isinstance(answer, PredictionAnswer)
                return answer

            model = hs.Plan(VerticalRegression(epochs=1, scheme="okamoto-uchiyama", security_level="toy"), name="model")
            assert (await fed.end(await fed.submit(model.to_toml(), roles=roles))).status == "completed"
            await fed.stop_node("node-1")
            backup.take(tmp_path / "node-1", tmp_path / "backup.tar", time.time())
            await fed.start_node("node-1")

            first = await begin()
            assert (await ask(first, 4, 5)).values.shape == (2,)
            await fed.caller.ask(api.StopRun(first), api.Done)
            second = await begin()
            refused = await ask(second, 6, 7)
            assert "served 2 of at most 3 rows" in refused.problem and not refused.values.shape[0]
            assert (await ask(second, 6)).values.shape == (1,)
            await fed.caller.ask(api.StopRun(second), api.Done)

            # The backup knows neither service.
            await fed.stop_node("node-1")
            shutil.rmtree(tmp_path / "node-1")
            restore.restore(tmp_path / "backup.tar", tmp_path / "node-1", time.time())
            limited = replace(ANYTHING, max_rows_per_day={DATA: 3})
            host = await fed.start_node("node-1", fed.settings("node-1", limited))

            frozen = await fed.end(await fed.submit(SERVICE.to_toml(), roles=roles))
            assert "is frozen" in frozen.cause and "max_rows_per_day" in frozen.cause

            # The host still has its share of the model, so only the limit stops it.
            confirm_budget(host, ConfirmBudget(DATA))
            refused = await ask(await begin(), 8)
            assert "of at most 3 rows" in refused.problem and not refused.values.shape[0]

    drive(scenario())
