"""``hansa status`` shows the nodes' reports and the runs that wait for them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from hansa.deployment.hub.lifecycle.slots import find_held
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.operations import status
from hansa.deployment.operations.backup_record import mark_backup
from hansa.deployment.operations.health_reporter import send_report
from tests.deployment.federation import PLAN, TWO, drive, federation

pytestmark = pytest.mark.slow


def test_status_shows_reports_and_blocked_runs(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            home = tmp_path / "node-0"
            home.chmod(0o750)
            mark_backup(home)
            await send_report(fed.nodes["node-0"], home)
            run = await fed.submit(PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2"))
            await fed.until(lambda: "node-0" in find_held(fed.hub.runs.table.seats(run)))

            operator = Credentials.load(tmp_path / "hub" / "operator", fed.clock())
            online, offline = await asyncio.to_thread(
                status.read_status, replace(operator, addresses=(str(fed.address),))
            )

        assert online.health is not None and online.health.backed_up is not None
        assert "warning: home" in " ".join(status.to_row(online))
        assert status.to_row(offline)[-3:] == ("not reported", f"{run[:6]} (offline)", "")
        assert status.to_row(online)[-1] == f"{run[:6]} ({operator.identity.name})"

    drive(scenario())
