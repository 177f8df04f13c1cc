"""The export of a fleet's model on the submitter's machine, which alone has the model's code and its library."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, final

import numpy as np

from hansa.artifacts import model_file
from hansa.config import schema
from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import Examples
from hansa.core.initial_model import GRAPHS, UNTRAINED
from hansa.core.learner import Learner, SupportsOutputScale, get_full_model
from hansa.core.params import Params
from hansa.core.party import apply_inputs
from hansa.core.party.intake import ModelOffer
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data import FederatedData
from hansa.data.forms import check_support
from hansa.data.signature.affine import Affine
from hansa.data.signature.signature import Signature, describe
from hansa.device.graph_files import GraphFiles
from hansa.device.policy import Policy
from hansa.errors import ConfigError
from hansa.fleet.device_graphs import export_graphs
from hansa.fleet.protocols.exported import Exported
from hansa.fleet.protocols.loss_bound import choose_max_loss
from hansa.fleet.protocols.messages import DEVICE
from hansa.fleet.protocols.offers import describe_model, make_release
from hansa.fleet.protocols.settings import FleetTerms
from hansa.fleet.protocols.training import Fleet
from hansa.plan import Plan
from hansa.plan.fleet_services import TRY_EXPORT, WRITE_EXPORT, TrialExport, WrittenExport
from hansa.simulation.inputs import align_to_earlier
from hansa.simulation.plan_data import load_data, prepare_data

_MODEL_INPUTS: Final = ("model", "layers")
_MAX_NAME_BYTES: Final = 32_000
"""Every task carries the names of the features and of the classes, and no cache holds a task. Longer lists are left out."""
_LARGE_BYTES: Final = 2_000_000
_USE_PREFIX: Final = "remove prefix = false from [protocol]"


@final
@dataclass(frozen=True)
class FleetExport:
    """A fleet's initial model, as a simulation of the plan would start from it.

    Args:
        params, example: the model, and the shape of its examples.
        signature: its columns, classes and preprocessor.
        graphs: its graphs for devices.
        omitted_names: which of ``"features"`` and ``"classes"`` have names that tasks do not carry.
        warnings: those of the exporter.
    """

    params: Params
    example: Examples
    signature: Signature
    graphs: GraphFiles
    omitted_names: tuple[str, ...]
    warnings: tuple[str, ...]


def export_model(plan: Plan, label: str) -> FleetExport:
    """Build the initial model of a fleet's plan, and export it. An input that names a run is ignored.

    Raises:
        ConfigError: the plan has no data, an input does not fit, or devices cannot train the model.
    """
    data = _load_sample(plan, label)
    example = data.example

    fresh = plan.learner.init(Key.root(plan.seed).child("server/init"), example)
    inputs = {name: model_file.load_initial_model(plan.files[name]) for name in _MODEL_INPUTS if name in plan.files}
    params = apply_inputs("server", inputs, plan.learner, fresh)

    assert isinstance(plan.protocol, Fleet)
    if plan.protocol.train:
        FleetTerms.of(plan.protocol, plan.aggregation).check_size(params.layout.trained)

    names = {"features": data.features, "classes": data.classes}
    kept = {kind: values for kind, values in names.items() if len(json.dumps(values)) <= _MAX_NAME_BYTES}
    omitted = tuple(kind for kind, values in names.items() if kind not in kept and not _are_positions(values))

    warnings: list[str] = []
    signature = describe(data)
    recipe = {} if "parties" in signature.recipe else signature.recipe
    graphs = export_graphs(
        plan.learner,
        params,
        example,
        features=kept.get("features", ()),
        classes=kept.get("classes", ()),
        prefix=plan.protocol.prefix,
        recipe=recipe,
        warn=warnings.append,
    )
    return FleetExport(params, example, signature, graphs, omitted, tuple(warnings))


def _try_export(plan: Plan) -> TrialExport:
    export = export_model(plan, "the plan")
    return TrialExport(
        training_bytes=len(export.graphs.training),
        prefix_bytes=len(export.graphs.prefix),
        warnings=list_warnings(export),
    )


def list_warnings(export: FleetExport) -> list[str]:
    """Return what an app's developer must know before devices get the model."""
    graphs = export.graphs
    warnings = list(export.warnings)
    warnings += [
        f"the names of the {kind} are too many to send with every task; ship them with the app"
        for kind in export.omitted_names
    ]

    if "parties" in export.signature.recipe:
        warnings.append('with standardize = "party", each app must standardize its own examples, also for predict')
    elif not graphs.interface.applies_scaling and Affine.of(export.signature.recipe).to_recipe():
        warnings.append(f"each app must impute and scale its inputs as [data] does; for raw inputs, {_USE_PREFIX}")

    if not (graphs.prefix or graphs.frozen) and min(len(graphs.training), len(graphs.inference)) > _LARGE_BYTES:
        warnings.append(f"both graphs hold all frozen weights; to send them once, {_USE_PREFIX}")
    if len(graphs.frozen) > _LARGE_BYTES and not export.warnings:
        warnings.append(
            f"{len(graphs.frozen) / 1e6:.0f} MB of frozen weights are outside the prefix, so devices run them in every step;"
            " if they are an encoder, keep it in a layer of its own, and call its eval() to turn off its dropout"
        )

    size = 4 * export.params.layout.trained + sum(map(len, graphs.contents))
    if size > Policy.max_download_bytes:
        warnings.append(
            f"the model has {size:,} bytes, more than the SDKs allow by default; raise Policy.max_download_bytes, or"
            " policy.maxDownloadBytes, in the app"
        )
    return warnings


