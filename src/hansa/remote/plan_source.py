"""A plan on its way to a hub: read from a file or a ``Plan``, placed on nodes, and packed with its files."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, TypeAlias, final

from hansa import plan as plans
from hansa.artifacts import model_file
from hansa.artifacts.plan_text import apply_overrides, read_plan
from hansa.config import schema
from hansa.config.bundles.folder import describe_bundle
from hansa.config.bundles.format import UPLOAD
from hansa.config.checkpoints import locate, pin
from hansa.config.checkpoints.names import split_digest
from hansa.config.extras import plan_needs, require
from hansa.config.plan_files import replace_files_by_digest
from hansa.config.settings import shown
from hansa.config.stated import is_stated
from hansa.config.toml import tables_of
from hansa.core.capabilities import get_learner_facts
from hansa.core.introspection import get_field_values
from hansa.core.pipeline import stages
from hansa.deployment.identity.names import HUB
from hansa.deployment.placement import Deployment, Placement
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.errors import ConfigError, MissingExtra, PlanError
from hansa.plan import Plan
from hansa.plan.checkpoints import add_implied, check_checkpoints
from hansa.plan.deadlines import find_deadline
from hansa.plan.defaults.table import PARTS
from hansa.plan.fleet_services import WRITE_EXPORT
from hansa.plan.plan import pin_checkpoints
from hansa.plan.resolved import NON_DEFAULT
from hansa.simulation.initial_model import save_bundle_model, save_initial_model
from hansa.simulation.settings import Simulation, build_settings

Notify: TypeAlias = Callable[[str], None]
"""Shows a message to the user."""
Roles: TypeAlias = Mapping[str, str | Sequence[str] | Mapping[str, Any]]
"""Each role's node, its nodes, or its table in ``[deployment.roles]``."""

_FLEET_PROTOCOLS: Final = ("fleet", "fleet_statistics")
_DRIVER_PROTOCOLS: Final = ("driver", "flower")
_TABLES_WITH_DEFAULTS: Final = ("format", "protocol", "learner", "aggregation", "privacy", "preparation", "embed_whole")
"""The keys of a plan that change when it gets its defaults."""


@final
@dataclass(frozen=True)
class PlanSource:
    """A plan as its submitter has it.

    Args:
        text, table: the plan's TOML, and its parsed tables.
        label: its name in errors.
        folder: the base of its relative paths.
        name: the run's display name; empty for a ``Plan`` without one.
        deployment: its placement.
        plan: the parsed plan; None if this machine lacks a library for it.
        settings: the ``[simulation]`` table, with whose programs a bundle's initial model is built.
        missing: the error that kept the plan from being parsed, if any.
        is_fitted: whether the plan was already fitted to the nodes on which it is placed.
    """

    text: str
    table: Mapping[str, Any]
    label: str
    folder: Path
    name: str
    deployment: Deployment
    plan: Plan | None
    settings: Simulation
    missing: MissingExtra | None = None
    is_fitted: bool = False

    @property
    def population(self) -> str:
        """The name under which the devices of a fleet's plan check in; empty for any other plan."""
        return _find_population(self.table)

    @property
    def has_driver(self) -> bool:
        """Whether the plan's server runs the submitter's own code."""
        return self.plan is not None and bool(self.plan.protocol.driver)

    @property
    def is_coordinated_here(self) -> bool:
        """Whether the plan has a driver, and names no node for it, so that it runs on this machine."""
        has_placed_server = bool(self.deployment.roles.get(DRIVER_ROLE, Placement()).nodes)
        return self.has_driver and self.deployment.server == HUB and not has_placed_server

    def place(
        self,
        *,
        data: str | None = None,
        parties: str | Sequence[str] | None = None,
        min_parties: int | None = None,
        server: str | None = None,
        join_timeout: float | None = None,
        roles: Roles | None = None,
    ) -> PlanSource:
        """Return the plan with the given settings in place of those in its ``[deployment]`` table.

        Raises:
            ConfigError: a setting is invalid.
        """
        if not isinstance(data, str | None):
            raise ConfigError(f"data must be the name under which the nodes bind their dataset, not {shown(data)}")

        named_server = server or self.table.get("deployment", {}).get("server")
        if self.has_driver and named_server == HUB:
            raise ConfigError(
                "server: the hub executes no submitted code, so it cannot run the plan's driver; name no server to run it"
                " on this machine, or name a node"
            )

        arguments = {
            "data": data,
            "parties": None if parties is None else list_names(parties),
            "min_parties": min_parties,
            "server": server,
            "join_timeout": join_timeout,
        }

        # The arguments are validated as a ``[deployment]`` table, but its defaults must not replace the plan's settings.
        table = {key: value for key, value in arguments.items() if value is not None}
        parsed: Deployment = schema.read(Deployment, table, "deployment", _reject_setting)
        changes = {key: getattr(parsed, key) for key in table}

        placements = _override_roles(self.deployment.roles, roles or {})
        return replace(self, deployment=replace(self.deployment, roles=placements, **changes), is_fitted=False)


