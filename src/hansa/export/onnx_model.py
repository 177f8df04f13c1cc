"""Export a trained model to ONNX, for inference without Hansa.

*Guarantee*: the exported graph matched the learner's predictions on random inputs; otherwise an error is raised. The
check runs before any feature scaling is prepended.

Source: ONNX intermediate representation and operators, opset 18.
"""

from __future__ import annotations

import json
import sys
import warnings
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import numpy as np

from hansa.core.learner import Learner, SupportsNativeModel, SupportsPredict
from hansa.core.model import bends
from hansa.core.model.scaling import Scaling, remove_scaling
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data.readers.column_types import are_numbers
from hansa.data.readers.derived.variables import get_recorded_study
from hansa.data.readers.inference_rows import parse_options
from hansa.data.signature.affine import Affine, add_scaling, list_features
from hansa.errors import ConfigError, MissingExtra, join_names
from hansa.export.onnx_calendar import find_date_parts, prepend_date_parts
from hansa.export.onnx_graph import IR_VERSION, OPSET, GraphPart, Value
from hansa.export.onnx_survival import compute_risks
from hansa.export.onnx_trees import convert_trees
from hansa.learners.boosting.external_trees import GrowsTrees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.numpy import MLP, Linear, Softmax

_MAX_BYTES: Final = 2**31 - 2**24
"""An ONNX file is one protobuf message of at most 2 GiB; the rest is room for the graph."""
_TRACED_LENGTH: Final = 8
"""The sequence length at which a transformer is traced if the run records none."""
_PARITY_SAMPLES: Final = 16
"""Number of random inputs on which the graph is compared with the learner."""
_PARITY_TOLERANCE: Final = 1e-3
"""Tolerance of that comparison, relative to max(1, largest absolute output)."""
_TREE_TOLERANCE: Final = 1e-9
"""The same for trees, whose graph computes in float64."""


def to_onnx(
    learner: Learner,
    params: Params,
    shape: Sequence[int],
    *,
    recipe: Mapping[str, Any] | None = None,
    facts: Mapping[str, str] | None = None,
    dtype: str = "float32",
) -> bytes:
    """Serialize a model as an ONNX file.

    The input ``features`` has shape ``(rows, *shape)``; it is named ``table`` if ``recipe`` adds scaling. ``output``
    matches the learner's ``predict``: class scores or regression values. For boosted trees and a probabilistic
    scikit-learn classifier it holds the probability of each class, and the metadata entry ``output`` is ``probabilities``.

    Boosted trees take float64. Their graph also computes the recipe's variables that are parts of a date. Its input
    ``table`` then has the date in their place, and the metadata entry ``columns`` lists what it takes.

    The input is int64 for token IDs, whose sequence axis is dynamic if the model allows it. A ``transformers`` model has
    the inputs ``input_ids`` and ``attention_mask`` instead. ``table`` is float64 if a column has a large offset.

    >>> import hansa as hs
    >>> data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3)
    >>> learner = hs.learners.Softmax()
    >>> file = to_onnx(learner, learner.init(Key.root(0), data.central_test), (4,))
    >>> import onnx
    >>> [node.op_type for node in onnx.load_from_string(file).graph.node]
    ['Gemm']

    Args:
        learner, params: the model.
        shape: the feature shape of one example.
        recipe: the tabular preprocessing recipe from the run folder. If given, the graph includes imputation and scaling.
        facts: key-value strings to store as ONNX metadata.
        dtype: the dtype of the training features.

    Raises:
        MissingExtra: the ``export`` extra is not installed.
        ConfigError: the learner cannot be converted to ONNX, the model exceeds 2 GiB, or the graph's predictions differ
            from the learner's.

    Warns:
        UserWarning: the recipe has a step that the graph leaves to its caller.
    """
    try:
        import onnx
    except ImportError:
        raise MissingExtra("an ONNX file", "export") from None

    if params.layout.scaling:
        recipe = add_scaling(recipe or {}, Scaling.of(params))
        params = remove_scaling(learner, params)

    recipe = recipe or {}
    computed: Collection[str] = ()
    if isinstance(learner, GrowsTrees):
        model = _build_tree_graph(learner.form.trees(params), recipe, dtype)
        _prepend_steps(model, _split_preprocessing(recipe))
        computed = _prepend_variables(model, recipe)
    else:
        # Programs that serve these models compute all variables themselves, so their input remains the features.
        model = _build_checked_graph(learner, params, tuple(shape), are_integers=np.dtype(dtype).kind in "iu")
        prepend_preprocessing(model, Affine.of(recipe))

    _declare_remaining_variables(model, recipe, computed)
    _warn_of_missing_codes(recipe)
    metadata = {**(facts or {}), **{entry.key: entry.value for entry in model.metadata_props}}
    onnx.helper.set_model_props(model, dict(sorted(metadata.items())))

    onnx.checker.check_model(model, full_check=True)
    return model.SerializeToString(deterministic=True)


