"""Load the checkpoint of a run folder into a scheduler, after checking the run that resumes against its manifest."""

from __future__ import annotations

import json
import logging
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple, final

from msgspec import structs

from hansa.artifacts import manifest_file
from hansa.artifacts.manifest import Manifest
from hansa.artifacts.manifest_file import to_plain
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.config import schema
from hansa.config.toml import tables_of
from hansa.core.plurals import format_count
from hansa.core.protocol import get_protocol_facts
from hansa.core.protocol.role import find_row_dependence
from hansa.data import FederatedData
from hansa.errors import ConfigError, ResumeError
from hansa.migrations import interrupted_runs
from hansa.monitoring.run_folder import RunFolder
from hansa.plan import Plan, plain
from hansa.plan.defaults.table import PARTS
from hansa.privacy.lineage import Ancestor
from hansa.simulation.engine import checkpoint
from hansa.simulation.engine.scheduler import Scheduler
from hansa.simulation.recording.build import INITIAL_MODELS, STOPPING, Determinants, find_mismatches

_EARLIER_ROUNDS: Final = "earlier_rounds"
_DEVICES: Final = ("learner.device", "learner.head.device")
"""A run may continue on another device, as it does under ``"auto"`` on another machine."""

_log = logging.getLogger(__name__)


class Restored(NamedTuple):
    """What a resumed run takes over from its folder.

    Args:
        history: the records of the rounds up to the checkpoint.
        ancestors: the runs and files that the run derived from when it began.
    """

    history: list[RoundRecord]
    ancestors: tuple[Ancestor, ...]