def _find_population(table: Mapping[str, Any]) -> str:
    protocol = table.get("protocol")
    if isinstance(protocol, Mapping) and protocol.get("name") in _FLEET_PROTOCOLS:
        return str(protocol.get("population", ""))
    return ""


def _is_exported(plan: Plan) -> bool:
    """Return whether a plan's model is exported for devices, so that no other machine builds its learner."""
    return plan.protocol.terms().has_devices and "learner" in plan.protocol.uses


def _override_roles(placements: Mapping[str, Placement], overrides: Roles) -> dict[str, Placement]:
    """Return the roles' placements, changed only in the fields that ``overrides`` gives."""
    result = dict(placements)
    for role, value in overrides.items():
        table = dict(value) if isinstance(value, Mapping) else {"nodes": value}
        if "nodes" in table:
            table["nodes"] = list_names(table["nodes"])

        parsed: Placement = schema.read(Placement, table, f"roles.{role}", _reject_setting)
        changes = {key: getattr(parsed, key) for key in table}
        result[role] = replace(result.get(role, parsed), **changes)
    return result


def list_names(names: Any) -> Any:
    """Return a sequence or a comma-separated string as a list. Any other value is left for the schema to reject."""
    if isinstance(names, str):
        return [name.strip() for name in names.split(",") if name.strip()]
    return list(names) if isinstance(names, Sequence) else names


def _reject_setting(key: str, message: str) -> None:
    raise ConfigError(message if key == "deployment" else f"{key.removeprefix('deployment.')}: {message}")


def read_source(given: Plan | Path, overrides: Sequence[str], notify: Notify) -> PlanSource:
    """Read a plan, and parse it locally so that errors have line numbers.

    Args:
        given: a plan, or its file.
        overrides: as for ``--set``.
        notify: told if the plan cannot be validated here.

    Raises:
        ConfigError: the plan is invalid.
    """
    own_learner = None
    keeps_default_aggregation = False
    if isinstance(given, Plan):
        table = _to_tables(given)
        folder = (given.data and given.data.folder) or Path()
        apply_overrides(table, overrides, folder)

        own_table = _to_tables(given)
        if _is_exported(given) and table["learner"] == own_table["learner"]:
            own_learner = given.learner
        has_own_parts = all(table.get(part) == own_table.get(part) for part in PARTS)
        keeps_default_aggregation = bool(given.has_default_aggregation) and has_own_parts

        text = plans.to_toml(table)
        label = "the plan"
        name = ""
    else:
        text, table, label = read_plan(given, overrides)
        folder = given.parent
        name = given.stem

    def reject(key: str, message: str) -> None:
        raise ConfigError(f"{label}: [{key}] {message}")

    deployment: Deployment = schema.read(Deployment, table.get("deployment", {}), "deployment", reject)

    plan = None
    other_tables: dict[str, Any] = {}
    missing = None
    # The simulation settings matter only to a bundle, whose initial model is built with their programs.
    extra_schemas = {"simulation": Simulation} if table.get("code") else {}
    try:
        plan, other_tables = plans.parse(text, extra_schemas, label, folder)
    except PlanError:
        # This machine may lack a library that the parties have, so such a plan goes on; a party that lacks it refuses.
        missing = _find_missing_extra(label, table)
        if missing is None:
            raise
        notify(f"plan not validated locally: {missing}")

    if plan is None:
        checkpoints = _pin_unparsed(table, folder, label)
    else:
        plan = pin_checkpoints(plan, folder)
        checkpoints = dict(plan.checkpoints)

    if plan is not None and "format" not in table:
        table = _fill_defaults(table, plan)
    elif (
        plan is not None and NON_DEFAULT in table
    ):  # a run's own plan.toml, which spells out the adaptable settings too
        table = {key: value for key, value in table.items() if key != NON_DEFAULT}
        table["protocol"] = _to_tables(plan)["protocol"]
    if checkpoints:
        table = {**table, "checkpoints": checkpoints}
    text = plans.to_toml(table)

    # The text spells out a default aggregation as if it were stated, but the roster may still call for another one.
    if plan is not None and keeps_default_aggregation:
        plan = replace(plan, has_default_aggregation=True)

    # The text holds only the digest of a ``Plan``'s code bundle.
    if isinstance(given, Plan) and plan is not None and plan.code and plan.code == given.code:
        plan = replace(plan, bundle=given.bundle)

    # The text cannot name a lambda or the weights of a module instance, but an export needs no names.
    if plan is not None and own_learner is not None:
        plan = replace(plan, learner=own_learner)

    schema.read(dict[str, str], table.get("inputs", {}), "inputs", reject)  # `pack` reads them even of an unparsed plan
    return PlanSource(
        text=text,
        table=table,
        label=label,
        folder=folder,
        name=str(table.get("name") or name),
        deployment=deployment,
        plan=plan,
        settings=build_settings(other_tables),
        missing=missing,
    )


