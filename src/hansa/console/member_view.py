"""One user's view of the console: the runs and pages that they may see."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Final, final

from hansa.console.cached_value import CachedValue
from hansa.console.feed import Feed, Source
from hansa.console.member import Member
from hansa.console.run_rows import RunRow
from hansa.console.sessions import Principal
from hansa.errors import ConfigError, HansaError

if TYPE_CHECKING:
    from hansa.deployment.node.owner_messages import PendingCount

_FEED_CACHE_SIZE: Final = 32
"""Maximum number of run feeds cached per user."""


@final
class MemberView:
    """The cached view of the console's owner or of a logged-in member.

    Args:
        source: the runs.
        member: the member whose federation pages are also shown, if any.

    Attributes:
        links: the pages besides the runs, by label.
        federation: the federation's name; empty if the console shows a folder.
        owner: the console's owner.
    """

    def __init__(self, source: Source, member: Member | None) -> None:
        self.source = source
        self._member = member

        if member is None:
            self.links: Mapping[str, str] = {}
            self.federation = ""
            self.owner = Principal(name="", role="", method="link")
        else:
            self.links = member.links
            identity = member.credentials.identity
            self.federation = identity.federation
            self.owner = Principal(name=identity.name, role=identity.kind, method="link")

        self._feeds = lru_cache(_FEED_CACHE_SIZE)(
            lambda name: Feed(source.open(name), time.monotonic, source.add_results)
        )
        self._feeds_lock = threading.Lock()
        self._list = CachedValue(source.list_rows, time.monotonic)

    def feed(self, name: str) -> Feed:
        """Return a run's feed. Even concurrent callers share one instance, since each feed follows its run separately.

        Raises:
            HansaError: the member may see no such run, or the hub cannot be reached.
        """
        with self._feeds_lock:
            return self._feeds(name)

    def list_rows(self) -> list[RunRow]:
        """Return a possibly cached result of :meth:`~hansa.console.feed.Source.list_rows`.

        Raises:
            HansaError: the hub refuses, or cannot be reached.
        """
        return self._list.get()

    def invalidate(self) -> None:
        """Drop the cached runs, so that the next page shows the effect of the user's own action."""
        with self._feeds_lock:
            self._feeds.cache_clear()
        self._list = CachedValue(self.source.list_rows, time.monotonic)

    @property
    def member(self) -> Member:
        """The member.

        Raises:
            ConfigError: the console shows the runs of a folder, and no federation.
        """
        if self._member is None:
            raise ConfigError("this console serves a local folder; start it with --home to show a federation")
        return self._member

    def count_requests(self) -> PendingCount | None:
        """Return the number of requests that wait at this user's own node; None if there is none, or it does not answer."""
        if "/requests" not in self.links.values():
            return None
        try:
            return self.member.count_requests()
        except HansaError:  # most pages need no running node
            return None

    def list_data_warnings(self, run: str) -> tuple[str, ...]:
        """Return the warnings about the data of this user's own node in a run."""
        return () if self._member is None else self._member.list_data_warnings(run)
