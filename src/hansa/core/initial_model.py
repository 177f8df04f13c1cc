"""Warm start from a model file, named by the plan's ``[inputs] model``.

A model's :class:`~hansa.core.params.Params` hold only the tensors that parties send: the trained ones and the running
statistics. Every party builds the *frozen* parts itself, and ``layout.frozen`` is their fingerprint. A *base*, such as
the pretrained model under a LoRA adapter, is a frozen part that model files omit (``layout.omits_base``).

:func:`load_into_layout` therefore has two tasks. It takes the sent tensors from the file, and it verifies that the file
was trained on the same frozen parts: by their fingerprint if Hansa wrote the file, and otherwise by their values. Its
errors call the plan's model "here" and the file "there".
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256
from typing import Any, Final, Protocol, runtime_checkable

import numpy as np

from hansa.core.encoded_tensors import decode_tensors, encode_tensors
from hansa.core.examples import Examples
from hansa.core.learner import Learner, SupportsNativeModel, SupportsUnsharedTensors
from hansa.core.message import Message
from hansa.core.params import Layout, Params, mark_base_omitted
from hansa.core.rng import Key
from hansa.core.site import uses_site
from hansa.core.tensor import Array
from hansa.errors import ConfigError

SCHEME: Final = "sha256:"
"""The prefix of a plan input that names a model file by its hex SHA-256."""
GRAPHS: Final = "graphs"
UNTRAINED: Final = "untrained"
"""The inputs that ``hansa submit`` adds to a fleet's plan: its ONNX graphs, and its initial model unless that is a warm start."""
OTHER_MODEL: Final = "other_model"
"""The input with which an evaluation compares its model."""
LAYOUT_KEY: Final = "hansa.layout"
"""The key of the serialized layout in a model file's metadata."""
ADDED_LAYERS: Final = (
    "the trainer adds adapters, which the initial model lacks. Return get_peft_model(model, peft_config) from the model"
    " factory instead; or give the plan a [data] table of sample data, and use 'hansa submit --build-model'"
)
"""The error message for an initial model that lacks the layers that a party's trainer adds."""
_PEFT_PREFIX: Final = "base_model.model."
"""The prefix of every tensor's name in an adapter file of the ``peft`` library."""


def serialize_layout(layout: Layout) -> dict[str, Any]:
    """Convert a layout to JSON-compatible data for :func:`hansa.artifacts.model_file.build_params`."""
    data: dict[str, Any] = {
        "names": layout.names,
        "shapes": layout.shapes,
        "dtype": layout.dtype,
        "buffers": sorted(layout.buffers),
        "frozen": layout.frozen.hex(),
    }
    if layout.groups:
        data["groups"] = dict(layout.groups)
    if layout.scaling:
        data["scaling"] = layout.scaling.hex()
    if layout.bends:
        data["bends"] = layout.bends
    return data


def digest_weights(params: Params) -> str:
    """Return the SHA-256 of a model's layout and values. A site can check it, although it never gets the model's file."""
    digest = sha256(json.dumps(serialize_layout(params.layout), sort_keys=True).encode())
    digest.update(params.flat.ravel().view("u1").data)
    return digest.hexdigest()


def files_of(inputs: Mapping[str, str]) -> dict[str, str]:
    """Return the plan inputs that are model files, as digests by input name."""
    return {name: reference for name, reference in inputs.items() if reference.startswith(SCHEME)}


class InitialModel(Message, frozen=True):
    """The tensors of a model file, under their names in that file."""

    tag = "hansa.given-model/1"
    discloses = "nothing: it stays with the party that makes the first model"

    params: Params


@runtime_checkable
class SupportsGivenLayout(Protocol):
    """A learner that needs no model code on the server. If its ``init`` returns an empty model, an input defines it."""

    def adopt(self, given: Params) -> Params:
        """Return the initial model, given the tensors of a file or an earlier run."""
        ...

    def request_initial_model(self, data: Examples) -> Params:
        """Return the model that the party with this data would start from; a server cannot ask for it."""
        ...


@runtime_checkable
class ComparesFingerprints(Protocol):
    """A learner that can compare two fingerprints of frozen parts without building the model."""

    def adopt_fingerprint(self, model: Params, fingerprint: bytes) -> Params | None:
        """Do what :func:`adopt_frozen` does."""
        ...


