"""Hyperparameter search with Optuna's TPE sampler and median pruning, over simulated runs of a plan.

Every trial is evaluated on the same parties, because client subsampling noise would distort the ranking.

*Guarantees*: a killed search resumes where it stopped and reaches the same result. Privacy loss is accounted by basic
composition: every trial trains on the same data, so the epsilons and the deltas add up. An interrupted DP trial is not
rerun, because it has already spent budget.

The search folder holds one run folder per trial, and:

    search.json    the settings that identify the search, so that no other one resumes from the folder
    trials.jsonl   one record per trial, saved after each batch of concurrent trials
    best.toml      the plan with the best trial's settings, and absolute paths unless the search is private
    search.svg     the charts

Source: Kuo et al., "On Noisy Evaluation in Federated Hyperparameter Tuning", MLSys 2023, for the evaluation; Akiba et
al., "Optuna", KDD 2019, for the sampler.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, final

import msgspec

from hansa import plan as plans
from hansa.artifacts.ancestors import trace_run, trace_trials
from hansa.artifacts.strict_json import dumps
from hansa.config import schema
from hansa.config.toml import read_toml_text, tables_of
from hansa.core.file_format import FileFormat
from hansa.core.introspection import get_field_values
from hansa.core.platforms import write_atomically
from hansa.core.privacy.claim import format_epsilon
from hansa.core.privacy.relation import Relation
from hansa.errors import ConfigError
from hansa.learners.metrics import own_metrics
from hansa.monitoring.run_folder import add_ancestors, holds_run
from hansa.privacy.lineage import compose_claims
from hansa.privacy.renyi_filter import RELATIONS
from hansa.search.plan_paths import make_paths_absolute
from hansa.search.plan_warnings import WarningLog
from hansa.search.plot import plot_search
from hansa.search.sampler import Sampler
from hansa.search.settings import Search, resolve_mode
from hansa.search.space import read
from hansa.search.trial import Trial
from hansa.search.trial_runner import TrialRunner, get_trial_budget, has_valid_plan, with_settings
from hansa.simulation.parallel_runs import process_pool_map
from hansa.simulation.settings import TABLES

TRIALS: Final = "trials.jsonl"
FORMAT: Final = FileFormat("hansa.search", 1)
"""The marker on each line of :data:`TRIALS`. It also versions ``search.json``, which is a JSON array."""
BEST: Final = "best.toml"
PLOT: Final = "search.svg"


@final
@dataclass(frozen=True)
class SearchResult:
    """The result of a hyperparameter search.

    Args:
        trials: all trials, in order.
        best: the best trial, or None if none completed.
        plan: the plan with the best trial's settings, as TOML.
        privacy: the privacy loss of all trials, with its delta, unit and adjacency; empty without DP.
    """

    trials: Sequence[Trial]
    best: Trial | None
    plan: str
    privacy: str = field(default="", kw_only=True)

    @property
    def epsilon(self) -> float:
        """The epsilon that the whole search spent."""
        return sum(trial.epsilon for trial in self.trials)

    @property
    def delta(self) -> float:
        """The total delta that accompanies :attr:`epsilon`."""
        return sum(trial.delta for trial in self.trials)


def tune(
    file: Path, folder: Path, change: Mapping[str, Any] | None = None, watch: Callable[[Trial], None] | None = None
) -> SearchResult:
    """Run a hyperparameter search over a plan's settings.

    With ``parallel`` above 1, guard the call with ``if __name__ == "__main__":``, because worker processes import the script.

    Args:
        file: a plan file with a ``[search]`` table.
        folder: receives one run folder per trial. An existing search in it is resumed.
        change: overrides for the ``[search]`` table.
        watch: called with each finished trial.

    Raises:
        MissingExtra: the ``search`` extra is not installed.
        ConfigError: the plan has no ``[search]`` table, a setting or the metric's direction is unknown, or the folder holds a
            different search.
    """
    plan, tables = plans.load(file, {**TABLES, "search": Search})
    if "search" not in tables:
        raise ConfigError(f"{file} has no [search] table; add one with the search space")

    search = _apply_overrides(tables["search"], change or {})
    search = resolve_mode(search, own_metrics(plan.learner))
    trial_epsilon, _ = get_trial_budget(plan, search)  # rejects an unaccounted privacy loss before anything is written
    if search.epsilon is not None and not trial_epsilon and not _samples_privacy_setting(search):
        raise ConfigError(
            "[search] epsilon limits what private trials spend, but the plan has no [privacy] table, so its trials"
            " would not be differentially private; add that table, or remove epsilon"
        )

    plan_tables = {name: table for name, table in tables_of(read_toml_text(file)).items() if name != "search"}
    runner = TrialRunner(search, plan_tables, file, folder)

    folder.mkdir(parents=True, exist_ok=True)
    trials = _load_trials(folder, _build_key(plan, plan_tables, search))
    if "label_epsilon" in get_field_values(plan.protocol):
        trials = [_charge_labels(trial, runner) for trial in trials]

    _run_trials(trials, runner, watch)
    plot = plot_search(trials, search.metric, read(search.space), minimize=search.minimizes)
    (folder / PLOT).write_text(plot, encoding="utf-8")

    best = _select_best(trials, search.minimizes)
    is_private = trial_epsilon > 0 or search.epsilon is not None or _samples_privacy_setting(search)
    best_plan = "" if best is None else _write_best_plan(best, runner, is_private=is_private)
    return SearchResult(trials, best, best_plan, privacy=_describe_spend(trials, runner))


def _samples_privacy_setting(search: Search) -> bool:
    """Return whether the search space has a setting that may give a trial an epsilon."""
    return any("epsilon" in setting or "privacy" in setting for setting in search.space)


def _write_best_plan(best: Trial, runner: TrialRunner, *, is_private: bool) -> str:
    """Write the plan with the best trial's settings into the search folder, and return its text."""
    tables = with_settings(runner.data, best.settings, runner.file.parent)

    # A later run adds the trials' epsilon to its own only if it names the data as they did, so a private plan keeps its paths.
    if not is_private:
        tables = make_paths_absolute(tables, runner.file.parent)

    text = plans.to_toml(tables)
    (runner.folder / BEST).write_text(text, encoding="utf-8")
    return text


