"""Keeps a default deadline from dropping a party that is still computing.

No default suits both a logistic regression and an epoch of fine-tuning. A worker that has been computing for a while
therefore says so every :data:`~hansa.deployment.wire.packets.COMPUTING_INTERVAL`, and the hub answers each report by
stopping the clocks of all parties for a little longer than that. This holds for every protocol, and keeps the phases of
a round in proportion. The reports of a party that dies or loses its connection cease, and the clocks then continue.
"""

from __future__ import annotations

import asyncio
import math
import tomllib
from typing import final

from hansa.deployment.hub.run_events import request_of
from hansa.deployment.store import Record
from hansa.deployment.wire import packets
from hansa.plan.deadlines import find_deadline


@final
class SlowParties:
    """Decides on the reports of one run's parties that they are still computing."""

    def __init__(self, record: Record) -> None:
        plan = record.described

        # Only the submitter's own text shows a deadline that was set to its default value.
        is_explicit = find_deadline(tomllib.loads(request_of(record).plan).get("protocol")) is not None
        default = find_deadline(plan.statement.settings.get("protocol")) if plan.statement else None

        # A fleet's rounds are meant to end at their deadline.
        waits = not is_explicit and not plan.summary.terms.has_devices
        self._deadline = default if waits and default else math.inf

        # A Flower app may have shorter timeouts of its own, which run on the same clock.
        self._threshold = self._deadline / 4 if plan.driver or self._deadline == math.inf else 0.0
        self._names_parties = not plan.summary.secret
        self._last_pause = -math.inf
        self._announced: dict[str, int | None] = {}  # the round in which each party was last announced

    def should_pause(self, seconds: float) -> bool:
        """Return whether to stop the clocks for a party that has computed this long, unless they have just been stopped."""
        now = asyncio.get_running_loop().time()
        if seconds < self._threshold or now - self._last_pause < packets.COMPUTING_INTERVAL / 2:
            return False

        self._last_pause = now
        return True

    def should_announce(self, party: str, seconds: float, round: int | None) -> bool:
        """Return whether to tell the submitter that the run waits beyond its deadline; once for each party and round."""
        if seconds < self._deadline or not self._names_parties or self._announced.get(party, -1) == round:
            return False

        self._announced[party] = round
        return True