@runtime_checkable
class SupportsInputFiles(Protocol):
    """A learner whose whole model is in the plan's input files. It gets them in place of the party's program."""

    def with_files(self, models: Mapping[str, Params], unshared: Mapping[str, Array]) -> Learner:
        """Return the learner with each file's model by input name, and with the tensors that their layouts do not list."""
        ...


@runtime_checkable
class SupportsAddedLayers(Protocol):
    """A learner whose parties may add layers to the model of ``init``, which only a machine with data can find."""

    def init_at_party(self, rng: Key, data: Examples) -> Params | None:
        """Return the initial model if the party with this data adds layers; None if ``init`` suffices."""
        ...

    def has_added_layers(self, params: Params) -> bool:
        """Return whether the parameters come from :meth:`init_at_party`."""
        ...


def has_added_layers(learner: object, params: Params) -> bool:
    """Return whether the parameters include layers that the learner's parties add."""
    return isinstance(learner, SupportsAddedLayers) and learner.has_added_layers(params)


def load_into_layout(learner: Learner, fresh: Params, given: Params) -> Params:
    """Load a file's tensors into the layout of the plan's model.

    *Guarantees*: every tensor that is trained or averaged comes from the file. The file's other tensors, such as frozen
    layers, equal the learner's own; only integer counters may differ. A ``peft`` adapter file records no base, so
    none is verified.

    Args:
        learner: the plan's learner.
        fresh: a freshly initialized model.
        given: the file's tensors.

    Raises:
        ConfigError: the file holds a different model; the message names the first mismatch.
    """
    has_fingerprint = bool(given.layout.frozen)
    if fresh.layout.omits_base and has_fingerprint:  # the file holds an adapter that Hansa trained
        return load_trained_tensors(learner, fresh, given)

    loaded = decode_tensors(given)
    layout = fresh.layout
    is_peft_adapter = layout.omits_base and all(name.startswith(_PEFT_PREFIX) for name in loaded)
    if is_peft_adapter and not set(layout.names).issubset(loaded):
        loaded = _rename_from_peft(loaded, layout)

    _check_sent_tensors(loaded, fresh)
    model = encode_tensors(layout, loaded)

    # What remains is to verify the parts of the model that are not in the flat vector.
    has_same_frozen_parts = is_peft_adapter or layout.frozen == given.layout.frozen
    has_only_sent_tensors = set(loaded) == set(layout.names)
    if has_same_frozen_parts and has_only_sent_tensors:
        return model

    if has_fingerprint:
        return _adopt_file_fingerprint(learner, model, given.layout)

    # A file without a fingerprint holds the values of the frozen parts.
    expected: Mapping[str, Array] = {}
    if isinstance(learner, SupportsUnsharedTensors):
        expected = learner.to_state_dict(model)

    # The user's own code loads its frozen weights at each party, so the file need not hold them.
    if uses_site(learner):
        expected = {name: tensor for name, tensor in expected.items() if name in loaded}

    _check_unsent_tensors(loaded, expected, model)
    return model


def _adopt_file_fingerprint(learner: Learner, model: Params, file_layout: Layout) -> Params:
    """Return ``model`` with the fingerprint of a file that Hansa wrote, if both freeze the same parts."""
    trained_in_file = set(file_layout.names) - file_layout.buffers
    only_in_file = sorted(trained_in_file - set(model.layout.names))
    if only_in_file:
        raise _make_mismatch_error(f"it trains {only_in_file[0]!r}, which is frozen or missing here")

    adopted = adopt_frozen(learner, model, file_layout.frozen)
    if adopted is None:
        raise _make_mismatch_error("the parts that are frozen here were others when it was trained")
    return adopted


def _rename_from_peft(loaded: Mapping[str, Array], layout: Layout) -> dict[str, Array]:
    """Return the tensors of a ``peft`` adapter file under the names that they have in ``layout``."""
    peft_names = {name: _to_peft_name(name) for name in layout.names}
    unmatched = sorted(loaded.keys() ^ set(peft_names.values()))
    if unmatched:
        raise _make_mismatch_error(f"only one of them trains {unmatched[0]!r}")
    return {name: loaded[peft_name] for name, peft_name in peft_names.items()}


