"""Inputs of a simulated run: party states saved by earlier runs, and initial models loaded from files."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import final

from hansa.artifacts import model_file, party_states
from hansa.artifacts.party_states import SavedStates
from hansa.artifacts.prediction import read_schema
from hansa.artifacts.run_files import read_text
from hansa.artifacts.saved_run import read_tail
from hansa.config.plan_files import content_of
from hansa.core.initial_model import SCHEME, InitialModel
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import apply_inputs
from hansa.data import FederatedData
from hansa.data.signature.alignment import align
from hansa.data.signature.signature import UNKNOWN, Signature, parse_signature
from hansa.errors import ConfigError, DataError, ResumeError
from hansa.migrations.removed_states import list_stored_kinds
from hansa.plan import Plan
from hansa.simulation.parties import Earlier


@final
@dataclass(frozen=True)
class ForgedRun:
    """A fabricated earlier run. A malicious server starts from its states, and an audit checks that they are rejected."""

    states: Mapping[str, Message]
    folder: None = None


def resolve_inputs(
    plan: Plan, overrides: Mapping[str, Earlier | str | Path], runs: Path, role_data: Mapping[str, FederatedData]
) -> tuple[Plan, dict[str, Earlier]]:
    """Resolve a run's inputs; return the plan, with each model file pinned by content hash, and the inputs by name.

    Args:
        plan: the run's plan.
        overrides: earlier runs and model files that replace the ones named in the plan.
        runs: the folder in which to look for earlier runs.
        role_data: the data by role.

    Raises:
        ConfigError: an input is missing, or its content differs from what the plan pins.
    """
    files = list_input_files(plan, overrides)
    inputs = {name: source for name, source in overrides.items() if not isinstance(source, str | Path)}

    # The plan records each model file by the hash of its content.
    for name, path in files.items():
        content = content_of(path)
        pinned = plan.inputs.get(name, "")
        if _pins_file(pinned) and pinned != content:
            raise ConfigError(f"[inputs] {name}: {path} does not match the digest in the plan, {pinned}")
        plan = replace(plan, inputs={**plan.inputs, name: content})
        inputs[name] = distribute_model(plan, model_file.load_initial_model(path), role_data)

    # The remaining inputs name earlier runs, which are looked up in their folders.
    for name, reference in plan.inputs.items():
        if name in inputs:
            continue
        if _pins_file(reference):
            raise ConfigError(
                f"[inputs] {name}: no path is known for the file {reference}; pass it, as in inputs={{{name!r}: FILE}}"
            )

        inputs[name] = read_earlier_run(plan, name, _find_run_folder(runs, reference), role_data)

    plan.protocol.check_inputs([name for name, source in inputs.items() if not isinstance(source, ForgedRun)])
    return plan, inputs


def list_input_files(plan: Plan, overrides: Mapping[str, Earlier | str | Path]) -> dict[str, Path]:
    """Return the paths of the inputs that are model files; the arguments are those of :func:`resolve_inputs`."""
    files = {name: path for name, path in plan.files.items() if name not in overrides}
    return files | {name: Path(source) for name, source in overrides.items() if isinstance(source, str | Path)}


def _pins_file(reference: str) -> bool:
    """Return whether a value of ``[inputs]`` is the content hash of a model file, rather than the name of a run."""
    return reference.startswith(SCHEME)


def _find_run_folder(runs: Path, reference: str) -> Path:
    """Return the folder of the run that a value of ``[inputs]`` names."""
    return party_states.find_run_folder(runs, reference.removeprefix("run:"))


def read_earlier_run(plan: Plan, name: str, folder: Path, role_data: Mapping[str, FederatedData]) -> SavedStates:
    """Return the states that the run in ``folder`` provides for the input ``name``."""
    model_path = folder / model_file.FILE

    # A folder may have a model but no states, as that of a fetched run does.
    if name in ("model", "layers") and model_path.is_file() and not (folder / party_states.FILE).exists():
        states = distribute_model(plan, model_file.load_initial_model(model_path), role_data)
        return replace(states, folder=folder)
    return _read_saved_states(folder)


def align_to_earlier(
    plan: Plan,
    role_data: dict[str, FederatedData],
    overrides: Mapping[str, Earlier | str | Path],
    runs: Path,
    resumed: str | Path | None,
) -> dict[str, FederatedData]:
    """Return the data in the column order, scales and class order of the model that the run resumes or starts from.

    Args:
        plan, role_data, overrides, runs: as for :func:`resolve_inputs`.
        resumed: the folder of the run to resume, if any.

    Raises:
        ConfigError: the data has other columns or classes than that model. Only the input ``layers`` tolerates this.
    """
    model_inputs = [name for name in ("model", "history", "layers") if name in overrides or name in plan.inputs]
    name = model_inputs[0] if model_inputs else ""

    trains_on_one_role = len(role_data) == 1 and "learner" in plan.protocol.uses
    if not trains_on_one_role or not (name or resumed):
        return role_data

    ((role, data),) = role_data.items()
    signature = _read_signature(Path(resumed)) if resumed else _find_input_signature(plan, name, overrides, runs)
    try:
        aligned = align(data, signature)
    except DataError as error:
        if resumed:
            raise ResumeError(f"the run in {resumed} cannot resume with this data: {error}") from None
        if name == "layers":
            return role_data
        raise ConfigError(
            f"[inputs] {name}: the earlier model does not fit this data: {error}. If only the names differ, rename"
            f" them. Otherwise remove [inputs] {name} to train a new model. [inputs] layers would copy only the tensors"
            " whose shape is unchanged, regardless of their meaning"
        ) from None

    if aligned is not data:
        message = (
            "the data is encoded as for the earlier model: in its order of columns and classes, and with its scales"
        )
        warnings.warn(message, stacklevel=3)

    return {role: aligned}


def _find_input_signature(
    plan: Plan, name: str, overrides: Mapping[str, Earlier | str | Path], runs: Path
) -> Signature:
    """Return the signature of the model that the input ``name`` refers to; ``UNKNOWN`` if it has none."""
    source = overrides.get(name) or plan.files.get(name)
    if isinstance(source, str | Path):  # a model file
        return _read_signature(Path(source))

    # An earlier run that the caller passed has its signature in memory, or in its folder.
    signature = getattr(source, "signature", None)
    if isinstance(signature, Signature):
        return signature
    if source is not None:
        return UNKNOWN if source.folder is None else _read_signature(source.folder)

    # Otherwise the plan names the run.
    with suppress(ConfigError):  # resolve_inputs reports a missing input
        return _read_signature(_find_run_folder(runs, plan.inputs[name]))

    return UNKNOWN


def _read_signature(path: Path) -> Signature:
    """Return the signature of a run folder or a model file. Whatever opens them later reports any damage."""
    if not (path.is_file() or path.is_dir()):  # opening a pipe would block
        return UNKNOWN

    with suppress(ConfigError):
        if path.is_file():
            signature = model_file.read_signature(path)
            is_in_run_folder = (
                path.name in (model_file.FILE, model_file.BEST) and (path.parent / "status.json").is_file()
            )
            is_complete = signature is not None and not signature.withheld

            # A model file may withhold statistics that its run folder still has.
            if is_complete or not is_in_run_folder:
                return signature or UNKNOWN

        folder = path if path.is_dir() else path.parent
        return parse_signature(read_schema(folder) or read_tail(folder).table("signature"))

    return UNKNOWN


def resolve_initial_params(plan: Plan, inputs: Mapping[str, Earlier], fresh: Params) -> Params:
    """Return the initial model of the server or of all peers, or ``fresh`` if each peer has a model of its own.

    Raises:
        ConfigError: an input holds no model that matches this plan.
    """
    if plan.protocol.builds_model:
        return fresh

    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    servers = [name for name, role in roles.items() if role.starts and not role.multi_party and role.result is Params]
    server = servers[0] if servers else ""

    states = {}
    for name, earlier in inputs.items():
        for party, state in earlier.states.items():
            if party == server or isinstance(state, InitialModel):
                states[name] = state
    return apply_inputs(server, states, plan.learner, fresh)


def distribute_model(plan: Plan, model: InitialModel, role_data: Mapping[str, FederatedData]) -> SavedStates:
    """Assign a model loaded from a file to every self-starting party (servers and peers)."""
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    parties: list[str] = []
    for name, role in roles.items():
        if role.starts:
            parties += role_data[name].names if role.multi_party else [name]
    return SavedStates(dict.fromkeys(parties, model))


def _read_saved_states(folder: Path) -> SavedStates:
    """Read the parties' final states from a run folder, whose own plan says which classes they have."""
    stored_kinds = list_stored_kinds(read_text(folder / "plan.toml"))
    if stored_kinds:
        return party_states.read(folder, stored_kinds)

    earlier_plan = Plan.load(folder / "plan.toml")
    roles = earlier_plan.protocol.roles(earlier_plan.learner, earlier_plan.aggregation).values()
    return party_states.read(folder, [kind for role in roles for kind in role.state_kinds])
