"""Simulator test cases: one for each way in which work can be in flight at a checkpoint."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.records import RoundRecord
from hansa.data import FederatedData
from hansa.simulation import Crash, Device, Devices, FaultPlan

PARTIES = 12


@cache
def federation() -> FederatedData:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(240, 4)).astype(np.float32)
    y = (x @ rng.normal(size=(4, 3))).argmax(axis=1)
    return hs.data.arrays(x, y).partition(hs.data.QuantitySkew(), parties=PARTIES, seed=0, test=0.25)


FLEET = Devices(
    kinds=((1, Device(examples_per_second=10.0, latency=0.1)), (1, Device(examples_per_second=1.0, up=1000.0)))
)
FAULTS = FaultPlan(
    drop=0.1,
    duplicate=0.2,
    delay=(0.0, 20.0),
    crashes=(Crash("client-3", 20.0, 40.0), Crash("client-5", 30.0), Crash("server", 50.0, 5.0)),
)


@dataclass(frozen=True)
class Case:
    """A protocol and its simulation settings."""

    name: str
    import_path: str
    settings: dict[str, Any]
    changes: dict[str, Any] = field(default_factory=dict)
    rounds: int = 5

    def plan(self, learner: Any = None) -> hs.Plan:
        module, _, name = self.import_path.partition(":")
        try:
            kind = getattr(importlib.import_module(module), name)
        except ModuleNotFoundError:
            pytest.skip(f"{module} is not installed")
        protocol = kind(rounds=self.rounds, **self.settings)
        return hs.Plan(
            protocol=protocol,
            learner=learner or hs.learners.Softmax(optimizer=hs.SGD(0.3), batch_size=5),
            aggregation=hs.clip(5.0) | hs.mean() if "aggregation" in protocol.uses else hs.mean(),
        )


FEDAVG, FEDBUFF = "hansa.horizontal.optimization.fedavg:FedAvg", "hansa.horizontal.fedbuff:FedBuff"

CASES = [
    Case("fedavg", FEDAVG, {"cohort": 6, "evaluation": hs.Evaluation(parties=4, parties_every=2)}),
    Case("stragglers", FEDAVG, {"cohort": 4, "over_selection": 2.0}, {"devices": FLEET}),
    Case("unread", FEDAVG, {"cohort": 4, "over_selection": 2.0}),
    Case(
        "faults",
        FEDAVG,
        {"cohort": 6, "deadline": 30.0, "quorum": 0.1, "missed_quorum": "skip"},
        {"devices": FLEET, "faults": FAULTS},
    ),
    Case("scaffold", "hansa.horizontal.optimization.scaffold:Scaffold", {"cohort": 6}, {"devices": FLEET}),
    Case("fedbuff", FEDBUFF, {"concurrency": 8, "buffer_size": 3}, {"devices": FLEET}),
    Case("fedbuff at once", FEDBUFF, {"concurrency": 8, "buffer_size": 3}),
    Case("d_psgd", "hansa.decentralized.d_psgd:DecentralizedSGD", {"evaluate_every": 2}),
    Case(
        "d_psgd with losses",
        "hansa.decentralized.d_psgd:DecentralizedSGD",
        {"evaluate_every": 2, "deadline": 25.0},
        {"devices": FLEET, "faults": FaultPlan(drop=0.1, crashes=(Crash("client-4", 15.0, 20.0),))},
    ),
    Case("d_psgd on devices", "hansa.decentralized.d_psgd:DecentralizedSGD", {"evaluate_every": 2}, {"devices": FLEET}),
]
every_case = pytest.mark.parametrize("case", CASES, ids=lambda case: str(case.name))


def get_history(run: hs.Run) -> list[Any]:
    """Return the round records without wall-clock times."""
    return [(r.round, dict(r.metrics), {k: dict(v) for k, v in r.parties.items()}, r.note, r.time) for r in run.history]


def get_model_bytes(run: hs.Run) -> bytes:
    assert run.params is not None, run.cause
    return run.params.flat.tobytes()


@dataclass
class CallbackTracker:
    """A tracker that calls ``on_round`` after each round."""

    on_round: Callable[[RoundRecord], None]

    def begin(self, info: Any) -> None:
        pass

    def round(self, record: RoundRecord) -> None:
        self.on_round(record)

    def end(self, end: Any) -> None:
        pass
