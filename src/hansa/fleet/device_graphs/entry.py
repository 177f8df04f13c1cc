"""The checks that every export for devices shares, and the choice of the exporter for a learner."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from hansa.config.extras import Need, require
from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import Learner
from hansa.core.model.scaling import UNSCALED, Scaling
from hansa.core.params import Params
from hansa.data.signature.affine import Affine, add_scaling
from hansa.device.graph_files import GraphFiles
from hansa.errors import ConfigError
from hansa.learners.numpy import MLP, Linear, Softmax


def export_graphs(
    learner: Learner,
    params: Params,
    example: Examples,
    *,
    features: Sequence[str] = (),
    classes: Sequence[str] = (),
    prefix: bool = False,
    recipe: Mapping[str, Any] | None = None,
    warn: Callable[[str], object] = lambda _: None,
) -> GraphFiles:
    """Return the training and inference graphs of a model.

    *Guarantees*: in ONNX Runtime, the graphs matched the learner's gradient, loss, outputs and accuracy on synthetic full
    and padded batches. They hold neither examples nor trainable parameters, and equal arguments give equal bytes.

    >>> import numpy as np
    >>> from hansa.core.rng import Key
    >>> learner, example = Softmax(classes=3, batch_size=8), Examples(np.zeros((1, 4)), np.zeros(1, np.int64))
    >>> interface = export_graphs(learner, learner.init(Key.root(0), example), example).interface
    >>> interface.rows, interface.x.shape, interface.is_classifier
    (8, (4,), True)

    Args:
        learner: ``Linear``, ``Softmax``, ``MLP`` or ``Torch``.
        params: the model. Its frozen parameters and buffers become a part of the files.
        example: gives the shapes and types of the inputs and targets. It needs no rows.
        features, classes: the names of the input's columns and of the classes, for the app.
        prefix: whether to move the preprocessing and a frozen encoder into a forward-only graph, and other frozen weights
            into one file. Without it, the two graphs each hold all frozen weights, and need only device protocol 1.
        recipe: with ``prefix``, the preprocessor of the data, as for :func:`hansa.export.to_onnx`.
        warn: is told why a frozen encoder has to stay outside the prefix.

    Raises:
        MissingExtra: the ``export`` extra is not installed.
        ConfigError: devices cannot train this model, or a graph disagrees with the learner.
    """
    require("the export of a model for devices", [Need("export", ("onnx", "onnxruntime"))])
    _check_example(example)

    name = type(learner).__name__
    if get_learner_facts(learner).has_dp_sgd:
        raise ConfigError(
            f"devices do not run DP-SGD, since a fleet protects each device as a whole; remove {name}.dp_sgd"
        )

    # A model that sites have trained may have an input layer of its own, which follows the data's preprocessing.
    data_affine = affine = Affine.of(recipe if prefix and recipe else {})
    if prefix and params.layout.scaling and Scaling.of(params).target == UNSCALED:
        affine = Affine.of(add_scaling(recipe or {}, Scaling.of(params)))
        params = params.with_scaling(b"")
    is_scaled = affine.scales or affine.imputes

    # A Torch learner can only exist if its module has been imported, so the other learners need no PyTorch.
    torch_learners = sys.modules.get("hansa.learners.torch.learner")
    if isinstance(learner, Linear | Softmax | MLP):
        from hansa.fleet.device_graphs.dense import export_dense

        files = export_dense(learner, params, example, prefix=prefix, is_scaled=is_scaled)
    elif torch_learners is not None and isinstance(learner, torch_learners.Torch):
        from hansa.fleet.device_graphs.pytorch.model import export_torch

        files = export_torch(learner, params, example, prefix=prefix, is_scaled=is_scaled, warn=warn)
    else:
        raise ConfigError(f"devices cannot run the learner {name}; use torch, linear, softmax or mlp")

    if is_scaled:
        from hansa.fleet.device_graphs.prefix import prepend_scaling

        files = prepend_scaling(files, affine)._replace(data_scaling=msgspec.json.encode(data_affine.to_recipe()))

    interface = msgspec.structs.replace(files.interface, features=tuple(features), classes=tuple(classes))
    return files._replace(interface=interface)


def _check_example(example: Examples) -> None:
    """Check that an example is one input tensor of a fixed shape, with a target."""
    if isinstance(example, LocalData) or not all(example.shape):
        raise ConfigError(
            "a model for devices takes one tensor of a fixed shape, but the data is read lazily or has no such shape;"
            " load it as arrays, pad sequences to one length, and split several inputs inside the model's forward"
        )
    if not example.labelled:
        raise ConfigError(
            "a model for devices trains on inputs and targets, but the data has no targets; name a target"
        )