def _build_tree_graph(trees: Trees, recipe: Mapping[str, Any], dtype: str) -> Any:
    """Convert boosted trees, and check the graph on values at their thresholds and on missing ones."""
    # Both follow how new rows are read for a prediction. Without a recipe, the trees get the caller's own array.
    rounds_to_float32 = bool(recipe) and dtype == "float32"
    skips_incomplete_rows = recipe.get("reading", {}).get("missing") in ("drop", "mean")
    model = convert_trees(trees, rounds_to_float32=rounds_to_float32, skips_incomplete_rows=skips_incomplete_rows)

    rng = Key.root(0).child("export").generator()
    x = np.column_stack([rng.choice(edges, _PARITY_SAMPLES) for edges in trees.bins.edges])
    if not skips_incomplete_rows:
        x[rng.random(x.shape) < 0.1] = np.nan

    expected = trees.predict(x.astype(np.float32) if rounds_to_float32 else x)
    if trees.loss == "logistic":
        expected = np.column_stack([1 - expected, expected])
    _check_parity(model, {"features": x}, expected, _TREE_TOLERANCE)

    if trees.loss in ("logistic", "softmax"):
        model.metadata_props.add(key="output", value="probabilities")
    return model


def _split_preprocessing(recipe: Mapping[str, Any]) -> list[Affine]:
    """Return the maps of the codebook, the divisor and the standardization, in the order in which they apply.

    Their composition rounds differently, which would move a value that is exactly at a threshold to its other side.
    """
    steps = (("columns", "reading", "imputes_partly"), ("scale",), ("mean", "deviation"))
    return [Affine.of({key: recipe[key] for key in keys if key in recipe}) for keys in steps]


def _prepend_variables(model: Any, recipe: Mapping[str, Any]) -> list[str]:
    """Let the graph compute the variables that it can, and return their names."""
    date_parts = find_date_parts(recipe)
    if not date_parts:
        return []

    inputs = prepend_date_parts(model, recipe, date_parts)
    model.metadata_props.add(key="columns", value=json.dumps(inputs))

    # A runtime rejects the features in place of the inputs only if their numbers differ.
    if len(inputs) == len(list_features(recipe)):
        warnings.warn(
            f"the ONNX graph computes {join_names(list(date_parts))} itself, so pass it the date, as its metadata entry"
            " 'columns' lists, and not the result of transform()",
            stacklevel=3,
        )
    return list(date_parts)


def _declare_remaining_variables(model: Any, recipe: Mapping[str, Any], computed: Collection[str]) -> None:
    """Store the SQL of the variables that the graph's caller must compute, and warn of them."""
    inputs = [name for name in recipe.get("columns", ()) if name not in computed]
    variables = get_recorded_study(recipe).trace_variables(inputs)
    if not variables:
        return

    definitions = {variable.name: variable.expression.text for variable in variables}
    model.metadata_props.add(key="variables", value=json.dumps(definitions))
    warnings.warn(
        f"the ONNX graph does not compute {join_names(list(definitions))}, so your program must; the SQL is in the"
        " file's metadata entry 'variables'",
        stacklevel=3,
    )