def _are_positions(names: Sequence[str]) -> bool:
    """Return whether these are the names that an array's columns or classes get, which tell an app nothing."""
    return all(name == str(index) for index, name in enumerate(names))


def _load_sample(plan: Plan, label: str) -> FederatedData:
    """Return the plan's own data, encoded as its input model expects."""
    if isinstance(plan.learner, Exported):
        plan.learner.get_upload()  # raises, and says where the original learner is
    if plan.data is None:
        raise ConfigError(
            f"{label} has no [data] table, from which the export for devices takes the shape, the columns and the classes"
            " of an example; add one with sample data, as for a simulation. Its rows stay on this machine"
        )

    data = prepare_data(plan, load_data(plan))
    check_support(plan, data)
    if not plan.files:
        return data
    return align_to_earlier(plan, {DEVICE: data}, plan.files, runs=Path(), resumed=None)[DEVICE]


def write_export(plan: Plan, label: str, scratch: Path, notify: Callable[[str], None]) -> WrittenExport:
    """Write the files of a fleet's export into ``scratch``, and return what changes in the plan that the hub gets.

    Raises:
        ConfigError: as for :func:`export_model`, or the plan names a model whose file is unknown.
    """
    for name in _MODEL_INPUTS:
        if name in plan.inputs and name not in plan.files:
            raise ConfigError(f"[inputs] {name}: the export for devices needs the model itself; write file:PATH")

    notify("exporting the model for devices")
    export = export_model(plan, label)
    full_model = get_full_model(plan.learner, export.params, export.example)
    constants, tied_weights = _split_unshared(plan.learner, full_model)
    for warning in list_warnings(export):
        notify(f"warning: {warning}")
    if get_learner_facts(plan.learner).metrics:
        notify(
            "warning: devices and the hub measure only the loss and the accuracy, and not the learner's other metrics"
        )

    model_path = scratch / "initial.safetensors"
    graphs_path = scratch / "graphs.safetensors"
    earlier = next((plan.files[name] for name in _MODEL_INPUTS if name in plan.files), None)
    model_file.write(
        model_path,
        full_model,
        lineage=_read_lineage(earlier),
        unshared=constants,
        metadata=model_file.serialize_signature(_prepare_for_upload(export, notify)),
        with_digest=False,
    )
    model_file.save(graphs_path, export.graphs.to_tensors(), {}, with_digest=False)

    stand_in = Exported(
        original=schema.write(plan.learner, defaults=True),
        frozen_parameters=len(full_model.layout.names) - len(export.params.layout.names),
        tied_weights=tied_weights,
        **_read_settings(plan.learner, export),
    )

    # Any file named "model" is an ancestor of the run, and one without a lineage would void the model's DP guarantee.
    model_input = UNTRAINED if earlier is None else "model"
    other_inputs = {name: reference for name, reference in plan.inputs.items() if name not in _MODEL_INPUTS}
    return WrittenExport(
        learner=schema.write(stand_in),
        inputs={**other_inputs, model_input: f"file:{model_path}", GRAPHS: f"file:{graphs_path}"},
        protocol_settings=_resolve_max_loss(plan, export),
    )


