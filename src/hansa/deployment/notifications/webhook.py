"""A durable webhook sender, after the Standard Webhooks specification (https://www.standardwebhooks.com).

Each request has the headers ``webhook-id``, ``webhook-timestamp`` and ``webhook-signature``, where

    signature = "v1," + base64(HMAC-SHA256(secret, id + "." + timestamp + "." + body))

A notification is stored in the transaction of the event that it reports, and delivered at least once. All attempts
carry the same ID, by which a receiver drops duplicates. In the table ``notifications``, a row with a ``body`` is still to be
delivered, at the time ``due``. A row without one only remembers the ID of a notification that was delivered or given up.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import hmac
import json
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, final

from hansa.deployment.machine.notification_settings import Notifications
from hansa.deployment.process import http_client
from hansa.deployment.process.logs import Log
from hansa.deployment.store import Database
from hansa.errors import HansaError

RETRY_DELAYS: Final = (5.0, 15.0, 60.0, 300.0, 900.0, 3600.0)
"""Seconds before each retry; the last delay repeats."""
GIVE_UP_AFTER: Final = 3 * 86400.0
"""Age in seconds at which an undelivered notification is dropped."""
REMEMBER_FOR: Final = 120 * 86400.0
"""Seconds for which a notification's ID is kept, so that its event is not reported twice."""
MAX_QUEUED: Final = 1000
"""Maximum number of undelivered notifications; further ones are dropped."""
REQUEST_TIMEOUT: Final = 15.0


def sign(secrets: Sequence[bytes], message_id: str, timestamp: int, body: bytes) -> str:
    """Return the ``webhook-signature`` header, with one signature per secret."""
    signed = f"{message_id}.{timestamp}.".encode() + body
    signatures = [base64.b64encode(hmac.digest(secret, signed, "sha256")).decode() for secret in secrets]
    return " ".join(f"v1,{signature}" for signature in signatures)


@final
class Webhook:
    """The outbox of one machine's notifications.

    Args:
        settings: the ``[notifications]`` table.
        home: the folder against which the secret's file is resolved.
        database: stores the outbox.
        log: receives failed deliveries.
        clock: returns the POSIX time.

    Raises:
        ConfigError: the secret is missing or malformed.
    """

    def __init__(
        self, settings: Notifications, home: Path, database: Database, log: Log, clock: Callable[[], float]
    ) -> None:
        settings.read_secrets(home)  # so that a bad secret is reported at start
        self._settings = settings
        self._home = home
        self._db = database
        self._log = log
        self._clock = clock
        self._wake = asyncio.Event()

    def add(self, event: str, key: str, text: str, data: Mapping[str, object]) -> None:
        """Queue a notification, unless the settings omit ``event`` or one with this ``key`` was queued before."""
        message_id = "msg_" + hashlib.sha256(f"{event} {key}".encode()).hexdigest()[:32]
        if event not in self._settings.events:
            return

        was_queued = self._db.read("SELECT 1 FROM notifications WHERE id = ?", message_id)
        if was_queued:
            return

        if count_queued(self._db) >= MAX_QUEUED:
            self._log.warning("notification dropped", reason=f"{MAX_QUEUED} earlier ones are undelivered")
            return

        now = self._clock()
        body = json.dumps({"type": event, "timestamp": format_time(now), "text": text, "data": data}).encode()
        self._db.write("INSERT INTO notifications VALUES (?, ?, ?, 0, ?)", message_id, body, now, now)
        self._db.after_commit(self._wake.set)

    async def run(self) -> None:
        """Deliver notifications until cancelled. Those left from before a restart are tried at once."""
        self._db.write("UPDATE notifications SET due = 0 WHERE body IS NOT NULL")
        while True:
            self._wake.clear()
            self._db.commit()  # never report an event that a crash could still undo
            rows = self._db.read(
                "SELECT id, body, created, attempts, due FROM notifications WHERE body IS NOT NULL"
                " ORDER BY due, created, id LIMIT 1"
            )

            delay = None  # With an empty outbox, only a new notification ends the wait.
            if rows:
                message_id, body, created, attempts, due = rows[0]
                delay = due - self._clock()
                clock_was_set_back = delay > RETRY_DELAYS[-1]
                if delay <= 0 or clock_was_set_back:
                    await self._deliver(message_id, body, created, attempts)
                    continue

            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._wake.wait()

    async def _deliver(self, message_id: str, body: bytes, created: float, attempts: int) -> None:
        """Post a notification, and schedule a retry if that fails. A finished one keeps its ID, but loses its body."""
        error = await _run_in_daemon_thread(lambda: self._post(message_id, bytes(body)))
        now = self._clock()
        if error and now - created < GIVE_UP_AFTER:
            delay = RETRY_DELAYS[min(attempts, len(RETRY_DELAYS) - 1)]
            self._log.warning("notification not delivered; will retry", reason=error, seconds=delay)
            self._db.write(
                "UPDATE notifications SET attempts = ?, due = ? WHERE id = ?", attempts + 1, now + delay, message_id
            )
            return

        if error:
            self._log.warning("notification dropped", reason=error, attempt=attempts + 1)

        self._db.write("UPDATE notifications SET body = NULL WHERE id = ?", message_id)
        self._db.write("DELETE FROM notifications WHERE body IS NULL AND created < ?", now - REMEMBER_FOR)

    def _post(self, message_id: str, body: bytes) -> str:
        """Send one request, and return why it failed, or "". The secret is read each time, so it can be rotated."""
        timestamp = int(self._clock())
        try:
            signature = sign(self._settings.read_secrets(self._home), message_id, timestamp, body)
            headers = {
                "content-type": "application/json",
                "webhook-id": message_id,
                "webhook-timestamp": str(timestamp),
                "webhook-signature": signature,
            }
            response = http_client.request(
                "POST", self._settings.url, body=body, headers=headers, timeout=REQUEST_TIMEOUT
            )
        except http_client.ResponseTooLarge:  # its status was 2xx
            return ""
        except HansaError as error:
            return str(error)
        except Exception as error:  # must not stop the daemon; its text may quote the URL, which is often a secret
            return type(error).__name__

        return "" if response.ok else response.status_text


def count_queued(database: Database) -> int:
    """Return the number of undelivered notifications."""
    [(count,)] = database.read("SELECT COUNT(*) FROM notifications WHERE body IS NOT NULL")
    return int(count)


def format_time(time: float) -> str:
    """Return a POSIX time in ISO 8601.

    >>> format_time(0.0)
    '1970-01-01T00:00:00Z'
    """
    return datetime.fromtimestamp(time, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


async def _run_in_daemon_thread(function: Callable[[], str]) -> str:
    """Unlike ``asyncio.to_thread``, this does not delay the process's shutdown while a receiver hangs."""
    loop = asyncio.get_running_loop()
    results: asyncio.Queue[str] = asyncio.Queue()

    def run() -> None:
        result = function()
        with contextlib.suppress(RuntimeError):  # the loop has closed
            loop.call_soon_threadsafe(results.put_nowait, result)

    threading.Thread(target=run, name="webhook", daemon=True).start()
    return await results.get()
