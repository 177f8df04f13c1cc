"""The request body that each kind of receiver documents.

The outbox stores the standard body, and :func:`render` derives the others from its ``text`` when they are sent. So a
notification that is waiting reaches its receiver after the operator has corrected ``format``.

Names in a text come from other members. The notifier has replaced their special characters, and each format here also
switches off or escapes what its service would turn into a mention, a link or markup.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

from hansa.deployment.machine.notification_settings import Format

MAX_TEXT_LENGTH: Final = 900
"""The characters of a text that a chat tool gets. Escaping can double them, and Discord accepts 2,000, the least of all."""
_MARKDOWN: Final = re.compile(r"[\\`*_~|\[\]<>#]")
_DISCORD_SUPPRESS_EMBEDS: Final = 1 << 2


def build_standard(event: str, time: float, text: str, data: Mapping[str, object]) -> bytes:
    """Return the body of Standard Webhooks, with an additional ``text``."""
    return json.dumps({"type": event, "timestamp": format_time(time), "text": text, "data": data}).encode()


def render(standard: bytes, body_format: Format) -> bytes:
    """Return a standard body in a receiver's format."""
    if body_format == "standard":
        return standard

    text: str = json.loads(standard)["text"]
    if len(text) > MAX_TEXT_LENGTH:
        text = text[: MAX_TEXT_LENGTH - 1] + "…"
    return json.dumps(_BUILDERS[body_format](text)).encode()


def format_time(time: float) -> str:
    """Return a POSIX time in ISO 8601.

    >>> format_time(0.0)
    '1970-01-01T00:00:00Z'
    """
    return datetime.fromtimestamp(time, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _build_slack(text: str) -> dict[str, Any]:
    """Slack reads mentions and links between angle brackets, even where ``mrkdwn`` is off."""
    escaped = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    return {"text": escaped, "mrkdwn": False}


def _build_mattermost(text: str) -> dict[str, Any]:
    """Mattermost would take a ``type`` for that of the post. It finds mentions in plain text, so @ gets a zero-width space."""
    return {"text": _escape_markdown(text).replace("@", "@\N{ZERO WIDTH SPACE}")}


def _build_teams(text: str) -> dict[str, Any]:
    """Teams posts each attached Adaptive Card. Unlike a ``TextBlock``, a ``TextRun`` is not read as Markdown."""
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": text}]}],
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}
    return {"type": "message", "attachments": [attachment]}


def _build_discord(text: str) -> dict[str, Any]:
    return {"content": _escape_markdown(text), "allowed_mentions": {"parse": []}, "flags": _DISCORD_SUPPRESS_EMBEDS}


def _escape_markdown(text: str) -> str:
    return _MARKDOWN.sub(r"\\\g<0>", text)


_BUILDERS: Final[Mapping[Format, Callable[[str], dict[str, Any]]]] = {
    "slack": _build_slack,
    "mattermost": _build_mattermost,
    "teams": _build_teams,
    "discord": _build_discord,
}
