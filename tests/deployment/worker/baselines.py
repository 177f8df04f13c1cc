"""Plans, and their undisturbed runs, with which the tests compare runs whose workers crash."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import hansa as hs
from hansa.decentralized import DecentralizedSGD
from hansa.horizontal import Cyclic, FedAvg, Scaffold
from tests.deployment.worker.cases import deploy, plan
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
