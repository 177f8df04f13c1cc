"""A fleet's devices in a simulation: parties that train with the plan's learner, and send the reports of an SDK."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from hashlib import blake2b
from typing import Any, Final, final

import msgspec
import numpy as np

from hansa.aggregation.dp.failures import conceal_failure
from hansa.core.examples import Examples, Shard
from hansa.core.learner import Learner, LocalWork
from hansa.core.message import Message
from hansa.core.party import Party, broadcast, fit_key
from hansa.core.party.intake import Arrival, OpenRound, ReportVerdict
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Array, Tensor
from hansa.device.norm import compute_norm
from hansa.device.report import assemble_vector, digest_task, get_modulus, make_report
from hansa.device.statistics import Categories, Mean, Statistic
from hansa.device.task import HELPER, SERVER, TASK_LABEL, Task
from hansa.errors import ConfigError, DeadlineExpired, nearest
from hansa.fleet.protocols import seeded_hpke
from hansa.fleet.protocols.messages import (
    DEVICE,
    Arrivals,
    DeviceReport,
    DeviceTask,
    MaskedSum,
    Publication,
    RoundStatus,
)
from hansa.fleet.protocols.settings import FleetProtocol
from hansa.fleet.protocols.verification import choose_pine
from hansa.horizontal.engine.sampling import RoundRobin

TARGET: Final = "target"
"""The name under which a simulated device measures its targets."""


class Participation(Message, frozen=True, omit_defaults=True):
    """The last round in which a device took part, the number of such rounds, and its last update's norm before clipping."""

    tag = "hansa.fleet.participation/1"
    discloses = "nothing: it stays with the device"

    round: int
    count: int
    update_norm: float | None = None


async def run_device(learner: Learner, aggregation: Aggregation[Any, Any], me: Party) -> None:
    """Answer a task as an SDK would: verify it, keep the participation limits, and send one report."""
    gateway, invitation = await me.recv(DeviceTask, within=None)
    for signer in (SERVER, HELPER):
        me.verify(signer, TASK_LABEL, invitation.task, invitation.signatures.get(signer, b""))
    task, task_digest = _read_task(invitation.task)
    work = task.work

    earlier = me.saved if isinstance(me.saved, Participation) else Participation(round=0, count=0)
    if task.round < task.privacy.find_next_round(earlier.round, earlier.count):
        return
    await me.save(Participation(task.round, earlier.count + 1))

    model_metrics: Mapping[str, float] = {}
    evaluation_data = me.data.test if len(me.data.test) else me.data.train
    if work.model is not None and work.statistics and len(evaluation_data):
        with conceal_failure(aggregation, me):
            model_metrics = await me.compute(learner.evaluate, invitation.params, evaluation_data)

    update = None
    if work.clip_norm is not None:
        key = fit_key(me, learner, task.round)
        with conceal_failure(aggregation, me):
            trained = await me.compute(learner.fit, invitation.params, me.data.train, LocalWork(round=task.round), key)
            update = trained.delta.array[: work.update_size]

    if update is not None and np.isfinite(update).all():
        await me.save(Participation(task.round, earlier.count + 1, compute_norm(update.astype(np.float64))))

    vector = assemble_vector(work, update, measure_columns(me.data, work.statistics), model_metrics)
    encrypt = partial(seeded_hpke.encrypt, me.secret("ephemeral key", task.round))
    secret = me.secret("report", task.round)
    report = make_report(task, task_digest, vector, secret, encrypt=encrypt, pine=choose_pine(me, task))
    await me.send(gateway, DeviceReport(task.round, report.id, report.sealed_seed, Tensor(report.masked)))


@lru_cache(maxsize=4)
def _read_task(payload: bytes) -> tuple[Task, bytes]:
    """Return a task and its digest, which a whole cohort needs."""
    return msgspec.json.decode(payload, type=Task), digest_task(payload)


def measure_columns(shard: Shard, statistics: Sequence[Statistic]) -> dict[str, Array]:
    """Return the measurements that an app would supply, from the columns of all the device's examples."""
    measurements = {}
    for statistic in statistics:
        if isinstance(statistic, Mean) and statistic.source == "model":
            continue

        parts = [_read_column(shard, examples, statistic) for examples in (shard.train, shard.test) if len(examples)]
        measurements[statistic.name] = np.concatenate(parts) if parts else np.zeros(0)
    return measurements


def _read_column(shard: Shard, examples: Examples, statistic: Statistic) -> Array:
    """Return the examples' values of a statistic's column, which :func:`check_columns` has found."""
    if statistic.name == TARGET and TARGET not in shard.features:
        if isinstance(statistic, Categories) and shard.classes:
            return np.array(shard.classes)[examples.y]
        return examples.y

    if statistic.name in shard.features:
        return examples.x[:, shard.features.index(statistic.name)]

    levels = _find_levels(shard.features, statistic.name)
    indicators = examples.x[:, list(levels.values())]
    return np.array(list(levels))[indicators.argmax(axis=1)][indicators.max(axis=1) > 0]


