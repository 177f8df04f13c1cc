"""What :mod:`~hansa.client.driver.flower.conversion` has observed of a ``ServerApp``."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from hansa.core.model.roles import TensorRole
from hansa.errors import ConfigError

RUN_WHOLE: Final = "'hansa flower run' runs the whole app, with its server code"


class Component(msgspec.Struct, frozen=True):
    """A strategy, a wrapper around one, or a workflow.

    Args:
        name: its class.
        base: the nearest of Flower's own classes from which it derives.
        overrides: the methods of ``base`` that the app has replaced, in a subclass or by assignment.
        settings: its attributes that are numbers or strings.
        objects: the names of its other attributes, unless they are empty or hold one of Flower's default functions.
        inner: the strategy that it wraps, if any.
        used: the settings that the conversion has read. It reports the others.
    """

    name: str
    base: str
    overrides: list[str]
    settings: dict[str, Any]
    objects: list[str]
    inner: Component | None
    used: set[str] = set()

    def get(self, *names: str, default: Any = None) -> Any:
        """Return the setting with one of these names, which differ between Flower's two APIs.

        Raises:
            ConfigError: it has none, and there is no default.
        """
        for name in names:
            if name in self.settings:
                self.used.add(name)
                return self.settings[name]

        if default is None:
            raise ConfigError(f"{self.name}.{names[0]} is not a constant, so a plan cannot hold it; {RUN_WHOLE}")
        return default


class Start(msgspec.Struct, frozen=True):
    """The arguments with which a ``ServerApp`` starts its strategy.

    Args:
        strategy: the outermost strategy, which may be a wrapper.
        legacy: whether the app uses the older ``flwr.server`` API.
        rounds, timeout: the number of rounds, and the seconds that each may take.
        train_configs, evaluate_configs: the config of each round in the older API; otherwise a single one for all.
        names, roles: the names of the model's arrays, and their roles if a torch module declares them.
        custom: the names of the app's own server components.
        evaluates_centrally: whether the strategy is started with an ``evaluate_fn``.
        secagg: the app's SecAgg workflow; None without one.
    """

    strategy: Component
    legacy: bool
    rounds: int
    timeout: float | None
    train_configs: list[dict[str, Any]]
    evaluate_configs: list[dict[str, Any]]
    names: list[str]
    roles: dict[str, TensorRole] | None
    custom: list[str] = []
    evaluates_centrally: bool = False
    secagg: Component | None = None

    @property
    def core(self) -> Component:
        """The strategy inside any wrappers."""
        strategy = self.strategy
        while strategy.inner is not None:
            strategy = strategy.inner
        return strategy

    @property
    def has_statistics(self) -> bool:
        """Whether any of the model's arrays is known to be a running statistic."""
        return "statistic" in (self.roles or {}).values()


class Observation(msgspec.Struct, frozen=True):
    """The course of a ``ServerApp`` up to its first start of a strategy.

    Args:
        start: that start.
        nodes: the number of nodes that it was last shown; 0 if it did not ask.
        config_keys: the keys of the run config that it read.
        remaining_code: the statements that would run after the start, each with its place.
        further_starts: those of them that seem to start another strategy or to send messages.
    """

    start: Start
    nodes: int
    config_keys: list[str]
    remaining_code: list[str]
    further_starts: list[str]
