"""Assemble the manifest of a simulation from its plan, its settings, its data and its inputs."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from importlib.metadata import distributions
from pathlib import Path
from typing import Any, Final, final

from msgspec import structs

from hansa import plan as plans
from hansa.artifacts.manifest import DataRecord, InputRecord, Manifest, get_data_path
from hansa.artifacts.manifest_file import to_plain
from hansa.config import schema
from hansa.core.disclosure import OutputChecker
from hansa.core.examples import Examples
from hansa.core.message import Message, parts
from hansa.core.params import Params
from hansa.core.pipeline import stages
from hansa.core.site import list_programs
from hansa.data import FederatedData
from hansa.errors import MessageError
from hansa.plan import Plan
from hansa.simulation.parties import Earlier
from hansa.simulation.recording.code import CodeDigests
from hansa.simulation.recording.data import digest_examples, is_cheap, record_data
from hansa.simulation.recording.hashing import digest, digest_array
from hansa.simulation.settings import Simulation
from hansa.simulation.sites import resolve_programs

STOPPING: Final = ("protocol.rounds", "protocol.stop.target", "protocol.stop.patience")
"""The settings that only decide when a run ends, and that a resumed run may therefore change."""
INITIAL_MODELS: Final = ("model", "layers")
"""The inputs that only provide the initial model."""


@final
@dataclass(frozen=True)
class Determinants:
    """Everything that determines the result of a simulation.

    Args:
        plan, settings: the plan and the simulation settings.
        role_data: the data by role, with the examples of the removed parties still in it.
        reads_plan_data: whether that data comes from the plan's ``[data]`` table.
        inputs, input_files: the earlier runs and initial models by input name, and the paths of those that are files.
        removed: the parties whose examples the run leaves out.
        examples: the server's and the public examples, by the name of their setting.
        owner_requests: the requests that parties' owners make at the start.
        checker: the output checker of the parties that own data, or None.
    """

    plan: Plan
    settings: Simulation
    role_data: Mapping[str, FederatedData]
    reads_plan_data: bool = False
    inputs: Mapping[str, Earlier] = field(default_factory=dict)
    input_files: Mapping[str, Path] = field(default_factory=dict)
    removed: Sequence[str] = ()
    examples: Mapping[str, Examples | None] = field(default_factory=dict)
    owner_requests: Mapping[str, Sequence[Message]] = field(default_factory=dict)
    checker: OutputChecker | None = None

    def record(self, folder: Path | None) -> Manifest:
        """Return the manifest of a run in ``folder``."""
        return self._add_data(self._record_without_data(folder))

    def record_on_demand(self) -> Manifest | Callable[[], Manifest]:
        """Return the manifest of a run without a folder, or a function that completes it if that would take a while."""
        manifest = self._record_without_data(None)
        if all(is_cheap(self.plan, data) for data in self.role_data.values()):
            return self._add_data(manifest)

        # The function must not keep the earlier runs alive.
        data_only = Determinants(self.plan, self.settings, self.role_data, self.reads_plan_data, removed=self.removed)
        return _Deferred(data_only, manifest)

    def _record_without_data(self, folder: Path | None) -> Manifest:
        table = plans.plain(self.plan)
        table = {key: value for key, value in table.items() if key not in ("data", "inputs")}
        if self.plan.study:  # the order of its definitions matters, which a table does not keep
            table["study"] = self.plan.study.digest

        inputs = {}
        for name, earlier in self.inputs.items():
            location = self.input_files.get(name) or earlier.folder
            inputs[name] = InputRecord(digest_input(name, earlier), _describe_location(location, folder))

        code = self._digest_code()
        return Manifest(
            plan=to_plain(table),
            simulation=self._describe_settings(),
            inputs=inputs,
            code=code.code,
            portable=code.portable,
            weights=code.weights,
            removed=tuple(sorted(self.removed)),
            unverified=code.unverified,
            python=f"{sys.version_info.major}.{sys.version_info.minor}",
            embedded_with=_describe_torch() if self.plan.embeddings else "",
        )

    def _add_data(self, manifest: Manifest) -> Manifest:
        records = {}
        unverified = {}
        for role, data in self.role_data.items():
            key = role if len(self.role_data) > 1 else ""
            record, gap = record_data(self.plan, data, self.removed)
            records[key] = record if self.reads_plan_data else structs.replace(record, source={})
            if gap:
                unverified[get_data_path(key)] = gap

        manifest = structs.replace(manifest, data=records, unverified=unverified | manifest.unverified)
        return structs.replace(manifest, checkpoint_key=_make_checkpoint_key(manifest))

    def _describe_settings(self) -> dict[str, Any]:
        settings = self.settings
        table: dict[str, Any] = {
            "faults": schema.write(settings.faults),
            "devices": schema.write(settings.devices),
            # An attack that is not registered has no name of its own.
            "attacks": [{"name": type(attack).__name__, **schema.write(attack)} for attack in settings.attacks],
            "emulate_secure_sums": settings.emulate_secure_sums,
        }
        for name, examples in self.examples.items():
            if examples is not None:
                table[name] = {"source": getattr(settings, name), "digest": digest_examples(examples)}

        if settings.node:  # otherwise the checker follows from the plan and the data
            table["node"] = asdict(self.checker) if self.checker else {}
        if self.owner_requests:
            table["asked"] = {party: _digest_messages(requests) for party, requests in self.owner_requests.items()}

        return {name: to_plain(value) for name, value in table.items() if value}

    def _digest_code(self) -> CodeDigests:
        plan = self.plan
        code = CodeDigests()
        code.add("attacks", self.settings.attacks)
        code.add("aggregation", list(stages(plan.aggregation)))
        if plan.code:  # the plan has the digest of the bundle, whose modules this process must not import
            return code

        code.add("protocol", plan.protocol)
        if "learner" in plan.protocol.uses:
            code.add("learner", plan.learner)

        programs = resolve_programs(plan, self.settings)
        for name in list_programs(plan.learner):
            if name in programs:
                code.add_program(name, programs[name])
        return code


@final
@dataclass(frozen=True)
class _Deferred:
    """A manifest whose data is recorded when it is called. It pickles as the complete manifest, without the data."""

    determinants: Determinants
    manifest: Manifest

    def __call__(self) -> Manifest:
        return self.determinants._add_data(self.manifest)

    def __reduce__(self) -> tuple[Any, ...]:
        return structs.replace, (self(),)


def _describe_torch() -> str:
    """Name the installed PyTorch without importing it. Embeddings that come from the cache need none."""
    return ", ".join(f"torch {package.version}" for package in distributions(name="torch"))


def find_mismatches(recorded: Manifest, current: Manifest) -> list[str]:
    """Return the paths at which a simulation differs from a recorded run in a way that can change its result.

    Data may come from another place, or be partitioned by other means, as long as its digest covers it and is the same.
    """
    ignored = {"simulation.public.source", "simulation.server.source", *recorded.list_incomparable(current)}
    for role, record in recorded.data.items():
        path = get_data_path(role)
        other = current.data.get(role, DataRecord())
        has_same_source = record.source == other.source or not (record.source and other.source)
        if record.digest == other.digest and (has_same_source or path not in recorded.unverified):
            ignored.add(path)

    def is_ignored(path: str) -> bool:
        return any(path == prefix or path.startswith(f"{prefix}.") for prefix in ignored)

    return [path for path in recorded.differences(current) if not is_ignored(path)]


def has_other_size(recorded: Manifest, current: Manifest) -> bool:
    """Return whether the numbers of parties or examples differ, which is all that a folder without a manifest shows."""
    if "" not in recorded.data or "" not in current.data:
        return False

    before = recorded.data[""]
    after = current.data[""]
    sizes = [(before.examples, after.examples), (before.settings.get("parties"), after.settings.get("parties"))]
    return any(None not in pair and pair[0] != pair[1] for pair in sizes)


def digest_input(name: str, earlier: Earlier) -> str:
    """Return the digest of an input. A model has the same one as a run in memory, a run folder and a file."""
    states = earlier.states
    models = [getattr(state, "params", None) for state in states.values()]
    distinct_models = {id(model): model for model in models if isinstance(model, Params)}
    if name in INITIAL_MODELS and distinct_models:
        return digest(sorted({_digest_model(model) for model in distinct_models.values()}))

    parties = sorted(states)
    return digest(parties, _digest_messages(states[party] for party in parties))


def _digest_model(model: Params) -> str:
    return digest(sorted((name, digest_array(tensor)) for name, tensor in model.tensors().items()))


def _digest_messages(messages: Iterable[Message]) -> str:
    content = sha256()
    for message in messages:
        try:
            chunks = parts(message)
        except MessageError:  # a simulation can keep a state that no file could hold
            chunks = [type(message).__name__.encode()]

        for chunk in chunks:
            content.update(chunk)
    return digest(content.hexdigest())


def _describe_location(location: Path | None, folder: Path | None) -> str:
    """Return a path relative to the run folder, so that it stays valid when both are moved, and names no user."""
    if location is None:
        return ""

    try:
        return Path(os.path.relpath(location.resolve(), (folder or Path()).resolve())).as_posix()
    except ValueError:  # on another drive
        return str(location.resolve())


def _make_checkpoint_key(manifest: Manifest) -> str:
    """Return a digest of what a checkpoint depends on. It identifies the run even if its ``manifest.json`` is lost."""
    settings = structs.replace(manifest, data={}, code={}, weights={}).values()
    values = {path: value for path, value in settings.items() if path not in STOPPING}
    digests = [record.digest for record in manifest.data.values()]
    return sha256(json.dumps([values, digests], sort_keys=True).encode()).hexdigest()
