"""A gateway's program: it publishes a round, lets the helper decide on each report, and sends the server their sum."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, Protocol, final

import msgspec

from hansa.core.party import Party
from hansa.core.party.intake import DeviceIntake, OpenRound, ReportVerdict
from hansa.core.protocol import Numbered, Withdraw
from hansa.core.tensor import Tensor
from hansa.core.terms import share_of
from hansa.crypto.zk.pine import Pine
from hansa.device.report import count_words
from hansa.device.task import HELPER, SERVER, Model, Task
from hansa.errors import DeadlineExpired
from hansa.fleet.protocols.messages import (
    GATEWAY,
    Arrivals,
    Closing,
    KeyedPublication,
    MaskedSum,
    ProvenArrivals,
    Publication,
    Published,
    RoundStatus,
    StatusRequest,
    Verdicts,
)
from hansa.fleet.protocols.rounds import serialize_parameters
from hansa.fleet.protocols.settings import FleetProtocol
from hansa.fleet.protocols.simulated_devices import SimulatedDevices
from hansa.fleet.protocols.verification import choose_pine, count_reports_per_message, prepare_reports

_MAX_ARRIVALS: Final = 256
"""The most reports in one message to the helper. The message is then small enough to be journalled before it is sent."""
_MIN_WAIT_SECONDS: Final = 0.05
_MAX_WAIT_SECONDS: Final = 5.0
"""The range of an idle gateway's wait for reports, after which it looks for the end of the round."""
_OVERDUE_WAIT_SECONDS: Final = 60.0
"""The longest wait of a sole gateway after the deadline. Only its own next report can then end the round."""
_REFILLS_PER_ROUND: Final = 20


class Devices(Protocol):
    """A gateway's devices, simulated or real. The methods correspond to those of :class:`DeviceIntake`."""

    async def publish_model(self, publication: Publication) -> None:
        """Serve the files of a task's model, or await the release of the final one."""
        ...

    async def open_round(self, publication: Publication, opened: OpenRound) -> None:
        """Hand out the publication's task."""
        ...

    async def wait_for_reports(self, round: int, seconds: float, limit: int) -> Arrivals | Withdraw:
        """Return reports that have no verdict yet, or a withdrawal if the round's reports are lost."""
        ...

    def read_report(self, round: int, report_id: bytes) -> bytes:
        """Return what follows the sealed seed in a report that has no verdict yet. It may block."""
        ...

    async def record_verdicts(self, round: int, verdicts: Mapping[bytes, ReportVerdict]) -> None:
        """Store the helper's verdicts."""
        ...

    async def read_status(self, round: int) -> RoundStatus:
        """Return what an open round has received so far."""
        ...

    async def close_round(self, round: int) -> MaskedSum:
        """End the round, and return the sum of the accepted reports."""
        ...


async def run_gateway(protocol: FleetProtocol, me: Party) -> None:
    """Serve a publication of the server, and any that arrives before its round has ended."""
    devices: Devices
    if me.device_intake is None:
        devices = SimulatedDevices(protocol, me)
    else:
        devices = _RealDevices(protocol.population, me, me.device_intake)

    publication: Publication | None
    _, publication = await me.recv(Publication, within=None)
    while publication is not None:
        if publication.model:
            await devices.publish_model(publication)

        if not publication.task:
            await me.send(SERVER, Published(publication.round))
            return

        task = msgspec.json.decode(publication.task, type=Task)
        opened = _describe_round(protocol, publication, task, n_gateways=len(me.roster[GATEWAY]))
        relay = _Relay(me, devices, choose_pine(me, task), publication)
        await devices.open_round(publication, opened)
        next_publication = await _relay_reports(me, devices, relay, opened, protocol.get_closing_timeout(me))

        # The proofs have been added up with the vectors, and their sum means nothing.
        masked = await devices.close_round(opened.round)
        await me.send(SERVER, msgspec.structs.replace(masked, total=Tensor(masked.total.array[: task.work.size])))
        publication = next_publication


def _describe_round(protocol: FleetProtocol, publication: Publication, task: Task, n_gateways: int) -> OpenRound:
    """Return the round of a publication, with this gateway's share of the invitations."""
    n_invited = share_of(protocol.cohort, protocol.over_selection)
    return OpenRound(
        population=protocol.population,
        round=publication.round,
        task=publication.task,
        signatures=publication.signatures,
        size=count_words(task),
        seconds=protocol.deadline,
        slots=math.ceil(n_invited / n_gateways),
        refill_seconds=protocol.deadline / _REFILLS_PER_ROUND,
        max_pending=n_invited,
    )


