"""The simulated network: heterogeneous devices, latency and bandwidth, availability, and fault injection.

All delays are in virtual time. Every random draw is keyed by a message's sequence number or a party's name, so a fault
plan is reproducible message for message.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, final

from hansa.config.settings import coerce_fields
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.message import Message
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.simulation.engine.message_draws import MessageDraws

if TYPE_CHECKING:
    from hansa.artifacts.round_timing import RoundClock


@dataclass(frozen=True)
class Device:
    """A party's device profile.

    Args:
        examples_per_second: throughput of training and evaluation; infinity takes no virtual time.
        up, down: upload and download bandwidth in bytes per second; infinity takes no time.
        latency: seconds added to every message.
        available: (from, until) windows, in seconds within each ``period``, during which the party is reachable; empty
            means always. Outside them, incoming messages are lost and outgoing messages wait for the next window.
        period: seconds after which the windows repeat; infinity means never.
        site: the device's location; see ``apart`` in :class:`Devices`.
    """

    examples_per_second: float = math.inf
    up: float = math.inf
    down: float = math.inf
    latency: float = 0.0
    available: tuple[tuple[float, float], ...] = ()
    period: float = math.inf
    site: str = ""

    def __post_init__(self) -> None:
        coerce_fields(self)
        for name in ("examples_per_second", "up", "down", "period"):
            value = getattr(self, name)
            if not value > 0:
                raise ConfigError(f"Device: {name} must be positive, not {value}")

        if not (math.isfinite(self.latency) and self.latency >= 0):
            raise ConfigError(f"Device: latency must be a non-negative number of seconds, not {self.latency}")

        for start, end in self.available:
            if not 0 <= start < end <= self.period:
                raise ConfigError(f"Device: the window ({start}, {end}) must have 0 <= from < until <= period")

    def next_available(self, time: float) -> float:
        """Return the earliest time at or after ``time`` when the party is reachable, or infinity if there is none."""
        if not self.available:
            return time

        # The next window is in the current period or in the following one.
        period_start = 0.0 if math.isinf(self.period) else math.floor(time / self.period) * self.period
        for cycle in (period_start, period_start + self.period):
            for start, end in sorted(self.available):
                if math.isfinite(cycle) and time < cycle + end:
                    return max(time, cycle + start)

        return math.inf


@dataclass(frozen=True)
class Devices:
    """A device fleet: a weighted mix of profiles, from which each party's is drawn, keyed by its name.

    The draws are independent, so the weights give the expected shares, and each seed has other slow parties. The server
    draws a profile too, unless it is named: ``named={"server": Device()}`` gives it one that takes no time.

    Args:
        kinds: (weight, device) pairs; weights are positive and need not sum to 1.
        named: profiles of individual parties, by name.
        apart: extra latency in seconds between devices at different sites.
    """

    kinds: tuple[tuple[float, Device], ...] = ()
    named: Mapping[str, Device] | None = None
    apart: float = 0.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 <= self.apart < math.inf:
            raise ConfigError(f"Devices: apart must be a non-negative number of seconds, not {self.apart}")
        if any(not weight > 0 for weight, _ in self.kinds):
            raise ConfigError("Devices: every weight in kinds must be positive")

    def of(self, name: str, key: Key) -> Device:
        """Return the device of the party called ``name``."""
        if self.named and name in self.named:
            return self.named[name]
        if not self.kinds:
            return _IDEAL

        draw = _uniform(key.child("device/" + name)) * sum(weight for weight, _ in self.kinds)
        for weight, device in self.kinds:
            draw -= weight
            if draw < 0:
                return device

        _, last_device = self.kinds[-1]  # rounding can leave a remainder of the draw
        return last_device


@dataclass(frozen=True)
class Crash:
    """A party crashes at ``at`` seconds and restarts from its last save ``restart`` seconds later, or never.

    Messages that arrive while it is down are lost; messages that it sent earlier are still delivered.
    """

    party: str
    at: float
    restart: float | None = None

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 <= self.at < math.inf:
            raise ConfigError(f"Crash: at must be a non-negative number of seconds, not {self.at}")
        if self.restart is not None and not 0 <= self.restart < math.inf:
            raise ConfigError(
                f"Crash: restart must be a non-negative number of seconds after the crash, not {self.restart}"
            )


@dataclass(frozen=True)
class NetworkPartition:
    """A network partition that isolates the named parties from all others between ``start`` and ``end``.

    A message that crosses the partition is lost if it leaves its sender in that interval.
    """

    parties: tuple[str, ...]
    start: float
    end: float

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 <= self.start <= self.end:
            raise ConfigError(f"NetworkPartition: ({self.start}, {self.end}) must have 0 <= start <= end")


@dataclass(frozen=True)
class FaultPlan:
    """The faults to inject into a run.

    ``FaultPlan(drop=0.2, only=("Contribution",))`` lets each client drop out of a round of FedAvg with a plain mean with
    the probability 0.2. Lower the protocol's ``quorum`` too, because a round that misses it fails the run.

    Args:
        drop: the probability that a message is lost.
        duplicate: the probability that a message is delivered twice.
        delay: (min, max) extra delay in seconds, drawn uniformly for each message.
        crashes: party crashes.
        partitions: temporary network partitions.
        only: the message class names that ``drop``, ``duplicate`` and ``delay`` apply to; empty for all, or in a fleet
            for all that devices send and receive.
    """

    drop: float = 0.0
    duplicate: float = 0.0
    delay: tuple[float, float] = (0.0, 0.0)
    crashes: tuple[Crash, ...] = ()
    partitions: tuple[NetworkPartition, ...] = ()
    only: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        coerce_fields(self)
        for name, value in (("drop", self.drop), ("duplicate", self.duplicate)):
            if not 0 <= value <= 1:
                raise ConfigError(f"FaultPlan: {name} must be a probability in [0, 1], not {value}")

        low, high = self.delay
        if not (0 <= low <= high < math.inf):
            raise ConfigError(f"FaultPlan: delay must be (min, max) seconds with 0 <= min <= max, not {self.delay}")


_IDEAL: Final = Device()


@final
class Network:
    """A simulated network, which assigns a virtual duration to every message and compute call.

    Args:
        faults: the faults to inject.
        devices: the parties' device profiles.
        key: the root of the randomness for faults and device assignment.
        epochs, batch_size: the learner's defaults, for training calls that do not override them; a batch size of 0
            means unknown.
        steps: the learner's number of steps, which takes the place of its epochs; None if it has none.
        accumulation: the learner's batches per step.
    """

    def __init__(
        self,
        faults: FaultPlan,
        devices: Devices,
        key: Key,
        epochs: int = 1,
        batch_size: int = 0,
        *,
        steps: int | None = None,
        accumulation: int = 1,
    ) -> None:
        self.faults = faults
        self.devices = devices
        self.key = key
        self._draws = MessageDraws(key)
        self.epochs = epochs
        self.batch_size = batch_size
        self.steps = steps
        self.accumulation = accumulation
        self.down: set[str] = set()  # the crashed parties, which the scheduler adds and removes
        self.dropped = 0  # the number of lost messages
        self._assigned_devices: dict[str, Device] = {}

        # Most fault plans have ideal devices and no partitions, so that only the random draws decide a message's fate.
        _, max_delay = faults.delay
        self._has_ideal_devices = devices == Devices()
        self._has_message_faults = bool(faults.drop or faults.duplicate or max_delay)
        self._has_only_message_faults = self._has_message_faults and self._has_ideal_devices and not faults.partitions

        # For each party that reports rounds, a clock of how long it waits for the others.
        self.clocks: dict[str, RoundClock] = {}

    def device(self, name: str) -> Device:
        """Return the device of a party, drawn once."""
        device = self._assigned_devices.get(name)
        if device is None:
            device = self.devices.of(name, self.key)
            self._assigned_devices[name] = device
        return device

    def arrivals(
        self, now: float, sequence: int, sender: str, to: str, nbytes: int, kind: type[Message]
    ) -> list[float]:
        """Return the arrival times of a message sent now: none if it is lost, two if it is duplicated."""
        if self._has_only_message_faults:
            is_affected = not self.faults.only or kind.__name__ in self.faults.only
            return self._inject_faults(now, sequence) if is_affected else [now]

        source = self.device(sender)
        target = self.device(to)
        departure = source.next_available(now)
        arrival = departure + source.latency + target.latency + nbytes / source.up + nbytes / target.down
        if source.site != target.site:
            arrival += self.devices.apart
        if not math.isfinite(arrival):  # the sender is never available again
            return self._drop_message()

        faults = self.faults
        for partition in faults.partitions:
            crosses = (sender in partition.parties) != (to in partition.parties)
            if crosses and partition.start <= departure < partition.end:
                return self._drop_message()

        times = [arrival]
        is_affected = not faults.only or kind.__name__ in faults.only
        if is_affected and self._has_message_faults:
            times = self._inject_faults(arrival, sequence)

        if not target.available:
            return times

        # A message that arrives outside the receiver's windows is lost.
        delivered = [time for time in times if target.next_available(time) == time]
        self.dropped += len(times) - len(delivered)
        return delivered

    def _inject_faults(self, arrival: float, sequence: int) -> list[float]:
        """Randomly drop, delay or duplicate the message with this sequence number, and return its arrival times."""
        faults = self.faults
        drop_draw, duplicate_draw, delay_draw, duplicate_delay_draw = self._draws.get(sequence)
        if drop_draw < faults.drop:
            return self._drop_message()

        low, high = faults.delay
        times = [arrival + low + (high - low) * delay_draw]
        if duplicate_draw < faults.duplicate:
            times.append(arrival + low + (high - low) * duplicate_delay_draw)
        return times

    def computes_instantly(self, name: str) -> bool:
        """Return whether a party's compute calls take no virtual time."""
        return self._has_ideal_devices or math.isinf(self.device(name).examples_per_second)

    def compute_seconds(self, name: str, arguments: tuple[object, ...]) -> float:
        """Return the virtual duration of a compute call: the examples processed divided by the device's throughput.

        Training processes every example once per epoch, or one batch per step if the steps are given. Evaluation
        processes every example once.
        """
        if self.computes_instantly(name):
            return 0.0

        examples = sum(len(argument) for argument in arguments if isinstance(argument, Examples))
        for work in arguments:
            if isinstance(work, LocalWork):
                examples = self._count_processed(work, examples)

        return examples / self.device(name).examples_per_second

    def _count_processed(self, work: LocalWork, examples: int) -> int:
        """Return how many examples a local training on ``examples`` distinct ones processes."""
        overrides_duration = work.steps is not None or work.epochs is not None
        steps = work.steps if overrides_duration else self.steps
        batch_size = (work.batch_size or self.batch_size) * self.accumulation
        if steps is None or not batch_size:
            return examples * (work.epochs or self.epochs)

        return steps * (examples if work.full_batch else min(batch_size, examples))

    def crashes(self) -> Iterable[tuple[float, str, float | None]]:
        """Return the scheduled crashes as (time, party, restart delay)."""
        return [(crash.at, crash.party, crash.restart) for crash in self.faults.crashes]

    def _drop_message(self) -> list[float]:
        """Count a lost message, and return its empty list of arrival times."""
        self.dropped += 1
        return []


def _uniform(key: Key) -> float:
    """Return the uniform draw from the unit interval that a key determines."""
    return int.from_bytes(key.digest[:8], "little") / 2.0**64
