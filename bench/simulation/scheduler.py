"""simulation/scheduler: the simulator's overhead per sampled client, with a no-op learner.

Everything but training is real: sampling, invitation, data, key, contribution, log, validation, mean and server step.
The baseline is the bare sum. The first row is the default, a vectorized round. The second runs one coroutine per client,
as compression or client state require. The next rows add faults and compression; compression is also compared with a
bare loop that compresses in the same way. One row trains a real model under delays, which must not cost it its batches.
The last counts live objects, to show that clients leak none.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import starmap
from statistics import median
from time import process_time
from typing import Any, TypeAlias

import numpy as np

import hansa as hs
from bench.clock import BlockTimer, time_interleaved
from bench.figure import Figure, Figures, Size
from bench.work import CASES, COHORT, EXAMPLES, NO_EVALUATION, digits, plan, run_simulation, use_one_thread
from hansa.aggregation.compression.error_feedback import BUCKET
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, Metrics
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Dense, Tensor
from hansa.core.update import Update
from hansa.simulation import FaultPlan

SIZE = 650


@dataclass(frozen=True)
class Idle:
    """A learner whose updates are zero."""

    def init(self, rng: Key, example: Examples) -> Params:
        """Return zeros."""
        return Params.of({"weight": np.zeros((64, 10), np.float32), "bias": np.zeros(10, np.float32)})

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Return no change."""
        return self.fit_many(params, [data], [work], [rng])[0]

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return a loss of 0."""
        return {"loss": 0.0}

    def fit_many(
        self, params: Params, datas: Sequence[Examples], works: Sequence[LocalWork], rngs: Sequence[Key]
    ) -> list[Update]:
        """Return no change, for each party."""
        rows = Dense(_ZEROS[: len(datas)])
        return [Update(Tensor(None, rows, index), float(len(data)), _SCALARS) for index, data in enumerate(datas)]

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Return a loss of 0 for each party."""
        return [self.evaluate(params, data) for data in datas]

    def clients_per_batch(self, params: Params) -> int:
        """Return the size of the cohort: all parties train in one call."""
        return len(_ZEROS)


_ZEROS = np.zeros((COHORT, SIZE), np.float32)
_SCALARS = {"loss": 0.0, "steps": 2.0}
_TOP_K_FRACTION = 0.1
_QUANTIZATION_STEPS = 254  # those of 8 bits
_NAME = "simulation/scheduler"
_DELAYS = FaultPlan(delay=(0.0, 1.0))

Compress: TypeAlias = Callable[[int, Array], Array]
"""Maps a client's index and its update to what the server decodes."""


def measure(size: Size) -> Figures:
    """Measure the overhead per client, in microseconds."""
    use_one_thread()
    vectorized = _Case(size, block=50).run()
    coroutines = _Case(size, block=10).run(record=["client-0"])  # recording a client's view turns vectorization off
    dropouts = _Case(size, block=10).run(faults=FaultPlan(drop=0.05))
    delays = _Case(size, block=10).run(faults=_DELAYS)
    top_k = _Case(size, block=2, compress=_make_top_k()).run(hs.top_k(_TOP_K_FRACTION) | hs.mean())
    quantized = _Case(size, block=2, compress=_make_quantizer()).run(hs.aggregation.quantize(8) | hs.mean())

    faults = FaultPlan(drop=0.05, delay=(0.0, 1.0))
    both = _Case(size, block=2, compress=_make_top_k()).run(hs.top_k(_TOP_K_FRACTION) | hs.mean(), faults=faults)

    held = vectorized.object_counts
    return [
        vectorized.compare_with_sum(_NAME),
        coroutines.compare_with_sum(f"{_NAME}/coroutines"),
        dropouts.compare_with_sum(f"{_NAME}/dropouts"),
        delays.compare_with_sum(f"{_NAME}/faults"),
        top_k.compare_with_sum(f"{_NAME}/top_k"),
        top_k.compare_with_compression(f"{_NAME}/top_k/compressing"),
        quantized.compare_with_sum(f"{_NAME}/quantize"),
        quantized.compare_with_compression(f"{_NAME}/quantize/compressing"),
        both.compare_with_compression(f"{_NAME}/top_k/faults"),
        _measure_training_under_delays(size),
        Figure(f"{_NAME}/held", held[-1], "objects", f"after {vectorized.warm} rounds of {vectorized.rounds}", held[0]),
    ]


