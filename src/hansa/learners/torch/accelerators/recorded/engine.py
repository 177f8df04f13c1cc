"""The recorded engine, which keeps a GPU busy with small batches.

A party's batch occupies only a small part of a GPU. Several replicas of the model therefore train their parties at the
same time. Each party's kernels are those of the plain module, so its update does not depend on the other parties or on
the number of replicas.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final, final, override

import numpy as np
import torch

from hansa.core.capabilities import Feature
from hansa.learners.torch.accelerators.errors import NotBatchableError
from hansa.learners.torch.accelerators.interface import Accelerator
from hansa.learners.torch.accelerators.probe import ModelProbe
from hansa.learners.torch.accelerators.recorded.replica import Replica, Training
from hansa.learners.torch.engines.client_batch import ClientBatch, TrainedGroup
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.cuda_graphs import can_record, get_recordings
from hansa.learners.torch.engines.device_rows import make_rows
from hansa.learners.torch.engines.resident_examples import load_examples
from hansa.learners.torch.engines.step.optimizer import FlatOptimizerStep
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.model.device import allow_rnn_backward
from hansa.learners.torch.model.device_memory import get_free_memory
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import Minibatches, list_orders, rates

_MAX_REPLICAS: Final = 8
"""By default, CUDA runs the streams of a process in this many queues."""
_MAX_PARAMETERS: Final = 100_000_000
_MAX_ACTIVATION: Final = 2**24
"""The limit on the elements of a batch's largest activation. Kernels of more take longer than their launches."""
_WEIGHT_COPIES: Final = 7
"""A replica holds the weights and the gradient twice each, an optimizer's two moments, and a temporary result."""


@final
class Recorded(Accelerator):
    """Trains any model that passes the probe, and whose step never waits for the device."""

    name = "recorded"
    rejected_features = frozenset({Feature.LOSS_TERM, Feature.LOGIT_OFFSETS})

    def __init__(self, probe: ModelProbe) -> None:
        super().__init__(probe)
        self._failure = ""

    @classmethod
    def find_unsupported_setting(cls, config: TrainConfig, cached: CachedModule) -> str:
        if not can_record(config.device):
            return f"the device is {config.device}"
        if config.autocast == torch.float16 or cached.loss_dtype != cached.dtype:
            return "its gradients need scaling, or have 16 bits"
        if config.accumulate > 1:
            return "it accumulates gradients"
        if config.loss.kind == "free":  # it may keep state
            return "its loss is a callable"
        if cached.received is not None:  # a replica keeps those that it was copied with
            return "the model brings tensors outside the flat buffer"
        return ""

    @override
    @classmethod
    def is_worth_probing(cls, cached: CachedModule, parties: int) -> bool:
        return sum(map(torch.numel, cached.module.parameters())) <= _MAX_PARAMETERS

    def is_faster(self, schedule: Minibatches, parties: int) -> bool:
        return schedule.batch * self.probe.costs.activation <= _MAX_ACTIVATION

    def fit(self, batch: ClientBatch, parties: list[int], *, is_forced: bool) -> list[TrainedGroup]:
        if self._failure:
            raise NotBatchableError(self._failure)
        if any(batch.datas[party].weights is not None for party in parties):
            raise NotBatchableError("its examples have weights")

        batch = batch.select(parties)
        batch.cached.set_training(True)
        config = batch.config
        key = "replicas", config.loss, config.autocast, bool(config.optimizer.weight_decay)
        replicas: list[Replica] = get_recordings(batch.cached, key)

        try:
            self._add_replicas(replicas, batch)
            deltas, losses = _train(batch, replicas[: len(parties)])

            # Only the trial forces this engine. It must see replays, which a replica makes only of steps that it takes again.
            if is_forced:
                deltas, losses = _train(batch, replicas[: len(parties)])
        except (RuntimeError, NotBatchableError) as error:  # these concern the model, and not one party's data
            self._failure = str(error)
            replicas.clear()
            raise

        return [TrainedGroup(parties, make_rows(deltas), losses)]

    def _add_replicas(self, replicas: list[Replica], batch: ClientBatch) -> None:
        """Add replicas until each party has one, or they would take half of the free memory."""
        missing = min(len(batch.datas), _MAX_REPLICAS) - len(replicas)
        if missing <= 0:
            return

        # Each operator of the forward pass is taken to keep one activation of the largest size.
        costs = self.probe.costs
        examples = max(schedule.batch for schedule in batch.schedules)
        weights = sum(map(torch.numel, batch.cached.module.parameters()))
        replica_bytes = costs.itemsize * (_WEIGHT_COPIES * weights + len(costs.calls) * examples * costs.activation)
        affordable = get_free_memory(batch.cached.device) // 2 // replica_bytes
        if not replicas:  # the estimate is high, so one replica is always tried
            affordable = max(affordable, 1)

        replicas += [Replica(batch.config, batch.cached) for _ in range(min(missing, affordable))]


