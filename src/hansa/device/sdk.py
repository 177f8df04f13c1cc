"""The class through which an app becomes a device of a fleet."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Final, final

from hansa.config import validation
from hansa.core.platforms import require_posix
from hansa.core.tensor import Array
from hansa.device.backoff import Backoff
from hansa.device.downloads import Downloads
from hansa.device.envelopes import Trust, VerifiedTask
from hansa.device.events import Event, Outcome
from hansa.device.failures import TaskSkipped
from hansa.device.gateway_client import GatewayClient, TokenSource
from hansa.device.interface import Interface
from hansa.device.ledger import Ledger
from hansa.device.local_model import LocalModel
from hansa.device.local_work import AppData, ExampleSource, MeasurementSource, ShuffleKeySource, compute_vector
from hansa.device.participant import Membership, Participant
from hansa.device.policy import Policy
from hansa.device.runtime import import_onnxruntime
from hansa.device.storage import CacheFolder, LedgerFile
from hansa.errors import ConfigError

_CONDITION_POLL_SECONDS: Final = 5.0


@final
class Device:
    """One installation of an app. It trains on the app's examples, and uploads a clipped and masked report per round.

    Args:
        gateway: the URL of the fleet's gateway or load balancer.
        population: the name under which the app's devices check in.
        federation_key, helper_key: what ``hansa fleet key`` prints on the hub and on the helper. Each may be a list,
            of which any key may sign, so that an app can ship a future key.
        token: returns a fresh admission token from the app's backend. It is called for each request.
        state: the folder for the participation record and the cached model. It must survive restarts and updates.
        interface: the shapes and names of this app version's examples. The device then gets only models that fit them.
        examples: given the model's :class:`GraphInterface`, returns ``(x, y)``, ``(x, y, test_x, test_y)`` or None. Loss and
            accuracy are measured on the test examples if there are any, and else on the training examples.
        measurements: given the statistics that a task asks for, returns values by name, such as ``{"pm25": [31, 48]}``.
        condition: returns whether the device may take part now, for example while it is idle.
        policy: the tasks that the app allows.
        on_event: receives the steps of a round, and the :class:`Outcome` of each check-in.
        ca_file: the certificate of a private CA in PEM, which is then trusted in place of the system's.
        threads: the number of threads that run the model.
        backoff: how failed requests are repeated.
        shuffle_key: given the run's ID and the round, returns the 16 bytes that determine the order of the examples. Tests
            reproduce a simulation with it. By default the order is random.

    Raises:
        ConfigError: an argument is invalid, or the ``device`` extra is missing.
    """

    def __init__(
        self,
        *,
        gateway: str,
        population: str,
        federation_key: str | Sequence[str],
        helper_key: str | Sequence[str],
        token: TokenSource,
        state: str | os.PathLike[str],
        interface: Interface | None = None,
        examples: ExampleSource | None = None,
        measurements: MeasurementSource | None = None,
        condition: Callable[[], bool] | None = None,
        policy: Policy | None = None,
        on_event: Callable[[Event], object] | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        threads: int = 1,
        backoff: Backoff | None = None,
        shuffle_key: ShuffleKeySource | None = None,
    ) -> None:
        require_posix("the device SDK")
        validation.count("Device.threads", threads)
        _check_callbacks(
            token=token,
            examples=examples,
            measurements=measurements,
            condition=condition,
            on_event=on_event,
            shuffle_key=shuffle_key,
        )
        if examples is not None:
            import_onnxruntime()  # so that a missing library shows now, and not at the first task

        self._data = AppData(examples, measurements, shuffle_key)
        self._condition = condition
        self._on_event = on_event
        self._stopped = threading.Event()
        self._checking_in = threading.Lock()

        policy = policy or Policy()
        backoff = backoff or Backoff()
        if not isinstance(interface, Interface | None):
            raise ConfigError(f"Device.interface must be a hansa.device.Interface, not a {type(interface).__name__}")
        declared = (interface or Interface()).summarize()
        trust = Trust.from_hex(population, federation_key, helper_key)._replace(interface=declared)
        client = GatewayClient(
            gateway, population, backoff, self._stopped.wait, Path(ca_file) if ca_file else None, interface=declared
        )

        # An installation in several populations has one privacy budget, but a model for each.
        folder = Path(state).absolute()
        cache = CacheFolder(folder / "cache" / sha256(population.encode()).hexdigest()[:16])
        self._downloads = Downloads(cache, client, trust, policy, threads)

        membership = Membership(client, trust, policy, backoff)
        self._participant = Participant(membership, token, LedgerFile(folder), self._compute, self._notify)

    def run_once(self) -> Outcome:
        """Check in once, and carry out the task if there is one. Wait ``retry_after`` seconds before the next call.

        Failures that waiting may cure are returned as an outcome. Only the others are raised.

        Raises:
            DataError: the app's examples have the wrong shape or type. Nothing has been recorded or sent.
            StoreError: the state folder cannot be written, or its participation record is damaged.
        """
        if self._stopped.is_set() or (self._condition is not None and not self._condition()):
            outcome = Outcome("waiting", "condition", _CONDITION_POLL_SECONDS)
        else:
            with self._checking_in:
                outcome = self._participant.check_in()

        self._notify(outcome)
        return outcome

    def run_forever(self) -> None:
        """Take part in rounds at the gateway's pace, until :meth:`stop` is called. It raises only as :meth:`run_once` does."""
        while not self._stopped.is_set():
            self._stopped.wait(self.run_once().retry_after)

    def stop(self) -> None:
        """Stop taking part for good, from any thread. A training in progress finishes, but its report is not sent."""
        self._stopped.set()

    def latest_model(self, *, offline: bool = False) -> LocalModel | None:
        """Return the newest release that fits the app; None if there is none. It never goes back to an earlier release.

        If a newer one cannot be had, for whatever reason, this returns the stored model, and logs a warning unless the gateway
        is merely unreachable. It raises only if no model is stored.

        Args:
            offline: return the stored model without asking the gateway.

        Raises:
            Refusal: the gateway's model is not authentic, or is larger than the policy allows.
            RequestFailed: the gateway rejects the request, or is unreachable.
        """
        if offline:
            return self._downloads.read_stored()
        return self._downloads.fetch_newest(self._participant.token)

    def privacy_spent(self) -> Ledger:
        """Return the runs that this installation has joined, with their composed ``epsilon`` and ``delta``."""
        return self._participant.ledger.read()

    def _compute(self, verified: VerifiedTask) -> Array:
        vector = compute_vector(self._data, self._downloads, self._notify, verified)
        if self._stopped.is_set():
            raise TaskSkipped("stopped")
        return vector

    def _notify(self, event: Event) -> None:
        if self._on_event is not None:
            self._on_event(event)


def _check_callbacks(**callbacks: object) -> None:
    for name, callback in callbacks.items():
        is_omitted = callback is None and name != "token"
        if not is_omitted and not callable(callback):
            raise ConfigError(f"Device.{name} must be a function, not a {type(callback).__name__}")
