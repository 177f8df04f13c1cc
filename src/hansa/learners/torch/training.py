"""The local training of ``Torch``: sends each party to the lazy loop, to DP-SGD or to an engine for arrays."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import final

import msgspec
import torch

from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork, fit_sequentially, get_initial_values, make_frozen_mask
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.data.lazy.indexed_pairs import IndexedPairs
from hansa.learners.torch.accelerators.channels_last import (
    may_use_channels_last,
    suits_channels_last,
    try_channels_last,
)
from hansa.learners.torch.accelerators.selection import accelerate
from hansa.learners.torch.engines.client_batch import ClientBatch, TrainedGroup
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.dp_sgd import fit_private
from hansa.learners.torch.engines.module_cache import get_cached_module
from hansa.learners.torch.engines.sequential import fit_sequential
from hansa.learners.torch.lazy.training import Duration, fit_lazy
from hansa.learners.torch.losses.named import mask_unlabelled
from hansa.learners.torch.losses.sample_weights import aggregation_weight
from hansa.learners.torch.model.module import CachedModule, tensor_of
from hansa.learners.torch.model.padding import make_zero_update
from hansa.learners.training.minibatches import Minibatches, minibatches
from hansa.privacy.dp_sgd import DPSGDConfig


@final
@dataclass(frozen=True, kw_only=True)
class LocalTraining:
    """Trains parties with the settings of a ``Torch`` learner.

    The learner has already folded ``LocalWork.initial_params`` into the models, and its frozen layers into
    ``LocalWork.trainable``.

    Args:
        config: the model and the settings of a step.
        duration: the learner's epochs or steps.
        engine, dp_sgd: the learner's settings of these names.
    """

    config: TrainConfig
    duration: Duration
    engine: str
    dp_sgd: DPSGDConfig | None

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train each party, from one model or each from its own."""
        if has_lazy_data(datas):  # it cannot be batched
            return fit_sequentially(self._fit_alone, params, datas, works, rngs)

        # An engine needs one set of trainable tensors and one batch size for all of its parties.
        group_keys = [(work.trainable, work.batch_size) for work in works]
        distinct_keys = dict.fromkeys(group_keys)
        if len(distinct_keys) == 1:
            return self._fit_arrays(params, datas, works, rngs)

        by_party: dict[int, Update] = {}
        for key in distinct_keys:
            members = [party for party, group_key in enumerate(group_keys) if group_key == key]
            updates = self._fit_arrays(
                params if isinstance(params, Params) else [params[party] for party in members],
                [datas[party] for party in members],
                [works[party] for party in members],
                [rngs[party] for party in members],
            )
            by_party.update(zip(members, updates, strict=True))

        return [by_party[party] for party in range(len(datas))]

    def make_schedule(self, examples: int, work: LocalWork) -> Minibatches:
        """Return the steps of a party with this many examples. A step's examples are those of all batches that it accumulates."""
        accumulate = self.config.accumulate
        if work.batch_size is not None:
            work = msgspec.structs.replace(work, batch_size=work.batch_size * accumulate)

        return minibatches(
            examples,
            work,
            batch_size=self.config.batch_size * accumulate,
            epochs=self.duration.epochs,
            steps=self.duration.steps,
            drop_last=self.duration.drop_last,
        )

    def _fit_alone(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        if not isinstance(data, LocalData) or self.dp_sgd is not None:
            return self._fit_arrays(params, [data], [work], [rng])[0]

        make_frozen_mask(params.layout, work.trainable)  # only to validate the names
        config = self._get_config(work)
        cached = get_cached_module(config, params, data.shape)
        exchanged = cached.extract_exchanged(params)
        origin = tensor_of(exchanged.flat).to(cached.device)

        def train(channels_last: bool) -> Update:
            suits = partial(suits_channels_last, config, cached) if channels_last else None
            return fit_lazy(config, cached, origin, data, work, self.duration, rng, suits)

        update = try_channels_last(train, work) if may_use_channels_last(config, cached) else train(False)
        return self._complete(cached, update, work)

    def _fit_arrays(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train parties that have the same trainable tensors and batch size."""
        model, start = get_initial_values(params)
        make_frozen_mask(model.layout, works[0].trainable)  # only to validate the names

        example = next((data for data in datas if len(data)), None)
        if example is None:
            return [make_zero_update(model, is_private=self.dp_sgd is not None) for _ in datas]

        if isinstance(example, LocalData) and not example.shape:  # DP-SGD, which reads it by index
            example = IndexedPairs(example).make_placeholder()

        config = self._get_config(works[0])
        cached = get_cached_module(config, model, example.shape)
        exchanged = cached.extract_exchanged(model)

        # The module holds one party's other tensors at a time, so parties that each bring their own cannot share a call.
        if cached.received is not None and not isinstance(params, Params):
            return fit_sequentially(self._fit_alone, params, datas, works, rngs)

        is_shared = start.ndim == 1
        start = exchanged.flat if is_shared else start
        if self.dp_sgd is not None:
            updates = self._run_dp_sgd(self.dp_sgd, cached, start, datas, works, rngs)
            return [self._complete(cached, update) for update in updates]

        origin = tensor_of(start).to(cached.device)
        results = self._run_engines(config, cached, example, origin, datas, works, rngs)
        updates = [make_zero_update(model, is_private=False) if result is None else result for result in results]
        return self._reweight(updates, datas)

    def _complete(self, cached: CachedModule, update: Update, trained_by: LocalWork | None = None) -> Update:
        """Return an engine's update as one of the whole model.

        With ``trained_by``, the module is still as that work left it, and the update includes the changes of its other buffers.
        """
        if cached.received is None and not cached.has_other_state:
            return update

        with_buffers = trained_by is not None and (self.config.buffers != "local" or trained_by.statistics)
        delta = cached.complete_delta(update.delta.array, with_buffers=with_buffers)
        return Update(Tensor(delta), update.weight, update.scalars)

    def _run_engines(
        self,
        config: TrainConfig,
        cached: CachedModule,
        example: Examples,
        origin: torch.Tensor,
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update | None]:
        """Return each party's update; None for a party without examples."""
        # Both of these read the examples, which DP-SGD allows only for the clipped gradient.
        config = replace(config, loss=mask_unlabelled(config.loss, datas))
        cached.check_reproducible(example)

        counts = list(map(len, datas))
        active = [party for party, count in enumerate(counts) if count]
        batch = ClientBatch(
            config,
            cached,
            start=origin if origin.ndim == 1 else origin[active],
            datas=[datas[party] for party in active],
            works=[works[party] for party in active],
            schedules=self._share_schedules(counts, works),
            rngs=[rngs[party] for party in active],
        )

        updates = batch.make_updates(accelerate(self.engine, batch))
        if cached.received is not None:
            updates = {index: self._complete(cached, update) for index, update in updates.items()}

        remaining = [index for index in range(len(active)) if index not in updates]
        channels_last = bool(remaining) and suits_channels_last(config, cached, example.shape)
        if remaining and cached.received is None and not cached.has_other_state and not channels_last:
            updates |= _train_sequentially(batch, remaining, channels_last=False)
        else:  # the buffers outside the flat buffer are read after each party, and each may need a second attempt
            for index in remaining:
                work = batch.works[index]
                train = partial(_train_sequentially, batch, [index])
                trained = try_channels_last(train, work) if channels_last else train(False)
                updates[index] = self._complete(cached, trained[index], work)

        results: list[Update | None] = [None] * len(datas)
        for index, party in enumerate(active):
            results[party] = updates[index]
        return results

    def _share_schedules(self, counts: Sequence[int], works: Sequence[LocalWork]) -> list[Minibatches]:
        """Return the schedules of the parties that have examples; one object serves all with the same count and work."""
        keys = list(zip(counts, map(id, works), strict=True))
        distinct = dict(zip(keys, works, strict=True))
        schedules = {key: self.make_schedule(key[0], work) for key, work in distinct.items() if key[0]}
        return [schedules[key] for key in keys if key in schedules]

    def _run_dp_sgd(
        self,
        dp_sgd: DPSGDConfig,
        cached: CachedModule,
        start: Array,
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        schedules = [
            self.make_schedule(data.public_size, work) if len(data) else None
            for data, work in zip(datas, works, strict=True)
        ]
        return fit_private(
            self.config,
            cached,
            privacy=dp_sgd,
            start=start,
            datas=datas,
            works=works,
            schedules=schedules,
            rngs=rngs,
            use_loop=self.engine == "sequential",
        )

    def _reweight(self, updates: list[Update], datas: Sequence[Examples]) -> list[Update]:
        """Weight the updates by sample and class weights, if there are any; the engines weight them by examples."""
        loss = self.config.loss
        weighted_datas = [data for data in datas if data.weights is not None]
        if not loss.normalizing_weights and not weighted_datas:
            return updates

        return [
            Update(update.delta, aggregation_weight(loss, data), update.scalars)
            for update, data in zip(updates, datas, strict=True)
        ]

    def _get_config(self, work: LocalWork) -> TrainConfig:
        if work.batch_size is None:
            return self.config
        return replace(self.config, batch_size=work.batch_size)


def _train_sequentially(batch: ClientBatch, parties: list[int], channels_last: bool) -> dict[int, Update]:
    deltas, losses = fit_sequential(batch.select(parties), channels_last=channels_last)
    return batch.make_updates([TrainedGroup(parties, deltas, losses)])


def has_lazy_data(datas: Sequence[Examples]) -> bool:
    """Return whether any party's data is read lazily."""
    return any(issubclass(kind, LocalData) for kind in set(map(type, datas)))