def _train(batch: ClientBatch, replicas: list[Replica]) -> tuple[torch.Tensor, list[float]]:
    """Train all parties, and return their updates and mean training losses."""
    cached = batch.cached
    deltas = batch.start.new_empty((len(batch.datas), cached.layout.size))
    loss_sums = batch.start.new_empty(len(batch.datas))
    main_stream = torch.cuda.current_stream(cached.device)
    trainings = _iter_trainings(batch, deltas, loss_sums)

    # The replicas launch their steps in turn, because the host would otherwise wait for room in the queue of one.
    turns = deque((replica, _iter_steps(replica, trainings, main_stream)) for replica in replicas)
    with (
        torch.cuda.device(cached.device),
        forked(cached.device, user_code=False),
        allow_rnn_backward(cached.module, cached.device),
    ):
        try:
            while turns:
                replica, steps = turns.popleft()
                torch.cuda.set_stream(replica.stream)
                if next(steps, False):
                    turns.append((replica, steps))
        finally:
            torch.cuda.set_stream(main_stream)
            for replica in replicas:
                replica.stream.synchronize()

    # The buffers follow the trained parameters in the flat buffer. Local ones get a delta of zero.
    for party, work in enumerate(batch.works):
        if batch.config.buffers == "local" and not work.statistics:
            deltas[party, cached.trained_size :] = 0

    totals = zip(loss_sums.tolist(), batch.schedules, strict=True)
    return deltas, [loss_sum / max(1, schedule.total_examples) for loss_sum, schedule in totals]


def _iter_steps(replica: Replica, trainings: Iterator[Training], main_stream: torch.cuda.Stream) -> Iterator[bool]:
    """Train parties on a replica until none is left, and yield True after each step."""
    while True:
        # To copy to the device, the host waits for the current stream, so a training is prepared on the idle main one.
        torch.cuda.set_stream(main_stream)
        training = next(trainings, None)
        if training is None:
            return

        torch.cuda.set_stream(replica.stream)
        replica.stream.wait_stream(main_stream)
        for tensor in (training.x, training.y, training.order, *training.optimizer.list_constants()):
            tensor.record_stream(replica.stream)  # or its memory could be reused before the stream has read it

        for _ in replica.train(training):
            yield True


def _iter_trainings(batch: ClientBatch, deltas: torch.Tensor, loss_sums: torch.Tensor) -> Iterator[Training]:
    """Yield the parties' trainings. The longest come first, so that the replicas finish at about the same time."""
    config = batch.config
    cached = batch.cached
    origins = batch.start.expand(deltas.shape)

    orders = list_orders(batch.schedules, batch.rngs)
    all_orders = torch.from_numpy(np.concatenate(orders)).to(cached.device)
    device_orders = torch.split(all_orders, list(map(len, orders)))

    for party in sorted(range(len(orders)), key=lambda party: -batch.schedules[party].steps):
        work = batch.works[party]
        schedule = batch.schedules[party]
        x, y = load_examples(cached, config.loss, batch.datas[party])
        yield Training(
            origin=origins[party],
            x=x,
            y=y,
            order=device_orders[party],
            sizes=schedule.sizes(),
            rates=rates(config.optimizer, work, schedule),
            seed=seed_from(batch.rngs[party].child("torch")),
            optimizer=FlatOptimizerStep(config, cached, origins[party], work),
            delta=deltas[party],
            loss_sum=loss_sums[party],
        )
