"""Selection of a model's tensors, for algorithms with personal or frozen layers.

The user's patterns decide, or else the learner's declaration in :attr:`~hansa.core.params.Layout.groups`. A layout omits
a group that follows the convention: layers in forward order, with PyTorch's names.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any

from hansa.core.capabilities import get_capabilities, get_stage_facts
from hansa.core.examples import Examples
from hansa.core.learner import Learner
from hansa.core.model.layers import LayerGroup, SupportsLayers
from hansa.core.params import Layout, Params
from hansa.core.pipeline import stages
from hansa.core.protocol import Aggregation
from hansa.errors import ConfigError

_log = logging.getLogger(__name__)


def declare_groups(learner: Learner, params: Params, example: Examples, groups: Collection[LayerGroup]) -> Params:
    """Return ``params`` with the learner's declaration of ``groups`` in its layout.

    Raises:
        ConfigError: the head is needed, and the user's own program hides the model's graph.
    """
    layout = params.layout
    declared = {dtype: layout.groups[dtype] for dtype in layout.encoded.values()}
    for group in groups:
        names = learner.find_layers(group, params, example) if isinstance(learner, SupportsLayers) else None
        if names is None and group == "head":
            _report_unknown_head(learner, layout, example)
        if names is not None and names != _get_conventional(layout, group):
            declared[group] = tuple(name for name in layout.names if name in names)

    if declared == layout.groups:
        return params
    return Params(params.flat, replace(layout, groups=declared))


def list_stage_groups(aggregation: Aggregation[Any, Any]) -> list[LayerGroup]:
    """Return the layer groups that the stages of ``aggregation`` read from the layout."""
    return [group for stage in stages(aggregation) for group in get_stage_facts(stage).layer_groups]


def _report_unknown_head(learner: Learner, layout: Layout, example: Examples) -> None:
    """Reject a model whose output layer the learner cannot identify; only warn if its last layer can stand in."""
    last = layout.names[len(layout.names) - len(layout.buffers) - 1]
    problem = (
        f"{type(learner).__name__} cannot trace this model to find its output layer; set the protocol's head to names or"
        f" patterns of its tensors, such as {last!r}"
    )
    if not example.shape and get_capabilities(learner).lazy_data != "unsupported":
        raise ConfigError(problem)

    # Hansa's learners without find_layers list their layers in forward order.
    if isinstance(learner, SupportsLayers) or not type(learner).__module__.startswith("hansa."):
        _log.warning("%s. Until then, the head is the layer of that tensor, which is the last in the layout", problem)


def select_head(layout: Layout, patterns: Sequence[str]) -> frozenset[str]:
    """Return the names of the tensors that match any of ``patterns``, or of the output layer if none is given.

    >>> layout = Layout(("out.weight", "out.bias", "in.weight"), ((2, 3), (2,), (3, 2)), groups={"head": ("out.weight", "out.bias")})
    >>> sorted(select_head(layout, ())), sorted(select_head(layout, ["*.bias"]))
    (['out.bias', 'out.weight'], ['out.bias'])

    Raises:
        ConfigError: a pattern matches no tensor, or the model has one layer, so that nothing would be shared.
    """
    if patterns:
        return match_tensors(layout, patterns)

    names = _get_group(layout, "head")
    if names == frozenset(layout.names):
        raise ConfigError(
            "the model has one layer, so its head would be all of it; use a model of several layers, or Ditto"
        )

    return names


def match_tensors(layout: Layout, patterns: Sequence[str]) -> frozenset[str]:
    """Return the names of the tensors that match one of ``patterns``.

    Raises:
        ConfigError: a pattern matches no tensor.
    """
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in layout.names):
            raise ConfigError(f"the model has no tensor {pattern!r}; it has {', '.join(layout.names)}")
    return frozenset(name for name in layout.names if any(fnmatchcase(name, pattern) for pattern in patterns))


def select_batch_norm(layout: Layout) -> frozenset[str]:
    """Return the names of the tensors of all batch normalization layers.

    >>> names = ("0.weight", "1.weight", "1.bias", "1.running_mean", "1.running_var")
    >>> layout = Layout(names, ((3, 2), (3,), (3,), (3,), (3,)), buffers=frozenset(names[3:]))
    >>> sorted(select_batch_norm(layout))
    ['1.bias', '1.running_mean', '1.running_var', '1.weight']

    Raises:
        ConfigError: the model has none.
    """
    names = _get_group(layout, "batch_norm")
    if not names:
        raise ConfigError(
            "the model has no batch normalization, so no layer would stay with the parties; use FedAvg, and keep other"
            " layers local with the learner's roles"
        )

    return names


def _get_group(layout: Layout, group: LayerGroup) -> frozenset[str]:
    if group in layout.groups:
        return frozenset(layout.groups[group])
    return _get_conventional(layout, group)


def _get_conventional(layout: Layout, group: LayerGroup) -> frozenset[str]:
    """Return the tensors of a group that the layout omits."""
    if group == "first_dense":
        return frozenset(layout.list_dense_weights()[:1])

    if group == "head":
        trainable = [name for name in layout.names if name not in layout.buffers]
        layers = {_get_layer(trainable[-1])}
    elif group == "batch_norm":
        layers = {_get_layer(name) for name in layout.buffers if name.endswith("running_mean")}
    else:
        return frozenset()

    return frozenset(name for name in layout.names if _get_layer(name) in layers)


def _get_layer(tensor_name: str) -> str:
    """Return the layer of a tensor, such as ``"encoder.0"`` for ``"encoder.0.weight"``."""
    return tensor_name.rpartition(".")[0]