def _warn_of_missing_codes(recipe: Mapping[str, Any]) -> None:
    """Warn of numbers such as -999 that stand for an empty cell in a file, since the graph takes them at face value."""
    na_values = parse_options(recipe).spelling.na_values
    marker_lists = [na_values] if isinstance(na_values, tuple) else list(na_values.values())
    codes = {text for markers in marker_lists for text in markers if text and are_numbers([text], frozenset())}
    if codes:
        warnings.warn(
            f"the ONNX graph does not apply na_values, so pass NaN where a table marks a missing value with"
            f" {join_names(sorted(codes))}",
            stacklevel=3,
        )


def _build_checked_graph(learner: Learner, params: Params, shape: tuple[int, ...], are_integers: bool) -> Any:
    """Convert the model by the means that its library needs, and check that the graph predicts as the learner does."""
    is_dense = isinstance(learner, Linear | Softmax | MLP)
    restored = learner.to_native(params) if isinstance(learner, SupportsNativeModel) else None

    # The restored model can only be of a library that is already imported, so neither has to be imported here.
    torch = sys.modules.get("torch")
    sklearn = sys.modules.get("sklearn.base")
    if torch is not None and isinstance(restored, torch.nn.Module):
        _require_size(sum(tensor.nbytes for tensor in (*restored.parameters(), *restored.buffers())))
        return _build_torch_graph(learner, params, restored, shape, are_integers)

    if not isinstance(learner, SupportsPredict):
        raise _reject_without_predict(learner)

    is_estimator = sklearn is not None and isinstance(restored, sklearn.BaseEstimator)
    if not (is_dense or is_estimator):
        raise ConfigError(f"{type(learner).__name__} cannot be converted to ONNX; export a .safetensors file instead")

    _require_shape(shape)
    _require_size(np.dtype(np.float32).itemsize * params.size)

    if isinstance(learner, Linear | Softmax | MLP):
        model = _convert_dense(learner, params)
    else:
        model = _convert_sklearn(restored, shape)

    _check_predictions(model, learner, params, shape)
    return model


def _check_predictions(model: Any, learner: SupportsPredict, params: Params, shape: tuple[int, ...]) -> None:
    """Check that the graph of a NumPy or scikit-learn model predicts as the learner does, and mark probabilities."""
    rng = Key.root(0).child("export").generator()
    x = rng.normal(size=(_PARITY_SAMPLES, *shape)).astype(_get_input_dtype(model))
    expected = np.asarray(learner.predict(params, x))

    # ONNX's classical ML operators return probabilities, where the learner returns their logarithms.
    if any(node.domain == "ai.onnx.ml" for node in model.graph.node) and _are_log_probabilities(expected):
        expected = np.exp(expected)
        model.metadata_props.add(key="output", value="probabilities")
    _check_parity(model, {"features": x}, expected)


def _build_torch_graph(
    learner: Learner, params: Params, module: Any, shape: tuple[int, ...], are_integers: bool
) -> Any:
    """Convert the learner's PyTorch ``module``, and check the graph on inputs of two sizes."""
    from hansa.export import torch_onnx

    is_text_model = torch_onnx.is_text_model(module)
    if not is_text_model and not isinstance(learner, SupportsPredict):
        raise _reject_without_predict(learner)

    if not shape and any(torch_onnx.is_text_model(layer) for layer in module.modules()):
        shape = (_TRACED_LENGTH,)
    _require_shape(shape)
    model = torch_onnx.convert(module.cpu(), shape, are_integers)
    del model.metadata_props[:]

    # The second check has another batch size and, if the graph allows it, another sequence length than the trace.
    dims = model.graph.input[0].type.tensor_type.shape.dim
    has_dynamic_length = len(dims) == 2 and dims[1].dim_param
    other_shape = (max(shape[0] - 3, 2),) if has_dynamic_length else shape
    for rows, example_shape in ((_PARITY_SAMPLES, shape), (1, other_shape)):
        inputs = torch_onnx.make_inputs(module, example_shape, rows, are_integers)
        if isinstance(learner, SupportsPredict) and not is_text_model:
            expected = np.asarray(learner.predict(params, inputs["features"]))
        else:
            expected = torch_onnx.run(module, inputs)
        _check_parity(model, inputs, expected)

    return model


