"""A run's initial model: a fresh one, or one that the plan's ``[inputs]`` take from a file or an earlier run.

The runtime passes each input to a party as a message, called ``earlier`` below: an :class:`InitialModel` for a file, and
the party's own final state for an earlier run. The input ``model`` must match the learner's whole model, whereas
``layers`` supplies only the tensors that match. :mod:`hansa.core.initial_model` explains frozen parts and bases.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Protocol, runtime_checkable

import numpy as np

from hansa.core.encoded_tensors import omit_buffers
from hansa.core.examples import Examples
from hansa.core.initial_model import (
    InitialModel,
    SupportsGivenLayout,
    adopt_frozen,
    has_added_layers,
    load_into_layout,
    load_trained_tensors,
    require_finite,
)
from hansa.core.learner import Learner, TreeLearner
from hansa.core.message import Message, wire_size
from hansa.core.model.bends import SupportsBends, add_bends
from hansa.core.params import Layout, Params
from hansa.core.party.interface import Party
from hansa.core.rng import Key
from hansa.errors import ConfigError


@runtime_checkable
class HasParams(Protocol):
    """A state that holds a model."""

    @property
    def params(self) -> Params:
        """The model."""
        ...


@runtime_checkable
class _SupportsOtherNames(SupportsGivenLayout, Protocol):
    """A learner that also trains models whose tensors have other names than it gives them itself."""

    def has_other_names(self, given: Params, fresh: Params) -> bool:
        """Return whether ``given`` has such names, while ``fresh`` has the current ones."""
        ...


def get_initial_model(me: Party, learner: Learner, rng: Key, example: Examples) -> Params:
    """Return the initial model: from the run or file named by ``[inputs] model``, or else freshly initialized.

    With ``[inputs] layers``, a fresh model copies every tensor of the named model that matches in name and shape.
    A model whose layout omits its frozen base is taken as it is, without calling the learner. A model keeps the bends that
    it has, and otherwise gets those of the plan.

    Args:
        me: the party, whose final state in the earlier run holds the model.
        learner: initializes the fresh model.
        rng, example: the arguments of :meth:`hansa.core.learner.Learner.init`.

    Raises:
        ConfigError: the earlier model's layout differs from the learner's, or none of its layers match, or the model
            exceeds this party's message limit.
    """
    earlier = None if "layers" in me.inputs else me.inputs.get("model")
    if isinstance(earlier, HasParams) and earlier.params.layout.omits_base:
        # learner.init would build the base, so the parties verify the layout instead.
        if isinstance(learner, SupportsGivenLayout):
            model = learner.adopt(earlier.params)
        else:
            model = require_finite(earlier.params)
    else:
        model = apply_inputs(me.name, me.inputs, learner, learner.init(rng, example))

    model = add_bends(learner, model, me.data.bends)
    require_fits(me, model)
    return model


def require_fits(me: Party, params: Params, copies: int = 1, remedy: str = "train fewer parameters") -> None:
    """Check that a checkpoint or result with ``copies`` of a model fits into one of this party's messages.

    Raises:
        ConfigError: it does not.
    """
    limit = me.max_message_bytes
    if not limit:
        return

    size = copies * wire_size(InitialModel(params))
    if size > limit:
        subject = "the model takes" if copies == 1 else f"a checkpoint or result holds {copies} models and takes"
        raise ConfigError(
            f"message too large: {subject} {size:,} bytes, but [limits] max_message_size of {me.name!r} is"
            f" {limit:,}; ask the machine's owner to raise it, or {remedy}"
        )


def apply_inputs(party: str, inputs: Mapping[str, Message], learner: Learner, fresh: Params) -> Params:
    """Return the initial model as :func:`get_initial_model` does, given the party's inputs and a fresh model."""
    earlier = inputs.get("model")

    # A learner without model code on the server initializes an empty model, so the input defines the layout.
    if not fresh.size and isinstance(learner, SupportsGivenLayout):
        return _adopt_given_model(learner, earlier)

    # The fresh model may lack the layers that the parties add, so they verify the layout instead.
    if isinstance(earlier, HasParams) and has_added_layers(learner, earlier.params):
        return require_finite(earlier.params)

    if earlier is not None and "layers" in inputs:
        raise ConfigError("[inputs] model names a whole model, so remove layers")
    if isinstance(earlier, HasParams):
        fresh = _adopt_bends(learner, fresh, earlier.params.layout)
        fresh = fresh.with_scaling(earlier.params.layout.scaling)
    if earlier is not None:
        return _load_whole_model(party, earlier, learner, fresh)
    if "layers" in inputs:
        return _copy_layers(party, inputs["layers"], learner, fresh)
    return fresh


