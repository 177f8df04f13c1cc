"""What a run folder of 0.1.0 lacks, recovered from its other files: the model's layout and ``features.json``.

The layout is the order of the model's tensors, and which of them are buffers. :func:`assemble` reads it from the
checkpoint or guesses it from the tensors' names, and :func:`order_for` corrects it once the learner is known.
:func:`recover_features` describes the model's input from the plan's data, or else from the tensors' shapes.
"""

from __future__ import annotations

import contextlib
import json
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from hansa.core.examples import Examples
from hansa.core.file_format import MAGIC
from hansa.core.learner import Learner, SupportsNativeModel
from hansa.core.message import fields_of
from hansa.core.params import Layout, Params
from hansa.core.renames.interfaces import with_standard_names
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, MessageError

if TYPE_CHECKING:
    from hansa.data import FederatedData
    from hansa.plan import Plan

BEGUN_BY: Final = "begun_by"
"""The key in the settings of ``status.json`` under which a resumed run names the earlier release that began it."""
_SNAPSHOT_START: Final = 40
"""The offset of the snapshot in a checkpoint of version 1."""
_TAG_OFFSET: Final = 20
"""The offset of the tag in the snapshot's frame."""
_SNAPSHOT_TAG: Final = b"hansa.snapshot/1"
_BUFFER_SUFFIXES: Final = ("running_mean", "running_var")
_WEIGHT_PREFIXES: Final = ("weight", "coef")
_TOLERANCE: Final = 1e-3
"""The tolerance for a metric that is computed again, perhaps on another processor."""


def is_version_1(checkpoint: bytes | memoryview) -> bool:
    """Return whether the content of a checkpoint file is that of 0.1.0."""
    tag_start = _SNAPSHOT_START + _TAG_OFFSET
    return checkpoint[tag_start : tag_start + len(_SNAPSHOT_TAG)] == _SNAPSHOT_TAG


