"""The ``Grid`` through which a ``ServerApp`` reaches the parties of a Hansa run."""

from __future__ import annotations

import copy
import importlib
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, Protocol

import flwr.server

from hansa.client import flower_api as api
from hansa.client.flower_app import SERVER_NODE_ID

_REPLY_UNAVAILABLE: Final = 4
"""A value of Flower's ``ErrorCode``."""

# An app waits for more nodes if it lists them this often and for this long, and neither sends nor computes meanwhile.
_MIN_POLLS: Final = 5
_MIN_WAIT_SECONDS: Final = 10.0
_MAX_CPU_SHARE: Final = 0.02


class Exchange(Protocol):
    """A way to get the replies to a batch of messages."""

    def send(self, messages: Sequence[Any], timeout: float | None) -> list[Any]:
        """Return the replies that arrive in time, in the order of their messages."""


class NotEnoughNodes(Exception):
    """The app waits for more nodes than the run has. No node joins a run once it has started."""

    def __init__(self, count: int) -> None:
        super().__init__(f"the ServerApp waits for more than the run's {count} nodes; run it with more --parties")


class HansaGrid(getattr(flwr.server, "Grid", object)):  # type: ignore[misc]
    """A grid whose replies do not depend on the order in which they arrive, so that the app can be replayed.

    Pushed messages wait until the app next pulls or sends, or ends. Their replies then become available together.

    Attributes:
        run_id: the run's ID.
        node_ids: the nodes that the app can reach.
    """

    def __init__(
        self, run_id: int, node_ids: Sequence[int], exchange: Exchange, before_send: Callable[[], None]
    ) -> None:
        self.run_id = run_id
        self.node_ids = node_ids
        self._exchange = exchange
        self._before_send = before_send

        self._lock = threading.RLock()
        self._message_count = 0
        self._pushed: list[Any] = []
        self._unread: dict[str, Any] = {}
        self._polls: list[tuple[float, float]] = []  # the wall and CPU time of each listing since the last message

    @property
    def run(self) -> Any:
        """The run, of which only the ID is set."""
        for module in ("flwr.supercore.run", "flwr.common.typing"):  # its places in different versions
            kind = getattr(sys.modules.get(module), "Run", None)
            if hasattr(kind, "create_empty"):
                return kind.create_empty(self.run_id)  # type: ignore[union-attr]
        return SimpleNamespace(run_id=self.run_id)

    def set_run(self, run: Any) -> None:
        """Do nothing, since a grid serves one run."""

    def create_message(
        self, content: Any, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Any:
        """Return a new message."""
        route = {"run_id": self.run_id, "src_node_id": SERVER_NODE_ID, "dst_node_id": dst_node_id}
        return api.make_message(content, message_type=message_type, group_id=group_id, ttl=ttl, **route)

    def get_node_ids(self) -> list[int]:
        """Return the nodes in the order of the run's parties.

        Raises:
            NotEnoughNodes: the app keeps asking, and does nothing else.
        """
        if threading.current_thread() is threading.main_thread():  # Flower's legacy server polls from another one
            self._polls.append((time.monotonic(), time.process_time()))
            if self._is_waiting():
                raise NotEnoughNodes(len(self.node_ids))
        return list(self.node_ids)

    def push_messages(self, messages: Iterable[Any]) -> list[str]:
        """Queue messages, and return their IDs."""
        with self._lock:
            numbered = self._assign_ids(messages)
            self._pushed += copy.deepcopy(numbered)  # the app may reuse their records before they leave
        return [message.metadata.message_id for message in numbered]

    def pull_messages(self, message_ids: Iterable[str]) -> list[Any]:
        """Return the replies to pushed messages."""
        with self._lock:
            self.flush()
            return [self._unread.pop(name) for name in list(message_ids) if name in self._unread]

    def send_and_receive(self, messages: Iterable[Any], *, timeout: float | None = None) -> list[Any]:
        """Send messages, and return the replies that arrive within the timeout and the plan's deadline."""
        with self._lock:
            self.flush()
            return self._send(self._assign_ids(messages), timeout)

    def flush(self) -> None:
        """Send the pushed messages, and keep their replies."""
        messages = self._pushed
        self._pushed = []
        for reply in self._send(messages, timeout=None):
            self._unread[reply.metadata.reply_to_message_id] = reply

        # The app may poll until it has every reply, so one that will never come must end as an error.
        for message in messages:
            if message.metadata.message_id not in self._unread:
                error = api.Error(_REPLY_UNAVAILABLE, "no reply within the plan's deadline")
                self._unread[message.metadata.message_id] = api.make_reply(error, message)

    def _send(self, messages: Sequence[Any], timeout: float | None) -> list[Any]:
        self._polls.clear()
        if not messages:
            return []

        self._before_send()
        return self._exchange.send(messages, timeout)

    def _assign_ids(self, messages: Iterable[Any]) -> list[Any]:
        numbered = list(messages)
        for message in numbered:
            self._message_count += 1

            # The property is read-only, because normally the SuperLink assigns it.
            vars(message.metadata)["_message_id"] = f"{self.run_id:x}-{self._message_count}"
        return numbered

    def _is_waiting(self) -> bool:
        now, cpu_now = self._polls[-1]
        for then, cpu_then in reversed(self._polls[: 1 - _MIN_POLLS]):
            if now - then >= _MIN_WAIT_SECONDS:
                return cpu_now - cpu_then < _MAX_CPU_SHARE * (now - then)
        return False


def forward_strategy_timeouts() -> None:
    """Make Flower's strategies send through :meth:`HansaGrid.send_and_receive`, as its earlier versions do.

    Later versions push their messages and poll until their timeout. A pull returns only when all replies are in, so that
    timeout would have no effect.
    """

    def send_and_receive(grid: HansaGrid, messages: Iterable[Any], timeout: float) -> list[Any]:
        return grid.send_and_receive(messages, timeout=timeout)

    with suppress(ImportError):  # the earliest versions have no such strategies
        strategy = importlib.import_module("flwr.serverapp.strategy.strategy")
        vars(strategy)["send_and_receive"] = send_and_receive