def _reject_without_predict(learner: Learner) -> ConfigError:
    """Return the error for a learner whose graph could not be compared with its predictions."""
    return ConfigError(f"{type(learner).__name__} does not support prediction, so it cannot be exported")


def _require_size(size: int) -> None:
    """Check that weights of ``size`` bytes fit in an ONNX file."""
    if size > _MAX_BYTES:
        raise ConfigError(
            f"the model has {size / 1e9:.1f} GB, and an ONNX file at most 2 GiB; export a .safetensors file instead"
        )


def _require_shape(shape: tuple[int, ...]) -> None:
    if not shape:
        raise ConfigError(
            "the run does not record the shape of one example; pass it with --shape, such as 784 or 1,28,28"
        )


def _get_input_dtype(model: Any) -> np.dtype[Any]:
    from onnx import helper

    return np.dtype(helper.tensor_dtype_to_np_dtype(model.graph.input[0].type.tensor_type.elem_type))


def _convert_dense(learner: Linear | Softmax | MLP, params: Params) -> Any:
    """Build the graph of a NumPy learner's network, with one ``Gemm`` per layer."""
    from onnx import helper, numpy_helper

    network = learner.network(params)
    layers = network.layers(params.flat[None])  # it takes a stack of models, so each array has a leading axis of 1
    elem_type = helper.np_dtype_to_tensor_dtype(params.flat.dtype)

    is_bounded = network.loss == "mse" and bool(learner.facts().non_negative)

    nodes = []
    tensors = []
    value = "features"
    for index, (weight, bias) in enumerate(layers):
        weight_name = f"weight_{index}"
        bias_name = f"bias_{index}"
        tensors.append(numpy_helper.from_array(np.ascontiguousarray(weight[0]), weight_name))
        tensors.append(numpy_helper.from_array(np.ascontiguousarray(bias[0]), bias_name))

        is_last = index == len(layers) - 1
        sum_name = "output" if is_last and not is_bounded and network.loss != "survival" else f"sum_{index}"
        nodes.append(helper.make_node("Gemm", [value, weight_name, bias_name], [sum_name], transB=1))

        if not is_last:
            value = f"value_{index}"
            operator = {"relu": "Relu", "tanh": "Tanh"}[network.activation]
            nodes.append(helper.make_node(operator, [sum_name], [value]))
        elif is_bounded:
            nodes.append(helper.make_node("Relu", [sum_name], ["output"]))

    n_columns = network.widths[-1]
    if network.loss == "survival":
        part = GraphPart("survival")
        risks = compute_risks(part.cast(Value(part, f"sum_{len(layers) - 1}"), np.float64), n_columns)
        result = part.cast(risks, params.flat.dtype)
        nodes += [*part.nodes, helper.make_node("Identity", [result.name], ["output"])]
        tensors += part.constants
        n_columns = 1

    features = helper.make_tensor_value_info("features", elem_type, ["rows", network.n_features])
    output = helper.make_tensor_value_info("output", elem_type, ["rows", n_columns])
    graph = helper.make_graph(nodes, "hansa", [features], [output], tensors)
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", OPSET)], ir_version=IR_VERSION)
    if network.bends:
        _prepend_bends(model, network.bends)
    return model


