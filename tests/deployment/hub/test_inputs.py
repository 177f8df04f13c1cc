"""A deployed run can start from an earlier run's state, as a simulation can."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa
from hansa import plan as plans
from hansa.errors import ConfigError
from tests.deployment.federation import PLAN, TWO, Federation, drive, federation

pytestmark = pytest.mark.slow

FIRST = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
SECOND = FIRST.replace("trial", "second").replace("seed = 7", "seed = 8") + '\n[inputs]\nmodel = "run:trial"\n'


async def run_to_completion(fed: Federation, text: str, **fields: Any) -> str:
    run = await fed.submit(text, **fields)
    view = await fed.end(run)
    assert view.status == "completed", view.cause
    return run


def test_second_run_continues_from_first(tmp_path: Path) -> None:
    plain = SECOND.replace('\n[inputs]\nmodel = "run:trial"\n', "")
    first = hansa.simulate(plans.parse(FIRST, {})[0], TWO)
    second = hansa.simulate(plans.parse(plain, {})[0], TWO, inputs={"model": first})
    fresh = hansa.simulate(plans.parse(plain, {})[0], TWO)
    assert second.params is not None and fresh.params is not None

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            for server in ("hub", "node-1"):
                await run_to_completion(fed, FIRST, server=server)
                model = fed.model(await run_to_completion(fed, SECOND, server=server))
                np.testing.assert_allclose(model.flat, second.params.flat, atol=1e-5)  # type: ignore[union-attr]
                assert np.abs(model.flat - fresh.params.flat).max() > 1e-2  # type: ignore[union-attr]

    drive(scenario())


def test_missing_or_foreign_input_run_is_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            with pytest.raises(ConfigError, match="no completed run named 'trial'"):
                await fed.submit(SECOND)
            first = await run_to_completion(fed, FIRST)
            # The first run's server was on the hub, so no node has its state.
            view = await fed.end(await fed.submit(SECOND, server="node-1"))
            assert view.status == "failed" and "no saved state from run:trial" in view.cause
            async with fed.person("ada", "submitter") as ada:
                with pytest.raises(ConfigError, match="no completed run named"):
                    await fed.submit(SECOND.replace("run:trial", f"run:{first}"), ada)

    drive(scenario())
