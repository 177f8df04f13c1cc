"""The comparison of exported graphs, run in ONNX Runtime, with the learner's own results."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import numpy as np

from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.device.graph_files import GraphFiles
from hansa.errors import ConfigError

_TOLERANCE: Final = 1e-3
"""The largest error of a result, or of one tensor's gradient, relative to its L2 norm."""
_ROUNDING: Final = 1e-5
"""The error that rounding may add. A gradient that is zero in theory, such as that of attention's key bias, consists of it."""
_ATTEMPTS: Final = 3
"""Rounding can put a value on the other side of a ReLU's kink or of a tie. Unlike a fault, that does not recur in a new batch."""
_PERTURBATION: Final = 0.1
_LOG_ONLY_FATAL: Final = 4


class Trial(NamedTuple):
    """A batch without padding, and what the learner computes for it.

    Args:
        x, y: the examples.
        noise: the training graph's input of that name.
        training, inference: the expected outputs of each graph, by name.
    """

    x: Array
    y: Array
    noise: Array
    training: Mapping[str, Any]
    inference: Mapping[str, Any]


RunTrial = Callable[[Params, int, np.random.Generator], Trial]
"""Draws a number of synthetic examples, and runs the learner on them with the given parameters."""


def check_graphs(files: GraphFiles, params: Params, run_trial: RunTrial) -> None:
    """Check the graphs on a full and on a padded batch.

    Raises:
        ConfigError: ONNX Runtime cannot run a graph, or its results differ from the learner's.
    """
    rows = files.interface.rows
    training = _load(files.training)
    inference = _load(files.inference)
    prefix = _load(files.prefix) if files.prefix else None
    rng = Key.root(0).generator()

    def find_mismatch(count: int) -> str | None:
        perturbed = _perturb(params, rng)
        trial = run_trial(perturbed, count, rng)
        feeds = {
            "parameters": perturbed.flat[: params.layout.trained].astype(np.float32),
            "x": pad_batch(trial.x, rows).astype(files.interface.x.dtype),
            "y": pad_batch(trial.y, rows).astype(files.interface.y.dtype),
            "weight": (np.arange(rows) < count).astype(np.float32),
            "noise": trial.noise,
            "frozen": np.frombuffer(files.frozen, "<f4"),
        }
        if prefix is not None:
            feeds["encoded"] = pad_batch(_run(prefix, {"x": feeds["x"][:count]})["encoded"], rows)

        for kind, session, expected in (
            ("training", training, trial.training),
            ("inference", inference, trial.inference),
        ):
            results = _run(session, feeds)
            if "output" in results:
                results["output"] = results["output"][:count]
            for mismatch in _list_mismatches(results, expected, params.layout):
                return f"on a batch of {count} examples, the {kind} graph's {mismatch}"

        # A single example may take another branch. Only its output is compared, since a loss may need several.
        first = _run(inference, {**feeds, "weight": (np.arange(rows) < 1).astype(np.float32)})["output"][:1]
        for mismatch in _list_mismatches({"output": first}, {"output": trial.inference["output"][:1]}, params.layout):
            return f"on a single example, the inference graph's {mismatch}"
        return None

    for count in (rows, (rows + 1) // 2):
        mismatches = []
        while (mismatch := find_mismatch(count)) is not None:
            mismatches.append(mismatch)
            if len(mismatches) == _ATTEMPTS:
                raise ConfigError(
                    f"the export for devices disagrees with the learner: {mismatches[0]}; make the model and the loss depend"
                    " only on their arguments and parameters, and not on the number of examples or on counts over a batch"
                )


def pad_batch(examples: Array, rows: int) -> Array:
    """Return a batch of ``rows`` examples, filled up with its first one as on a device."""
    padding = np.repeat(examples[:1], rows - len(examples), axis=0)
    return np.concatenate([examples, padding])


def _perturb(params: Params, rng: np.random.Generator) -> Params:
    """Return nearby parameters. Initial ones are often zero, which would hide most of a wrong gradient."""
    flat = params.flat.copy()
    for name, tensor in params.layout.views(flat).items():
        if name not in params.layout.buffers and tensor.size:
            magnitude = max(float(np.abs(tensor).mean()), _PERTURBATION)
            tensor += _PERTURBATION * magnitude * rng.standard_normal(tensor.shape, np.float32)
    return params.replaced(flat)


def _list_mismatches(results: Mapping[str, Array], expected: Mapping[str, Any], layout: Layout) -> Iterator[str]:
    """Yield a description of each result that differs. A gradient is compared by tensor, so a large one hides no small one."""
    for name, result in results.items():
        reference = np.asarray(expected[name], np.float64)
        if result.shape != reference.shape:
            yield f"{name} has the shape {result.shape} instead of {reference.shape}"
            continue

        parts = {name: (result, reference)}
        rounding = _ROUNDING
        if name == "gradient":
            rounding = _ROUNDING * float(np.linalg.norm(reference))
            spans = zip(layout.names, layout.offsets, layout.offsets[1:], strict=False)
            parts = {
                f"gradient of {tensor!r}": (result[start:stop], reference[start:stop]) for tensor, start, stop in spans
            }

        for label, (actual, wanted) in parts.items():
            # Equal infinities are no error: a model may mask some of its logits.
            differs = actual != wanted
            error = float(np.linalg.norm(actual[differs] - wanted[differs]))
            norm = float(np.linalg.norm(wanted[np.isfinite(wanted)]))
            if not error <= _TOLERANCE * norm + rounding:
                yield f"{label} is off by {error:.3g}, where the learner's has the norm {norm:.3g}"


def _load(graph: bytes) -> Any:
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # the runtime reads it when it is imported
    import onnxruntime

    onnxruntime.disable_telemetry_events()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    options.log_severity_level = _LOG_ONLY_FATAL
    try:
        return onnxruntime.InferenceSession(graph, options, providers=["CPUExecutionProvider"])
    except Exception as error:  # the runtime's errors have no common base class
        raise _describe_failure(error) from error


def _run(session: Any, feeds: Mapping[str, Array]) -> dict[str, Array]:
    names = [output.name for output in session.get_outputs()]
    try:
        results = session.run(names, {given.name: feeds[given.name] for given in session.get_inputs()})
    except Exception as error:  # as above
        raise _describe_failure(error) from error
    return dict(zip(names, results, strict=True))


def _describe_failure(error: Exception) -> ConfigError:
    return ConfigError(
        f"ONNX Runtime cannot run the model's graph for devices ({error}); replace the operation that it names, or apply"
        " it to float32 tensors"
    )
