"""The records that a run emits for monitoring, and the tracker interface that receives them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Protocol, runtime_checkable

import msgspec

from hansa.artifacts.round_timing import UNKNOWN, RoundTiming
from hansa.core.patterns.progress import read_notes, unpack_sums
from hansa.core.protocol import Progress, Verdict
from hansa.core.round_notes import RoundNote, resolve_notes
from hansa.core.update import Credit
from hansa.privacy.statement import Statement

Status = Literal["completed", "stopped", "interrupted", "failed"]
"""The ways in which a run ends: all rounds or its own stop rule (completed), a request (stopped, interrupted), or an
error (failed)."""

MAX_MEMBERS: Final = 100
"""The maximum number of parties listed in a run's metadata."""


@dataclass(frozen=True)
class RunInfo:
    """Run metadata, available before the first round.

    Args:
        name: the plan's name.
        plan: the plan as TOML.
        digest: the plan's digest.
        rounds: the maximum number of rounds, or None if the protocol has no rounds.
        parties: the number of data-owning parties.
        parameters: the number of model parameters.
        first_round: 0, or the round at which a resumed run continues.
        settings: the simulation settings (workers, devices, faults), as JSON-compatible data.
        statement: the plan's privacy statement, if a report will be written.
        members: the first :data:`MAX_MEMBERS` data-owning parties, each with its exclusion reason; empty if it takes part.
        virtual: whether the run uses a simulated clock.
        began: the start as Unix time in seconds; 0 if unknown.
        inputs: the earlier runs that supply the parties' initial states, keyed by the plan's input names.
        examples: the number of training examples of a simulation, to explain why a resume is rejected; None under DP.
        signature: what a hub knows of the model's signature; empty in a simulation.
        bundle: the encoding of the plan's code bundle; empty if it has none.
        has_devices: whether the parties are the simulated devices of a fleet.
        folder: the run folder of a simulation; empty if it has none.
        learned_codebook: the entries that the run's private setup has learned, and that of its target.
        gpu: the name of the GPU on which a simulation trains; empty if it uses none, or if Ray's workers choose.
    """

    name: str
    plan: str
    digest: str
    rounds: int | None
    parties: int
    parameters: int
    first_round: int = 0
    settings: Mapping[str, Any] = field(default_factory=dict)
    statement: Statement | None = None
    members: Mapping[str, str] = field(default_factory=dict)
    virtual: bool = True
    began: float = 0.0
    inputs: Mapping[str, str] = field(default_factory=dict)
    examples: int | None = field(default=None, kw_only=True)
    signature: Mapping[str, Any] = field(default_factory=dict, kw_only=True)
    bundle: bytes = field(default=b"", kw_only=True, repr=False)
    has_devices: bool = field(default=False, kw_only=True)
    folder: str = field(default="", kw_only=True)
    learned_codebook: Mapping[str, Any] = field(default_factory=dict, kw_only=True, repr=False)
    gpu: str = field(default="", kw_only=True)

    def describe_parties(self) -> str:
        """Return the number of data owners with their kind, such as ``1,000 devices``."""
        return f"{self.parties:,} {'devices' if self.has_devices else 'parties'}"

    @property
    def run_id(self) -> str:
        """The ID of a networked run, by which a tracker recognizes one that it has logged before; empty in a simulation."""
        return "" if self.virtual else str(self.settings.get("run", ""))


@dataclass(frozen=True)
class RoundRecord:
    """The record of one round; round 0 is the initial model.

    Args:
        round: the round number.
        metrics: averages: ``train_*`` over the cohort, ``test_*`` on the central test set, ``party_*`` over parties.
        parties: the metrics of each evaluated party.
        note: any problems in the round and the parties involved, as one text.
        time: seconds since the run started; virtual in a simulation.
        seconds: wall-clock seconds since the previous record.
        verdicts: the robust aggregator's verdict on each contributor.
        invited: each party that was asked for an update, with the reason if it is missing from the aggregate.
        credits: each contributor's credit, if the plan enables contribution valuation.
        pace: the round's timing breakdown.
        sums: the sufficient statistics of metrics, summed over the evaluated parties: those of ``calibration_error`` or, in
            a run that holds out a fold or site, all.
        traffic: the bytes of all messages since the run started. Only a simulation records it, and not if client sampling
            is secret, because it would reveal the size of each cohort.
        notes: the single notes that ``note`` joins, each with its ``topic`` and ``text``.
    """

    round: int
    metrics: Mapping[str, float]
    parties: Mapping[str, Mapping[str, float]]
    note: str
    time: float
    seconds: float
    verdicts: Mapping[str, Verdict] = field(default_factory=dict)
    invited: Mapping[str, str] = field(default_factory=dict)
    credits: Mapping[str, Credit] = field(default_factory=dict)
    pace: RoundTiming = UNKNOWN
    sums: Mapping[str, Sequence[float]] = field(default_factory=dict, kw_only=True, repr=False)
    traffic: int | None = field(default=None, kw_only=True, repr=False, compare=False)
    notes: tuple[RoundNote, ...] = field(default=(), kw_only=True, repr=False, compare=False)

    def __post_init__(self) -> None:
        if self.note or self.notes:
            object.__setattr__(self, "notes", resolve_notes(self.note, self.notes))


