"""The job that every runtime gets, and how it is timed and checked."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

import numpy as np

from bench.figure import Disagreement
from bench.peers.deployed.app.training import train
from bench.simulation.loop import TOLERANCE
from hansa.core.tensor import Array

APP: Final = Path(__file__).resolve().parent / "app"
"""The code that is submitted with the job."""


@dataclass(frozen=True)
class Job:
    """FedAvg of a linear model with float32 weights of shape (features, outputs), in which all sites train in each round."""

    sites: int
    features: int
    outputs: int
    rounds: int

    def make_initial_model(self) -> Array:
        """Return random weights, which no runtime can compress."""
        return np.random.default_rng(0).random((self.features, self.outputs), np.float32)

    def compute_final_model(self) -> Array:
        """Return the result of a plain loop over the rounds and sites."""
        weights = self.make_initial_model()
        for _ in range(self.rounds):
            weighted_sum = np.zeros_like(weights)
            total_examples = 0
            for site in range(self.sites):
                trained, examples = train(weights, site)
                weighted_sum += examples * trained
                total_examples += examples
            weights = weighted_sum / total_examples

        return weights


Submit: TypeAlias = Callable[[Job, Path], float]
"""Runs a job on services that are ready, and returns the seconds from its submission until the submitter has the model.

The job's folder holds ``initial.npy``. The sites record their arrival times in it, and the function adds ``final.npy``.
"""


@dataclass(frozen=True)
class Timing:
    """The seconds from a job's submission to its model, and the mean seconds of a round."""

    total: float
    round: float


def time_job(runtime: str, submit: Submit, job: Job, expected: Array) -> Timing:
    """Run a job of at least two rounds, and check its model.

    Raises:
        Disagreement: the model is not the expected one.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        np.save(folder / "initial.npy", job.make_initial_model())
        total = submit(job, folder)

        error = float(np.abs(np.load(folder / "final.npy") - expected).max())
        if not error <= TOLERANCE:
            raise Disagreement(f"a parameter of the model from {runtime} differs by {error:.3g} from a plain loop's")

        arrivals = np.array([np.loadtxt(folder / f"{site}.arrivals") for site in range(job.sites)])

    # The runtimes report rounds in different ways, so a round runs from one model's arrival at the last site to the next's.
    round_starts = arrivals.max(axis=0)
    return Timing(total, float(np.diff(round_starts).mean()))