def _find_levels(features: Sequence[str], name: str) -> dict[str, int]:
    """Return the index of each one-hot feature of a categorical column, by its level."""
    prefix = f"{name}="
    return {feature.removeprefix(prefix): index for index, feature in enumerate(features) if feature.startswith(prefix)}


def check_columns(features: Sequence[str], statistics: Sequence[Statistic]) -> None:
    """Check that a simulation's data has a column of the right kind for each statistic.

    Raises:
        ConfigError: it does not.
    """
    for statistic in statistics:
        name = statistic.name
        is_numeric = name in features
        is_categorical = bool(_find_levels(features, name))
        if name == TARGET or (is_categorical if isinstance(statistic, Categories) else is_numeric):
            continue

        if is_numeric:
            raise ConfigError(f"FleetStatistics: the column {name!r} holds numbers; give its histogram numeric edges")
        if is_categorical:
            raise ConfigError(f"FleetStatistics: the column {name!r} holds categories; list them under histograms")
        columns = {feature.partition("=")[0] for feature in features} | {TARGET}
        raise ConfigError(f"FleetStatistics: the data has no column {name!r}; {nearest(name, sorted(columns))}")


@final
class SimulatedDevices:
    """The :class:`~hansa.fleet.protocols.gateway.Devices` of a simulation, which check in by turns."""

    def __init__(self, protocol: FleetProtocol, me: Party) -> None:
        self._protocol = protocol
        self._me = me
        self._pending: dict[bytes, Array] = {}  # the masked vectors without a verdict, by report ID
        self._total = np.zeros(0, np.uint64)
        self._modulus = 0
        self._count = 0
        self._counters = Counter[str]()

    async def publish_model(self, publication: Publication) -> None:
        """Do nothing, because a simulated device gets the model with its task."""

    async def open_round(self, publication: Publication, opened: OpenRound) -> None:
        """Invite the next devices, but no more than can rest for the minimum separation afterwards."""
        devices = self._me.roster[DEVICE]
        n_invited = min(opened.slots, len(devices) // self._protocol.turns)
        invited = RoundRobin().draw(self._me.rng("cohort", opened.round), devices, n_invited, opened.round)

        self._pending = {}
        self._total = np.zeros(opened.size, np.uint64)
        self._modulus = get_modulus(_read_task(opened.task)[0])
        self._count = 0
        self._counters = Counter(check_ins=len(invited), tasks=len(invited), reports_late=0)

        task = DeviceTask(opened.round, publication.task, publication.signatures, publication.params)
        await broadcast(self._me, invited, task)

    async def wait_for_reports(self, round: int, seconds: float, limit: int) -> Arrivals:
        """Wait for a report, and return it with those that are queued behind it."""
        arrivals: list[Arrival] = []
        while len(arrivals) < limit:
            try:
                device, report = await self._me.recv(DeviceReport, within=0.0 if arrivals else seconds)
            except DeadlineExpired:
                break

            masked = report.masked.array
            if report.round != round:
                self._counters["reports_late"] += 1
            elif masked.dtype != np.uint32 or masked.shape != self._total.shape:
                self._counters["reports_rejected_truncated"] += 1
            elif report.report_id not in self._pending:
                self._pending[report.report_id] = masked
                token_tag = blake2b(f"{device}/{round}".encode(), digest_size=16).digest()
                arrivals.append(Arrival(report.report_id, report.sealed_seed, token_tag))

        return Arrivals(round, arrivals)

    def read_report(self, round: int, report_id: bytes) -> bytes:
        """Return a pending report's vector and proof."""
        return self._pending[report_id].astype("<u4", copy=False).tobytes()

    async def record_verdicts(self, round: int, verdicts: Mapping[bytes, ReportVerdict]) -> None:
        """Add the accepted reports to the sum, and count the others."""
        for report_id, verdict in verdicts.items():
            masked = self._pending.pop(report_id, None)
            if masked is None:
                continue

            if verdict == "accepted":
                self._total += masked
                self._count += 1
            elif verdict == "late":
                self._counters["reports_late"] += 1
            else:
                self._counters[f"reports_rejected_{verdict}"] += 1

    async def read_status(self, round: int) -> RoundStatus:
        """Return the number of accepted reports. Simulated devices neither check in nor decline."""
        return RoundStatus(round, self._count, {})

    async def close_round(self, round: int) -> MaskedSum:
        """Count the reports that have arrived without a verdict as late, and return the sum."""
        await self.wait_for_reports(round, seconds=0.0, limit=len(self._me.roster[DEVICE]))
        self._counters["reports_late"] += len(self._pending)
        total = (self._total % self._modulus).astype(np.uint32)
        return MaskedSum(round, self._count, Tensor(total), dict(self._counters))
