"""Exact machine unlearning of a party, by retraining from the last checkpoint that it did not influence.

Runs of :class:`~hansa.horizontal.FedEraser` also support approximate unlearning by calibration.

References:
    Bourtoule, Chandrasekaran, Choquette-Choo, Jia, Travers, Zhang, Lie and Papernot, "Machine Unlearning",
    IEEE S&P 2021 (exact unlearning by retraining, made cheaper by stored states).
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final, final

import numpy as np
from msgspec import structs

from hansa import plan as plans
from hansa.artifacts import checkpoint_file, manifest_file, party_states, prediction
from hansa.artifacts.ancestors import trace_run
from hansa.artifacts.manifest import Manifest
from hansa.artifacts.party_states import SavedStates
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.auditing.membership_inference import compute_example_losses
from hansa.config import schema
from hansa.config.toml import tables_of
from hansa.core.examples import LocalData, Shard
from hansa.core.params import Params
from hansa.core.pipeline import stages
from hansa.core.privacy.events import Mechanism
from hansa.core.rng import Key
from hansa.data import FederatedData
from hansa.errors import ConfigError, QuorumNotReached, nearest
from hansa.horizontal import FedEraser, PartyState, RoundState, Synchronous
from hansa.learners.metrics import roc_auc
from hansa.migrations import interrupted_runs
from hansa.monitoring.run_folder import add_ancestors, holds_run, retained_checkpoints
from hansa.plan import Plan
from hansa.simulation.engine.network import Devices, FaultPlan
from hansa.simulation.inputs import align_to_earlier, list_input_files, read_earlier_run, resolve_inputs
from hansa.simulation.noise_key import draw_key
from hansa.simulation.parties import Earlier, assign_for_plan, resolve_for_data
from hansa.simulation.plan_data import is_plan_data, load_data, read_shared_examples
from hansa.simulation.recording.build import Determinants, find_mismatches, has_other_size
from hansa.simulation.recording.influence import trace_influence
from hansa.simulation.removed_parties import WithoutParty, discount_removed, split_off_removed
from hansa.simulation.run import Run
from hansa.simulation.settings import Simulation
from hansa.simulation.simulate import try_simulate

__all__ = ["UnlearningResult", "unlearn_party"]

_CALIBRATION: Final = "calibration only approximates retraining"


@final
@dataclass(frozen=True)
class UnlearningResult:
    """The result of :func:`unlearn_party`.

    Args:
        party: the unlearned party.
        run: the run without that party.
        since: the round of the checkpoint from which retraining started; 0 if it started from scratch.
        exact: whether the model equals one trained without the party.
        distance: the L2 distance between the old and new final models; None if their layouts differ, as with trees.
        found: the ROC AUC of a loss-based membership inference attack (the party's training rows against its test
            rows) on the old and the new model; 0.5 is chance level. None if the party has too few rows, or lazy data.
        traces: the ways in which the party may still have influenced the model. The result is exact if there is none.
        unverified: what could not be checked against the old run's manifest, each with the reason.
    """

    party: str
    run: Run
    since: int
    exact: bool
    distance: float | None
    found: tuple[float, float] | None
    traces: tuple[str, ...] = field(default=(), kw_only=True)
    unverified: Mapping[str, str] = field(default_factory=dict, kw_only=True, hash=False)

    def __str__(self) -> str:
        start = f"from the checkpoint of round {self.since}" if self.since else "from scratch"
        is_calibrated = _CALIBRATION in self.traces or not (self.exact or self.traces)
        method = "calibrated (approximate unlearning, which may leave traces)" if is_calibrated else "retrained"
        lines = [f"the run was {method} {start}, without {self.party}"]

        earlier_parties = [party for party in self.run.manifest.removed if party != self.party]
        if earlier_parties:
            lines.append(f"unlearned before, and left out again: {', '.join(earlier_parties)}")
        lines += [f"not exact: {trace}" for trace in self.traces if trace != _CALIBRATION]
        lines += [f"not verified ({path}): {reason}" for path, reason in self.unverified.items()]

        if self.distance is not None:
            lines.append(f"L2 distance between the old and the new model: {self.distance:.4g}")

        if self.found is not None:
            before, after = self.found
            lines.append(
                f"membership inference ROC AUC on the party's rows: {before:.3f} before, {after:.3f} after (chance: 0.5)"
            )

        return "\n".join(lines)


def unlearn_party(
    folder: Path,
    party: str,
    data: FederatedData | None = None,
    *,
    out: Path,
    epochs: int | None = None,
    workers: int = 1,
    plan: Plan | None = None,
    inputs: Mapping[str, Earlier | str | Path] | None = None,
) -> UnlearningResult:
    """Unlearn a party by retraining a saved run without it, and measure membership leakage before and after.

    Retraining starts from the latest checkpoint before the party was first sampled. ``Simulation(keep_checkpoints=10)``
    retains a checkpoint every ten rounds. The data, the code and the inputs must be those of the run's manifest, and
    parties that were unlearned before stay removed.

    A removed party also stays removed when the new run is extended. Its rows are no longer checked, so you may
    overwrite their values. It must keep its index in the list of parties, because that list decides who is sampled in
    each round.

    *Guarantees*: the new model is bit-identical to the model of a run in which the party had no examples, so neither it
    nor the server state depends on the party's data. The exception is the central metrics of rounds before the
    checkpoint, which the server uses to select the best model: they were computed with the party's test rows included.
    With ``epochs``, unlearning is only approximate; see :class:`~hansa.horizontal.FedEraser`.

    The result is not marked ``exact`` if missing values were filled from all parties' rows, or if the model was passed as
    an object with weights of its own. After a warm start, unlearn the party from the earlier run first, and pass the result
    in ``inputs``, or with ``--input model=FOLDER``.

    >>> import hansa as hs, tempfile
    >>> from hansa.testing import LeastSquares, regression
    >>> runs, clinics = Path(tempfile.mkdtemp()), regression((12, 12, 12))
    >>> plan = hs.Plan(hs.FedAvg(rounds=3, cohort=3), hs.learners.Linear())
    >>> run = hs.simulate(plan, clinics, folder=runs / "first", progress=False)
    >>> forgotten = unlearn_party(runs / "first", "client-1", clinics, out=runs / "second")
    >>> forgotten.since, forgotten.distance > 0
    (0, True)

    Args:
        folder: the folder of a completed run.
        party: the party to unlearn.
        data: the run's data; None loads the plan's data, with paths relative to the working directory.
        out: the folder for the new run.
        epochs: calibrate with this many local epochs instead of retraining. Requires a ``federaser`` run.
        workers: number of training processes.
        plan: the run's plan, if the folder cannot name its code, such as a lambda. Its seed is taken from the run.
        inputs: earlier runs, run folders or model files that replace the run's inputs, such as a warm start from which
            the party was unlearned. If its manifest cannot show that one is free of the party, the result is not exact.

    Raises:
        ConfigError: the folder holds no completed run, its manifest does not match, the run had faults or attacks or an
            input that may depend on the party, the party does not exist, its rows contributed to global
            standardization, or a round misses its quorum without it.
    """
    folder = Path(folder)
    out = Path(out)
    old_run = read_run(folder)
    recorded = old_run.manifest
    plan = _read_plan(old_run, plan)
    _require_repeatable(old_run, plan, inputs)

    whole_data, _ = split_off_removed(load_data(plan) if data is None else data)
    plan = discount_removed(resolve_for_data(plan, whole_data), whole_data.names, recorded.removed)
    role_data = assign_for_plan(plan, whole_data)
    full_data = next(iter(role_data.values()))
    _require_removable(party, full_data, recorded)
    if holds_run(out):
        raise ConfigError(f"{out} already holds a run; choose another output folder")

    # Set the old run up again, with the inputs that replace its own, and check it against its manifest.
    replacements = dict(inputs or {})
    plan = replace(plan, inputs={name: source for name, source in plan.inputs.items() if name not in replacements})
    starts = _locate_inputs(old_run, plan, role_data, replacements)
    plan, earlier_runs = resolve_inputs(plan, starts, folder.parent, role_data)
    settings = _restore_settings(recorded, workers)
    determinants = Determinants(
        plan=plan,
        settings=settings,
        role_data=align_to_earlier(plan, role_data, starts, folder.parent, None),
        reads_plan_data=is_plan_data(plan, whole_data),
        inputs=earlier_runs,
        input_files=list_input_files(plan, starts),
        removed=recorded.removed,
        examples=read_shared_examples(plan, settings),
    )
    current = determinants.record(folder)
    _require_same_run(folder, recorded, current, replaced=list(replacements))

    removed = sorted([*recorded.removed, party])
    sources: dict[str, Earlier | Path] = {**earlier_runs, **determinants.input_files}
    traces = _check_inputs(sources, current, removed, replaced=list(replacements))
    traces += _list_other_traces(full_data, current)

    # Exact unlearning resumes from a checkpoint that precedes the party. Calibration starts a new run from stored states.
    # No checkpoint precedes the agreement on scaling.
    since = 0
    if epochs is not None:
        plan, starts["history"] = _prepare_calibration(folder, plan, party, epochs)
        traces.append(_CALIBRATION)
    elif _can_reuse_checkpoints(folder, recorded, current) and not plan.protocol.scaling_request.reads_rows:
        since = _copy_checkpoint(folder, out, _find_first_round(plan, full_data, party))

    if since:
        manifest = replace(determinants, removed=removed).record(out)
        manifest = structs.replace(manifest, checkpoint_key=recorded.checkpoint_key)
        (out / manifest_file.FILE).write_bytes(manifest_file.encode(manifest))

    retained = whole_data
    for name in removed:
        retained = WithoutParty(retained, name)

    # The plan now states the old run's seed, from which the noise must not follow if it was secret then.
    if old_run.table("settings").get("has_secret_noise"):
        plan = replace(plan, noise_key=draw_key())

    run = try_simulate(plan, retained, inputs=starts, settings=settings, folder=out, resume=bool(since), progress=False)
    if isinstance(run.error, QuorumNotReached):
        raise ConfigError(
            f"without {party}, round {run.error.round} misses its quorum; retrain from scratch with a lower quorum, "
            "or missed_quorum = 'skip'"
        )

    if run.statement.dp:  # the remaining parties' data are now in two released models
        ancestors = trace_run(folder)
        add_ancestors(out, ancestors)
        run = replace(run, provenance=replace(run.provenance, ancestors=(*run.provenance.ancestors, *ancestors)))

    run.raise_if_failed()
    assert run.params is not None
    party_shard = full_data.shard(full_data.names.index(party))
    return UnlearningResult(
        party=party,
        run=run,
        since=since,
        exact=not traces,
        distance=_measure_distance(old_run.params, run.params),
        found=_compute_membership_auc(plan, party_shard, old_run.params, run.params),
        traces=tuple(traces),
        unverified=recorded.unverified | current.unverified,
    )


def _read_plan(old_run: SavedRun, plan: Plan | None) -> Plan:
    """Return the plan that the caller passed, with the run's seed, or else the plan in the run's folder."""
    if plan is not None:
        return plan.with_seed(old_run.manifest.plan.get("seed", 0))

    try:
        # Relative paths refer to the original plan file, not to its copy in the run folder.
        stored = plans.parse(old_run.plan, {}, str(old_run.folder / "plan.toml"), Path())[0]
    except ConfigError as error:
        raise ConfigError(f"{error}. If the plan was built in Python, pass it: unlearn_party(..., plan=plan)") from None

    # A stored plan names every stage. Only the default secure sum is emulated unasked, and retraining must be as fast.
    was_emulated = "secure_sum_emulation" in old_run.table("settings")
    if was_emulated and "emulate_secure_sums" not in old_run.manifest.simulation:
        return replace(stored, has_default_aggregation=True)
    return stored


def _require_removable(party: str, data: FederatedData, recorded: Manifest) -> None:
    if party not in data.names:
        raise ConfigError(f"no party is named {party!r}; {nearest(party, data.names)}")
    if party in recorded.removed:
        raise ConfigError(f"{party} was already unlearned from this run; name another party")
    if data.standardize == "global":
        raise ConfigError(
            f"standardize=global leaves traces of {party} in the other parties' features; use standardize=party and "
            "retrain from scratch without it"
        )


def _locate_inputs(
    old_run: SavedRun,
    plan: Plan,
    role_data: Mapping[str, FederatedData],
    replacements: Mapping[str, Earlier | str | Path],
) -> dict[str, Earlier | Path]:
    """Return the inputs of the new run: the replacements, and the old run's other inputs where its manifest locates them."""
    sources = dict(replacements)
    recorded_references = tables_of(old_run.plan).get("inputs", {})
    for name, record in old_run.manifest.inputs.items():
        # If the caller's plan names another run, that is looked up, and must then match the manifest.
        names_other_run = plan.inputs.get(name) not in (None, recorded_references.get(name))
        if name in replacements or names_other_run:
            continue

        path = (old_run.folder / record.path).resolve()
        if not record.path or not path.exists():
            raise ConfigError(
                f"this run starts from an earlier run, which may depend on the party, and its input {name!r} cannot be"
                f" found; unlearn the party there first, and {_describe_replacing(name)}"
            )
        sources[name] = path

    starts: dict[str, Earlier | Path] = {}
    for name, source in sources.items():
        if not isinstance(source, str | Path):
            starts[name] = source
        elif Path(source).is_dir():
            starts[name] = read_earlier_run(plan, name, Path(source), role_data)
        else:
            starts[name] = Path(source)
    return starts