def _build_key(plan: plans.Plan, plan_tables: Mapping[str, Any], search: Search) -> str:
    """Return, as JSON, the settings that must be equal for a search to be resumed."""
    key = [plans.plain(plan), plan_tables.get("simulation"), schema.write(search.space), search.metric, search.seed]
    if search.parallel > 1:
        key.append(search.parallel)
    return dumps(key)


def _run_trials(trials: list[Trial], runner: TrialRunner, watch: Callable[[Trial], None] | None) -> None:
    """Run the remaining trials in batches, appending each to ``trials`` and saving them after every batch."""
    folder = runner.folder
    sampler = Sampler(runner.search, folder, trials)
    warning_log = WarningLog()
    with ExitStack() as stack:
        stack.callback(_link_trials, folder, trials)  # also after an interruption
        parallel_map = stack.enter_context(process_pool_map(runner.search.parallel))
        while True:
            batch = _sample_batch(trials, sampler, runner)
            if not batch:
                break

            for pending in batch:
                if has_valid_plan(pending):
                    plan, _ = runner.plan(pending.number, pending.settings)
                    warning_log.show_new(plan)

            # Save the provisional records of DP trials first, so that their privacy loss counts even after a crash.
            if any(pending.epsilon for pending in batch):
                _save_trials(folder, [*trials, *batch])

            run_trial = partial(runner.run, curves=tuple(sampler.curves))
            for trial in parallel_map(run_trial, batch):
                trials.append(trial)
                sampler.learn(trial)
                if watch is not None:
                    watch(trial)

            _save_trials(folder, trials)


def _charge_labels(trial: Trial, runner: TrialRunner) -> Trial:
    """Charge a stored trial that has no epsilon with the one of its plan."""
    claim = None if trial.epsilon else runner.find_claim(trial)
    ran = holds_run(runner.folder / f"trial-{trial.number}")
    if claim is not None and ran:
        return msgspec.structs.replace(trial, epsilon=claim.epsilon or 0.0)
    return trial