def find_origin(folder: Path) -> str:
    """Return ``"0.1.0"`` or ``"0.2.0"`` if that release began the run in a folder, even if it was resumed since; else ``""``."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        with (folder / "checkpoint.bin").open("rb") as file:
            start = file.read(128)
        if not start.startswith(MAGIC):
            return "0.1.0" if is_version_1(start) else "0.2.0"

        # A later release wrote the checkpoint. If it resumed an earlier release's run, it recorded that.
        return str(json.loads((folder / "status.json").read_bytes())["settings"][BEGUN_BY])
    return ""


def learner_of_0_1(learner: Learner) -> Learner:
    """Return the learner that trains as 0.1.0 did, so that its runs end as they would have without interruption."""
    if "restarts_schedule" in getattr(learner, "__dataclass_fields__", {}):
        return replace(learner, restarts_schedule=True)  # type: ignore[type-var]
    return learner


def assemble(tensors: Mapping[str, Array], folder: Path) -> Params:
    """Return the parameters of a model file without a layout; safetensors has sorted its tensors by name.

    Their order is that in the folder's checkpoint. Without one it is by layer, with weights before biases and batch
    normalization statistics last, which is right for the NumPy learners and for ``nn.Sequential``.
    """
    names, buffers = _read_order_from_checkpoint(folder / "checkpoint.bin")
    if set(names) != set(tensors):
        names = sorted(tensors, key=_layer_sort_key)
        buffers = [name for name in tensors if name.endswith(_BUFFER_SUFFIXES)]
    return _arrange(tensors, names, buffers)


def order_for(learner: Learner, params: Params) -> Params:
    """Return parameters from :func:`assemble` in the order of the learner that trained them."""
    tensors = params.tensors()
    if type(learner).__module__.startswith("hansa.learners.torch") and isinstance(learner, SupportsNativeModel):
        return _order_as_torch_module(with_standard_names(learner).to_native(params), params, tensors)

    for _, layout in _probe_layouts(learner, params):
        if set(layout.names) == set(tensors):
            return _arrange(tensors, list(layout.names), list(layout.buffers))
    return params


def _order_as_torch_module(module: Any, params: Params, tensors: Mapping[str, Array]) -> Params:
    """Return the parameters in the order of a PyTorch module, or unchanged if its tensors have other names.

    :func:`_probe_layouts` cannot serve here, because a PyTorch learner needs the true input shape for ``init``.
    """
    trained = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
    frozen = [name for name, parameter in module.named_parameters() if not parameter.requires_grad]
    buffers = frozen + [name for name, _ in module.named_buffers() if name in tensors]
    if {*trained, *buffers} == set(tensors):
        return _arrange(tensors, trained + buffers, buffers)
    return params


def recover_features(
    folder: Path, plan: Plan, params: Params, parties: object, metrics: Mapping[str, float]
) -> dict[str, Any]:
    """Return what can be known of a missing ``features.json``: all from the plan's ``[data]``, or else the input width.

    Args:
        folder, plan, params: of the run.
        parties, metrics: its recorded number of parties, and the metrics of its last round.

    Raises:
        ConfigError: the plan's data have changed since the run, so their scales and categories may be others.
    """
    from hansa.artifacts.prediction import described
    from hansa.simulation.plan_data import load_data

    try:
        data = load_data(plan)
    except ConfigError:
        return _infer_input_shape(plan.learner, params)

    if parties != len(data) or not _reproduces_metrics(metrics, plan.learner, params, data):
        raise ConfigError(
            f"{folder} has no features.json, and the data of its plan no longer give the recorded test metrics;"
            f" restore the data that the run was trained on, or use hansa.read_run({str(folder)!r}).model()"
        )

    return described(data)


def _infer_input_shape(learner: Learner, params: Params) -> dict[str, Any]:
    """Return the ``shape`` entry of ``features.json`` if exactly one input width gives these tensors; else nothing."""
    shapes = dict(zip(params.layout.names, params.layout.shapes, strict=True))

    widths = set()
    for width, layout in _probe_layouts(learner, params):
        if dict(zip(layout.names, layout.shapes, strict=True)) == shapes:
            widths.add(width)

    return {"shape": list(widths)} if len(widths) == 1 else {}


def _reproduces_metrics(recorded: Mapping[str, float], learner: Learner, params: Params, data: FederatedData) -> bool:
    """Return whether the model still has its recorded test metrics on ``data``."""
    if not len(data.central_test):
        return True

    for name, value in learner.evaluate(params, data.central_test).items():
        # A metric that was not recorded passes, because every comparison with NaN is false.
        recorded_value = recorded.get(f"test_{name}", math.nan)
        if abs(value - recorded_value) > _TOLERANCE * max(1.0, abs(recorded_value)):
            return False
    return True


def _probe_layouts(learner: Learner, params: Params) -> Iterator[tuple[int, Layout]]:
    """Initialize the learner on dummy data of every plausible shape, and yield each input width with its layout.

    Any dimension of any tensor may be the input width or the number of classes. The last target is for regression.
    """
    sizes = sorted({size for shape in params.layout.shapes for size in shape})
    targets = [np.arange(max(size, 2)) for size in sizes] + [np.array([0.5, 1.5], np.float32)]
    for width in sizes:
        for y in targets:
            with contextlib.suppress(Exception):  # a learner may reject a wrong guess in any way
                examples = Examples(np.ones((len(y), width), np.float32), y)
                yield width, learner.init(Key.root(0), examples).layout


def _read_order_from_checkpoint(path: Path) -> tuple[list[str], list[str]]:
    """Return the names of the model's tensors and of its buffers in a checkpoint of 0.1.0; empty without one."""
    with contextlib.suppress(OSError, MessageError, LookupError, TypeError):
        content = memoryview(path.read_bytes())
        if is_version_1(content):
            # The model is in the state of the party that saved the checkpoint, one of the snapshot's messages.
            snapshot = fields_of(content[_SNAPSHOT_START:])
            state_index = snapshot["states"][snapshot["starter"]]
            params = fields_of(snapshot["letters"][state_index])["params"]
            return params["names"], params["buffers"]
    return [], []


def _layer_sort_key(name: str) -> tuple[list[str], bool, str]:
    """Return a key that sorts tensor names by layer, with layer 2 before layer 10, and a layer's weights first."""
    *layer_path, tensor_name = name.split(".")
    padded_path = [re.sub(r"\d+", lambda digits: digits[0].zfill(9), part) for part in layer_path]
    is_weight = tensor_name.startswith(_WEIGHT_PREFIXES)
    return padded_path, not is_weight, tensor_name


def _arrange(tensors: Mapping[str, Array], names: list[str], buffers: list[str]) -> Params:
    """Return the tensors as parameters in the order of ``names``."""
    has_float64 = any(tensor.dtype == np.float64 for tensor in tensors.values())
    dtype = "float64" if has_float64 else "float32"
    return Params.of({name: tensors[name] for name in names}, buffers, dtype)