def _prepend_bends(model: Any, indices: Sequence[int]) -> None:
    """Let the graph compute the bends that follow the features among its inputs."""
    dtype = _get_input_dtype(model)
    part = GraphPart("bends")
    features = Value(part, "features")

    distances = part.apply("Abs", part.apply("Gather", features, np.array(indices, np.int64), axis=1))
    bent = (distances - np.array(bends.CENTRE, dtype)) * np.array(bends.SCALE, dtype)
    part.prepend_to(model, features, part.apply("Concat", features, bent, axis=1))


def _convert_sklearn(estimator: Any, shape: tuple[int, ...]) -> Any:
    """Convert an estimator with skl2onnx, to a graph with the input ``features`` and the single output ``output``."""
    try:
        from skl2onnx import to_onnx as convert
    except ImportError:
        raise MissingExtra("ONNX export of a scikit-learn estimator", "export") from None

    example = np.zeros((1, *shape), np.float32)
    is_classifier = "classes_" in vars(estimator)
    options = {"zipmap": False} if is_classifier else None  # probabilities as a tensor, not as a list of maps
    model = convert(estimator, example, options=options, target_opset=OPSET)
    del model.metadata_props[:]

    graph = model.graph
    while len(graph.output) > 1:  # drop the predicted label: the learner returns scores only
        del graph.output[0]

    _rename_value(graph, graph.input[0], "features")
    _rename_value(graph, graph.output[0], "output")
    return model


def _rename_value(graph: Any, value: Any, new_name: str) -> None:
    """Rename an input or output of a graph, and every reference of a node to it."""
    for node in graph.node:
        node.input[:] = [new_name if name == value.name else name for name in node.input]
        node.output[:] = [new_name if name == value.name else name for name in node.output]
    value.name = new_name


def _check_parity(
    model: Any, inputs: Mapping[str, Array], expected: Array, relative_tolerance: float = _PARITY_TOLERANCE
) -> None:
    """Check the graph's output for some inputs.

    Raises:
        ConfigError: it differs from ``expected``.
    """
    from onnx.reference import ReferenceEvaluator

    outputs: Any = ReferenceEvaluator(model).run(["output"], dict(inputs))
    actual: Array = np.asarray(outputs[0])
    magnitude = max(1.0, float(np.abs(expected).max(initial=0.0)))

    # Compare flattened: a single output is (n, 1) in ONNX but may be (n,) in the learner.
    tolerance = relative_tolerance * magnitude
    if actual.size != expected.size or not np.allclose(actual.ravel(), expected.ravel(), rtol=0, atol=tolerance):
        raise ConfigError("the ONNX graph's predictions differ from the learner's; please report this model")


def _are_log_probabilities(output: Array) -> bool:
    with np.errstate(over="ignore"):
        return output.ndim == 2 and np.allclose(np.exp(output).sum(axis=1), 1.0)


def prepend_preprocessing(model: Any, affine: Affine, input_name: str = "") -> None:
    """Prepend imputation and scaling to the graph, in place. They are computed in float64, as in training."""
    _prepend_steps(model, [affine], input_name)


def _prepend_steps(model: Any, steps: Sequence[Affine], input_name: str = "") -> None:
    from onnx import TensorProto

    scales = any(step.scales for step in steps)
    if not (scales or any(step.imputes for step in steps)):
        return

    part = GraphPart("table")
    source = Value(part, input_name or ("table" if scales else "features"))
    value = part.cast(source, np.float64)
    for step in steps:
        if step.imputes:
            value = part.apply("Where", part.apply("IsNaN", value), step.fill, value)
        if step.scales:
            value = (value - step.mean) / step.deviation

    model_dtype = _get_input_dtype(model)
    part.prepend_to(model, source, part.cast(value, model_dtype))
    if any(step.needs_float64 for step in steps) or model_dtype.kind != "f":
        model.graph.input[0].type.tensor_type.elem_type = TensorProto.DOUBLE
