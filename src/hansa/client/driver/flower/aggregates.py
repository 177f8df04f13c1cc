"""The exchange in which the parties' replies pass through Hansa's secure aggregation, and the app gets only their mean.

The app still expects one reply for each of its messages, so every reply carries that mean. Averaging them changes
nothing, and whatever the strategy does next, such as a step of a server optimizer, works as before. A metric that the
strategy adds up is divided among the replies instead; see :mod:`hansa.client.driver.flower.metrics`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from typing import Any, Final

import numpy as np
from flwr.common import Code, EvaluateRes, FitRes, Status, ndarrays_to_parameters

from hansa.client.driver.channel import Channel
from hansa.client.driver.flower.averaging import find_strategy, require_averaging
from hansa.client.driver.flower.metrics import choose_totals, make_reports, restore_metrics
from hansa.client.driver.flower.results import read_numeric_arrays
from hansa.client.driver.flower.trial import ASSERT_AVERAGING, NeedsSingleReplies, Report, Trial
from hansa.client.flower_api import ArrayRecord, MetricRecord, RecordDict, legacy, make_reply
from hansa.client.flower_app import pack_array
from hansa.client.flower_records import encode_records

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
        self._tried: list[tuple[Any, Any]] = []  # each strategy that has passed, with the kind of replies that it got
        self._is_total: dict[str, dict[str, bool]] = {"train": {}, "evaluate": {}}  # by message type and metric
        self._notes: set[str] = set()

    def send(self, messages: Sequence[Any], timeout: float | None) -> list[Any]:
        """Return the replies that stand for the secure sum; none if there is no sum.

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

        # The parties have only named their metrics so far, because the strategy decides how each must be summed.
        pending = result.get("pending")
        if pending is not None:
            totals = self._choose_totals(messages, instruction, pending["metrics"])
            result |= self._channel.call("sum_metrics", pending=pending, totals=totals)
        elif result["examples"]:
            self._choose_totals(messages, instruction, {"": list(result["metrics"])})

        if not result["examples"]:
            self._note(f"a round of {method} messages had no replies with examples, and the app got none")
            return []
        if instruction.is_training and any(array.dtype.kind != "f" for array in instruction.arrays.values()):
            self._note("the model's integer arrays, such as BatchNorm's counters, stay with each party")

        # A total gives both the right sum and the right mean only if each party behind it has one reply.
        holders = result.get("holders", {})
        size = result["parties"] if holders else len(messages)
        reports = make_reports(size, round(result["examples"]), result["metrics"], holders)
        return [
            self._make_reply(instruction, message, result["arrays"], report)
            for message, report in zip(cycle(messages), reports, strict=False)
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

    def _choose_totals(
        self, messages: Sequence[Any], instruction: _Instruction, reported: Mapping[str, Collection[str]]
    ) -> list[str]:
        """Try the app's strategy unless it is known, and return the metrics of which it needs the plain totals.

        Args:
            messages, instruction: the round's messages.
            reported: the names of each party's metrics.
        """
        holders = Counter(name for names in reported.values() for name in names)
        names = sorted(holders)
        if not (names or instruction.is_training):
            return []
        if self._start["assume_averaging"]:
            if names:
                self._note(
                    "assume_averaging gives each reply the weighted mean of a metric, so a sum of counts is wrong"
                )
            return []

        strategy = find_strategy()
        if strategy is None:
            subject = "its models" if instruction.is_training else f"the metrics {list(restore_metrics(holders))}"
            reason = f"the app aggregates {subject} in a loop of its own, which cannot be checked"
            raise NeedsSingleReplies(reason, ASSERT_AVERAGING)

        is_total = self._is_total[messages[0].metadata.message_type]
        optional = [name for name in names if holders[name] < len(reported)]
        replies = (instruction.is_training, names, optional)
        if not any(strategy is known and replies == known_replies for known, known_replies in self._tried):
            # Three replies are the fewest whose median can differ from their mean.
            answered = list(islice(cycle(messages), max(3, len(messages))))
            trial = Trial(strategy, answered, instruction.arrays, partial(self._make_reply, instruction))
            if instruction.is_training:
                require_averaging(trial, names, is_weighted=self._start["is_weighted"])
            if names:
                is_total |= self._try_metrics(trial, names, optional, is_total)
            self._tried.append((strategy, replies))

        return [name for name in names if is_total[name]]

    def _try_metrics(
        self, trial: Trial, names: Sequence[str], optional: Sequence[str], earlier: Mapping[str, bool]
    ) -> dict[str, bool]:
        is_total, misreported = choose_totals(trial, names, optional, earlier)
        for metric in misreported:
            self._note(
                f"{trial.name} returns the right metrics, but what else it prints, saves or keeps of the metric {metric!r}"
                " is wrong, because no reply holds a node's own value"
            )
        return is_total

    def _make_reply(self, instruction: _Instruction, message: Any, arrays: Mapping[str, Any], report: Report) -> Any:
        """Return the reply that a ``ClientApp`` with this model and this report would send."""
        count, flat = report
        if instruction.is_legacy:
            return make_reply(self._pack_legacy_result(instruction.is_training, arrays, flat, count), message)

        content = RecordDict()
        if instruction.is_training:
            record = ArrayRecord({name: pack_array(np.asarray(array)) for name, array in arrays.items()})
            content[self._keys["arrays_key"]] = record
        content["metrics"] = MetricRecord({**restore_metrics(flat), self._keys["weight_key"]: count})
        return make_reply(content, message)

    def _pack_legacy_result(
        self, is_training: bool, arrays: Mapping[str, Any], flat: Mapping[str, float], count: int
    ) -> Any:
        status = Status(Code.OK, "Success")
        if is_training:
            result = FitRes(status, ndarrays_to_parameters(list(arrays.values())), count, restore_metrics(flat))
            return legacy.pack(FitRes, result)

        # The name loss stands for the result's own field.
        metrics = {name: value for name, value in flat.items() if name != "loss"}
        loss = float(flat.get("loss", "nan"))
        return legacy.pack(EvaluateRes, EvaluateRes(status, loss, count, restore_metrics(metrics)))

    def _note(self, text: str) -> None:
        """Tell the user of a difference from Flower, once."""
        if text not in self._notes:
            self._notes.add(text)
            self._channel.call("log", metrics={}, note=text)
