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
from hansa.learners.minibatches import Minibatches
from hansa.learners.torch.engines.client_batch import ClientBatch
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.equivalence_check import analyze_model, explain_fallback, find_mismatch
from hansa.learners.torch.engines.selection import EngineName, ModelAnalysis, require_engine, select_engine
from hansa.learners.torch.model.module import CachedModule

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
        """Train each party from ``start`` or its own row of it; None for a party without examples."""
        config = self.config
        cached = self.cached
        analysis = None if self.engine == "sequential" else analyze_model(config, cached, self.example.shape)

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

        analysis = analyze_model(config, cached, example.shape)
        traits = analysis.traits
        require_engine(self.engine, traits, LocalWork())
        if len(example.base[0]) and (reason := find_mismatch(self.engine, config, cached, analysis, example)):
            require_engine(self.engine, traits.exclude(self.engine, reason), LocalWork())

        return ""

    def _select_engine(
        self, analysis: ModelAnalysis | None, shared: bool, work: LocalWork, schedule: Minibatches, parties: int
    ) -> EngineName:
        if analysis is None:
            return "sequential"

        traits = analysis.traits
        if not shared:
            traits = replace(traits, no_low_rank=_DIFFERENT_MODELS, no_layerwise=_DIFFERENT_MODELS)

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
    if counts.count(counts[0]) == len(counts) and len(set(map(id, works))) == 1:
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