def _adopt_bends(learner: Learner, fresh: Params, earlier: Layout) -> Params:
    """Return ``fresh`` with the bends of an earlier model, if that reads as many features."""
    if not isinstance(learner, SupportsBends) or _count_features(earlier) != _count_features(fresh.layout):
        return fresh
    return add_bends(learner, fresh, earlier.bends)


def _count_features(layout: Layout) -> int:
    """Return the number of features that a dense network reads; 0 for another layout."""
    first_shape = layout.shapes[0] if layout.shapes else ()
    return first_shape[1] - len(layout.bends) if len(first_shape) == 2 else 0


def _adopt_given_model(learner: SupportsGivenLayout, earlier: Message | None) -> Params:
    """Return the model of ``[inputs] model`` for a learner that cannot initialize one."""
    if not isinstance(earlier, HasParams):
        raise ConfigError(
            "the plan has no initial model. Run the script once with HANSA_SAVE_MODEL=initial.safetensors and set"
            ' [inputs] model = "file:initial.safetensors", or set initial in [learner]. For a Flower'
            " app, 'hansa import flower' writes the file, and for HuggingFace, 'hansa model init'"
        )
    return learner.adopt(earlier.params)


def _load_whole_model(party: str, earlier: Message, learner: Learner, fresh: Params) -> Params:
    """Return the model of ``[inputs] model``, which is a file's or a party's final state, if it fits ``fresh``."""
    if isinstance(learner, TreeLearner):
        has_fresh_layout = isinstance(earlier, HasParams) and earlier.params.layout == fresh.layout
        if not has_fresh_layout:
            raise ConfigError(
                "[inputs] model: a new run cannot start from boosted trees; to add trees, resume the earlier run with more rounds"
            )

    if (
        isinstance(learner, _SupportsOtherNames)
        and isinstance(earlier, HasParams)
        and learner.has_other_names(earlier.params, fresh)
    ):
        return learner.adopt(earlier.params)

    if isinstance(earlier, HasParams):
        fresh = _omit_missing_buffers(fresh, earlier.params.layout)
    if isinstance(earlier, InitialModel):
        return load_into_layout(learner, fresh, earlier.params)

    problem = f"[inputs] model: the state of '{party}' in the earlier run holds no model of this plan's learner"
    if not isinstance(earlier, HasParams):
        raise ConfigError(problem)

    layout = earlier.params.layout
    if fresh.layout.omits_base and layout.frozen:
        return load_trained_tensors(learner, fresh, earlier.params)

    # The fingerprint of the frozen parts differs between runs of one plan, so it is checked separately.
    if replace(layout, frozen=fresh.layout.frozen) != fresh.layout:
        raise ConfigError(problem)
    if adopt_frozen(learner, fresh, layout.frozen) is None:
        raise ConfigError(f"{problem}: it was trained on other frozen parameters")
    return earlier.params


def _omit_missing_buffers(fresh: Params, earlier: Layout) -> Params:
    """Return ``fresh`` without the buffers that the stored model lacks because of their dtype.

    Its parties built those themselves, and the trained weights fit only such values.
    """
    layout = fresh.layout
    candidates = frozenset(layout.encoded) if layout.dtype == earlier.dtype else layout.buffers
    missing = candidates.difference(earlier.names)
    if not missing:
        return fresh

    reduced = omit_buffers(fresh, missing)
    return Params(reduced.flat, replace(reduced.layout, dtype=earlier.dtype)).replaced(reduced.flat)


def _copy_layers(party: str, earlier: Message, learner: Learner, fresh: Params) -> Params:
    """Return ``fresh`` with each tensor of ``[inputs] layers`` that matches one of its own in name and shape."""
    source = earlier.params if isinstance(earlier, HasParams) else Params.of({})
    fresh = _adopt_bends(learner, fresh, source.layout)

    # Layers fit only the frozen parts that they were trained with.
    target = adopt_frozen(learner, fresh, source.layout.frozen)
    copied = {}
    if target is not None:
        shapes = dict(zip(target.layout.names, target.layout.shapes, strict=True))
        copied = {name: tensor for name, tensor in source.tensors().items() if shapes.get(name) == tensor.shape}

    if target is None or not copied:
        where = "the file" if isinstance(earlier, InitialModel) else f"the state of '{party}' in the earlier run"
        raise ConfigError(
            f"[inputs] layers: {where} holds no layer of this plan's model, or of one with other frozen parts"
        )

    tensors = target.tensors() | copied
    return target.replaced(np.concatenate([np.ravel(tensor) for tensor in tensors.values()]))
