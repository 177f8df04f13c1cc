"""The state of many installations, in a few bytes each."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, final

import numpy as np

from hansa.core.tensor import Array
from hansa.device.ledger import Ledger, Participation, StoredReport
from hansa.device.task import Privacy


@dataclass(frozen=True)
class _Columns:
    """Each device's last round, its time, and the number of participations, in one run under one set of terms."""

    last_round: Array
    participations: Array
    time: Array


@final
class Records:
    """What each device would keep in its state folder and its memory. Only one thread at a time may work on a device.

    Attributes:
        failures: each device's number of failed check-ins in a row.
    """

    def __init__(self, n_devices: int) -> None:
        self._n_devices = n_devices
        self._joined: dict[tuple[str, Privacy], _Columns] = {}
        self._refused: dict[str, Array] = {}
        self._unsent: dict[int, dict[str, StoredReport]] = {}
        self._lock = threading.Lock()
        self.failures = np.zeros(n_devices, np.uint32)

    def read_ledger(self, device: int) -> Ledger:
        """Return a device's ledger."""
        runs = {}
        with self._lock:
            for (run, privacy), columns in self._joined.items():
                count = int(columns.participations[device])
                if count:
                    runs[run] = Participation(
                        privacy, int(columns.last_round[device]), count, int(columns.time[device])
                    )
            return Ledger(runs, self._unsent.get(device, {}))

    def write_ledger(self, device: int, ledger: Ledger) -> None:
        """Store a device's ledger."""
        with self._lock:
            for run, entry in ledger.runs.items():
                key = (run, entry.privacy)
                if key not in self._joined:
                    self._joined[key] = _Columns(*np.zeros((3, self._n_devices), np.uint32))

                self._joined[key].last_round[device] = entry.last_round
                self._joined[key].participations[device] = entry.count
                self._joined[key].time[device] = entry.time

            self._unsent.pop(device, None)
            if ledger.unsent:
                self._unsent[device] = ledger.unsent

    def list_refused_runs(self, device: int) -> list[str]:
        """Return the runs that a device has refused."""
        with self._lock:
            return [run for run, has_refused in self._refused.items() if has_refused[device]]

    def add_refused_runs(self, device: int, runs: list[str]) -> None:
        """Note that a device has refused these runs."""
        with self._lock:
            for run in runs:
                if run not in self._refused:
                    self._refused[run] = np.zeros(self._n_devices, bool)
                self._refused[run][device] = True


class DeviceLedger(NamedTuple):
    """The :class:`~hansa.device.ledger.LedgerStore` of one of the devices."""

    records: Records
    device: int

    def read(self) -> Ledger:
        """Return the ledger."""
        return self.records.read_ledger(self.device)

    def update(self, change: Callable[[Ledger], Ledger]) -> None:
        """Replace the ledger by ``change(ledger)``."""
        self.records.write_ledger(self.device, change(self.read()))
