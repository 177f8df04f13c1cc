"""The exchange in which the parties' replies pass through Hansa's secure aggregation, and the app gets only their mean.

The app still expects one reply for each of its messages, so every reply carries that mean. Averaging them changes
nothing, and whatever the strategy does next, such as a step of a server optimizer, works as before.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.common import Code, EvaluateRes, FitRes, Status, ndarrays_to_parameters

from hansa.client.driver.channel import Channel
from hansa.client.driver.flower.averaging import NeedsSingleReplies, find_strategy, require_averaging
from hansa.client.driver.flower.results import read_numeric_arrays
from hansa.client.flower import import_compat
from hansa.client.flower_records import encode_records

_LIST_ITEM: Final = re.compile(r"(?P<name>.+)\[(?P<index>\d+)\]")
_LEGACY_KEYS: Final = ("fitins.parameters", "evaluateins.parameters")


@dataclass(frozen=True)
class _Instruction:
    """What all messages of a round have in common."""

    arrays: dict[str, Any]
    config: dict[str, Any]
    is_training: bool
    is_legacy: bool


class AggregateExchange:
    """Implements :class:`~hansa.client.driver.flower.grid.Exchange` for a driver that sees only aggregates.

    Args:
        channel: the driver's calls.
        parties: the parties' names, by node ID.
        start: the start message, with the plan's settings.
    """

    def __init__(self, channel: Channel, parties: Mapping[int, str], start: Mapping[str, Any]) -> None:
        self._channel = channel
        self._parties = parties
        self._start = start
        self._keys: Mapping[str, str] = start["keys"]
        self._checked: list[Any] = []  # the strategies that are known to average
        self._notes: set[str] = set()

    def send(self, messages: Sequence[Any], timeout: float | None) -> list[Any]:
        """Return one reply with the mean for each message; none if there is no mean.

        Raises:
            NeedsSingleReplies: the messages or the strategy would give another result with a mean.
        """
        instruction = self._read_instruction(messages)
        if not instruction.is_training and self._start["visibility"] == "noised":
            self._note("the ClientApps' metrics and evaluations are left out, because no noise covers them")
            return []

        method = "train" if instruction.is_training else "evaluate"
        result = self._channel.call(method, arrays=instruction.arrays, config=instruction.config)
        if set(result["invited"]) != {self._parties.get(message.metadata.dst_node_id) for message in messages}:
            self._note(
                f"the plan's {len(result['invited'])} parties {method}, and not the app's sample, because a server that"
                " chooses the members of a sum can single one out"
            )
        if not result["examples"]:
            self._note(f"a round of {method} messages had no replies with examples, and the app got none")
            return []

        metrics = _restore_lists(result["metrics"])
        make_reply = partial(self._make_reply, instruction)
        if instruction.is_training:
            self._check_strategy(messages, instruction, metrics)
            if any(array.dtype.kind != "f" for array in instruction.arrays.values()):
                self._note("the model's integer arrays, such as BatchNorm's counters, stay with each party")

        # The counts add up to the true total, since an app may report that.
        share, remainder = divmod(max(round(result["examples"]), len(messages)), len(messages))
        counts = [share + 1] * remainder + [share] * (len(messages) - remainder)
        return [
            make_reply(message, result["arrays"], metrics, count)
            for message, count in zip(messages, counts, strict=True)
        ]

    def _read_instruction(self, messages: Sequence[Any]) -> _Instruction:
        first = messages[0]
        message_type = first.metadata.message_type
        if message_type == "get_parameters":
            raise NeedsSingleReplies("the app asks a node for its model", "give the strategy initial_parameters")
        if message_type not in ("train", "evaluate"):
            raise NeedsSingleReplies(f"the app sends {message_type!r} messages, whose replies cannot be summed")

        content = first.content
        if "secaggplus_configs" in content:
            raise NeedsSingleReplies("the app runs Flower's own SecAgg+", "remove that workflow")

        encoded = encode_records(content)
        for other in messages[1:]:
            is_same = other.content is content or encode_records(other.content) == encoded
            if other.metadata.message_type != message_type or not is_same:
                raise NeedsSingleReplies("the app sends its nodes different messages in one round")

        if len(content.array_records) != 1 or len(content.config_records) > 1 or content.metric_records:
            raise NeedsSingleReplies("the app's messages hold other records than one model and one config")
        ((arrays_key, record),) = content.array_records.items()
        arrays = read_numeric_arrays(record)
        if arrays is None:
            raise NeedsSingleReplies("the app's model is not made of floating-point arrays")

        config_key = next(iter(content.config_records), self._keys["config_key"])
        is_legacy = arrays_key in _LEGACY_KEYS
        if not is_legacy:
            self._require_key("arrays_key", arrays_key)
            self._require_key("config_key", config_key)

        config = dict(content.config_records.get(config_key, {}))
        return _Instruction(arrays, config, is_training=message_type == "train", is_legacy=is_legacy)

    def _require_key(self, setting: str, used: str) -> None:
        if used != self._keys[setting]:
            raise ValueError(f"the app's messages use the key {used!r}; add --set learner.{setting}={used}")

    def _check_strategy(self, messages: Sequence[Any], instruction: _Instruction, metrics: Mapping[str, Any]) -> None:
        strategy = find_strategy()
        if self._start["assume_averaging"] or any(strategy is known for known in self._checked):
            return

        require_averaging(
            strategy,
            messages,
            instruction.arrays,
            metrics,
            make_reply=partial(self._make_reply, instruction),
            is_weighted=self._start["is_weighted"],
        )
        self._checked.append(strategy)

    def _make_reply(
        self, instruction: _Instruction, message: Any, arrays: Mapping[str, Any], metrics: Mapping[str, Any], count: int
    ) -> Any:
        """Return the reply that a ``ClientApp`` with this model, these metrics and this many examples would send."""
        if instruction.is_legacy:
            return Message(_pack_legacy_result(instruction.is_training, arrays, metrics, count), reply_to=message)

        content = RecordDict()
        if instruction.is_training:
            record = ArrayRecord({name: Array(np.asarray(array)) for name, array in arrays.items()})
            content[self._keys["arrays_key"]] = record
        content["metrics"] = MetricRecord({**metrics, self._keys["weight_key"]: count})
        return Message(content, reply_to=message)

    def _note(self, text: str) -> None:
        """Tell the user of a difference from Flower, once."""
        if text not in self._notes:
            self._notes.add(text)
            self._channel.call("log", metrics={}, note=text)


def _pack_legacy_result(is_training: bool, arrays: Mapping[str, Any], metrics: Mapping[str, Any], count: int) -> Any:
    status = Status(Code.OK, "Success")
    if is_training:
        result = FitRes(status, ndarrays_to_parameters(list(arrays.values())), count, dict(metrics))
        return import_compat().fitres_to_recorddict(result, keep_input=False)

    loss = metrics.get("loss", float("nan"))
    return import_compat().evaluateres_to_recorddict(EvaluateRes(status, loss, count, dict(metrics)))


def _restore_lists(flat: Mapping[str, float]) -> dict[str, Any]:
    """Return the metrics with the items ``name[0]``, ``name[1]`` and so on joined into a list again."""
    metrics: dict[str, Any] = {}
    for key, value in flat.items():
        match = _LIST_ITEM.fullmatch(key)
        if match is None:
            metrics[key] = value
            continue

        items = metrics.setdefault(match["name"], [])
        index = int(match["index"])
        items += [float("nan")] * (index + 1 - len(items))
        items[index] = value
    return metrics
