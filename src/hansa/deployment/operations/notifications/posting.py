"""One request to a webhook, and what its response means for the notification.

If a secret is configured, the request is signed after the Standard Webhooks specification
(https://www.standardwebhooks.com). It then has the headers ``webhook-id``, ``webhook-timestamp`` and ``webhook-signature``, where

    signature = "v1," + base64(HMAC-SHA256(secret, id + "." + timestamp + "." + body))
"""

from __future__ import annotations

import base64
import contextlib
import hmac
import math
import re
from collections.abc import Callable, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from pathlib import Path
from typing import Final, Literal, NamedTuple
from urllib.parse import unquote, urlsplit

from hansa.core.escaping import printable
from hansa.deployment.machine.notification_settings import Notifications
from hansa.deployment.operations.notifications import bodies
from hansa.deployment.process import http_client
from hansa.errors import HansaError, hide_url_secrets

REQUEST_TIMEOUT: Final = 15.0
MAX_RETRY_AFTER: Final = 86400.0
"""The longest pause in seconds that a receiver can ask for."""
_TEMPORARY_CLIENT_ERRORS: Final = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_EARLY, HTTPStatus.TOO_MANY_REQUESTS)
_MAX_SHOWN_BODY: Final = 200
_MIN_TOKEN_LENGTH: Final = 8
"""A shorter part of a URL's path or query, such as "hooks", is no secret, and masking it would garble a response."""

Verdict = Literal["delivered", "retry", "rejected", "gone"]
"""What follows a request: nothing, a later attempt, the loss of this notification, or the end of all requests."""


class Outcome(NamedTuple):
    """The result of one request.

    Args:
        verdict: see :data:`Verdict`.
        summary: the status and the beginning of the response, or why there is none. It never quotes the URL's secrets.
        pause: the seconds for which the receiver wants no request; None if it did not say.
    """

    verdict: Verdict
    summary: str
    pause: float | None = None


def sign(secrets: Sequence[bytes], message_id: str, timestamp: int, body: bytes) -> str:
    """Return the ``webhook-signature`` header, with one signature per secret."""
    signed = f"{message_id}.{timestamp}.".encode() + body
    signatures = [base64.b64encode(hmac.digest(secret, signed, "sha256")).decode() for secret in secrets]
    return " ".join(f"v1,{signature}" for signature in signatures)


def post(settings: Notifications, home: Path, message_id: str, standard: bytes, clock: Callable[[], float]) -> Outcome:
    """Send a notification once. The secret is read each time, so it can be rotated.

    Args:
        settings: the ``[notifications]`` table.
        home: the folder against which the secret's file is resolved.
        message_id: the notification's ID, which is the same in all attempts.
        standard: its standard body.
        clock: returns the POSIX time.
    """
    try:
        body = bodies.render(standard, settings.format)
        headers = {"content-type": "application/json"}
        secrets = settings.read_secrets(home)
        if secrets:
            timestamp = int(clock())
            headers["webhook-id"] = message_id
            headers["webhook-timestamp"] = str(timestamp)
            headers["webhook-signature"] = sign(secrets, message_id, timestamp, body)

        response = http_client.request(
            "POST", _choose_url(settings), body=body, headers=headers, timeout=REQUEST_TIMEOUT
        )
        return _judge(response, settings.url, clock())
    except http_client.ResponseTooLarge:  # its status was 2xx
        return Outcome("delivered", "a very long response")
    except HansaError as error:
        return Outcome("retry", str(error))
    except Exception as error:  # must not stop the daemon; its text may quote the URL, which is often a secret
        return Outcome("retry", type(error).__name__)


def _choose_url(settings: Notifications) -> str:
    """Return the URL to post to. Discord reports that it could not save a message only to a request with ``wait=true``."""
    parts = urlsplit(settings.url)
    if settings.format != "discord" or re.search(r"(^|&)wait=", parts.query):
        return settings.url

    query = f"{parts.query}&wait=true" if parts.query else "wait=true"
    return parts._replace(query=query).geturl()


def _judge(response: http_client.Response, url: str, now: float) -> Outcome:
    summary = response.status_text
    excerpt = _quote_body(response.body, url)
    if excerpt:
        summary += f": {excerpt}"

    if response.ok:
        return Outcome("delivered", summary)
    if response.status == HTTPStatus.GONE:
        return Outcome("gone", summary)

    pause = _read_pause(response, now)
    is_temporary = response.status >= 500 or response.status in _TEMPORARY_CLIENT_ERRORS or pause is not None
    return Outcome("retry" if is_temporary else "rejected", summary, pause)


def _read_pause(response: http_client.Response, now: float) -> float | None:
    """Return the whole seconds in ``Retry-After``, which is a number or an HTTP date; None if it is missing or malformed."""
    text = response.headers.get("retry-after", "").strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", text):
        return math.ceil(min(float(text), MAX_RETRY_AFTER))

    until = _parse_date(text)
    if until is None:
        return None

    # The date is on the receiver's clock, which may differ from this machine's.
    receiver_now = _parse_date(response.headers.get("date", "")) or now
    return math.ceil(min(max(until - receiver_now, 0.0), MAX_RETRY_AFTER))


def _parse_date(text: str) -> float | None:
    """Return an HTTP date as POSIX time, or None. The obsolete form without a time zone is in UTC too."""
    with contextlib.suppress(ValueError, OverflowError):
        moment = parsedate_to_datetime(text)
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return None


def _quote_body(body: bytes, url: str) -> str:
    """Return the beginning of a response as one line. Error pages often quote the request's path, which is a secret."""
    parts = urlsplit(url)
    tokens = [token for token in re.split(r"[/&=]", f"{parts.path}/{parts.query}") if len(token) >= _MIN_TOKEN_LENGTH]
    secrets = [*tokens, parts.path.strip("/"), parts.query, parts.password or parts.username or ""]
    spellings = {spelling for secret in secrets if secret for spelling in (secret, unquote(secret))}

    text = " ".join(body.decode(errors="replace").split())
    for spelling in sorted(spellings, key=len, reverse=True):
        text = text.replace(spelling, "***")
    return printable(hide_url_secrets(text[: 4 * _MAX_SHOWN_BODY]), _MAX_SHOWN_BODY)
