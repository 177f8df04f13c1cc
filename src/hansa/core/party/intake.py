"""The interface between a gateway's program and the HTTP server through which devices reach it.

Devices are not parties of a deployment, and their reports are too many and too large for its journal. The HTTP server
therefore spools them on the gateway's disk, and the program sees only their sealed seeds and their sum.

Every method is idempotent, because a program that recovers from a crash repeats some of its calls.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple, Protocol, TypeAlias

import msgspec

from hansa.core.message import Message
from hansa.core.tensor import Array, Tensor

ReportVerdict: TypeAlias = Literal["accepted", "duplicate", "invalid_proof", "late", "token_used", "undecryptable"]
"""The helper's decision on a report. Only an accepted report enters the sum.

``duplicate``: another gateway has delivered the same report. ``late``: the round is full. ``token_used``: another report
of this round came with the same admission token. ``undecryptable``: the seed does not open. ``invalid_proof``: the
report is garbled, or its norm exceeds the bound.
"""


class Arrival(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What the helper needs to decide on a report.

    Args:
        report_id, sealed_seed: from the report.
        token_tag: 16 bytes that are equal for uploads with one admission token in one round, and otherwise unlinkable.
    """

    report_id: bytes
    sealed_seed: bytes
    token_tag: bytes


class OpenRound(NamedTuple):
    """A round in which a gateway hands out tasks and takes reports.

    Args:
        population, round: as in the task.
        task, signatures: the task's JSON, and its signatures by party.
        size: the number of ``uint32`` after a report's sealed seed: its vector, and any proof.
        seconds: how long the round stays open at most.
        slots: the number of tasks that this gateway hands out at first.
        refill_seconds: it hands out as many again in each such period, to make up for devices that never report.
        max_pending: the number of reports that may wait for the helper's verdict.
    """

    population: str
    round: int
    task: bytes
    signatures: Mapping[str, bytes]
    size: int
    seconds: float
    slots: int
    refill_seconds: float
    max_pending: int


class RoundTotal(msgspec.Struct, frozen=True):
    """What a gateway has received in a round.

    Args:
        count: the number of accepted reports.
        masked_sum: the sum of their vectors modulo the task's modulus, as ``uint32``.
        counters: the population's events since the run's previous round closed: ``check_ins``, ``tasks``,
            ``reports_late``, and ``reports_rejected_CAUSE`` for each cause that occurred.
    """

    count: int
    masked_sum: Array
    counters: Mapping[str, int]


class ModelOffer(Message, frozen=True):
    """A model for devices, which a fleet's server sends to the observer, or an operator uploads.

    Args:
        model: the JSON of a :class:`~hansa.device.task.Model`.
        blobs: the bytes of its files, in its order.
        is_released: whether the hub releases it at once, or leaves that to the operator.
    """

    tag = "hansa.fleet.model-offer/1"
    discloses = "the model, which every admitted device may download once it is released"

    model: bytes
    blobs: list[Tensor]
    is_released: bool


class DeviceScore(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the devices of one round have measured of the model that they received.

    Args:
        round: the round that produced that model; 0 for a run's initial model.
        metric: ``"accuracy"`` for a classifier, and otherwise ``"loss"``.
        value, standard_error: its mean over the devices, or None if that is unknown, and the error from DP noise.
        reports: the number of reports.
        devices, devices_error: the estimated number of those that hold a measurement, and its error from DP noise.
    """

    round: int
    metric: str
    value: float | None
    standard_error: float
    reports: int
    devices: float
    devices_error: float

    def describe(self) -> str:
        """Return the score in words."""
        if self.value is None:
            return f"no device_{self.metric}"

        error = f" ± {self.standard_error:.2g}" if self.standard_error else ""
        return f"device_{self.metric} {self.value:.3g}{error} after round {self.round}"


class RoundModel(Message, frozen=True):
    """The model after a round, which the hub keeps for the operator to release.

    Args:
        model, blobs: as in a :class:`ModelOffer`.
        score: what the round's devices have measured of the previous model; None if the round has no such sum.
    """

    tag = "hansa.fleet.round-model/1"
    discloses = "the model, and the noised mean of the devices' metrics"

    model: bytes
    blobs: list[Tensor]
    score: DeviceScore | None


class FinalModel(Message, frozen=True):
    """A run's last model, which the hub releases unless it is worse. It answers with a :class:`ReleaseDecision`.

    Args:
        model, blobs: as in a :class:`ModelOffer`.
        needs_comparison: whether it also waits for the operator if it cannot be compared with the served model.
    """

    tag = "hansa.fleet.final-model/1"
    discloses = ModelOffer.discloses

    model: bytes
    blobs: list[Tensor]
    needs_comparison: bool


class ReleaseDecision(Message, frozen=True):
    """The hub's answer to a :class:`FinalModel`."""

    tag = "hansa.fleet.release-decision/1"
    discloses = "whether the hub has released the final model to apps"

    is_released: bool


MODEL_OFFERS: Final = (ModelOffer, RoundModel, FinalModel)
"""The messages in which a fleet's server gives the hub a model."""


class OverdueNotice(Message, frozen=True):
    """Why a round is still open after its deadline. A fleet's server sends it to the observer."""

    tag = "hansa.fleet.overdue-notice/1"
    discloses = "the numbers of check-ins, refusals and reports in an overdue round, to the owner of the run"

    summary: str


class DeviceIntake(Protocol):
    """One run's access to the gateway on this machine."""

    def wait_for_release(self, population: str, round: int) -> None:
        """Wait a while until this gateway serves the run's model of ``round``, which its hub has released."""
        ...

    def store_task_model(self, model: bytes, blobs: Sequence[bytes]) -> None:
        """Serve the files of a task's model, given its JSON. Apps do not get it as their model."""
        ...

    def open_round(self, opened: OpenRound) -> None:
        """Begin to hand out a task, and close the run's earlier rounds. A round that was closed stays closed."""
        ...

    def is_open(self, round: int) -> bool:
        """Return whether a round still takes reports. A power failure closes it, and discards them."""
        ...

    def wait_for_reports(self, round: int, seconds: float, limit: int) -> list[Arrival]:
        """Return at most ``limit`` reports that have no verdict yet, after waiting at most ``seconds`` for the first."""
        ...

    def read_report(self, round: int, report_id: bytes) -> bytes:
        """Return what follows the sealed seed in a report that has no verdict yet; nothing if it is lost."""
        ...

    def record_verdicts(self, round: int, verdicts: Mapping[bytes, ReportVerdict]) -> None:
        """Store the helper's verdicts by report ID. A report keeps its first verdict, and unknown IDs are ignored."""
        ...

    def count_accepted(self, round: int) -> int:
        """Return the number of a round's reports that the helper has accepted so far."""
        ...

    def count_events(self, round: int) -> dict[str, int]:
        """Return the population's check-ins, refusals and uploads by outcome, since the run's previous round closed."""
        ...

    def close_round(self, round: int) -> RoundTotal:
        """Stop taking reports, count those without a verdict as late, and return the total."""
        ...
