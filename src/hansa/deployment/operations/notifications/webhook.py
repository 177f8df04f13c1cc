"""The durable outbox of a machine's webhook.

A notification is stored in the transaction of the event that it reports, and delivered at least once. All attempts
carry the same ID, by which a receiver drops duplicates. In the table ``notifications``, a row with a ``body`` is still to be
delivered, at the time ``due``. A row without one only remembers the ID of a notification that was delivered or given up.

``Retry-After`` concerns the receiver and not one notification, so it pauses the whole outbox. The pause is stored as a
row without a body, whose ID derives from the URL, and which lasts from ``created`` to ``due``.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, final

from hansa.deployment.machine.notification_settings import Notifications
from hansa.deployment.operations.notifications import bodies
from hansa.deployment.operations.notifications.posting import Outcome, post
from hansa.deployment.process.background import report_failure
from hansa.deployment.store import Database

RETRY_DELAYS: Final = (5.0, 15.0, 60.0, 300.0, 900.0, 3600.0)
"""Seconds before each retry; the last delay repeats."""
GIVE_UP_AFTER: Final = 3 * 86400.0
"""Age in seconds at which an undelivered notification is dropped."""
REMEMBER_FOR: Final = 120 * 86400.0
"""Seconds for which a notification's ID is kept, so that its event is not reported twice."""
MAX_QUEUED: Final = 1000
"""Maximum number of undelivered notifications; further ones are dropped."""


@final
class Webhook:
    """The outbox of one machine's notifications.

    Args:
        settings: the ``[notifications]`` table.
        home: the folder against which the secret's file is resolved.
        database: stores the outbox.
        clock: returns the POSIX time.

    Raises:
        ConfigError: the secret is missing or malformed.
    """

    def __init__(self, settings: Notifications, home: Path, database: Database, clock: Callable[[], float]) -> None:
        settings.read_secrets(home)  # so that a bad secret is reported at start
        self._settings = settings
        self._home = home
        self._db = database
        self._clock = clock
        self._wake = asyncio.Event()
        self._pause_id = "pause_" + hashlib.sha256(settings.url.encode()).hexdigest()[:32]
        self._is_gone = False  # whether the receiver has answered 410 since the machine started

    def add(self, event: str, key: str, text: str, data: Mapping[str, object]) -> None:
        """Queue a notification, unless the settings omit ``event`` or one with this ``key`` was queued before."""
        message_id = "msg_" + hashlib.sha256(f"{event} {key}".encode()).hexdigest()[:32]
        if not self._settings.includes(event) or self._is_gone:
            return

        was_queued = self._db.read("SELECT 1 FROM notifications WHERE id = ?", message_id)
        if was_queued:
            return

        if count_queued(self._db) >= MAX_QUEUED:
            report_failure("notifications", "notification dropped", f"{MAX_QUEUED} earlier ones are undelivered")
            return

        now = self._clock()
        body = bodies.build_standard(event, now, text, data)
        self._db.write("INSERT INTO notifications VALUES (?, ?, ?, 0, ?)", message_id, body, now, now)
        self._db.after_commit(self._wake.set)

    async def run(self) -> None:
        """Deliver notifications until cancelled. Those from before a restart are tried at once, unless a pause lasts."""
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
                delay = self._compute_delay(due)
                if delay <= 0:
                    await self._deliver(message_id, bytes(body), created, attempts)
                    continue

            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._wake.wait()

    def _compute_delay(self, due: float) -> float:
        """Return the seconds until a notification may be posted. A wait that shows that the clock was set back is cut."""
        now = self._clock()
        delay = due - now
        if delay > RETRY_DELAYS[-1]:
            delay = 0.0

        for began, ends in self._db.read("SELECT created, due FROM notifications WHERE id = ?", self._pause_id):
            if now < began:
                self._pause(ends - began)
                delay = max(delay, ends - began)
            else:
                delay = max(delay, ends - now)

        return delay

    def _pause(self, seconds: float) -> None:
        now = self._clock()
        self._db.write("DELETE FROM notifications WHERE id = ?", self._pause_id)
        self._db.write("INSERT INTO notifications VALUES (?, NULL, ?, 0, ?)", self._pause_id, now, now + seconds)

    async def _deliver(self, message_id: str, body: bytes, created: float, attempts: int) -> None:
        """Post a notification, and schedule a retry if one may succeed. A finished one keeps its ID, but loses its body."""
        outcome = await _run_in_daemon_thread(lambda: post(self._settings, self._home, message_id, body, self._clock))
        now = self._clock()
        if outcome.pause is not None:
            self._pause(outcome.pause)

        if outcome.verdict == "retry" and now - created < GIVE_UP_AFTER:
            if outcome.pause:  # the pause delays it, so it keeps its place before later notifications
                delay = outcome.pause
                due = 0.0
            else:
                delay = RETRY_DELAYS[min(attempts, len(RETRY_DELAYS) - 1)]
                due = now + delay

            report_failure("notifications", "notification not delivered; will retry", outcome.summary, seconds=delay)
            self._db.write("UPDATE notifications SET attempts = ?, due = ? WHERE id = ?", attempts + 1, due, message_id)
            return

        if outcome.verdict == "gone":
            self._is_gone = True
            report_failure("notifications", "webhook is gone; set a new url and restart", outcome.summary)
            self._db.write("UPDATE notifications SET body = NULL WHERE body IS NOT NULL")
        elif outcome.verdict != "delivered":
            report_failure(
                "notifications",
                "notification dropped; test with hansa doctor --notify",
                outcome.summary,
                attempt=attempts + 1,
            )

        self._db.write("UPDATE notifications SET body = NULL WHERE id = ?", message_id)
        self._db.write("DELETE FROM notifications WHERE body IS NULL AND created < ?", now - REMEMBER_FOR)


def count_queued(database: Database) -> int:
    """Return the number of undelivered notifications."""
    [(count,)] = database.read("SELECT COUNT(*) FROM notifications WHERE body IS NOT NULL")
    return int(count)


async def _run_in_daemon_thread(function: Callable[[], Outcome]) -> Outcome:
    """Unlike ``asyncio.to_thread``, this does not delay the process's shutdown while a receiver hangs."""
    loop = asyncio.get_running_loop()
    results: asyncio.Queue[Outcome] = asyncio.Queue()

    def run() -> None:
        result = function()
        with contextlib.suppress(RuntimeError):  # the loop has closed
            loop.call_soon_threadsafe(results.put_nowait, result)

    threading.Thread(target=run, name="webhook", daemon=True).start()
    return await results.get()
