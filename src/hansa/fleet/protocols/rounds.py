"""Runs the server's side of a fleet's round: it has the task signed, publishes it, and unmasks the reports' sum."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np

from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.party.intake import OverdueNotice
from hansa.core.patterns.phase import Arrived, gather
from hansa.core.protocol import NOTHING, OBSERVER, Numbered, StageState
from hansa.core.round_notes import Topic
from hansa.core.tensor import Array, Tensor
from hansa.device.graph_files import GraphFiles
from hansa.device.norm import compute_norm
from hansa.device.report import decode_sum
from hansa.device.task import HELPER, SERVER, TASK_LABEL, Model, Task, Work
from hansa.errors import RunError
from hansa.fleet.protocols.messages import (
    GATEWAY,
    RECOVERY_SECONDS,
    KeyedPublication,
    MaskedSum,
    MaskRelease,
    Publication,
    Published,
    ReleaseRequest,
    RoundStatus,
    Selection,
    SignedTask,
    StatusRequest,
    Tally,
    TaskRequest,
)
from hansa.fleet.protocols.noise import draw_noise
from hansa.fleet.protocols.overdue import describe_overdue_round
from hansa.fleet.protocols.settings import FleetProtocol, FleetTerms
from hansa.fleet.protocols.sum_check import bound_sum_norm

ALERT: Final = Topic.ALERT
"""The topic of the note on a round whose sum is discarded."""
_MIN_GATEWAY_PATIENCE: Final = 60.0
"""The least number of seconds for which the server waits for a gateway's sum, before it does without those reports."""
_CLOSING_SECONDS: Final = 2.0
"""A round that has its minimum batch at the deadline gets this long to close, before it counts as overdue."""
_STATUS_PATIENCE: Final = 90.0
"""How long the server waits for the counters of an overdue round. An idle gateway reads its messages once a minute."""
_MAX_STATUS_INTERVAL: Final = 86_400.0


class ServedModel(NamedTuple):
    """A model for devices, with the contents to which it refers. A simulation has no graphs."""

    model: Model
    params: Params
    graphs: GraphFiles | None


class RoundSum(msgspec.Struct, frozen=True):
    """The outcome of a round.

    Args:
        total: the noised sum of the devices' vectors; None if the batch was too small, or the sum is discarded.
        count: the number of reports in the batch.
        metrics: the gateways' counters, and the round's duration.
        notes: what the run's owner should know, by topic.
        noise_state: the state of the server's own noise after the round.
    """

    total: Array | None
    count: int
    metrics: dict[str, float]
    notes: dict[str, str]
    noise_state: StageState


def serialize_parameters(params: Params) -> bytes:
    """Return a model's trainable parameters as a device downloads them."""
    return params.flat[: params.layout.trained].astype("<f4").tobytes()