def _pin_unparsed(table: Mapping[str, Any], folder: Path, label: str) -> dict[str, str]:
    """Return the pinned checkpoints of a plan whose learner this machine cannot import."""
    checkpoints = table.get("checkpoints", {})
    if errors := check_checkpoints(checkpoints):
        raise PlanError(errors, label)

    if "format" not in table and table.get("checkpoints") != {}:
        checkpoints = add_implied(table)

    backbones = dict(split_digest(str(backbone)) for backbone in table.get("embeddings", {}).values())
    return {name: digest or pin(name, folder=folder) for name, digest in (backbones | checkpoints).items()}


def _fill_defaults(table: dict[str, Any], plan: Plan) -> dict[str, Any]:
    """Return a plan's tables with the defaults that it has got on this machine.

    The roster later turns its shares into numbers, from which the hub would derive other defaults than a simulation does.
    """
    resolved = _to_tables(plan)
    filled = table | {key: resolved[key] for key in _TABLES_WITH_DEFAULTS if key in resolved}
    if plan.embeddings and "embeddings" not in table:  # the learner `pretrained` has become its head and these
        filled |= {key: resolved[key] for key in ("embeddings", "target", "features", "data") if key in resolved}
    if plan.require_same_classes:
        filled["deployment"] = {**table.get("deployment", {}), "require_same_classes": True}

    # The hub adapts a deadline or quorum that is not stated, so a stated one must remain even if it is the default.
    stated = table["protocol"]
    if isinstance(stated, Mapping):
        adaptable = {key: value for key, value in stated.items() if key == "quorum" or find_deadline({key: value})}
        filled["protocol"] = {**adaptable, **resolved["protocol"]}
    return filled


def _find_missing_extra(label: str, table: Mapping[str, Any]) -> MissingExtra | None:
    """Return the error for a library that the plan needs and this machine lacks; None if it has them all.

    Raises:
        MissingExtra: the plan also has ``code`` or a driver, or is a fleet's, and so cannot be submitted unparsed.
    """
    submitted_tables = {key: table[key] for key in table.keys() - {"data", "simulation"}}
    try:
        require(label, plan_needs(submitted_tables))
    except MissingExtra as error:
        protocol = table.get("protocol")
        has_driver = isinstance(protocol, Mapping) and protocol.get("name") in _DRIVER_PROTOCOLS
        if has_driver or table.get("code") or _find_population(table):
            raise
        return error
    return None


def _to_tables(plan: Plan) -> dict[str, Any]:
    """Return the tables of a file with this plan.

    Raises:
        ConfigError: the plan names code that no other machine can import.
    """
    table = tables_of(plan.to_toml())

    # The text omits a value that equals its class's default, but the hub adapts these two unless they are stated.
    protocol_settings = get_field_values(plan.protocol)
    for setting in ("quorum", "deadline"):
        if setting in protocol_settings and is_stated(plan.get_original("protocol"), setting):
            table["protocol"].setdefault(setting, schema.write(protocol_settings[setting]))

    if plan.privacy is not None and plan.privacy.awaits_roster:  # its noise is calibrated again for the roster
        table["aggregation"] = [schema.write(stage) for stage in stages(plan.get_original("aggregation"))]

    imported = ("protocol", "aggregation") if _is_exported(plan) else ("protocol", "learner", "aggregation")
    components = [table.get(key) for key in imported]
    local = next(_find_main_references(components), "")
    if plan.protocol.driver.startswith("__main__:"):
        raise ConfigError(
            f"the driver {plan.protocol.driver!r} is defined in this notebook or script, so a coordinator could not start it"
            " again after a crash; move it into a module"
        )
    if local:
        raise ConfigError(
            f"the plan uses {local!r} from this notebook or script, which no node can import; move it into a module, and"
            " install that at the nodes or attach its folder with code="
        )

    if plan.files:
        table["inputs"] |= {name: f"file:{Path(path).absolute()}" for name, path in plan.files.items()}

    return table