def _describe_replacing(name: str) -> str:
    return f"pass the result as --input {name}=PATH, or as inputs={{{name!r}: ...}} in Python"


def _restore_settings(recorded: Manifest, workers: int) -> Simulation:
    """Return the simulation settings of the old run that affect its result."""
    sources = {name: recorded.simulation.get(name, {}).get("source", "") for name in ("server", "public")}

    def reject(path: str, message: str) -> None:
        raise ConfigError(f"the run's {manifest_file.FILE} is damaged: {path}: {message}")

    devices = schema.read(Devices, _restore_infinity(recorded.simulation.get("devices", {})), "devices", reject)
    return Simulation(
        workers=workers,
        devices=devices,
        server=sources["server"],
        public=sources["public"],
        emulate_secure_sums=recorded.simulation.get("emulate_secure_sums"),
    )


def _restore_infinity(value: Any) -> Any:
    """Undo :func:`hansa.artifacts.manifest_file.to_plain`, which stores an unlimited bandwidth as a string."""
    if isinstance(value, dict):
        return {key: _restore_infinity(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_restore_infinity(item) for item in value]
    return math.inf if value == "inf" else value


def _require_same_run(folder: Path, recorded: Manifest, current: Manifest, replaced: Sequence[str]) -> None:
    """Raise ``ConfigError`` unless ``current`` describes the recorded run, apart from the inputs that are replaced."""
    if recorded.checkpoint_key:
        ignored = {f"inputs.{name}" for name in replaced}
        paths = [path for path in find_mismatches(recorded, current) if path not in ignored]
        mismatches = [path for path in paths if not path.startswith("changed.")]
    else:
        mismatches = ["data"] if has_other_size(recorded, current) else []

    if mismatches:
        raise ConfigError(
            f"the run in {folder} has {recorded.explain(current, mismatches)}, so retraining would not unlearn the party"
            " from it; use the data, code and inputs that it was trained with, or train a new run without the party"
        )


def _check_inputs(
    starts: Mapping[str, Earlier | Path], current: Manifest, removed: Sequence[str], replaced: Sequence[str]
) -> list[str]:
    """Reject the inputs that the removed parties influenced, and return the traces that the others may hold.

    An input of unknown origin is accepted only if the caller passed it, and so vouches for it.
    """
    data = next(iter(current.data.values()))
    parties = ", ".join(removed)

    traces = []
    for name, source in starts.items():
        influence = trace_influence(source, data, removed)
        if influence == "certain":
            raise ConfigError(
                f"this run starts from an earlier run that depends on {parties}, as its input {name!r}; unlearn the party"
                f" there first, and {_describe_replacing(name)}"
            )
        if influence == "unknown" and name not in replaced:
            raise ConfigError(
                f"this run starts from an earlier run or a file, which may depend on {parties}, as its input {name!r};"
                f" unlearn the party there first, and {_describe_replacing(name)}. If you know that the input does not"
                " depend on the party, pass it as it is"
            )
        if influence == "unknown":
            traces.append(f"no manifest shows that the input {name!r} was trained without {parties}")

    return traces


def _list_other_traces(data: FederatedData, current: Manifest) -> list[str]:
    traces = [f"{path} is a model object, whose initial weights have no known origin" for path in current.weights]
    if data.origin.pooled_by:
        traces.append(f"{data.origin.pooled_by} computes the other parties' features from the party's rows too")
    return traces


def _can_reuse_checkpoints(folder: Path, recorded: Manifest, current: Manifest) -> bool:
    """Return whether the old run's checkpoints are known to descend from the same start, data and code as the new run."""
    if not interrupted_runs.can_resume(folder):
        return False
    if not recorded.checkpoint_key or recorded.changed or recorded.unverified.keys() - current.unverified.keys():
        return False

    # The devices' availability may change who is sampled, which `_find_first_round` cannot repeat.
    return not find_mismatches(recorded, current) and "devices" not in recorded.simulation


def _copy_checkpoint(folder: Path, out: Path, first_round: int) -> int:
    """Copy the latest checkpoint before ``first_round`` into ``out`` and return its round, or 0 if there is none."""
    usable = {round: path for round, path in retained_checkpoints(folder).items() if 0 < round < first_round}
    if not usable:
        return 0

    since = max(usable)
    out.mkdir(parents=True, exist_ok=True)
    for name in ("plan.toml", "status.json", "metrics.jsonl"):
        shutil.copyfile(folder / name, out / name)
    if (folder / prediction.FILE).is_file():
        shutil.copyfile(folder / prediction.FILE, out / prediction.FILE)

    shutil.copyfile(usable[since], out / checkpoint_file.FILE)
    return since


def _prepare_calibration(folder: Path, plan: Plan, party: str, epochs: int) -> tuple[Plan, SavedStates]:
    """Return the FedEraser calibration plan and the saved states of the remaining parties."""
    if not isinstance(plan.protocol, FedEraser):
        raise ConfigError(
            "calibration needs the update norms that only the protocol 'federaser' stores; omit epochs to retrain instead"
        )

    states = party_states.read(folder, [PartyState, RoundState]).states
    inputs = {**plan.inputs, "history": f"run:{folder.name}"}
    plan = replace(plan, protocol=replace(plan.protocol, epochs=epochs), inputs=inputs)
    return plan, SavedStates({name: state for name, state in states.items() if name != party}, folder)


def _require_repeatable(old: SavedRun, plan: Plan, inputs: Mapping[str, object] | None) -> None:
    """Raise ``ConfigError`` unless the run has completed, and retraining can reproduce it."""
    if old.status.get("status") != "completed":
        raise ConfigError(f"the run in {old.folder} has not completed; resume it first")
    if plan.protocol.driver:
        raise ConfigError(
            "a driver may address the party by name, or keep what it learned in its own files, so retraining could not"
            " guarantee to unlearn it; run the plan again on data without the party"
        )

    # Before manifests, only the privacy statement recorded a warm start from a run in memory.
    manifest = old.manifest
    has_ancestors = old.statement is not None and bool(old.statement.ancestors)
    if has_ancestors and not manifest.checkpoint_key and not manifest.inputs and inputs is None:
        raise ConfigError(
            "this run derives from an earlier run, which may depend on the party, and has no manifest that says how;"
            " train a new run without the party, or pass its inputs as unlearn_party(..., inputs=...)"
        )

    settings = manifest.simulation
    if "asked" in settings or "node" in settings:
        raise ConfigError(
            "this run had owner requests or a node.toml, which its folder does not hold; rerun its plan without the party"
        )

    no_faults = manifest_file.to_plain(asdict(FaultPlan()))
    had_faults = any(no_faults.get(name) != value for name, value in settings.get("faults", {}).items())
    if had_faults or settings.get("attacks"):
        raise ConfigError(
            "this run had faults or attacks, which retraining would not reproduce; rerun its plan without the party"
        )


def _find_first_round(plan: Plan, data: FederatedData, party: str) -> int:
    """Return the first round that sampled a party, or 1 if that cannot be determined from the plan.

    If no round sampled the party, the result is the number after the last round.
    """
    protocol: Any = plan.protocol
    uses_dp = any(isinstance(stage, Mechanism) for stage in stages(plan.aggregation))
    if not isinstance(protocol, Synchronous) or uses_dp:
        return 1

    # Early stopping and per-party evaluation can depend on the party before it is first sampled.
    # Held-out parties are selected first, which would shift the cohorts sampled below.
    if protocol.stop.ends or protocol.evaluation.parties_every or protocol.evaluation.n_held_out:
        return 1

    # Repeat the server's client sampling, with the keys that it used.
    for round in range(1, protocol.rounds + 1):
        key = Key.root(plan.seed).child("server/cohort", round)
        if party in protocol.invited(key, data.names, round):
            return round

    return protocol.rounds + 1


def _measure_distance(before: Params, after: Params) -> float | None:
    """Return the L2 distance between two models; None if their layouts differ."""
    if after.layout != before.layout:
        return None
    return float(np.linalg.norm(after.flat.astype(np.float64) - before.flat))


def _compute_membership_auc(plan: Plan, shard: Shard, before: Params, after: Params) -> tuple[float, float] | None:
    """Return the ROC AUC of loss-based membership inference on a party's rows, for each of two models."""
    if isinstance(shard.train, LocalData) or min(len(shard.train), len(shard.test)) < 2:
        return None

    members = np.repeat([True, False], [len(shard.train), len(shard.test)])

    def attack(model: Params) -> float:
        losses = compute_example_losses(plan.learner, model, [shard.train, shard.test])
        return roc_auc(members, -losses)

    return attack(before), attack(after)
