"""Local training on arrays: assigns each party of a call to an engine, and collects the updates."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Literal, final

import torch

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.update import Update
from hansa.learners.torch.engines.client_batch import ClientBatch
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.equivalence_check import analyze_model, explain_fallback, find_mismatch, probe_model
from hansa.learners.torch.engines.selection import (
    MIN_VECTORIZED_PARTIES,
    EngineName,
    ModelAnalysis,
    needs_fallback,
    require_engine,
    select_engine,
)
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import Minibatches

_DIFFERENT_MODELS = "parties have different models"


@final
@dataclass(frozen=True)
class Dispatcher:
    """Selects and runs the engines for one model.

    Args:
        config, cached: the training settings and the cached module.
        engine: the learner's setting.
        expected_fits: the number of local trainings in the run.
        example: examples with the shape of all parties' examples.
    """

    config: TrainConfig
    cached: CachedModule
    engine: EngineName | Literal["auto"]
    expected_fits: int
    example: Examples

    def train(
        self,
        start: torch.Tensor,
        datas: Sequence[Examples],
        counts: Sequence[int],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
        make_schedule: Callable[[int, LocalWork], Minibatches],
    ) -> list[Update | None]:
        """Train each party, and return its update; None for a party without examples.

        Args:
            start: the received model: shared, shape (size,), or per party, shape (parties, size).
            datas, counts, works, rngs: each party's examples, their number, the algorithm's settings and its key.
            make_schedule: returns the minibatches of a party, given its number of examples and its work.
        """
        config = self.config
        cached = self.cached
        analysis = None
        if self.engine != "sequential":
            analysis = self._analyze()
            largest = counts.index(max(counts))
            if self._needs_probe(analysis, works[largest], make_schedule(counts[largest], works[largest]), len(counts)):
                analysis = probe_model(config, cached, self.example.shape)

        def decide(count: int, work: LocalWork) -> tuple[Minibatches, EngineName]:
            schedule = make_schedule(count, work)
            return schedule, self._select_engine(analysis, start.ndim == 1, work, schedule, len(counts))

        schedules, groups = _assign_engines(decide, counts, works)
        batch = ClientBatch(
            config, cached, start, datas, works, schedules, rngs, analysis, allow_fallback=self.engine == "auto"
        )
        results: list[Update | None] = [None] * len(datas)
        for name, members in sorted(groups.items()):
            batch.train(name, members, results)

        return results

    def check(self) -> str:
        """Explain why ``"auto"`` avoids a fast engine that would disagree with the module; empty if it does not.

        Raises:
            ConfigError: the requested engine cannot train the model.
        """
        config = self.config
        cached = self.cached
        example = self.example
        if self.engine == "auto":
            return explain_fallback(config, cached, example)

        analysis = self._analyze()
        traits = analysis.traits
        require_engine(self.engine, traits, LocalWork())
        if len(example.base[0]):  # the trial needs examples
            reason = find_mismatch(self.engine, config, cached, analysis, example)
            if reason:
                # The engine is now excluded, so this raises the error that gives the reason.
                require_engine(self.engine, traits.exclude(self.engine, reason), LocalWork())

        return ""

    def _analyze(self) -> ModelAnalysis:
        analyze = probe_model if self.engine == "batched" else analyze_model
        return analyze(self.config, self.cached, self.example.shape)

    def _needs_probe(self, analysis: ModelAnalysis, work: LocalWork, schedule: Minibatches, parties: int) -> bool:
        """Return whether ``"auto"`` may select the batched engine, whose probe takes a copy of the model and a few passes."""
        if self.engine != "auto" or parties < MIN_VECTORIZED_PARTIES:
            return False
        return select_engine(analysis.traits, work, schedule, self.expected_fits, parties) != "low_rank"

    def _select_engine(
        self, analysis: ModelAnalysis | None, shared: bool, work: LocalWork, schedule: Minibatches, parties: int
    ) -> EngineName:
        """Return an engine that supports the work and passes its trial; ``shared`` if all parties start from one model."""
        if analysis is None or needs_fallback(self.engine, work):
            return "sequential"

        traits = analysis.traits
        if not shared:
            traits = replace(traits, no_low_rank=_DIFFERENT_MODELS, no_layerwise=_DIFFERENT_MODELS)

        # An engine that fails its trial is excluded. "auto" then selects the next best, down to "sequential", which
        # always passes; for a requested engine, require_engine raises.
        while True:
            if self.engine == "auto":
                engine = select_engine(traits, work, schedule, self.expected_fits, parties)
            else:
                engine = require_engine(self.engine, traits, work)
            reason = find_mismatch(engine, self.config, self.cached, analysis, self.example)
            if not reason:
                return engine
            traits = traits.exclude(engine, reason)


def _assign_engines(
    decide: Callable[[int, LocalWork], tuple[Minibatches, EngineName]],
    counts: Sequence[int],
    works: Sequence[LocalWork],
) -> tuple[list[Minibatches | None], dict[EngineName, list[int]]]:
    """Return each party's minibatch schedule and the parties assigned to each engine; equal schedules are shared."""
    all_parties_alike = counts.count(counts[0]) == len(counts) and len(set(map(id, works))) == 1
    if all_parties_alike:
        schedule, engine = decide(counts[0], works[0])
        return [schedule] * len(counts), {engine: list(range(len(counts)))}

    cache: dict[tuple[int, int], tuple[Minibatches, EngineName]] = {}
    groups: dict[EngineName, list[int]] = {}
    schedules: list[Minibatches | None] = []
    for index, (count, work) in enumerate(zip(counts, works, strict=True)):
        if not count:
            schedules.append(None)
            continue

        key = (count, id(work))
        if key not in cache:
            cache[key] = decide(count, work)

        schedule, engine = cache[key]
        schedules.append(schedule)
        groups.setdefault(engine, []).append(index)

    return schedules, groups