def _find_main_references(value: Any) -> Iterator[str]:
    """Yield the names that nested tables and lists import from ``__main__``."""
    if isinstance(value, Mapping):
        yield from _find_main_references(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from _find_main_references(item)
    elif isinstance(value, str) and value.startswith("__main__:"):
        yield value.removeprefix("__main__:")


def pack(source: PlanSource, scratch: Path | None, build_model: bool, notify: Notify) -> tuple[str, dict[str, Path]]:
    """Return the plan's text for the hub, and the files to upload: initial models, the code bundle, and checkpoints.

    With ``build_model``, or if the learner sets ``server_builds = false``, an initial model that the plan lacks is
    built here and written to ``scratch``. So is that of a plan with ``code``, and its bundle. A fleet's model is always
    built here, and exported for its devices.

    Raises:
        ConfigError: a file is invalid, or the model cannot be built.
    """
    if build_model and source.missing is not None:
        raise source.missing

    checkpoints = source.table.get("checkpoints", {})
    folders = {digest: locate(name, digest, folder=source.folder) for name, digest in checkpoints.items()}

    plan = source.plan
    inputs = dict(source.table.get("inputs", {}))
    bundle_upload: dict[str, Path] = {}
    if plan and scratch and _is_exported(plan):
        write_export = WRITE_EXPORT.load()
        export = write_export(plan, source.label, scratch, notify)
        inputs = export.inputs
        protocol = {**source.table["protocol"], **export.protocol_settings}
        table = {**source.table, "protocol": protocol, "learner": export.learner}
        source = replace(source, table=table, text=plans.to_toml(table))
    elif plan and scratch:
        initial_model = None
        if plan.code:
            bundle_upload = {UPLOAD: _write_bundle(plan, scratch, notify)}

        if plan.bundles_learner:
            if _needs_bundle_model(plan):
                initial_model = scratch / "initial.safetensors"
                notify("building the initial model")
                save_bundle_model(plan, source.settings, initial_model)
        elif "model" not in inputs and _builds_model_here(plan, build_model):
            initial_model = scratch / "initial.safetensors"
            notify("building the initial model")
            save_initial_model(plan, source.label, initial_model)

        if initial_model is not None:
            inputs["model"] = f"file:{initial_model}"

    inputs, model_files = replace_files_by_digest(inputs, source.folder)
    for path in model_files.values():
        model_file.load_initial_model(path)  # this rejects an invalid file before it is uploaded

    return _format_for_hub(source, inputs if model_files else None), model_files | bundle_upload | folders


def _builds_model_here(plan: Plan, build_model: bool) -> bool:
    """Return whether the submitter builds the initial model: on request, or because the server may not."""
    if plan.protocol.builds_model:
        return False
    return build_model or get_learner_facts(plan.learner).needs_initial_model


def _format_for_hub(source: PlanSource, inputs: Mapping[str, str] | None) -> str:
    """Return the plan's text for the hub, with ``inputs``, if given, in place of its own.

    If nothing has to change, this is the submitter's text, with its comments.
    """
    table = dict(source.table)
    if inputs is not None:
        table["inputs"] = inputs
    if source.plan and source.plan.code:
        table["code"] = source.plan.code
    if "programs" in table.get("simulation", {}):  # command lines and their environment stay on this machine
        table["simulation"] = {key: value for key, value in table["simulation"].items() if key != "programs"}

    return source.text if table == source.table else plans.to_toml(table)


def _write_bundle(plan: Plan, scratch: Path, notify: Notify) -> Path:
    """List a plan's bundle for the user, write it into ``scratch``, and return its file."""
    if plan.bundle is None:
        raise ConfigError("the plan has only the digest of its code bundle; name the folder with --code")

    notify("\n".join(describe_bundle(plan.bundle)))
    path = scratch / "code.bundle"
    path.write_bytes(plan.bundle.encoded)
    return path


def _needs_bundle_model(plan: Plan) -> bool:
    """Return whether a plan's bundle must build its initial model, or convert the model file that it names."""
    if plan.protocol.builds_model:
        return False

    # Only a wrapped learner converts a model file; a script or a Flower app takes it as it is.
    needs_conversion = "model" in plan.files and get_learner_facts(plan.learner).bundled_table is not None
    return "model" not in plan.inputs or needs_conversion