async def run_round(
    terms: FleetTerms,
    me: Party,
    round: int,
    previous_round: int,
    work: Work,
    served: ServedModel | None,
    last_release: int = 0,
    noise_state: StageState = NOTHING,
) -> RoundSum:
    """Run a round, and return the sum of its reports.

    Args:
        terms, me, round: the plan's terms, the server, and the round.
        previous_round: the last round that the helper has finished; 0 for none.
        work, served: what the devices compute, and its model.
        last_release: the last round that had a usable sum; 0 for none.
        noise_state: the state of the server's own noise after the previous round.

    Raises:
        RunError: the helper has refused the round, or does not answer.
    """
    start = me.now()
    await me.send(HELPER, TaskRequest(round, msgspec.json.encode(work), previous_round))
    signed = await _receive_from_helper(me, SignedTask, round, RECOVERY_SECONDS)
    task = _check_task(terms, me, signed, work)

    signatures = {HELPER: signed.signature, SERVER: await me.sign(TASK_LABEL, signed.task)}
    verify_key = b"" if task.proof is None else me.secret("verify key", round)
    await _publish(me, round, served, signed.task, signatures, verify_key)

    tally = await _receive_tally(terms.protocol, me, round)
    patience = min(max(terms.protocol.deadline, _MIN_GATEWAY_PATIENCE), RECOVERY_SECONDS)
    sums = await _add_gateways(me, tally, work.size, until=me.now() + patience)

    await me.send(HELPER, Selection(round, list(sums.gateways)))
    await me.send(HELPER, ReleaseRequest(round))
    release = await _receive_from_helper(me, MaskRelease, round, RECOVERY_SECONDS)

    count = sum(tally.counts.get(gateway, 0) for gateway in sums.gateways)
    metrics = {name: float(value) for name, value in sorted(sums.counters.items())}
    metrics |= {"reports_accepted": float(count), "round_seconds": me.now() - start}
    if count < terms.protocol.min_reports:
        return RoundSum(None, count, metrics, sums.notes, noise_state)

    masks = release.masks.array
    if release.count != count or not _is_sum(masks, work.size):
        raise RunError(f"the helper's release does not fit the round's {count} reports", party=HELPER, round=round)

    unmasked = sums.total - masks
    if terms.secure_sum.server_noise:
        # A helper can shift the sum to where it wraps around, or fails the check below. Neither may depend on the exact sum.
        noise, noise_state = draw_noise(terms, me, round, work.size, noise_state)
        unmasked += noise

    total = decode_sum(unmasked, terms.summands, task.proof is not None)
    norm = compute_norm(total)
    max_norm = bound_sum_norm(terms, count, work.size, round, last_release)
    if norm > max_norm:
        alert = (
            f"the round is discarded, because its sum has the norm {norm:.4g}, and {count} valid reports with their noise"
            f" have at most {max_norm:.4g}. A client, a gateway or the helper is faulty"
        )
        return RoundSum(None, count, metrics | {"sum_discarded": 1.0}, sums.notes | {ALERT: alert}, noise_state)
    return RoundSum(total, count, metrics, sums.notes, noise_state)


async def publish_final_model(me: Party, served: ServedModel) -> None:
    """Wait until the gateways that are online serve the run's released model, so that apps have it when the run ends."""
    round = served.model.round + 1
    await _publish(me, round, served, task=b"", signatures={})
    await gather(
        me,
        Published,
        me.roster[GATEWAY],
        round=round,
        until=me.now() + _MIN_GATEWAY_PATIENCE,
        take=lambda _gateway, _confirmation: None,
        has_quorum=bool,
    )


async def _publish(
    me: Party,
    round: int,
    served: ServedModel | None,
    task: bytes,
    signatures: dict[str, bytes],
    verify_key: bytes = b"",
) -> None:
    """Send the model to the gateways with the task."""
    model = b""
    params = Params.of({})
    graphs: list[Tensor] = []
    if served is not None:
        model = msgspec.json.encode(served.model)
        params = served.params
        if served.graphs is not None:
            graphs = [Tensor(np.frombuffer(content, np.uint8)) for content in served.graphs.contents]

    publication = Publication(round, task, signatures, model, graphs, params)
    if verify_key:
        publication = KeyedPublication(**msgspec.structs.asdict(publication), verify_key=verify_key)
    await broadcast(me, me.roster[GATEWAY], publication)


def _check_task(terms: FleetTerms, me: Party, signed: SignedTask, work: Work) -> Task:
    """Return the helper's task if it is the one that the server has asked for, so that the server may sign it too."""
    me.verify(HELPER, TASK_LABEL, signed.task, signed.signature)
    try:
        task = msgspec.json.decode(signed.task, type=Task)
    except msgspec.DecodeError as error:
        raise RunError(f"the helper's task is invalid: {error}", party=HELPER, round=signed.round) from None

    expected = (terms.protocol.population, signed.round, terms.summands, work, terms.describe_proof(work.size))
    if (task.population, task.round, task.summands, task.work, task.proof) != expected:
        raise RunError("the helper's task differs from the plan's", party=HELPER, round=signed.round)

    # Devices rest for as long as the task says, and the server's noise suffices only for the plan's separation.
    if terms.secure_sum.server_noise and task.privacy != terms.privacy:
        raise RunError("the helper's privacy terms differ from the plan's", party=HELPER, round=signed.round)
    return task


async def _receive_from_helper[M: Numbered](me: Party, kind: type[M], round: int, seconds: float) -> M:
    """Return the helper's next message of a round.

    Raises:
        RunError: the helper has withdrawn, or does not answer.
    """
    received: list[M] = []
    arrived = await gather(
        me, kind, [HELPER], round=round, until=me.now() + seconds, take=lambda _, message: received.append(message)
    )
    if received:
        return received[0]

    _check_refusal(arrived, round)
    raise RunError(
        f"the helper has not answered for {seconds:g} seconds",
        party=HELPER,
        round=round,
        remedy="start its node, and continue with: hansa resume",
    )


