"""The :class:`Driver` object, through which the user's server function runs the federation."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, final

import numpy as np

from hansa.analytics.query import Answer
from hansa.client.driver.channel import Channel, serve_in_process
from hansa.client.generators import get_generator_states, set_generator_states
from hansa.client.seeding import seed_generators
from hansa.client.value_encoding import decode_value, encode_value
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.driver.values import EXTENSIONS
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class ClientUpdate:
    """One party's reply to :meth:`Driver.train`.

    Args:
        delta: the change of the party's model, laid out as ``model.flat``.
        weight: its weight in the mean, by default its number of examples.
        metrics: its training metrics, such as ``loss``.
    """

    delta: Array
    weight: float
    metrics: dict[str, float]


@final
@dataclass(frozen=True)
class TrainResult:
    """The outcome of :meth:`Driver.train`.

    Args:
        round: the round's number, from 1.
        model: the model plus the aggregated update. If the round was skipped, the model is unchanged.
        metrics: the means of the parties' training metrics; empty under differential privacy.
        contributors: the parties whose updates were aggregated.
        failures: the reason for each invited party that did not contribute.
    """

    round: int
    model: Params
    metrics: dict[str, float]
    contributors: list[str]
    failures: dict[str, str]
    _updates: dict[str, ClientUpdate] | None = None

    @property
    def updates(self) -> dict[str, ClientUpdate]:
        """Each contributor's own update, in the order of the invited parties.

        Raises:
            ConfigError: the call did not ask for them.
        """
        if self._updates is None:
            raise ConfigError('single updates need train(..., return_updates=True), and visibility = "replies"')
        return self._updates


@final
@dataclass(frozen=True)
class EvaluateResult:
    """The outcome of :meth:`Driver.evaluate`.

    Args:
        metrics: the metrics over all parties' test examples, such as ``loss`` and ``accuracy``.
        examples: the number of those examples.
        failures: the reason for each invited party that gave no metrics.
    """

    metrics: dict[str, float]
    examples: float
    failures: dict[str, str]
    _parties: dict[str, dict[str, float]] | None = None

    @property
    def parties(self) -> dict[str, dict[str, float]]:
        """Each party's own metrics, with its number of ``examples``.

        Raises:
            ConfigError: the plan lets the driver see only sums.
        """
        if self._parties is None:
            raise ConfigError('the metrics of single parties need visibility = "replies" in the plan')
        return self._parties


@final
class Driver:
    """The argument of a :class:`~hansa.driver.Driven` plan's function. Each method blocks until it has its result.

    A call that goes beyond the plan ends the run with an error, and so does one that misses its quorum unless the plan
    has ``missed_quorum = "skip"``. Call the methods from one thread at a time.

    Attributes:
        parties: the names of the parties with data.
        config: the plan's ``config``.
        rounds: the number of times that the plan lets the driver call :meth:`train`.
        evaluations: the same for :meth:`evaluate`; 0 under differential privacy.
    """

    def __init__(self, channel: Channel, start: Mapping[str, Any]) -> None:
        self._channel = channel
        self._checkpoint: bytes = start["checkpoint"]
        self._has_read_checkpoint = False
        self._has_called = False
        self.parties: list[str] = start["parties"]
        self.config: dict[str, Any] = start["config"]
        self.rounds: int = start["rounds"]
        self.evaluations: int = start["evaluations"]

    def initial_model(self) -> Params:
        """Return the plan's ``[inputs] model``, or else a model that the learner initializes from the plan's seed."""
        model: Params = self._call("initial_model")
        return model

    def sample(self, count: int | None = None, *, fraction: float | None = None, at_least: int = 1) -> list[str]:
        """Return a uniform sample of the parties; without arguments, one of the size of the plan's ``cohort``.

        If the driver sees only sums, it must not choose who is in them. This then returns the parties whose turn is next.

        Args:
            count: the number of parties.
            fraction: instead of ``count``, their share of all parties, rounded down.
            at_least: the minimum number with ``fraction``.
        """
        parties: list[str] = self._call("sample", count=count, fraction=fraction, at_least=at_least)
        return parties

    def train(
        self,
        model: Params,
        parties: Iterable[str] | None = None,
        *,
        settings: Mapping[str, Any] | None = None,
        per_party: Mapping[str, Mapping[str, Any]] | None = None,
        return_updates: bool = False,
    ) -> TrainResult:
        """Run one round: the parties train ``model`` with the plan's learner, and its aggregation combines the updates.

        Args:
            model: the model to start from.
            parties: the parties to invite; by default those of :meth:`sample`.
            settings: this round's ``epochs``, ``steps``, ``lr_scale`` (a factor on the learning rate) and ``proximal``
                (FedProx's mu); and ``config``, a dict that a script or a Flower client reads.
            per_party: the settings in which single parties differ, by name. It needs ``visibility = "replies"``.
            return_updates: whether the result has each party's own update. It needs ``visibility = "replies"``.
        """
        result = self._call(
            "train",
            model=_require_model(model),
            parties=_list_parties(parties),
            settings=settings or {},
            per_party=per_party or {},
            return_updates=return_updates,
        )
        updates = {name: ClientUpdate(**fields) for name, fields in result["updates"].items()}

        return TrainResult(
            round=result["round"],
            model=result["model"],
            metrics=result["metrics"],
            contributors=result["contributors"],
            failures=result["failures"],
            _updates=updates if return_updates else None,
        )

    def evaluate(
        self,
        model: Params,
        parties: Iterable[str] | None = None,
        *,
        settings: Mapping[str, Any] | None = None,
        per_party: Mapping[str, Mapping[str, Any]] | None = None,
    ) -> EvaluateResult:
        """Have parties evaluate ``model`` on their test examples. The run records the metrics as ``party_*``.

        Args:
            model: the model.
            parties: the parties to ask; by default all. Naming only some needs ``visibility = "replies"``.
            settings, per_party: as for :meth:`train`, but only ``config`` applies.
        """
        result = self._call(
            "evaluate",
            model=_require_model(model),
            parties=_list_parties(parties),
            settings=settings or {},
            per_party=per_party or {},
        )
        return EvaluateResult(result["metrics"], result["examples"], result["failures"], result["parties"])

    def evaluate_locally(self, model: Params, x: Any, y: Any) -> dict[str, float]:
        """Return the learner's metrics on the driver's own features and targets. The run records them as ``test_*``."""
        metrics: dict[str, float] = self._call(
            "evaluate_locally", model=_require_model(model), x=np.asarray(x), y=np.asarray(y)
        )
        return metrics

    def query(self, name: str) -> Answer:
        """Return the answer to one of the plan's ``queries``. The parties answer each of them only once."""
        if not isinstance(name, str):
            raise ConfigError(
                "owners approve a query with the plan, so add it to the plan's queries, and pass its name"
            )

        answer: Answer = self._call("query", name=name)
        return answer

    def log(self, metrics: Mapping[str, float] | None = None, /, **named: float) -> None:
        """Add numbers to the record of the latest round, which the report and the trackers show."""
        numbers = {str(name): float(value) for name, value in {**(metrics or {}), **named}.items()}
        self._call("log", metrics=numbers)

    def checkpoint(self, state: Any) -> None:
        """Store ``state``, so that after a crash the driver starts from it and replays only the later calls.

        Args:
            state: models, answers, NumPy arrays, PyTorch tensors, numbers and strings, in dicts, lists and tuples.

        Raises:
            ConfigError: the driver has not called :meth:`restore`, and so could not use the checkpoint.
        """
        if not self._has_read_checkpoint:
            raise ConfigError(
                "a driver that calls checkpoint() must begin with restore(), and continue from its result"
            )

        self._call("checkpoint", state=encode_value((state, get_generator_states()), EXTENSIONS))

    def restore(self) -> Any:
        """Return the state of the last :meth:`checkpoint` if the driver has been restarted, and otherwise None.

        The global random generators return to their states at that checkpoint too.

        Raises:
            ConfigError: the driver has already made another call, which a restart would repeat.
        """
        if self._has_called:
            raise ConfigError("restore() must be the driver's first call; keep the results of the others in the state")

        self._has_read_checkpoint = True
        if not self._checkpoint:
            return None

        state, generator_states = decode_value(self._checkpoint, EXTENSIONS)
        set_generator_states(generator_states)
        return state

    def _call(self, method: str, **arguments: Any) -> Any:
        if self._checkpoint and not self._has_read_checkpoint:
            raise ConfigError("the run continues from a checkpoint, so the driver must begin with restore()")

        self._has_called = True
        return self._channel.call(method, **arguments)


def _list_parties(parties: Iterable[str] | None) -> list[str] | None:
    if parties is None:
        return None
    if isinstance(parties, str):
        return [parties]
    if isinstance(parties, set | frozenset):  # its order could differ in a replay
        return sorted(parties)
    return [str(name) for name in parties]


def _require_model(model: Any) -> Params:
    if not isinstance(model, Params):
        raise ConfigError(
            f"expected a model, not {type(model).__name__}; derive one from initial_model() or a result's model, with"
            " model.replaced(flat) or model + delta"
        )
    return model


def run_function(main: str | Callable[[Driver], Any], channel: Channel, start: Mapping[str, Any]) -> Params | None:
    """Run the user's function, or the one that ``main`` names, and return its final model."""
    seed_generators(start["seed"])
    function = pkgutil.resolve_name(main) if isinstance(main, str) else main

    # A module is executed only on its first import, so what it drew then must not affect the function.
    seed_generators(start["seed"])
    model = function(Driver(channel, start))
    return None if model is None else _require_model(model)


def serve(reference: str) -> None:
    """Run the function ``"package.module:name"`` in this launched process."""
    serve_in_process(partial(run_function, reference), EXTENSIONS)
