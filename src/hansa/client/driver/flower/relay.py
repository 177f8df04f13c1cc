"""The exchange in which each message reaches its ``ClientApp`` whole, and so does each reply."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from hansa.client.driver.channel import Channel
from hansa.client.flower_api import Error, make_reply
from hansa.client.flower_records import decode_records, encode_records

_UNKNOWN_ERROR: Final = 0
"""A value of Flower's ``ErrorCode``."""


class RelayExchange:
    """Implements :class:`~hansa.client.driver.flower.grid.Exchange` for ``visibility = "replies"``.

    Args:
        channel: the driver's calls.
        parties: the parties' names, by node ID.
    """

    def __init__(self, channel: Channel, parties: Mapping[int, str]) -> None:
        self._channel = channel
        self._parties = parties
        self._train_group = ""
        self._errors: dict[str, str] = {}  # by message type, why a node failed
        self._answered: set[str] = set()  # the message types to which some node has replied

    def send(self, messages: Sequence[Any], timeout: float | None) -> list[Any]:
        """Return the replies that arrive in time, in the order of their messages."""
        for message in messages:
            if message.metadata.dst_node_id not in self._parties:
                raise ValueError(f"the run has no node {message.metadata.dst_node_id}; see grid.get_node_ids()")

        replies = {}
        for wave in _split_into_waves(messages):
            outcomes = self._send_wave(wave, timeout)
            for message in wave:
                outcome = outcomes.get(self._parties[message.metadata.dst_node_id])
                if outcome is None:
                    self._errors.setdefault(message.metadata.message_type, "no reply in time")
                else:
                    replies[id(message)] = self._make_reply(message, outcome)

        return [replies[id(message)] for message in messages if id(message) in replies]

    def require_any_success(self) -> None:
        """Fail a run in which no node ever replied, or ever trained. Flower's strategies would end as if all were well."""
        for message_type, reason in self._errors.items():
            if message_type not in self._answered and (message_type == "train" or not self._answered):
                raise RuntimeError(f"every {message_type} message failed: {reason}")

    def _send_wave(self, wave: Sequence[Any], timeout: float | None) -> dict[str, Any]:
        """Send at most one message to each node, and return the outcomes by party."""
        contents: dict[bytes, int] = {}  # most messages of a round share theirs
        envelopes = {}
        for message in wave:
            metadata = message.metadata
            envelopes[self._parties[metadata.dst_node_id]] = {
                "message_type": metadata.message_type,
                "group_id": metadata.group_id,
                "message_id": metadata.message_id,
                "content": contents.setdefault(encode_records(message.content), len(contents)),
            }

        lifetime = max(message.metadata.ttl for message in wave)
        outcomes: dict[str, Any] = self._channel.call(
            "relay",
            envelopes=envelopes,
            contents=list(contents),
            seconds=lifetime if timeout is None else min(timeout, lifetime),
            begins_training=self._begins_training(wave[0].metadata),
        )
        return outcomes

    def _begins_training(self, metadata: Any) -> bool:
        """Return whether a message opens a round of training. The stages of SecAgg+ in one round share their group."""
        category, _, _ = metadata.message_type.partition(".")
        if category != "train":
            return False

        continues = bool(metadata.group_id) and metadata.group_id == self._train_group
        self._train_group = metadata.group_id
        return not continues

    def _make_reply(self, message: Any, outcome: bytes | tuple[int, str]) -> Any:
        message_type = message.metadata.message_type
        if isinstance(outcome, bytes):
            try:
                reply = make_reply(decode_records(outcome), message)
            except ValueError as error:
                outcome = (_UNKNOWN_ERROR, f"the reply is malformed: {error}")
            else:
                self._answered.add(message_type)
                return reply

        code, reason = outcome
        self._errors.setdefault(message_type, reason)
        return make_reply(Error(code, reason), message)


def _split_into_waves(messages: Sequence[Any]) -> list[list[Any]]:
    """Return each node's first message, then each node's second, and so on. A node answers one message per call."""
    waves: list[list[Any]] = []
    counts: dict[int, int] = {}
    for message in messages:
        position = counts.get(message.metadata.dst_node_id, 0)
        counts[message.metadata.dst_node_id] = position + 1
        if position == len(waves):
            waves.append([])
        waves[position].append(message)
    return waves
