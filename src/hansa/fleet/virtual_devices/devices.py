"""One check-in of a virtual device, through the SDK's own verification, policy, limits and training."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, final

from hansa.config import validation
from hansa.core.tensor import Array
from hansa.device.backoff import Backoff
from hansa.device.downloads import Downloads
from hansa.device.envelopes import Trust, VerifiedTask
from hansa.device.events import Event, Outcome
from hansa.device.failures import TaskSkipped
from hansa.device.gateway_client import GatewayClient
from hansa.device.local_work import AppData, compute_vector
from hansa.device.participant import Membership, Participant
from hansa.device.policy import Policy
from hansa.device.report import assemble_vector
from hansa.fleet.gateway.tokens import issue_token
from hansa.fleet.virtual_devices.records import DeviceLedger, Records

_TOKEN_SECONDS: Final = 60.0
_RANDOM: Final = secrets.SystemRandom()


@final
@dataclass(frozen=True, kw_only=True)
class VirtualApp:
    """The app that all virtual devices run.

    Args:
        gateway: the URL of the gateway or its load balancer.
        trust, policy: what the app ships.
        token_secret: the gateway's HS256 secret, with which each device gets tokens of its own.
        get_data: returns the data of a device by its number. With None, devices download nothing and report masked zeros,
            which the servers cannot tell from other reports.
        dropout: the probability that a device takes a task and never reports.
        ca_file: the certificate of a private CA in PEM.
        backoff: how failed requests are repeated.
    """

    gateway: str
    trust: Trust
    token_secret: bytes = field(repr=False)
    get_data: Callable[[int], AppData] | None
    policy: Policy = field(default_factory=Policy)
    dropout: float = 0.0
    ca_file: Path | None = None
    backoff: Backoff = field(default_factory=Backoff)

    def __post_init__(self) -> None:
        validation.in_unit("dropout", self.dropout)


@final
class VirtualDevices:
    """The installations of an app. They share one download of each model, as devices behind a CDN would.

    Args:
        app: what they run.
        n_devices: their number.
        stopped: ends their backoff.
        notify: receives the steps of their rounds, from any thread.
    """

    def __init__(
        self, app: VirtualApp, n_devices: int, stopped: threading.Event, notify: Callable[[Event], object]
    ) -> None:
        self._app = app
        self._notify = notify
        self._records = Records(n_devices)
        self._subject_prefix = f"virtual-{secrets.token_hex(8)}"  # so that several processes can load one gateway

        client = GatewayClient(app.gateway, app.trust.population, app.backoff, stopped.wait, app.ca_file)
        self._membership = Membership(client, app.trust, app.policy, app.backoff)
        self._downloads = Downloads(_MemoryCache(), client, app.trust, app.policy)

    def check_in(self, device: int) -> Outcome:
        """Let a device check in and carry out its task. Different devices may do so at once."""
        subject = f"{self._subject_prefix}-{device}"
        participant = Participant(
            membership=self._membership,
            token=partial(issue_token, self._app.token_secret, self._app.trust.population, subject, _TOKEN_SECONDS),
            ledger=DeviceLedger(self._records, device),
            compute=partial(self._compute, device),
            notify=self._notify,
            refused_runs=self._records.list_refused_runs(device),
            failures=int(self._records.failures[device]),
        )
        outcome = participant.check_in()

        self._records.add_refused_runs(device, participant.refused_runs)
        self._records.failures[device] = participant.failures
        return outcome

    def _compute(self, device: int, verified: VerifiedTask) -> Array:
        if _RANDOM.random() < self._app.dropout:
            raise TaskSkipped("dropout")
        if self._app.get_data is None:
            return assemble_vector(verified.task.work, None, {}, {})
        return compute_vector(self._app.get_data(device), self._downloads, self._notify, verified)


@final
class _MemoryCache:
    """A :class:`~hansa.device.downloads.Cache` that ends with the process."""

    def __init__(self) -> None:
        self._entries: dict[str, bytes] = {}

    def read(self, name: str) -> bytes | None:
        return self._entries.get(name)

    def write(self, name: str, content: bytes) -> None:
        self._entries[name] = content

    def keep_only(self, names: Collection[str]) -> None:
        self._entries = {name: content for name, content in self._entries.items() if name in names}
