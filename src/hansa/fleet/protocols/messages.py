"""The messages of a fleet's round, in the order in which they are sent::

server  -> helper    TaskRequest      helper  -> server    SignedTask
server  -> gateway   Publication      gateway -> device    the task, and the model
device  -> gateway   a report
gateway -> helper    Arrivals         helper  -> gateway   Verdicts         until the round is full or over
server  -> gateway   StatusRequest    gateway -> server    RoundStatus      now and then, while it is overdue
helper  -> gateway   Closing          helper  -> server    Tally
gateway -> server    MaskedSum
server  -> helper    Selection, ReleaseRequest
helper  -> server    MaskRelease

A plan that verifies norms has KeyedPublication, ProvenArrivals and ProofVerdicts in place of the plain messages.
"""

from __future__ import annotations

from typing import Final, Literal

from hansa.core.params import Params
from hansa.core.party.intake import Arrival, ReportVerdict
from hansa.core.protocol import Numbered
from hansa.core.tensor import Tensor

GATEWAY: Final = "gateway"
DEVICE: Final = "device"
"""The names of the roles that :mod:`hansa.device.task` does not name."""

RECOVERY_SECONDS: Final = 600.0
"""How long a party waits for an answer that takes no time, so that a machine can restart meanwhile."""


class TaskRequest(Numbered, frozen=True):
    """The server's request for a round's task.

    Args:
        work: the JSON of the task's :class:`~hansa.device.task.Work`.
        previous_round: the last round that the helper is known to have finished, by which it notices lost state.
    """

    tag = "hansa.fleet.task-request/1"
    discloses = "the digest and size of the current model, and what devices compute"

    work: bytes
    previous_round: int


class SignedTask(Numbered, frozen=True):
    """The JSON of a round's :class:`~hansa.device.task.Task`, with the helper's signature."""

    tag = "hansa.fleet.signed-task/1"
    discloses = "the round's public task"

    task: bytes
    signature: bytes


class Publication(Numbered, frozen=True):
    """What the gateways serve to devices from now on.

    Args:
        task, signatures: the round's task, and its signatures by party; empty after the last round.
        model: the JSON of the newest :class:`~hansa.device.task.Model`; empty without a model.
        graphs: the bytes of its graphs.
        params: its parameters.
    """

    tag = "hansa.fleet.publication/2"
    discloses = "the round's public task and the current model, which every admitted device may download"

    task: bytes
    signatures: dict[str, bytes]
    model: bytes
    graphs: list[Tensor]
    params: Params


class KeyedPublication(Publication, frozen=True):
    """A publication whose task asks for proofs, with the round's verification key, which no device may learn."""

    tag = "hansa.fleet.keyed-publication/2"
    discloses = "the round's public task, the current model, and the random key under which proofs are verified"

    verify_key: bytes


class Published(Numbered, frozen=True):
    """A gateway's confirmation that it serves the final model."""

    tag = "hansa.fleet.published/1"
    discloses = "that this gateway serves the final model"


class DeviceTask(Numbered, frozen=True):
    """The task and the model that a device downloads."""

    tag = "hansa.fleet.device-task/1"
    discloses = "the round's public task and the current model"

    task: bytes
    signatures: dict[str, bytes]
    params: Params


class DeviceReport(Numbered, frozen=True):
    """The report that a device uploads; see :mod:`hansa.device.report`."""

    tag = "hansa.fleet.device-report/1"
    discloses = "that a device takes part, and a masked vector, pseudorandom without the helper's private key"

    report_id: bytes
    sealed_seed: bytes
    masked: Tensor


class Arrivals(Numbered, frozen=True):
    """The reports on which a gateway asks the helper to decide.

    The first one without reports says that the gateway holds the round open until it has the minimum batch. A second
    says that it has lost the round's reports.
    """

    tag = "hansa.fleet.arrivals/1"
    discloses = "the seed of each report's mask, and when it arrived, but not the masked vector"

    reports: list[Arrival]


class ProvenArrival(Arrival, frozen=True):
    """An arrival with its report's public share, and the gateway's prepare share."""

    public_share: bytes
    prepare_share: bytes


class ProvenArrivals(Numbered, frozen=True):
    """The reports on which a gateway asks the helper to decide, with what it needs to verify their proofs."""

    tag = "hansa.fleet.proven-arrivals/1"
    discloses = "the seed of each report's mask, when it arrived, and whether its norm is in bounds, but not the norm"

    reports: list[ProvenArrival]
    verify_key: bytes


class Verdicts(Numbered, frozen=True):
    """The helper's decision on each report of an :class:`Arrivals`."""

    tag = "hansa.fleet.verdicts/1"
    discloses = "which reports enter the sum"

    report_ids: list[bytes]
    verdicts: list[Literal["accepted", "duplicate", "late", "token_used", "undecryptable"]]


class ProofVerdicts(Verdicts, frozen=True):
    """The helper's decision on each report of a :class:`ProvenArrivals`."""

    tag = "hansa.fleet.proof-verdicts/1"
    discloses = "which reports enter the sum, and which have an invalid proof"

    verdicts: list[ReportVerdict]  # type: ignore[assignment]


class StatusRequest(Numbered, frozen=True):
    """The server's request for the counters of a round that is still open after its deadline."""

    tag = "hansa.fleet.status-request/1"
    discloses = "that the round is overdue"


class RoundStatus(Numbered, frozen=True):
    """A gateway's accepted reports in an open round, and its events by their names in :mod:`hansa.fleet.intake.counters`."""

    tag = "hansa.fleet.round-status/1"
    discloses = "the numbers of check-ins, refusals and reports in an overdue round"

    count: int
    counters: dict[str, int]


class Closing(Numbered, frozen=True):
    """The end of a round, with all the reports that the helper has accepted from the receiver."""

    tag = "hansa.fleet.closing/1"
    discloses = "that the round is over, and which reports enter the sum"

    accepted: list[bytes]


class Tally(Numbered, frozen=True):
    """The number of reports that the helper has accepted from each gateway."""

    tag = "hansa.fleet.tally/1"
    discloses = "the number of reports at each gateway"

    counts: dict[str, int]


class MaskedSum(Numbered, frozen=True):
    """A gateway's :class:`~hansa.core.party.intake.RoundTotal`."""

    tag = "hansa.fleet.masked-sum/1"
    discloses = "a masked sum of reports, and the numbers of check-ins and of accepted and rejected reports"

    count: int
    total: Tensor
    counters: dict[str, int]


class Selection(Numbered, frozen=True):
    """The gateways whose sums have reached the server. The helper leaves out the masks of the others."""

    tag = "hansa.fleet.selection/1"
    discloses = "which gateways have answered"

    gateways: list[str]


class ReleaseRequest(Numbered, frozen=True):
    """The server's request for the release that the helper has stored."""

    tag = "hansa.fleet.release-request/1"
    discloses = "that the server waits for the round's sum"


class MaskRelease(Numbered, frozen=True):
    """The sum of ``count`` masks minus the noise, modulo the task's modulus. It is empty if the batch was too small."""

    tag = "hansa.fleet.mask-release/1"
    discloses = "the sum of the masks with any noise, which unmasks the noised sum of the reports but no single one"

    count: int
    masks: Tensor