@final
@dataclass(frozen=True)
class Resumption:
    """A simulation that continues the run in a folder.

    Args:
        folder: the run folder.
        determinants: of the simulation that resumes.
        data: its data; the first role's if several roles own data.
        passed_inputs: the names of the inputs that the caller passed, rather than the plan.
    """

    folder: RunFolder
    determinants: Determinants
    data: FederatedData
    passed_inputs: Sequence[str]

    @property
    def plan(self) -> Plan:
        """The plan of the simulation that resumes."""
        return self.determinants.plan

    @cached_property
    def _saved(self) -> SavedRun:
        return read_run(self.folder.path)

    @cached_property
    def _recorded(self) -> Manifest:
        recorded = read_manifest(self.folder.path)
        if recorded is None:
            raise ResumeError(f"{self.folder.path} holds no checkpoint to resume from; restart the run from scratch")
        return recorded

    @property
    def _start_again(self) -> str:
        reference = f"run:{self.folder.path.name}"
        remedy = (
            f'start a new run from its model, with model = "{reference}" under [inputs] in a plan file,'
            f" or inputs={{'model': '{reference}'}} in Python"
        )
        if self.plan.privacy is not None:
            remedy += ". The new run's privacy budget then adds to what this run has spent"
        return remedy

    @cached_property
    def digest(self) -> str:
        """The digest with which the run continues. Its checkpoint holds signatures on the recorded one.

        A run whose stopping rule has changed is another plan's, and so gets that plan's digest.
        """
        before, after = self._spell_out_plans(self._recorded, self.manifest)
        if before.differences(after).keys() & set(STOPPING):
            return self.plan.digest
        return str(self._saved.status["digest"])

    @cached_property
    def manifest(self) -> Manifest:
        """The manifest with which the run continues.

        Raises:
            ResumeError: the simulation differs from the run's manifest in more than when it stops.
        """
        recorded = self._recorded
        current = self._carry_over(recorded, self.determinants.record(self.folder.path))
        before, after = self._spell_out_plans(recorded, current)
        changed_paths = find_mismatches(before, after)
        mismatches = [path for path in changed_paths if path not in (*STOPPING, *_DEVICES)]
        data_paths = [path for path in mismatches if path.partition(".")[0] == "data"]
        if data_paths and self._needs_same_rows():
            raise ResumeError(
                f"the run in {self.folder.path} has {before.explain(after, mismatches)}, and its saved state is valid"
                " only for the earlier rows; resume with its original data and settings, or simulate the plan again"
                " as a new run"
            )

        despite = self.determinants.settings.resume_despite
        rejected = [path for path in mismatches if path.partition(".")[0] not in despite]
        if rejected:
            difference = before.explain(after, rejected)

            # The user changed only the rounds, and would not recognize the noise settings that the budget derives from them.
            if self.plan.privacy is not None and "protocol.rounds" in changed_paths and _is_noise(rejected):
                difference = f"a privacy budget that is divided among its original rounds, and so {difference}"
            raise ResumeError(self._describe_rejection(difference, rejected))

        changed = dict(recorded.changed)
        recorded_values = before.values()
        for path in mismatches:
            changed[path] = [*changed.get(path, ()), recorded_values.get(path)]
        return structs.replace(current, changed=changed)

    def _spell_out_plans(self, recorded: Manifest, current: Manifest) -> tuple[Manifest, Manifest]:
        """Return both manifests with every setting that the folder's own plan states.

        A manifest omits the settings that have their default, and would so hide a default that has changed since the run began.
        """
        stored = to_plain(tables_of(self._saved.plan))
        full = to_plain(plain(self.plan, defaults=True))

        before = dict(recorded.plan)
        after = dict(current.plan)
        for part in PARTS:
            if part in stored and part in full:
                before[part] = stored[part]
                after[part] = _select_settings(full[part], stored[part], after.get(part))
        return structs.replace(recorded, plan=before), structs.replace(current, plan=after)

    def _needs_same_rows(self) -> bool:
        """Return whether the checkpoint is wrong for other rows. It holds the programs' journals as well as their states."""
        roles = self.plan.protocol.roles(self.plan.learner, self.plan.aggregation)
        return find_row_dependence(roles.values()) != "none"

    def _carry_over(self, recorded: Manifest, current: Manifest) -> Manifest:
        """Return the current manifest with what only affected the start of the run, and so is in its checkpoint.

        An initial model need not be passed again, and the run that a plan names for it may have been replaced since.
        """
        inputs = dict(current.inputs)
        recorded_references = tables_of(self._saved.plan).get("inputs", {})
        for name in INITIAL_MODELS:
            is_passed = name in self.passed_inputs or name in self.determinants.input_files
            names_other_run = self.plan.inputs.get(name) not in (None, recorded_references.get(name))
            if name in recorded.inputs and not is_passed and not names_other_run:
                inputs[name] = recorded.inputs[name]

        simulation = dict(current.simulation)
        if "asked" in recorded.simulation:
            simulation.setdefault("asked", recorded.simulation["asked"])

        unverified = dict(current.unverified)
        if _EARLIER_ROUNDS in recorded.unverified:
            unverified[_EARLIER_ROUNDS] = recorded.unverified[_EARLIER_ROUNDS]
        if recorded.list_incomparable(current):
            unverified[_EARLIER_ROUNDS] = describe_incomparable(recorded, current)

        return structs.replace(
            current,
            inputs=inputs,
            simulation=simulation,
            weights=recorded.weights,
            changed=recorded.changed,
            unverified=unverified,
            checkpoint_key=recorded.checkpoint_key,
        )

    def _describe_rejection(self, difference: str, paths: Sequence[str] = ()) -> str:
        message = (
            f"the run in {self.folder.path} has {difference}; resume with its original settings, or {self._start_again}"
        )
        initial_models = [name for name in INITIAL_MODELS if f"inputs.{name}" in paths]
        if initial_models and initial_models[0] in self._recorded.inputs:
            message += (
                f". Its checkpoint replaces the initial model, so you can leave out the input {initial_models[0]!r}"
            )

        sections = sorted({path.partition(".")[0] for path in paths})
        if sections and set(sections) <= {"code", "data"}:
            message += f". To continue with the change, set resume_despite = {json.dumps(sections)} in [simulation]"
        return message

    def restore(self, scheduler: Scheduler) -> Restored:
        """Put the scheduler into the state of the latest checkpoint.

        Raises:
            ResumeError: the checkpoint is missing or damaged, or belongs to another plan, data or settings.
        """
        snapshot, history = self.folder.checkpoint()
        path = self.folder.path
        saved = self._saved

        rounds = self.plan.protocol.terms().last
        completed_rounds = history[-1].round if history else 0
        if rounds is not None and rounds < completed_rounds:
            raise ResumeError(
                f"the run in {path} has completed {format_count(completed_rounds, 'round')}, so it cannot be resumed with rounds={rounds}"
            )

        mismatch_message = self._describe_rejection("the checkpoint of another run")
        checkpoint.restore(scheduler, snapshot, self.manifest.checkpoint_key, mismatch_message)

        start_again = self._start_again
        if scheduler.results and saved.number("rounds") != rounds:
            raise ResumeError(f"parties of the run in {path} have finished, so it cannot be extended; {start_again}")
        if get_protocol_facts(self.plan.protocol).refits and saved.number("rounds") != rounds:
            raise ResumeError(f"the run in {path} has refit, so its number of rounds cannot change; {start_again}")
        if self.plan.protocol.driver:
            self._check_driver_rounds(scheduler, saved, start_again)

        if self._recorded.list_incomparable(self.manifest):
            _log.warning("%s: %s", path, self.manifest.unverified[_EARLIER_ROUNDS])

        ancestors = () if saved.statement is None else saved.statement.ancestors
        return Restored(history, ancestors)

    def _check_driver_rounds(self, scheduler: Scheduler, saved: SavedRun, start_again: str) -> None:
        """Check that a driver's limit of rounds is unchanged, or was raised before the driver finished."""
        # The folder's status has no number of rounds, because a driver need not use them all.
        rounds = get_protocol_facts(self.plan.protocol).driver_rounds
        defaults = {field.name: field.default for field in schema.list_setting_fields(self.plan.protocol)}
        recorded_rounds = tomllib.loads(saved.plan)["protocol"].get("rounds", defaults.get("rounds", 0))
        if rounds == recorded_rounds:
            return

        path = self.folder.path
        if any(getattr(state, "is_finished", False) for state in scheduler.states.values()):
            raise ResumeError(f"the driver of the run in {path} has returned, so it cannot be extended; {start_again}")

        # The numbers of a driver's other calls follow those of its rounds, and a party ignores one that goes back.
        if rounds < recorded_rounds:
            raise ResumeError(
                f"the run in {path} has a driver, so it cannot be resumed with fewer rounds than its {recorded_rounds}"
            )


