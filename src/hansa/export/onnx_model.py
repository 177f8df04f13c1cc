"""Export a trained model to ONNX, for inference without Hansa.

*Guarantee*: the exported graph matched the learner's predictions on random inputs; otherwise an error is raised. The
check runs before any feature scaling is prepended.

Source: ONNX intermediate representation and operators, opset 18.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np

from hansa.core.learner import Learner, SupportsNativeModel, SupportsPredict
from hansa.core.model.scaling import Scaling, remove_scaling
from hansa.core.params import Params
from hansa.core.renames.interfaces import with_standard_names
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data.signature.affine import Affine, add_scaling
from hansa.errors import ConfigError, MissingExtra
from hansa.learners.boosting.external_trees import GrowsTrees
from hansa.learners.numpy import MLP, Linear, Softmax

_OPSET: Final = 18
"""The version of ONNX's operator set."""
_IR_VERSION: Final = 10
"""The version of ONNX's file format, for the graphs that are built here rather than by a converter."""
_MAX_BYTES: Final = 2**31 - 2**24
"""An ONNX file is one protobuf message of at most 2 GiB; the rest is room for the graph."""
_TRACED_LENGTH: Final = 8
"""The sequence length at which a transformer is traced if the run records none."""
_PARITY_SAMPLES: Final = 16
"""Number of random inputs on which the graph is compared with the learner."""
_PARITY_TOLERANCE: Final = 1e-3
"""Tolerance of that comparison, relative to max(1, largest absolute output)."""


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
    matches the learner's ``predict``: class scores or regression values. For a probabilistic scikit-learn classifier it
    holds the class probabilities.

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
    """
    try:
        import onnx
    except ImportError:
        raise MissingExtra("an ONNX file", "export") from None

    if params.layout.scaling:
        recipe = add_scaling(recipe or {}, Scaling.of(params))
        params = remove_scaling(learner, params)

    model = _build_checked_graph(learner, params, tuple(shape), are_integers=np.dtype(dtype).kind in "iu")
    del model.metadata_props[:]
    onnx.helper.set_model_props(model, dict(sorted((facts or {}).items())))
    if recipe:
        prepend_preprocessing(model, Affine.of(recipe))

    onnx.checker.check_model(model, full_check=True)
    return model.SerializeToString(deterministic=True)


def _build_checked_graph(learner: Learner, params: Params, shape: tuple[int, ...], are_integers: bool) -> Any:
    """Convert the model by the means that its library needs, and check that the graph predicts as the learner does."""
    is_dense = isinstance(learner, Linear | Softmax | MLP)
    restored = with_standard_names(learner).to_native(params) if isinstance(learner, SupportsNativeModel) else None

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
        formats = ".json, .txt or .safetensors" if isinstance(learner, GrowsTrees) else ".safetensors"
        raise ConfigError(f"{type(learner).__name__} cannot be converted to ONNX; export a {formats} file instead")

    _require_shape(shape)
    _require_size(np.dtype(np.float32).itemsize * params.size)

    if isinstance(learner, Linear | Softmax | MLP):
        model = _convert_dense(learner, params)
    else:
        model = _convert_sklearn(restored, shape)

    _check_predictions(model, learner, params, shape)
    return model


def _check_predictions(model: Any, learner: SupportsPredict, params: Params, shape: tuple[int, ...]) -> None:
    """Check that the graph of a NumPy or scikit-learn model predicts as the learner does, on normal inputs."""
    rng = Key.root(0).child("export").generator()
    x = rng.normal(size=(_PARITY_SAMPLES, *shape)).astype(_get_input_dtype(model))
    expected = np.asarray(learner.predict(params, x))

    # ONNX's classical ML operators return probabilities, where the learner returns their logarithms.
    if any(node.domain == "ai.onnx.ml" for node in model.graph.node):
        expected = _probabilities(expected)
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

    nodes = []
    tensors = []
    value = "features"
    for index, (weight, bias) in enumerate(layers):
        weight_name = f"weight_{index}"
        bias_name = f"bias_{index}"
        tensors.append(numpy_helper.from_array(np.ascontiguousarray(weight[0]), weight_name))
        tensors.append(numpy_helper.from_array(np.ascontiguousarray(bias[0]), bias_name))

        is_last = index == len(layers) - 1
        sum_name = "output" if is_last else f"sum_{index}"
        nodes.append(helper.make_node("Gemm", [value, weight_name, bias_name], [sum_name], transB=1))

        if not is_last:
            value = f"value_{index}"
            operator = {"relu": "Relu", "tanh": "Tanh"}[network.activation]
            nodes.append(helper.make_node(operator, [sum_name], [value]))

    features = helper.make_tensor_value_info("features", elem_type, ["rows", network.widths[0]])
    output = helper.make_tensor_value_info("output", elem_type, ["rows", network.widths[-1]])
    graph = helper.make_graph(nodes, "hansa", [features], [output], tensors)
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", _OPSET)], ir_version=_IR_VERSION)


def _convert_sklearn(estimator: Any, shape: tuple[int, ...]) -> Any:
    """Convert an estimator with skl2onnx, to a graph with the input ``features`` and the single output ``output``."""
    try:
        from skl2onnx import to_onnx as convert
    except ImportError:
        raise MissingExtra("ONNX export of a scikit-learn estimator", "export") from None

    example = np.zeros((1, *shape), np.float32)
    is_classifier = "classes_" in vars(estimator)
    options = {"zipmap": False} if is_classifier else None  # probabilities as a tensor, not as a list of maps
    model = convert(estimator, example, options=options, target_opset=_OPSET)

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


def _check_parity(model: Any, inputs: Mapping[str, Array], expected: Array) -> None:
    """Check the graph's output for some inputs.

    Raises:
        ConfigError: it differs from ``expected``.
    """
    from onnx.reference import ReferenceEvaluator

    outputs: Any = ReferenceEvaluator(model).run(["output"], dict(inputs))
    actual: Array = np.asarray(outputs[0])
    magnitude = max(1.0, float(np.abs(expected).max(initial=0.0)))

    # Compare flattened: a single output is (n, 1) in ONNX but may be (n,) in the learner.
    tolerance = _PARITY_TOLERANCE * magnitude
    if actual.size != expected.size or not np.allclose(actual.ravel(), expected.ravel(), rtol=0, atol=tolerance):
        raise ConfigError("the ONNX graph's predictions differ from the learner's; please report this model")


def _probabilities(output: Array) -> Array:
    """Exponentiate log-probabilities; return any other output unchanged."""
    with np.errstate(over="ignore"):
        probs: Array = np.exp(output)
    return probs if output.ndim == 2 and np.allclose(probs.sum(axis=1), 1.0) else output


def prepend_preprocessing(model: Any, affine: Affine, input_name: str = "") -> None:
    """Prepend imputation and scaling to the graph, in place. They are computed in float64, as in training."""
    from onnx import TensorProto, helper, numpy_helper

    if not (affine.scales or affine.imputes):
        return

    graph = model.graph
    graph_input = graph.input[0]
    input_name = input_name or ("table" if affine.scales else "features")
    nodes: list[Any] = []

    def append(operator: str, *inputs: str, **attributes: Any) -> str:
        """Add a node, and return the name of its output."""
        output = f"table_{len(nodes)}"
        nodes.append(helper.make_node(operator, list(inputs), [output], **attributes))
        return output

    def add_constant(name: str, values: Array) -> str:
        graph.initializer.append(numpy_helper.from_array(values, f"table_{name}"))
        return f"table_{name}"

    value = append("Cast", input_name, to=TensorProto.DOUBLE)
    if affine.imputes:
        is_missing = append("IsNaN", value)
        value = append("Where", is_missing, add_constant("fill", affine.fill), value)
    if affine.scales:
        value = append("Sub", value, add_constant("mean", affine.mean))
        value = append("Div", value, add_constant("deviation", affine.deviation))
    value = append("Cast", value, to=graph_input.type.tensor_type.elem_type)

    # The model now reads the preprocessed value in place of the graph's input.
    for node in graph.node:
        node.input[:] = [value if name == graph_input.name else name for name in node.input]

    graph_input.name = input_name
    if affine.needs_float64 or _get_input_dtype(model).kind != "f":
        graph_input.type.tensor_type.elem_type = TensorProto.DOUBLE

    # ONNX requires the nodes in topological order, so the new ones go first.
    model_nodes = list(graph.node)
    del graph.node[:]
    graph.node.extend([*nodes, *model_nodes])