def _resolve_max_loss(plan: Plan, export: FleetExport) -> dict[str, float]:
    """Return the number for ``max_loss = "auto"``, which the hub cannot find because it does not run the model."""
    assert isinstance(plan.protocol, Fleet)
    if plan.protocol.max_loss != "auto":
        return {}

    is_classifier = export.graphs.interface.is_classifier
    return {"max_loss": choose_max_loss(plan.learner, export.params, export.example, is_classifier)}


def export_release(plan: Plan, label: str, notify: Callable[[str], None]) -> ModelOffer:
    """Return the initial model of a fleet's plan as the hub releases it.

    Raises:
        ConfigError: as for :func:`export_model`.
    """
    export = export_model(plan, label)
    for warning in list_warnings(export):
        notify(f"warning: {warning}")
    notify("every device can download the model with its preprocessing, and a release adds no privacy to either")

    assert isinstance(plan.protocol, Fleet)
    return make_release(describe_model(plan.protocol.population, plan.learner, export.graphs, export.params, round=0))


def _read_settings(learner: Learner, export: FleetExport) -> dict[str, Any]:
    """Return the settings that the stand-in takes over from a learner."""
    facts = get_learner_facts(learner)
    declared = {
        "optimizer": facts.optimizer,
        "batch_size": facts.batch_size,
        "epochs": facts.epochs,
        "steps": facts.steps,
        "drop_last": facts.drop_last,
        "max_grad_norm": facts.max_grad_norm,
        "layer_lr_scales": facts.layer_lr_scales,
        "unfreeze_at_round": facts.unfreeze_at_round,
    }
    settings = {name: value for name, value in declared.items() if value is not None}

    if isinstance(learner, SupportsOutputScale):
        interface = export.graphs.interface
        x = np.zeros((interface.rows, *interface.x.shape), interface.x.dtype)
        settings["output_scale"] = learner.output_type(export.params, x)
    return settings


def _split_unshared(learner: Learner, model: Params) -> tuple[dict[str, Array], dict[str, str]]:
    """Return the state dict's further tensors that training leaves alone, and the trained tensor behind each alias.

    Raises:
        ConfigError: training changes a tensor that is no alias.
    """
    unshared = model_file.collect_unshared(model, learner)
    if not unshared:
        return {}, {}

    # An alias shows by following the trained tensors, which get distinct random values for this trial.
    flat = model.flat.copy()
    flat[: model.layout.trained] = Key.root(0).generator().random(model.layout.trained, np.float32)
    changed_model = model.replaced(flat)

    constants = {}
    tied_weights = {}
    for alias, value in model_file.collect_unshared(changed_model, learner).items():
        if value.tobytes() == unshared[alias].tobytes():
            constants[alias] = value
        else:
            tied_weights[alias] = _find_equal_tensor(alias, value, changed_model.tensors())
    return constants, tied_weights


def _find_equal_tensor(alias: str, value: Array, tensors: Mapping[str, Array]) -> str:
    for name, tensor in tensors.items():
        if np.array_equal(tensor, value):
            return name

    raise ConfigError(
        f"the hub could not write the model's file, because {alias!r} in its state dict is computed from trained"
        " parameters; compute it in forward instead"
    )


def _read_lineage(path: Path | None) -> str:
    if path is None:
        return ""
    with path.open("rb") as file:
        return model_file.read_lineage(file)


def _prepare_for_upload(export: FleetExport, notify: Callable[[str], None]) -> Signature:
    """Return the signature for the hub. It keeps a preprocessor that all devices share, since the model needs it."""
    signature = export.signature
    if "parties" in signature.recipe:
        return signature.without_statistics()

    if signature.without_statistics() != signature:
        holder = "the model that every device gets" if export.graphs.interface.applies_scaling else "the model's file"
        notify(f"{holder} includes the means and deviations with which [data] is preprocessed; no DP covers them")
    return signature


TRY_EXPORT.provide(_try_export)


WRITE_EXPORT.provide(write_export)
