"""The ``[notifications]`` table of ``hub.toml`` and ``node.toml``."""

from __future__ import annotations

import base64
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, final

from hansa.deployment.process.http_client import check_url
from hansa.errors import ConfigError

EventType = Literal[
    "approval.pending",
    "run.finished",
    "certificate.expiring",
    "service.expiring",
    "node.offline",
    "node.online",
    "node.unhealthy",
]
Format = Literal["standard", "slack", "mattermost", "teams", "discord"]
_DEFAULT_EVENTS: Final[tuple[EventType, ...]] = ("approval.pending", "run.finished", "certificate.expiring")
MIN_SECRET_BYTES: Final = 24
_HINT: Final = 'create one with: echo "whsec_$(openssl rand -base64 32)"'


@final
@dataclass(frozen=True)
class Notifications:
    """A webhook for a machine's events.

    Args:
        url: the endpoint; empty for none.
        secret_file, secret_variable: the file or the environment variable that holds the signing secret. Only the standard
            format needs one: ``whsec_`` followed by base64.
        events: the types of event to send. Unless it is set, all are sent, including those about nodes.
        format: the body of a request: ``"standard"`` for Standard Webhooks, or ``"slack"``, ``"mattermost"``, ``"teams"``
            or ``"discord"``.
    """

    url: str = field(default="", repr=False)  # the URL of a chat tool's webhook is a credential
    secret_file: str = ""
    secret_variable: str = ""
    events: tuple[EventType, ...] = _DEFAULT_EVENTS
    format: Format = field(default="standard", kw_only=True)

    def __post_init__(self) -> None:
        if not self.url:
            return

        try:
            check_url(self.url)
        except ConfigError as error:
            raise ConfigError(f"url is an {error}") from None

        if self.secret_file and self.secret_variable:
            raise ConfigError("set either secret_file or secret_variable, not both")
        if self.format == "standard" and not (self.secret_file or self.secret_variable):
            raise ConfigError(
                f"url needs either secret_file or secret_variable, to sign its requests; {_HINT}. A chat tool needs"
                ' none, but format = "slack", "mattermost", "teams" or "discord"'
            )

    def includes(self, event: str) -> bool:
        """Return whether a type of event is sent.

        The default value of ``events`` is a released one and cannot grow, so it is told from a written list by identity.
        """
        is_unset = self.events is _DEFAULT_EVENTS
        return is_unset or event in self.events

    def read_secrets(self, home: Path) -> list[bytes]:
        """Return the signing keys; none if no source is set. During a rotation there are several, separated by white space.

        Raises:
            ConfigError: the source has none, or one is malformed. The message does not quote it.
        """
        if not (self.secret_file or self.secret_variable):
            return []

        if self.secret_file:
            source = f"[notifications] secret_file: {home / self.secret_file}"
            try:
                text = (home / self.secret_file).read_text(encoding="utf-8", errors="replace")
            except OSError as error:
                raise ConfigError(f"{source} cannot be read: {error.strerror}; {_HINT}") from None
        else:
            source = f"[notifications] secret_variable: {self.secret_variable}"
            text = os.environ.get(self.secret_variable, "")

        try:
            keys = [base64.b64decode(secret.removeprefix("whsec_"), validate=True) for secret in text.split()]
        except ValueError:
            keys = []

        if not keys or min(map(len, keys)) < MIN_SECRET_BYTES:
            raise ConfigError(f"{source} must hold whsec_ and at least {MIN_SECRET_BYTES} bytes in base64; {_HINT}")
        return keys
