"""A script's model at the node: the initial parameters, and the update that an answer amounts to."""

from __future__ import annotations

import fnmatch
import math
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np
from safetensors.numpy import save_file

from hansa.client.description import Description, Snapshot
from hansa.client.frozen import HALF_RTOL, RTOL, is_same_sketch
from hansa.core.encoded_tensors import decode_tensors, encode_tensors, mark_encoded, subtract_encoded
from hansa.core.learner.script_reports import describe_frozen
from hansa.core.model.roles import TensorRole, TensorSpec, make_layout, match_role, override_roles
from hansa.core.params import Params
from hansa.core.platforms import make_private_folder, replacing
from hansa.core.tensor import HALF_DTYPES, Array, all_finite, rounded
from hansa.errors import ConfigError
from hansa.learners.script.process import Answer, Fault

Roles = Mapping[str, TensorRole]
OWN_ROLES: Final = ("constant", "counter", "local")
"""The roles with which a plan lets a frozen tensor differ between the parties."""
_FINAL_MODEL: Final = "federated.safetensors"
"""Scripts often write a ``model.safetensors`` of their own."""
_UNSENT_ROLES: Final = ("frozen", "constant", "counter")


def read_initial_model(answer: Answer, roles: Roles) -> Params:
    """Return the model with which a script has answered a task of the kind ``initialize``."""
    tensors = {name: answer.file.get_tensor(name) for name in answer.header["names"]}
    description = Description.decode(answer.header.get("description", "").encode())
    return build_params(Snapshot(tensors, answer.header["statistics"], description), roles)


def build_params(snapshot: Snapshot, roles: Roles) -> Params:
    """Return the tensors that are exchanged under the plan's ``roles``, with the description of the others."""
    tensors, statistics, description = snapshot
    specs = [
        TensorSpec(name, tensor.shape, tensor.dtype.name, "statistic" if name in statistics else "trainable")
        for name, tensor in tensors.items()
    ]

    # The initial model may already lack the tensors that are never sent, so their patterns need not match.
    patterns = {}
    for pattern, role in roles.items():
        is_unsent = role in _UNSENT_ROLES or (role == "local" and fnmatch.filter(description.unsent, pattern))
        if fnmatch.filter(tensors, pattern) or not is_unsent:
            patterns[pattern] = role

    specs = override_roles(specs, patterns)
    layout = make_layout(specs)
    description.add_unsent({spec.name: (tensors[spec.name], spec.role) for spec in specs if spec.role in _UNSENT_ROLES})

    # A run that cannot exchange integers leaves them out of its layout, and then needs their initial values.
    description.add_unsent(
        {name: (tensors[name], "counter") for name in layout.names if tensors[name].dtype.kind != "f"}
    )

    dtype = "float64" if layout.dtype == "float64" else "float32"
    layout = mark_encoded(replace(layout, dtype=dtype, frozen=description.encode()), tensors)
    params = encode_tensors(layout, tensors)
    if not all_finite(params.flat):
        raise ConfigError(
            "Script: the initial model has NaN or infinite values; if they belong to a mask, give it the role 'statistic'"
        )

    return params


def complete_tensors(params: Params) -> dict[str, Array]:
    """Return a model's tensors with their aliases, and with the unsent ones whose values its description holds."""
    description = read_description(params.layout.frozen)
    known = {name: entry for name, entry in description.unsent.items() if entry.values and not entry.is_random}
    tensors = {name: np.asarray(entry.read()) for name, entry in known.items()} | decode_tensors(params)
    if description.is_nested:
        return tensors
    return tensors | {path: tensors[name] for path, name in description.list_names().items() if name in tensors}


def save_final_model(params: Params, output: Path) -> None:
    """Write the run's final model into a site's output folder, with the tensors of the run's model file."""
    make_private_folder(output.parent)
    output.mkdir(exist_ok=True)

    tensors = {name: np.asarray(tensor, order="C") for name, tensor in complete_tensors(params).items()}
    with replacing(output / _FINAL_MODEL) as draft:
        save_file(tensors, draft)


def read_description(encoded: bytes) -> Description:
    """Return the description that a model's layout holds.

    Raises:
        ConfigError: it is malformed.
    """
    try:
        description = Description.decode(encoded)
        description.list_names()
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise ConfigError(f"Script: the model's description of its tensors is damaged: {error}") from None
    return description


