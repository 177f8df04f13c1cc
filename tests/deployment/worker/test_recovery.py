"""A run's outcome is unchanged if any worker crashes after any report and recovers from its journal."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

import hansa as hs
from hansa.decentralized import DecentralizedSGD
from hansa.horizontal import Cyclic, FedAvg, Scaffold
from tests.deployment.worker.cases import DATA, UNBATCHED, deploy, plan
from tests.deployment.worker.owner import Owner

EVALUATION = hs.Evaluation(parties=2, parties_every=1)
PLANS: dict[str, hs.Plan] = {
    "fedavg": plan(FedAvg(rounds=2, cohort=3, evaluation=EVALUATION)),
    "scaffold": plan(Scaffold(rounds=3, cohort=2)),
    "d_psgd": plan(DecentralizedSGD(rounds=2, evaluate_every=1)),
    "cyclic": plan(Cyclic(rounds=4, order="shuffled")),
}


def model(owner: Owner) -> dict[str, bytes]:
    assert not owner.troubles and not owner.failures, (owner.troubles, owner.failures)
    models = {}
    for name, params in owner.results.items():
        assert params is not None
        models[name] = params.flat.tobytes()
    return models


@cache
def run_baseline(name: str) -> Owner:
    with TemporaryDirectory() as folder:
        return deploy(PLANS[name], Path(folder), inline=200)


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
            assert [p.metrics for p in after.progress] == [p.metrics for p in baseline.progress], (party, n_reports)


@pytest.mark.parametrize("name", PLANS)
def test_baseline_matches_simulation(name: str) -> None:
    baseline, simulated = run_baseline(name), hs.simulate(PLANS[name], DATA, devices=UNBATCHED).raise_if_failed()
    results: dict[str, Any] = dict(simulated.results)
    assert model(baseline) == {party: params.flat.tobytes() for party, params in results.items()}
    history = [(p.round, dict(p.metrics)) for p in baseline.progress]
    assert history == [(r.round, dict(r.metrics)) for r in simulated.history]
