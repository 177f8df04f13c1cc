"""The settings that a driver gives a party for one call. The coordinator and the party check them alike."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Annotated, Any, Protocol, final, runtime_checkable

import msgspec
import numpy as np

from hansa.core.capabilities import check_work
from hansa.core.learner import Learner, LocalWork, uses_dp_sgd
from hansa.errors import ConfigError

Count = Annotated[int, msgspec.Meta(ge=1)]
Factor = Annotated[float, msgspec.Meta(ge=0)]


@runtime_checkable
class SupportsConfig(Protocol):
    """A learner that passes a config to the user's own code."""

    def with_config(self, config: Mapping[str, Any]) -> Learner:
        """Return the learner with these further entries in its config."""


@final
class LocalSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The fields of :class:`~hansa.core.learner.LocalWork` that a driver may set, and a ``config`` for the user's code.

    The batch size is not among them, because a node's policy judges it when the plan is offered.
    """

    epochs: Count | None = None
    steps: Count | None = None
    lr_scale: Factor = 1.0
    proximal: Factor = 0.0
    config: dict[str, Any] = {}

    def make_work(self, round: int) -> LocalWork:
        """Return the local training of a round."""
        return LocalWork(round, epochs=self.epochs, steps=self.steps, lr_scale=self.lr_scale, proximal=self.proximal)

    def configure(self, learner: Learner) -> Learner:
        """Return the learner with ``config`` applied."""
        if self.config and isinstance(learner, SupportsConfig):
            return learner.with_config(self.config)
        return learner


def encode_settings(common: Mapping[str, Any], own: Mapping[str, Any]) -> bytes:
    """Return a party's settings as JSON, given those of all parties and its own.

    >>> encode_settings({"epochs": 1, "config": {"a": 1}}, {"epochs": np.int64(2), "config": {"b": 2}})
    b'{"epochs": 2, "config": {"a": 1, "b": 2}}'
    """
    settings = {**common, **own}
    if isinstance(common.get("config"), Mapping) and isinstance(own.get("config"), Mapping):
        settings["config"] = {**common["config"], **own["config"]}
    return json.dumps(settings, default=_to_json).encode()


def decode_settings(encoded: bytes, learner: Learner, *, is_training: bool) -> LocalSettings:
    """Return the settings of a call.

    Raises:
        ConfigError: a setting is invalid, would have no effect, or would void the guarantee of DP-SGD.
    """
    try:
        settings = msgspec.json.decode(encoded, type=LocalSettings)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        known = ", ".join(LocalSettings.__struct_fields__)
        raise ConfigError(f"the driver's settings are invalid: {error}; the settings are {known}") from None

    if settings.config and not isinstance(learner, SupportsConfig):
        raise ConfigError(
            f"the learner {type(learner).__name__} reads no config; use the settings epochs, steps, lr_scale and proximal"
        )
    if not is_training and settings != LocalSettings(config=settings.config):
        raise ConfigError("an evaluation has only the setting config")
    if settings.epochs and settings.steps:
        raise ConfigError("the driver sets both epochs and steps; set one of them")
    if uses_dp_sgd(learner) and (settings.epochs or settings.steps or settings.config):
        raise ConfigError(
            "the epsilon of DP-SGD counts the plan's steps, so a driver cannot set epochs, steps or config"
        )

    check_work(learner, settings.make_work(round=1))
    return settings


def _to_json(value: Any) -> Any:
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    raise ConfigError(f"a driver's setting must be made of numbers, strings and lists, not {type(value).__name__}")
