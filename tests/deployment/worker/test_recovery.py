"""A run's outcome is unchanged if any worker crashes after any report and recovers from its journal."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from tests.deployment.worker.baselines import PLANS, model, run_baseline
from tests.deployment.worker.cases import DATA, UNBATCHED, deploy


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANS)
def test_crash_after_every_report_of_every_party(name: str, tmp_path: Path) -> None:
    baseline = run_baseline(name)
    for party, state in baseline.parties.items():
        for n_reports in range(1, len(state.reports) + 1):
            after = deploy(PLANS[name], tmp_path / f"{party}-{n_reports}", inline=200, kill=(party, n_reports))
            assert after.killed == 1, (party, n_reports)
            assert model(after) == model(baseline), (party, n_reports)
            # Each message is sent exactly once.
            assert after.sent_counts == baseline.sent_counts, (party, n_reports)
            metrics, expected = ([dict(p.metrics) for p in run.progress] for run in (after, baseline))
            np.testing.assert_equal(metrics, expected, err_msg=f"{party}, after {n_reports} reports")


@pytest.mark.slow(except_for=["fedavg"])
@pytest.mark.parametrize("name", PLANS)
def test_baseline_matches_simulation(name: str) -> None:
    baseline, simulated = run_baseline(name), hs.simulate(PLANS[name], DATA, devices=UNBATCHED)
    results: dict[str, Any] = dict(simulated.results)
    assert model(baseline) == {party: params.flat.tobytes() for party, params in results.items()}
    history = [(p.round, dict(p.metrics)) for p in baseline.progress]
    np.testing.assert_equal(history, [(r.round, dict(r.metrics)) for r in simulated.history])  # NaN equals NaN