def _check_refusal(arrived: Arrived, round: int) -> None:
    if HELPER in arrived.refused:
        raise RunError(f"the helper refuses: {arrived.refused[HELPER]}", party=HELPER, round=round)


async def _receive_tally(protocol: FleetProtocol, me: Party, round: int) -> Tally:
    """Wait until the helper closes a round. From the deadline on, tell the run's owner at doubling intervals why it is open.

    Raises:
        RunError: the helper has withdrawn, or does not answer.
    """
    timeout = protocol.get_closing_timeout(me)
    if timeout < math.inf:
        return await _receive_from_helper(me, Tally, round, timeout)

    gateways = me.roster[GATEWAY]
    start = me.now()
    interval = protocol.deadline + _CLOSING_SECONDS
    while True:
        tally, _ = await _gather_statuses(me, round, gateways=(), seconds=interval)
        if tally is not None:
            return tally

        await broadcast(me, gateways, StatusRequest(round))
        tally, statuses = await _gather_statuses(me, round, gateways, _STATUS_PATIENCE)
        if tally is not None:
            return tally

        silent_gateways = [gateway for gateway in gateways if gateway not in statuses]
        summary = describe_overdue_round(protocol, round, list(statuses.values()), silent_gateways)
        if summary:
            await me.send(OBSERVER, OverdueNotice(summary))
        interval = min(me.now() - start, _MAX_STATUS_INTERVAL)


async def _gather_statuses(
    me: Party, round: int, gateways: Sequence[str], seconds: float
) -> tuple[Tally | None, dict[str, RoundStatus]]:
    """Wait for the statuses of these gateways, or until the helper closes the round. Without gateways, wait only for that."""
    tally: Tally | None = None
    statuses: dict[str, RoundStatus] = {}

    def take(sender: str, message: Numbered) -> None:
        nonlocal tally
        if isinstance(message, Tally):
            tally = message
        elif isinstance(message, RoundStatus):
            statuses[sender] = message

    def is_done() -> bool:
        have_all_answered = bool(gateways) and len(statuses) == len(gateways)
        return tally is not None or have_all_answered

    kinds: tuple[type[Numbered], ...] = (Tally, RoundStatus)
    until = me.now() + seconds
    arrived = await gather(me, kinds, [HELPER, *gateways], round=round, until=until, take=take, enough=is_done)
    _check_refusal(arrived, round)
    return tally, statuses


class _GatewaySums(NamedTuple):
    """The gateways that have sent a valid sum, the total of their sums and counters, and a note on each missing one."""

    gateways: Sequence[str]
    total: Array
    counters: Counter[str]
    notes: dict[str, str]


async def _add_gateways(me: Party, tally: Tally, size: int, until: float) -> _GatewaySums:
    """Add the gateways' masked sums. A gateway without accepted reports is not waited for."""
    total = np.zeros(size, np.int64)
    counters = Counter[str]()
    missing = {gateway for gateway in me.roster[GATEWAY] if tally.counts.get(gateway, 0) > 0}
    is_round_empty = not missing

    def add(gateway: str, masked: MaskedSum) -> str | None:
        missing.discard(gateway)
        if masked.count != tally.counts.get(gateway, 0) or not _is_sum(masked.total.array, size):
            return f"its sum of {masked.count} reports does not fit those that the helper has accepted"

        np.add(total, masked.total.array, out=total)
        counters.update(masked.counters)
        return None

    # The counters of an empty round say why it is empty, so then any one gateway's are awaited.
    arrived = await gather(
        me,
        MaskedSum,
        me.roster[GATEWAY],
        round=tally.round,
        until=until,
        take=add,
        enough=1 if is_round_empty else lambda: not missing,
    )

    notes = dict(arrived.refused)
    for gateway in sorted(missing):
        notes[gateway] = f"its sum did not arrive, so the round lacks its {tally.counts[gateway]} reports"
    return _GatewaySums(arrived.parties, total, counters, notes)


def _is_sum(array: Array, size: int) -> bool:
    return array.dtype == np.uint32 and array.shape == (size,)
