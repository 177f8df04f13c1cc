"""Tasks and models for the tests of a gateway, without a federation."""

import msgspec
import numpy as np

from hansa.core.party.intake import OpenRound
from hansa.device.task import SERVER, Blob, Envelope, LocalTraining, Model, Privacy, Task, Work
from hansa.fleet.intake.models import add_model

POPULATION = "phones"
SIZE = 50


def make_model(round: int, population: str = POPULATION) -> tuple[Model, bytes]:
    """Return a model and its parameters."""
    parameters = np.arange(round, round + SIZE, dtype="<f4").tobytes()
    return Model(population, round, Blob.of(parameters), None, LocalTraining("sgd", (0.1,))), parameters


def release(folder, run, model, blobs, signature=b"m" * 64):
    """Store a model as a gateway does when its hub has released it."""
    envelope = Envelope(run, msgspec.json.encode(model), {SERVER: signature})
    add_model(folder, msgspec.json.encode(envelope), blobs, is_release=True)


def make_round(round: int = 1, **changes: object) -> OpenRound:
    model, _ = make_model(round - 1)
    privacy = Privacy(8.0, 1e-8, 1, 1, 2, True)
    task = Task(1, POPULATION, round, 60.0, privacy, 100, bytes(32), Work(model, 1.0, (), 0.0))
    opened = OpenRound(
        population=POPULATION,
        round=round,
        task=msgspec.json.encode(task),
        signatures={"server": b"s" * 64, "helper": b"h" * 64},
        size=SIZE,
        seconds=60.0,
        slots=3,
        refill_seconds=1000.0,
        max_pending=100,
    )
    return opened._replace(**changes)


def make_vector(index: int, size: int = SIZE) -> np.ndarray:
    return np.random.default_rng(index).integers(0, 2**32, size, dtype=np.uint32)