def describe_incomparable(recorded: Manifest, current: Manifest) -> str:
    """Return what cannot be verified of a run that began under another version of Python, PyTorch or Hansa."""
    if recorded.python not in ("", current.python):
        cause = f"the run began with Python {recorded.python}, whose bytecode differs from that of {current.python}"
    elif recorded.embedded_with != current.embedded_with:
        cause = "another version of PyTorch may round the run's embeddings differently"
    else:
        cause = "the run began with a version of Hansa that computed the digests of classes differently"

    paths = ", ".join(recorded.list_incomparable(current))
    return f"{cause}, so it cannot be fully verified that these are unchanged: {paths}"


def _select_settings(full: Any, stored: Any, brief: Any) -> Any:
    """Return a component without the settings that are newer than the ``stored`` one, unless ``brief`` shows them as changed."""
    if isinstance(full, list) and isinstance(stored, list) and len(full) == len(stored) == len(brief or full):
        return list(map(_select_settings, full, stored, brief or [None] * len(full), strict=True))

    is_same_kind = isinstance(full, dict) and isinstance(stored, dict) and full.get("name") == stored.get("name")
    if not is_same_kind:
        return full

    changed = brief or {}
    selected = {}
    for key, value in full.items():
        if key in stored:
            selected[key] = _select_settings(value, stored[key], changed.get(key))
        elif key in changed:
            selected[key] = changed[key]
    return selected


def _is_noise(paths: Sequence[str]) -> bool:
    """Return whether all of a manifest's ``paths`` lie in the parts of a plan to which a privacy budget adds noise."""
    return all(path.startswith(("learner.dp_sgd", "aggregation")) for path in paths)


def require_resumable(folder: Path, plan: Plan, command: Sequence[str] = ("hansa", "simulate", "PLAN")) -> None:
    """Check that the simulator can continue from the checkpoint in a folder, before any data is loaded.

    Args:
        folder: the run folder.
        plan: the plan of the simulation that resumes.
        command: the words of the command that simulates this plan as a new run.

    Raises:
        ResumeError: it cannot. The message gives the command for a warm start from the run's last model.
    """
    if not interrupted_runs.can_resume(folder):
        raise interrupted_runs.refuse(folder, plan, command)


def keep_stored_defaults(plan: Plan, stored_text: str) -> Plan:
    """Return the plan of a run that is to resume, with the defaults that the run began with."""
    return interrupted_runs.restore_defaults(plan, stored_text)


def read_stored_plan(path: Path) -> str:
    """Return the plan of a run that is to resume, as TOML; empty if the folder holds no run, which is reported later."""
    try:
        return read_run(path).plan
    except ConfigError:
        return ""


def read_manifest(folder: Path) -> Manifest | None:
    """Return the manifest of a run that is to resume; None if the folder has none."""
    try:
        return manifest_file.read(folder)
    except ConfigError as error:
        raise ResumeError(str(error)) from None
