"""A learner that trains a cohort at once, and what a test observes of its rounds."""

from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest

import hansa as hs
from hansa.core.message import encode
from hansa.core.params import Params
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.simulation import session
from hansa.simulation.engine import checkpoint, scheduler
from hansa.simulation.engine.early_training import EarlyTraining
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, regression

DATA = regression(range(4, 16))
MARKED = (6, 11, 15)  # the sizes of the clients that misbehave
FEDAVG = hs.FedAvg(rounds=3, cohort=8, quorum=0.1)


def fail(update):
    raise ValueError("planted")


def with_scalars(scalars):
    return lambda update: Update(update.delta, update.weight, scalars)


def with_weight(weight):
    return lambda update: Update(update.delta, weight, update.scalars)


def with_delta(value):
    return lambda update: Update(Tensor(np.full(3, value, update.delta.dtype)), update.weight, update.scalars)


DEFECTS = {
    "exception": fail,
    "nan delta": with_delta(np.nan),
    "huge delta": with_delta(1e25),
    "zero weight": with_weight(0.0),
    "nan weight": with_weight(np.nan),
    "huge weight": with_weight(2.0**54),
    "nan loss": with_scalars({"loss": np.nan}),
    "huge loss": with_scalars({"loss": -1e290}),
    "other scalars": with_scalars({"a rather long name for a scalar": 1}),
    "long name": with_scalars({"x" * 101: 1.0}),
    "many scalars": with_scalars(dict.fromkeys(map(str, range(101)), 1.0)),
    "unencodable": with_scalars({"loss": object()}),
}


@dataclass(frozen=True)
class Batched:
    """Least squares in batches of ``capacity``, with a defect at the marked clients."""

    capacity: int = 3
    defect: str = ""
    dtype: str = "float64"

    def init(self, rng, example):
        return Params.of({"w": np.ones(3, np.float32)}, dtype=self.dtype)

    def fit(self, params, data, work, rng):
        update = LeastSquares().fit(params, data, work, rng)
        update = Update(Tensor(update.delta.array.astype(params.flat.dtype)), update.weight, update.scalars)
        return DEFECTS[self.defect](update) if self.defect and len(data) in MARKED else update

    def evaluate(self, params, data):
        return LeastSquares().evaluate(params, data)

    def fit_many(self, params, datas, works, rngs):
        return [*map(partial(self.fit, params), datas, works, rngs, strict=True)]

    def evaluate_many(self, params, datas):
        return [self.evaluate(params, data) for data in datas]

    def clients_per_batch(self, params):
        return self.capacity


def observe(plan, data, vectorize, has_shortcuts=False, **settings):
    """Return all that a run shows, with a snapshot at each save, and the number of its vectorized rounds.

    Without ``vectorize`` and ``has_shortcuts``, each message is delivered singly and each client runs all hooks.
    """
    rounds, snapshots, batches, plan_round = [], [], [], scheduler.plan_round

    def spy(*arguments):
        rounds.append(plan_round(*arguments) if vectorize else None)
        return rounds[-1]

    def on_save(self, party):
        if not self.scheduler.parties.keys() - {party}:
            snapshots.append(b"".join(checkpoint.take(self.scheduler, party, "")))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(scheduler, "plan_round", spy)
        if not vectorize:
            patch.setattr(EarlyTraining, "reply", lambda *_: False)
        if not (vectorize or has_shortcuts):
            patch.setattr(scheduler.Scheduler, "_deliver_in_bulk", lambda *_: None)
            patch.setattr("hansa.horizontal.engine.client._is_plain_round", lambda *_: False)
        patch.setattr(session.Session, "_on_save", on_save)
        patch.setattr(session, "Batching", partial(make_batching, session.Batching, batches))
        run = try_simulate(plan, data, **settings)
    view = {
        "end": (run.status, run.cause, run.time, run.stale, dict(run.refused), run.traffic),
        "log": (run.log.entries, run.log.digest() if settings.get("digest") else ""),
        "model": run.params and run.params.flat.tobytes(),
        "history": [(record.metrics, record.note) for record in run.history],
        "failures": [(failure.party, repr(failure.error)) for failure in run.failures],
        "states": [(name, encode(state)) for name, state in run.states.items()],
        "snapshots": snapshots,
        "batches": batches,
    }
    return view, sum(round is not None for round in rounds)


def make_batching(kind, batches, learner, pool, detach, on_batch, **options):
    return kind(learner, pool, detach, lambda name, parties, *_: batches.append((name, parties)), **options)