def check_frozen(answer: Answer, description: Description, roles: Roles) -> dict[str, float]:
    """Compare a script's frozen weights with the initial model's.

    Returns:
        The scalars by which the server compares the parties on the weights that the initial model does not determine.
    """
    supplied = set(answer.header.get("supplied", ()))
    projection = 0.0
    tolerances = []
    for name, sketch in sorted(answer.header.get("sketches", {}).items()):
        if match_role(name, roles) in OWN_ROLES:
            continue

        entry = description.unsent.get(name)
        if entry is None or entry.sketch is None or (entry.is_random and name not in supplied):
            projection += float(sketch["projections"][0])
            tolerances.append(float(sketch["norm"]) * (HALF_RTOL if sketch["dtype"] in HALF_DTYPES else RTOL))
        elif not is_same_sketch(entry.sketch, sketch):
            raise Fault(
                "has other frozen weights than the run's model",
                f"{name!r} differs; load the same pretrained weights everywhere, or build them from one seed. If each site"
                " is meant to have its own, give them the role 'constant' in the learner's roles",
            )

    return describe_frozen(projection, math.hypot(*tolerances)) if tolerances else {}


def compute_delta(params: Params, answer: Answer, returns_model: bool) -> Array:
    """Return the change of the script's model, or with ``returns_model`` the model itself: shape (size,).

    A tensor that the answer lacks is unchanged.
    """
    dtypes: dict[str, str] = answer.header["dtypes"]
    start = decode_tensors(params)

    # Unlike zeros_like, zeros does not write to the new memory.
    delta = params.flat.copy() if returns_model else np.zeros(params.flat.shape, params.flat.dtype)
    for name, view in params.layout.views(delta).items():
        if name not in dtypes:
            continue

        # Unless the view's own values are still needed, reading into it saves an array as large as the tensor.
        is_added = answer.header["is_delta"] or name in params.layout.encoded
        trained = answer.file.get_tensor(name, buffer=None if is_added else view)
        if trained.shape != view.shape:
            raise Fault("sent a wrong shape", f"{name!r} has shape {trained.shape}, expected {view.shape}")

        with np.errstate(over="ignore", invalid="ignore"):
            if name in params.layout.encoded:
                values = _add_difference(start[name], trained) if answer.header["is_delta"] else trained
                view += subtract_encoded(params, name, values)
            elif answer.header["is_delta"]:
                view += trained
            elif returns_model and trained.dtype.kind == "f":
                view[...] = trained
            elif trained.dtype.kind == "f":  # a counter that a model file included stays unchanged
                np.subtract(trained, _round_to(start[name], dtypes[name]), out=view, casting="same_kind")

        if not all_finite(view):
            raise Fault("sent NaN or infinity", f"in {name!r}")

    return delta


def has_trained(params: Params, answer: Answer) -> bool:
    """Return whether an answer holds other trainable tensors than its task did."""
    if not answer.header["dtypes"]:
        return False
    return bool(compute_delta(params, answer, returns_model=False)[: params.layout.trained].any())


def check_tensor_names(answer: Answer, expected: Collection[str], roles: Roles, optional: Collection[str]) -> None:
    """Check that the script sent all expected tensors, and no other floating-point tensor that should be shared.

    ``optional`` holds the glob patterns of those that it may omit.
    """
    dtypes: dict[str, str] = answer.header["dtypes"]
    if not dtypes:
        raise Fault(
            "sent no model",
            "pass the trained one to send(), or only evaluate, with CrossSiteEvaluation(local_models=False)",
        )

    for name in expected:
        if name not in dtypes and not any(fnmatch.fnmatchcase(name, pattern) for pattern in optional):
            raise Fault("sent wrong tensor names", f"{name!r} is missing; it sent {list(dtypes)[:5]}")

    for name, dtype in dtypes.items():
        if name not in expected and "float" in dtype and match_role(name, roles) not in _UNSENT_ROLES:
            raise Fault(
                "sent wrong tensor names",
                f"the run's model has no {name!r} that is trained; make it trainable in the initial model, or if it is"
                " frozen or constant, say so in the learner's roles",
            )


def _add_difference(start: Array, difference: Array) -> Array:
    """Return the values of an encoded tensor that a script has sent as a difference. That of two equal infinities is NaN."""
    if start.dtype == np.bool_:
        return np.asarray(start != difference.astype(np.bool_))
    if start.dtype.kind in "iu":  # the script's subtraction may have wrapped around
        return np.asarray(start + difference.astype(start.dtype))
    return np.where(np.isnan(difference) & ~np.isfinite(start), start, start + difference)


def _round_to(array: Array, dtype: str) -> Array:
    """Return the values as the script held them, so that rounding to a narrower dtype is not taken for an update."""
    if dtype in HALF_DTYPES:
        return rounded(array.astype(np.float32, copy=False).ravel(), HALF_DTYPES[dtype]).reshape(array.shape)
    return array.astype(dtype, copy=False)