class _Case:
    """A simulation of the idle learner, whose blocks of rounds alternate with those of the bare loops."""

    def __init__(self, size: Size, block: int, compress: Compress | None = None) -> None:
        self.cohort = size.of(COHORT, 4)
        self.parties = size.of(1000, 20)
        self.block = size.of(block, 1)
        self.warm = size.of(50, 1)
        self.rounds = self.warm + self.block * size.of(15, 2)
        self.compress = compress

        self.timer = BlockTimer(self.block, self.warm, self._time_loops)
        self.sum_seconds: list[float] = []
        self.compression_seconds: list[float] = []
        self.object_counts: list[int] = []

    def run(self, aggregation: Any = None, **settings: Any) -> _Case:
        """Run the simulation, and return this case."""
        protocol = hs.FedAvg(rounds=self.rounds, cohort=self.cohort, evaluation=NO_EVALUATION, missed_quorum="skip")
        plan = hs.Plan(protocol=protocol, learner=Idle(), aggregation=aggregation or hs.mean())
        run_simulation(plan, digits(self.parties), self.timer, **settings)
        return self

    def compare_with_sum(self, name: str) -> Figure:
        """Return the time per client against that of the bare sum."""
        return self._compare(name, "bare sum loop", self.sum_seconds)

    def compare_with_compression(self, name: str) -> Figure:
        """Return the time per client against that of the bare loop that also compresses."""
        return self._compare(name, "compressing loop", self.compression_seconds)

    def _compare(self, name: str, reference: str, seconds: list[float]) -> Figure:
        micro = 1e6 / self.cohort
        return Figure(name, self.timer.seconds_per_round * micro, "µs/client", reference, median(seconds) * micro)

    def _time_loops(self) -> None:
        self.object_counts.append(len(gc.get_objects()))
        updates = _ZEROS[: self.cohort]
        self.sum_seconds.append(self._time_rounds(lambda: updates))

        compress = self.compress
        if compress is not None:
            self.compression_seconds.append(self._time_rounds(lambda: starmap(compress, enumerate(updates))))

    def _time_rounds(self, list_updates: Callable[[], Iterable[Array]]) -> float:
        """Return the seconds of one round that only averages updates."""
        model = np.zeros(SIZE, np.float32)
        start = process_time()

        for _ in range(self.block):
            total = np.zeros(SIZE, np.float32)
            for row in list_updates():
                total += row * np.float32(EXAMPLES)
            model = model + total / np.float32(EXAMPLES * self.cohort)

        return (process_time() - start) / self.block


def _make_top_k() -> Compress:
    """Return top-k sparsification with error feedback."""
    residuals = np.zeros((COHORT, SIZE), np.float32)
    n_unsent = SIZE - round(SIZE * _TOP_K_FRACTION)

    def compress(client: int, update: Array) -> Array:
        corrected = update + residuals[client]
        indices = np.argpartition(np.abs(corrected), n_unsent)[n_unsent:]
        decoded = np.zeros(SIZE, np.float32)
        decoded[indices] = corrected[indices]
        residuals[client] = corrected - decoded
        return decoded

    return compress


def _make_quantizer() -> Compress:
    """Return stochastic quantization with one scale per bucket. Unlike Hansa's, it packs no bits."""
    rng = np.random.default_rng(0)
    bucket_starts = np.arange(0, SIZE, BUCKET)
    half = _QUANTIZATION_STEPS / 2

    def compress(client: int, update: Array) -> Array:
        largest = np.maximum.reduceat(np.abs(update), bucket_starts)
        scales = np.repeat(np.maximum(largest, np.float32(1e-30)), BUCKET)[:SIZE]
        codes = ((update / scales + 1) * half + rng.random(SIZE)).astype(np.uint8)
        decoded: Array = (codes * np.float32(1 / half) - 1) * scales
        return decoded

    return compress


def _measure_training_under_delays(size: Size) -> Figure:
    """Compare FedAvg on the logistic model with message delays, and without them."""
    logistic = plan(CASES["logistic"].model, size.of(20, 1), cohort=size.of(COHORT, 4))
    data = digits(size.of(1000, 20))
    runs = {
        "delays": lambda: run_simulation(logistic, data, progress=False, faults=_DELAYS),
        "ideal": lambda: run_simulation(logistic, data, progress=False),
    }
    seconds = time_interleaved(runs, repeats=size.of(3, 1))
    return Figure(f"{_NAME}/faults/logistic", seconds["delays"], "s", "ideal network", seconds["ideal"])