def build_round_record(
    progress: Progress, time: float, seconds: float, pace: RoundTiming = UNKNOWN, *, traffic: int | None = None
) -> RoundRecord:
    """Build a round record from a protocol's progress report.

    >>> build_round_record(Progress(1, {"test_loss": 0.5}), 2.0, 0.1).metrics
    {'test_loss': 0.5}

    Args:
        progress: the report.
        time, seconds, pace, traffic: see :class:`RoundRecord`.
    """
    metrics, sums = unpack_sums(progress.metrics)
    return RoundRecord(
        round=progress.round,
        # Two dicts with NaN are equal only if it is the same object, as it is in the records that are read from a folder.
        metrics={name: math.nan if math.isnan(value) else value for name, value in metrics.items()},
        parties=progress.parties,
        note=progress.note,
        time=time,
        seconds=seconds,
        verdicts=progress.verdicts,
        invited=progress.invited,
        credits=progress.credits,
        pace=pace,
        sums=sums,
        traffic=traffic,
        notes=read_notes(progress),
    )


def plain(record: RoundRecord) -> dict[str, Any]:
    """Convert a record to built-in types, including any NumPy scalars among its metrics.

    >>> import numpy as np
    >>> plain(RoundRecord(1, {"test_loss": np.float64(0.5)}, {}, "", 0.0, 0.1, {"north": Verdict(2.0)}))["verdicts"]
    {'north': {'score': 2.0, 'used': True, 'reason': ''}}
    """
    fields: dict[str, Any] = msgspec.to_builtins(record, enc_hook=float)
    if not record.sums:  # most records have none
        del fields["sums"]
    if record.traffic is None:
        del fields["traffic"]
    if not record.notes:
        del fields["notes"]
    return fields


@dataclass(frozen=True)
class RunEnd:
    """The outcome of a run.

    Args:
        status: see :data:`Status`.
        cause: a one-sentence reason; empty if the run completed.
        seconds: the total wall-clock time.
        traffic: message and byte counts by message type.
        failures: the last traceback line of each party whose program raised.
        baselines: the metrics of centralized and local-only training on the central test set, if requested.
        remedy: a hint on how to fix the problem, unless ``cause`` includes one.
        answer: a query's answer, from :func:`~hansa.artifacts.result_table.describe_answer`.
        gains: the comparison on each party's own test rows, from :meth:`hansa.Gains.to_dict`; empty if there is none.
    """

    status: Status
    cause: str
    seconds: float
    traffic: Mapping[str, Mapping[str, int]]
    failures: Mapping[str, str] = field(default_factory=dict)
    baselines: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    remedy: str = ""
    answer: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    gains: Mapping[str, Any] = field(default_factory=dict, kw_only=True)


_UPDATE_MESSAGES: Final = ("Contribution", "Coded", "ContributionWithExtras", "Masked", "MaskedShare", "Encrypted")
"""The message types that carry one party's update."""
_MODEL_MESSAGES: Final = ("TrainTask", "ChangeTask")
"""The message types that carry the global model or its delta."""


def mean_message_sizes(traffic: Mapping[str, tuple[int, int]]) -> tuple[float, float] | None:
    """Return the mean wire size in bytes of an update and of the model, or None if either was never sent.

    Without compression the two are about equal.

    >>> mean_message_sizes({"TrainTask": (10, 40_000), "Coded": (8, 8_000)})
    (1000.0, 4000.0)

    Args:
        traffic: (message count, bytes) by message type.
    """

    def mean(names: Iterable[str]) -> float:
        counts = [traffic[name] for name in names if name in traffic]
        total_messages = sum(messages for messages, _ in counts)
        total_bytes = sum(nbytes for _, nbytes in counts)
        return total_bytes / max(1, total_messages)

    update = mean(_UPDATE_MESSAGES)
    model = mean(_MODEL_MESSAGES)
    return (update, model) if update and model else None


class Tracker(Protocol):
    """A run observer, such as a progress bar, metrics file or TensorBoard writer. It must not affect the run."""

    def begin(self, info: RunInfo) -> None:
        """Receive the metadata of a run that is about to start."""
        ...

    def round(self, record: RoundRecord) -> None:
        """Receive the record of a round that has ended."""
        ...

    def end(self, end: RunEnd) -> None:
        """Receive the run's end, whatever its status."""
        ...


@runtime_checkable
class BaselineTracker(Protocol):
    """A tracker that also receives the progress of the baselines, which train after a simulation's last round."""

    def baselines(self, done: int, total: int, activity: str) -> None:
        """Receive the number of baseline models that are trained, their total, and what is being trained now.

        Many models may train together, so the numbers can stay the same for long while ``activity`` counts the rounds.
        """
        ...


@runtime_checkable
class ReportTracker(Protocol):
    """A tracker that also learns when a simulation begins to write its report, which is its last step."""

    def begin_report(self) -> None:
        """Note that the report is being written."""
        ...


@runtime_checkable
class BatchTracker(Protocol):
    """A tracker that also receives the timing of the simulator's compute batches."""

    def batch(self, name: str, parties: int, start: int, end: int) -> None:
        """Receive the timing of a completed batch.

        Args:
            name: the batched function: ``"fit"``, ``"evaluate"`` or a protocol's own.
            parties: the number of calls in the batch.
            start, end: Unix time in nanoseconds.
        """
        ...
