"""What becomes of a simulation that an earlier release began.

Resuming replays each party's journal, which only the code that wrote it can do. A run from before 0.8.0 therefore does not resume. It keeps
its records, and its last model starts a new run. The same holds for a training of 0.8.0 whose plan had no edition.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from hansa._installation import join_command
from hansa.artifacts import model_file
from hansa.artifacts.run_files import read_json_object
from hansa.artifacts.saved_run import read_tail
from hansa.artifacts.unfinished_model import UnfinishedModel
from hansa.config.stated import is_stated
from hansa.config.toml import tables_of
from hansa.core.learner import TreeLearner
from hansa.errors import ConfigError, ResumeError
from hansa.migrations import checkpoint
from hansa.migrations.manifest import FIRST_FORMAT
from hansa.migrations.stored_plan import trains_unprepared
from hansa.plan import Plan
from hansa.plan.defaults.implied_parts import make_plain_mean


def can_resume(folder: Path) -> bool:
    """Return False if the run in a folder is of this kind. Any other obstacle is reported on resuming."""
    if not (folder / checkpoint.FILE).is_file():
        return True

    try:
        return _has_current_manifest(folder) and not trains_unprepared(read_tail(folder).plan)
    except ConfigError:
        return True


def _has_current_manifest(folder: Path) -> bool:
    path = folder / "manifest.json"
    if not path.is_file():  # releases before 0.4.0 wrote none
        return False

    manifest = read_json_object(path)

    # In the first format, 0.8.0 marked the runs that it had begun itself.
    return manifest.get("format") != FIRST_FORMAT or manifest.get("predates_0_8") is False


def restore_defaults(plan: Plan, stored_text: str) -> Plan:
    """Return a plan with the aggregation and the quorums with which its run began, where it leaves them open.

    Up to 0.8.0 the default aggregation was the plain mean, and no default quorum asked for every site.
    """
    stored = tables_of(stored_text)
    changes: dict[str, Any] = {}
    if plan.has_default_aggregation and [stage.get("name") for stage in stored.get("aggregation", ())] == ["mean"]:
        changes["aggregation"] = make_plain_mean()

    written = plan.written_parts.get("protocol")
    stored_protocol = stored.get("protocol", {})
    quorums = {
        name: stored_protocol[name]
        for name in ("quorum", "edge_quorum")
        if name in stored_protocol and hasattr(written, name) and not is_stated(written, name)
    }
    if quorums:
        changes["protocol"] = replace(plan.get_original("protocol"), **quorums)

    return replace(plan, **changes) if changes else plan


def refuse(folder: Path, plan: Plan, command: Sequence[str]) -> ResumeError:
    """Give a run that cannot resume a model file, and return the error that says how to continue from it.

    Args:
        folder: the run folder.
        plan: the plan with which the user tried to resume.
        command: the words of the command that simulates this plan as a new run.
    """
    cause = f"the run in {folder} cannot resume, because it has no manifest of Hansa 0.8.0 or later"
    if _has_current_manifest(folder):
        cause = f"the run in {folder} cannot resume, because its plan had no `defaults`, and every plan now gets them"

    path = folder / model_file.FILE
    if not path.is_file():
        _write_last_model(folder)
    if not path.is_file():
        return ResumeError(f"{cause}. Its records remain. Start a new run with: {join_command(command)}")

    cause += ". Its records and its last model remain"
    if not _accepts_initial_model(plan):
        return ResumeError(f"{cause}, but this plan cannot start from a model. Run it with: {join_command(command)}")

    warm_start = join_command([*command, "--set", f"inputs.model=file:{path.resolve()}"])
    message = (
        f"{cause}. Start a new run from that model with: {warm_start}"
        f" (in Python, pass inputs={{'model': {str(path)!r}}})"
    )
    if plan.dp_unit:
        message += ". The new run's privacy budget adds to what this run has spent"
    return ResumeError(message)


def _write_last_model(folder: Path) -> None:
    """Write the model in a folder's checkpoint to its model file. Up to 0.5.0, a run that ended early left none."""
    saved = checkpoint.read_model(folder)
    if saved is None:
        return

    # The lineage carries the run's DP guarantee into the run that starts from the file.
    run = read_tail(folder)
    lineage = "" if run.statement is None else run.statement.dump_lineage(run.name)
    mark = UnfinishedModel(saved.params, saved.round).metadata
    with suppress(OSError):  # the refusal matters more than the file
        model_file.write(folder / model_file.FILE, saved.params, lineage=lineage, metadata=mark)


def _accepts_initial_model(plan: Plan) -> bool:
    try:
        plan.protocol.check_inputs(["model"])
    except ConfigError:
        return False
    return not plan.protocol.builds_model and not isinstance(plan.learner, TreeLearner)