def _to_peft_name(name: str) -> str:
    """Return a parameter's name in ``adapter_model.safetensors``, which omits wrappers and the adapter's name."""
    if _PEFT_PREFIX in name:
        name = name[name.index(_PEFT_PREFIX) :]
    return name.replace(".modules_to_save.", ".").replace(".default", "")


def _check_sent_tensors(loaded: Mapping[str, Array], fresh: Params) -> None:
    """Check that the file has finite values of the right shape for every tensor that is trained or averaged."""
    for name, tensor in fresh.tensors().items():
        if name not in loaded:
            first_name = next(iter(loaded), "")
            raise _make_mismatch_error(f"it has no {name!r}; its first tensor is {first_name!r}")
        if loaded[name].shape != tensor.shape:
            raise _make_mismatch_error(f"{name!r} has the shape {loaded[name].shape} there and {tensor.shape} here")
        if name not in fresh.layout.encoded and not np.isfinite(loaded[name]).all():
            raise ConfigError(f"[inputs] model: {name!r} has values in the file that are no finite numbers")


def adopt_frozen(learner: Learner, model: Params, fingerprint: bytes) -> Params | None:
    """Return ``model`` on the frozen parameters of an earlier run; None if the learner's own differ from them.

    A fingerprint includes the seed that builds the frozen parameters, so it differs between runs of one plan.
    """
    if fingerprint == model.layout.frozen:
        return model
    if isinstance(learner, ComparesFingerprints):
        return learner.adopt_fingerprint(model, fingerprint)

    both_have_frozen_parts = bool(fingerprint and model.layout.frozen)
    if not both_have_frozen_parts or not isinstance(learner, SupportsNativeModel):
        return None

    adopted = Params(model.flat, replace(model.layout, frozen=fingerprint))
    try:
        learner.to_native(adopted)  # rebuilds the frozen parameters and verifies them
    except ConfigError:
        return None

    return adopted


def load_trained_tensors(learner: Learner, fresh: Params, given: Params) -> Params:
    """Return a model that Hansa trained on the frozen base of ``fresh``, keeping the fingerprint that rebuilds it.

    Raises:
        ConfigError: its trained tensors or its base differ from the plan's.
    """
    layout = given.layout
    n_tensors = len(fresh.layout.names)
    has_other_count = layout.omits_base and len(layout.names) != n_tensors
    if has_other_count or layout.shapes[:n_tensors] != fresh.layout.shapes:
        raise _make_mismatch_error(f"it trains {given!r}, and the plan {fresh!r}")

    # A file may hold the base after the trained tensors, so only the leading tensors are kept.
    trained = replace(layout.without(layout.names[n_tensors:]), frozen=mark_base_omitted(layout.frozen))
    model = require_finite(Params(given.flat[: trained.size].copy(), trained))
    if isinstance(learner, SupportsNativeModel):
        learner.to_native(model)  # verifies the names and the base

    return model


def require_finite(model: Params) -> Params:
    """Return a warm-start model if all its values are finite.

    Raises:
        ConfigError: some are not.
    """
    for name, tensor in model.tensors().items():
        if not np.isfinite(tensor).all():
            raise ConfigError(f"[inputs] model: {name!r} has NaN or infinite values")
    return model


def _check_unsent_tensors(loaded: Mapping[str, Array], expected: Mapping[str, Array], model: Params) -> None:
    """Check that the file's unsent tensors match the learner's, and that none is missing if some are frozen."""
    for name in loaded:
        if name not in expected and name not in model.layout.names:
            raise _make_mismatch_error(f"this plan's model has no {name!r}")

    for name, tensor in expected.items():
        is_counter = tensor.dtype.kind in "iu"
        if name in model.layout.names or is_counter:
            continue
        if name not in loaded and model.layout.frozen:
            raise _make_mismatch_error(f"it has no {name!r}, which is frozen here")
        if name in loaded and not np.array_equal(loaded[name], tensor):
            raise _make_mismatch_error(f"{name!r}, which is not trained here, has other values there")


def _make_mismatch_error(detail: str) -> ConfigError:
    return ConfigError(f"[inputs] model: the file is of another model than this plan's: {detail}")