async def _relay_reports(
    me: Party, devices: Devices, relay: _Relay, opened: OpenRound, seconds: float
) -> Publication | None:
    """Have the helper decide on the reports until the round ends. Return the next publication if that is what ends it."""
    round = opened.round
    start = me.now()
    deadline = start + seconds
    last_verdicts = start
    awaits_helper = False

    holds_round = seconds == math.inf
    if holds_round:
        await me.send(HELPER, Arrivals(round, []))

    kinds: Any = (Verdicts, Closing, Publication, StatusRequest)  # the overloads of recv end at three
    message: Numbered
    while me.now() < deadline:
        if not awaits_helper:
            # Every wait is a step in the journal, so the waits grow while nothing happens. They are short after verdicts,
            # since the round may have ended with those, and devices would train for it in vain.
            is_overdue = me.now() > start + opened.seconds + _MAX_WAIT_SECONDS and len(me.roster[GATEWAY]) == 1
            longest = _OVERDUE_WAIT_SECONDS if is_overdue else _MAX_WAIT_SECONDS
            wait = min(max((me.now() - last_verdicts) / 2, _MIN_WAIT_SECONDS), longest)

            found = await devices.wait_for_reports(round, wait, relay.max_reports)
            awaits_helper = isinstance(found, Withdraw) or bool(found.reports)
            if isinstance(found, Arrivals) and found.reports:
                await relay.send(found)
            elif isinstance(found, Withdraw) and holds_round:
                await me.send(HELPER, Arrivals(round, []))

        try:
            patience = deadline - me.now() if awaits_helper else 0.0
            _, message = await me.recv(kinds, within=patience)
        except DeadlineExpired:
            continue

        if isinstance(message, Publication) and message.round > round:
            return message
        if isinstance(message, Closing) and message.round == round:
            await devices.record_verdicts(round, dict.fromkeys(message.accepted, "accepted"))
            return None
        if isinstance(message, StatusRequest) and message.round == round:
            await me.send(SERVER, await devices.read_status(round))
        if isinstance(message, Verdicts) and message.round == round and message.verdicts:
            await devices.record_verdicts(round, dict(zip(message.report_ids, message.verdicts, strict=True)))
            last_verdicts = me.now()
            awaits_helper = False

    return None


@final
class _Relay:
    """Sends a round's arrivals to the helper, with this gateway's prepare shares if the task asks for proofs."""

    def __init__(self, me: Party, devices: Devices, pine: Pine | None, publication: Publication) -> None:
        self._me = me
        self._prepare: Callable[[Arrivals], ProvenArrivals] | None = None
        self.max_reports = _MAX_ARRIVALS
        if pine is not None and isinstance(publication, KeyedPublication):
            self._prepare = partial(prepare_reports, pine, publication.verify_key, devices.read_report)
            self.max_reports = count_reports_per_message(pine)

    async def send(self, arrivals: Arrivals) -> None:
        """Ask the helper to decide on at most ``max_reports`` reports."""
        message = arrivals if self._prepare is None else await self._me.compute(self._prepare, arrivals)
        await self._me.send(HELPER, message)


@final
class _RealDevices:
    """The devices behind this machine's HTTP server.

    The intake blocks, so it runs in ``compute``. Its results are messages, which a recovering program takes from its journal.
    """

    def __init__(self, population: str, me: Party, intake: DeviceIntake) -> None:
        self._population = population
        self._me = me
        self._intake = intake

    async def publish_model(self, publication: Publication) -> None:
        if not publication.task:
            final_round = msgspec.json.decode(publication.model, type=Model).round
            await self._me.compute(self._intake.wait_for_release, self._population, final_round)
            return

        blobs = [serialize_parameters(publication.params), *(graph.array.tobytes() for graph in publication.graphs)]
        await self._me.compute(self._intake.store_task_model, publication.model, blobs)

    async def open_round(self, publication: Publication, opened: OpenRound) -> None:
        await self._me.compute(self._intake.open_round, opened)

    async def wait_for_reports(self, round: int, seconds: float, limit: int) -> Arrivals | Withdraw:
        def wait() -> Arrivals | Withdraw:
            if not self._intake.is_open(round):
                return Withdraw(round, "its intake has lost the round")
            return Arrivals(round, self._intake.wait_for_reports(round, seconds, limit))

        return await self._me.compute(wait)

    def read_report(self, round: int, report_id: bytes) -> bytes:
        return self._intake.read_report(round, report_id)

    async def record_verdicts(self, round: int, verdicts: Mapping[bytes, ReportVerdict]) -> None:
        await self._me.compute(self._intake.record_verdicts, round, verdicts)

    async def read_status(self, round: int) -> RoundStatus:
        def read() -> RoundStatus:
            return RoundStatus(round, self._intake.count_accepted(round), self._intake.count_events(round))

        return await self._me.compute(read)

    async def close_round(self, round: int) -> MaskedSum:
        def close() -> MaskedSum:
            total = self._intake.close_round(round)
            return MaskedSum(round, total.count, Tensor(total.masked_sum), dict(total.counters))

        return await self._me.compute(close)
