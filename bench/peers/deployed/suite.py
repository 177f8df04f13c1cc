"""peers/deployed/...: one FedAvg job on four sites, in the deployment runtimes of Hansa, Flower and NVFlare.

The runtimes take turns, so that the polling of an idle one does not slow down another. Each first runs a short job that is not
timed, after which all its services are connected and have imported their libraries. They run in a network namespace
that has only a loopback interface.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Final

from bench.figure import Figure, Figures, Size
from bench.jobs.namespace import measure_in_namespace
from bench.peers import ensure_environment
from bench.peers.deployed import flower_runtime, hansa_runtime, nvflare_runtime
from bench.peers.deployed.job import Job, time_job

_SITES: Final = 4
_WARM_UP: Final = Job(_SITES, features=64, outputs=10, rounds=2)
_RUNTIMES: Final = {"hansa": hansa_runtime, "flower": flower_runtime, "nvflare": nvflare_runtime}
_SECURE: Final = "hansa with a secure sum"
_PEERS: Final = {"flower": flower_runtime.FLOWER, "nvflare": nvflare_runtime.NVFLARE}
_SETTLE_SECONDS: Final = 10.0
"""The pause after the warm-up. A few seconds after its first job, a Hansa node imports that job's modules for later ones."""


def measure_small(size: Size) -> Figures:
    """Compare ten rounds of a model with 640 parameters."""
    job = Job(_SITES, features=64, outputs=10, rounds=size.of(10, 2))
    return _compare_in_namespace("peers/deployed/small", job, list(_PEERS))


def measure_large(peer: str, size: Size) -> Figures:
    """Compare three rounds of a model of 100 MB with one peer; with NVFlare, the faster one, also under a secure sum."""
    side = size.of(5000, 500)
    job = Job(_SITES, features=side, outputs=side, rounds=size.of(3, 2))
    return _compare_in_namespace("peers/deployed/large", job, [peer], adds_secure_sum=peer == "nvflare")


def _compare_in_namespace(suite: str, job: Job, peers: list[str], *, adds_secure_sum: bool = False) -> Figures:
    for name in peers:
        ensure_environment(_PEERS[name])  # the namespace reaches no package index
    return measure_in_namespace(partial(_compare, suite, job, peers, adds_secure_sum))


def _compare(suite: str, job: Job, peers: list[str], adds_secure_sum: bool) -> Figures:
    """Return Hansa's times against those of each peer. The peers never protect the updates.

    Raises:
        Disagreement: the runtimes do not all reach the model of a plain loop.
    """
    expected = job.compute_final_model()
    starters = {name: _RUNTIMES[name].start for name in ("hansa", *peers)}
    if adds_secure_sum:
        starters[_SECURE] = partial(hansa_runtime.start, is_secure=True)

    timings = {}
    for name, start in starters.items():
        with start(job.sites) as submit:
            time_job(name, submit, _WARM_UP, _WARM_UP.compute_final_model())
            time.sleep(_SETTLE_SECONDS)
            timings[name] = time_job(name, submit, job, expected)

    ours = timings["hansa"]
    figures = []
    for name in peers:
        reference = f"{name} {_RUNTIMES[name].VERSION}"
        theirs = timings[name]
        figures.append(Figure(f"{suite}/{name}", ours.total, "s", reference, theirs.total))
        figures.append(Figure(f"{suite}/{name}/round", ours.round, "s", reference, theirs.round))
        if adds_secure_sum:
            figures.append(Figure(f"{suite}/{name}/secure_round", timings[_SECURE].round, "s", reference, theirs.round))
    return figures
