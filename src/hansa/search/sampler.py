"""Sample hyperparameters with Optuna's Tree-structured Parzen Estimator (TPE)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, final

from hansa.artifacts.saved_run import read_run
from hansa.artifacts.strict_json import dumps
from hansa.errors import ConfigError, MissingExtra
from hansa.search.settings import Search
from hansa.search.space import Range, read
from hansa.search.trial import Trial


@final
class Sampler:
    """An Optuna study that records finished trials and samples the next hyperparameters.

    *Guarantees*: the same trials give the same proposals, in any process.

    Args:
        search: the search settings.
        folder: the parent of the trials' run folders.
        trials: the trials that have already finished.

    Attributes:
        curves: the learning curve (metric by round) of each completed trial.

    Raises:
        MissingExtra: the extra ``search`` is not installed.
    """

    def __init__(self, search: Search, folder: Path, trials: Sequence[Trial]) -> None:
        try:
            import optuna
        except ImportError:
            raise MissingExtra("hansa tune", "search") from None

        optuna.logging.set_verbosity(optuna.logging.WARNING)
        self._search = search
        self._folder = folder
        self._values = read(search.space)
        self._space = {name: _to_distribution(values) for name, values in self._values.items()}

        direction: Literal["minimize", "maximize"] = "minimize" if search.minimizes else "maximize"
        self._study = optuna.create_study(direction=direction)
        self._pending: dict[int, Any] = {}  # Optuna's trials that were sampled but have not finished, by number
        self.curves: list[Mapping[int, float]] = []
        for trial in trials:
            self.learn(trial)

    def learn(self, trial: Trial) -> None:
        """Add a finished trial to the study."""
        from optuna.trial import TrialState, create_trial

        state = {"complete": TrialState.COMPLETE, "pruned": TrialState.PRUNED, "failed": TrialState.FAIL}[trial.state]
        value = trial.value if trial.state == "complete" else None
        curve = _read_curve(self._folder / f"trial-{trial.number}", self._search.metric)
        if trial.state == "complete":
            self.curves.append(curve)

        pending = self._pending.pop(trial.number, None)
        if pending is None:  # the trial ran before the search was resumed
            settings = {name: _to_choice(value) for name, value in trial.settings.items()}
            stored = create_trial(
                state=state, value=value, params=settings, distributions=self._space, intermediate_values=curve
            )
            self._study.add_trial(stored)
            return

        for round, score in curve.items():
            pending.report(score, round)

        self._study.tell(pending, value, state=state)

    def next(self, number: int) -> dict[str, Any]:
        """Sample the hyperparameters for trial ``number``."""
        from optuna.samplers import TPESampler

        # Seed a fresh sampler per trial, so that a resumed search makes the same proposals.
        seed = hash((self._search.seed, number)) % (1 << 32)
        self._study.sampler = TPESampler(seed=seed, n_startup_trials=8, constant_liar=True)
        pending = self._study.ask(self._space)
        self._pending[number] = pending

        # A list or table was offered to Optuna as a string, so each choice is mapped back to its value.
        settings: dict[str, Any] = dict(pending.params)
        for name, values in self._values.items():
            if isinstance(values, tuple):
                settings[name] = next(value for value in values if _to_choice(value) == settings[name])

        return settings


def _to_distribution(values: Range | tuple[Any, ...]) -> Any:
    from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution

    if isinstance(values, tuple):
        return CategoricalDistribution([_to_choice(value) for value in values])
    if isinstance(values.low, int) and isinstance(values.high, int):
        return IntDistribution(values.low, values.high, log=values.log)
    return FloatDistribution(values.low, values.high, log=values.log)


def _to_choice(value: Any) -> bool | int | float | str:
    """Convert a value to an Optuna categorical choice; lists and tables become JSON strings."""
    return value if isinstance(value, bool | int | float | str) else dumps(value)


def _read_curve(folder: Path, metric: str) -> dict[int, float]:
    try:
        return {record.round: record.metrics[metric] for record in read_run(folder).records if metric in record.metrics}
    except ConfigError:
        return {}