def _describe_spend(trials: Sequence[Trial], runner: TrialRunner) -> str:
    """Describe the privacy budget that all trials have spent together; empty without DP.

    The trials are added up under the strongest neighbouring relation that they share.
    """
    claims = []
    for trial in trials:
        claim = runner.find_claim(trial) if trial.epsilon else None
        if claim is not None:
            claims.append(msgspec.structs.replace(claim, epsilon=trial.epsilon, releases=None))

    if not claims:
        return ""

    for relation in (*RELATIONS, Relation("label", "replace-one")):
        epsilon, delta, _ = compose_claims(claims, relation)
        if math.isfinite(epsilon):
            return format_epsilon(epsilon, delta, *relation)
    return ""


def _link_trials(folder: Path, trials: Sequence[Trial]) -> None:
    """Make each DP trial an ancestor of all others: the choice of a trial's model depends on all of them."""
    if not any(trial.epsilon for trial in trials):
        return

    ancestors = trace_trials(folder)
    for trial_folder in filter(holds_run, folder.glob("trial-*")):
        trial_key = trace_run(trial_folder)[-1].key  # A run's lineage ends with the run itself.
        add_ancestors(trial_folder, [ancestor for ancestor in ancestors if ancestor.key != trial_key])


def _apply_overrides(search: Search, change: Mapping[str, Any]) -> Search:
    """Return the search with some settings changed. Its space cannot be overridden."""
    unknown = change.keys() - {"metric", "mode", "trials", "seed", "prune", "parallel", "epsilon"}
    if unknown:
        raise ConfigError(f"a search has no setting {min(unknown)!r}")
    return replace(search, **change)


def _sample_batch(trials: Sequence[Trial], sampler: Sampler, runner: TrialRunner) -> list[Trial]:
    """Sample the next batch of concurrent trials; empty once the trial count or the privacy budget is exhausted."""
    search = runner.search
    first = len(trials) + 1

    # Run the first trial alone, so that an invalid search space fails fast.
    batch_size = search.parallel if trials else 1
    count = min(batch_size, search.trials - len(trials))
    batch = [runner.prepare(number, sampler.next(number)) for number in range(first, first + count)]

    # Keep the trials up to the first that would exceed the search's budget.
    limit = math.inf if search.epsilon is None else search.epsilon
    spent = sum(trial.epsilon for trial in trials)
    affordable = []
    for trial in batch:
        spent += trial.epsilon
        if spent <= limit:
            affordable.append(trial)
    return affordable


def _load_trials(folder: Path, key: str) -> list[Trial]:
    """Load the finished trials from a folder, checking that they belong to the search identified by ``key``.

    If there are none yet, this claims the folder for the search by writing its key.

    Raises:
        ConfigError: they belong to a different search, or the file is corrupt.
    """
    key_file = folder / "search.json"
    file = folder / TRIALS
    try:
        lines = file.read_bytes().splitlines() if file.exists() else []
        objects = [FORMAT.unmark(msgspec.json.decode(line, type=dict), file) for line in lines]
        trials = msgspec.convert(objects, list[Trial])
    except msgspec.DecodeError, UnicodeDecodeError:
        raise ConfigError(f"{file} is damaged; use another folder for this search") from None

    if not trials:
        key_file.write_text(key, encoding="utf-8")
    elif _read_key(key_file) != json.loads(key):
        raise ConfigError(f"{folder} holds a search with another plan or space; use another folder")

    return trials


def _read_key(file: Path) -> Any:
    """Return the key of the search in a folder. It is compared by value, so the order of settings does not matter."""
    try:
        return json.loads(file.read_bytes())
    except FileNotFoundError:
        return None
    except OSError, ValueError:
        raise ConfigError(f"{file} is damaged; use another folder for this search") from None


def _save_trials(folder: Path, trials: Sequence[Trial]) -> None:
    """Save the trials atomically."""
    lines = [dumps(FORMAT.mark(msgspec.to_builtins(trial))) + "\n" for trial in trials]
    write_atomically(folder / TRIALS, "".join(lines).encode())


def _select_best(trials: Sequence[Trial], minimize: bool) -> Trial | None:
    """Return the completed trial with the best value; None if none completed."""
    completed = [trial for trial in trials if trial.state == "complete" and trial.value is not None]
    pick = min if minimize else max
    return pick(completed, key=lambda trial: trial.value or 0.0) if completed else None
