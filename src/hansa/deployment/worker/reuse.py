"""Decides which runs may share a worker process, one after the other.

A forked process takes longer to copy and to warm the pages that it touches than to answer a small query. A process therefore
stays for further runs if all of these hold for every request that it has served:

- The plan is a query that names no code, and was parsed without permission to import any.
- The data is a table that Hansa's own readers load, and it is the same data set each time.
- The run has no memory limit, which could not be lifted afterwards.
- The run's program has ended by itself.

Every other run gets a process that has run nothing, and that is killed afterwards.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final, final

from hansa.deployment.wire.worker_messages import Described
from hansa.deployment.worker.data.connections import list_sources

MAX_RUNS: Final = 100
"""The number of runs after which a process is replaced, which bounds the growth of its heap."""
MAX_IDLE_SECONDS: Final = 600.0
"""A process is killed if no run follows for this long, because its freed memory may still hold rows."""
_MAX_PLANS: Final = 256


@final
class CodeFreeQueries:
    """The most recent plans that are known to be queries without code."""

    def __init__(self) -> None:
        self._digests: deque[bytes] = deque(maxlen=_MAX_PLANS)

    def record(self, plan: str, described: Described) -> None:
        """Record a plan if it is such a query. It must have been described without permission to import code."""
        if described.is_code_free_query:
            self._digests += [_digest(plan), _digest(described.plan)]  # its run gets the resolved form

    def allows_reuse(self, plan: str, data: Mapping[str, Any]) -> bool:
        """Return whether a plan and a serialized binding may share their process with other runs."""
        reads_only_tables = all(source.is_table for source in list_sources(data))
        return reads_only_tables and _digest(plan) in self._digests


def _digest(plan: str) -> bytes:
    return sha256(plan.encode()).digest()
