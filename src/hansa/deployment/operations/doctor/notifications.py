"""The test of a hub's or node's webhook."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from pathlib import Path

from hansa.deployment.machine.notification_settings import Notifications
from hansa.deployment.machine.settings import load_hub, load_node
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.deployment.operations.notifications import bodies, posting
from hansa.deployment.process.http_client import check_url
from hansa.errors import ConfigError


def send_test_notification(home: Path) -> Iterator[Diagnostic]:
    """Post one message as the home's hub or node would, and report the response. The machine need not be running.

    Raises:
        ConfigError: the home has no hub or node, or its settings are invalid.
    """
    if (home / "hub.toml").is_file():
        file = home / "hub.toml"
        settings = load_hub(file).notifications
    elif (home / "node.toml").is_file():
        file = home / "node.toml"
        settings = load_node(file).notifications
    else:
        raise ConfigError(f"{home} has neither hub.toml nor node.toml; only a hub or a node sends notifications")

    if not settings.url:
        yield Diagnostic("problem", "notifications", f"no webhook is configured; set [notifications] url in {file}")
        return

    text = f"This is a test of Hansa's notifications, as configured in {file.name}."
    body = bodies.build_standard("notification.test", time.time(), text, {})
    outcome = posting.post(settings, home, f"msg_{secrets.token_hex(16)}", body, time.time)

    receiver = f'{check_url(settings.url)} (format = "{settings.format}")'
    if outcome.verdict == "delivered":
        yield Diagnostic("ok", "notifications", f"{receiver} accepted a test message: {outcome.summary}")
    else:
        advice = _advise(outcome, settings)
        yield Diagnostic(
            "problem", "notifications", f"{receiver} did not accept a test message: {outcome.summary}; {advice}"
        )


def _advise(outcome: posting.Outcome, settings: Notifications) -> str:
    if outcome.pause is not None:
        return f"it asks to try again in {outcome.pause:.0f} s"
    if outcome.verdict == "gone":
        return "the webhook or its channel no longer exists; create a new one"
    if settings.format == "standard":
        return 'check url and the secret; for a chat tool, set format to "slack", "mattermost", "teams" or "discord"'
    return "check url and format"
