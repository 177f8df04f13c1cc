"""Detection, from an FX trace, of models that are a plain chain of dense layers and elementwise activations."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import torch
import torch.nn.functional as F
from torch import fx, nn

Activation: TypeAlias = Callable[[torch.Tensor], torch.Tensor]


@dataclass(frozen=True)
class Dense:
    """A dense layer's location in the flat parameter buffer.

    Args:
        inputs, outputs: its input and output widths.
        weight: the offset of its weight, shape (outputs, inputs).
        bias: the offset of its bias, or None.
        activations: the activations that follow it, in order.
    """

    inputs: int
    outputs: int
    weight: int
    bias: int | None
    activations: tuple[Activation, ...]


@dataclass(frozen=True)
class Chain:
    """Dense layers in order.

    Args:
        layers: the layers.
        flattens: whether the model flattens an example before the first one.
    """

    layers: tuple[Dense, ...]
    flattens: bool


def _log_softmax(z: torch.Tensor) -> torch.Tensor:
    return F.log_softmax(z, -1)


_ELEMENTWISE = (
    nn.ReLU,
    nn.ReLU6,
    nn.Tanh,
    nn.Sigmoid,
    nn.GELU,
    nn.SiLU,
    nn.ELU,
    nn.SELU,
    nn.CELU,
    nn.LeakyReLU,
    nn.Softplus,
    nn.Softsign,
    nn.Hardtanh,
    nn.Hardswish,
    nn.Hardsigmoid,
    nn.Mish,
    nn.LogSigmoid,
    nn.Tanhshrink,
)
_FUNCTIONS: dict[Any, Activation] = {
    torch.relu: torch.relu,
    F.relu: torch.relu,
    torch.tanh: torch.tanh,
    F.tanh: torch.tanh,
    torch.sigmoid: torch.sigmoid,
    F.sigmoid: torch.sigmoid,
    F.gelu: F.gelu,
    F.silu: F.silu,
    F.elu: F.elu,
    F.leaky_relu: F.leaky_relu,
    F.softplus: F.softplus,
}
_METHODS: dict[str, Activation] = {"relu": torch.relu, "tanh": torch.tanh, "sigmoid": torch.sigmoid}


def find_chain(graph: fx.Graph, root: nn.Module, offsets: dict[str, int]) -> Chain | str:
    """Return the model as a dense chain, or the reason why it is not one.

    Args:
        graph, root: the trace of the model, from :func:`hansa.learners.torch.model.fx_graph.trace`. The root holds the
            model as its child ``"0"``, so the layers' names in the trace start with ``"0."``.
        offsets: the offset of each trainable parameter in the flat buffer, by name.
    """
    if list(root.buffers()) or any(not p.requires_grad for p in root.parameters()):
        return "it has buffers or frozen parameters"

    submodules = dict(root.named_modules())
    layers: list[Dense] = []
    layer_names: set[str] = set()
    flattens = False

    previous: fx.Node | None = None
    for node in graph.nodes:
        if node.op == "placeholder":
            if previous is not None:
                return "its forward takes more than one input"
            previous = node
            continue

        # In a chain, each node takes the result of the one before it. Reading the batch size is no link of the chain.
        if _is_size(node):
            continue
        if not node.args or node.args[0] is not previous:
            return "its forward is not a sequential chain of layers"

        previous = node
        if node.op == "output":
            break

        submodule = submodules.get(str(node.target)) if node.op == "call_module" else None
        if _is_identity(submodule):
            continue

        if _is_flatten(node, submodule):
            if not layers:
                flattens = True
        elif type(submodule) is nn.Linear:
            name = str(node.target)
            if name in layer_names:
                return f"its layer {name[2:]!r} is used twice"
            layer_names.add(name)

            layer = _locate_layer(name, submodule, offsets)
            if layer is None:
                return f"its layer {name[2:]!r} shares its weights"
            layers.append(layer)
        else:
            activation = _activation(node, submodule)
            if activation is None:
                operation = node.target if submodule is None else submodule
                return f"{operation} is neither a dense layer nor an elementwise activation"
            if not layers:
                return "an activation comes before its first dense layer"
            layers[-1] = replace(layers[-1], activations=(*layers[-1].activations, activation))

    tensors_in_layers = sum(1 if layer.bias is None else 2 for layer in layers)
    if not layers or tensors_in_layers != len(offsets):
        return "it has parameters outside its dense layers"
    return Chain(tuple(layers), flattens)


def _locate_layer(name: str, linear: nn.Linear, offsets: dict[str, int]) -> Dense | None:
    """Return the layer's location in the flat buffer; None if a shared parameter is listed under another name."""
    weight = offsets.get(f"{name}.weight".removeprefix("0."))
    bias = offsets.get(f"{name}.bias".removeprefix("0."))
    if weight is None or (linear.bias is not None and bias is None):
        return None
    return Dense(inputs=linear.in_features, outputs=linear.out_features, weight=weight, bias=bias, activations=())


def _is_identity(submodule: nn.Module | None) -> bool:
    return isinstance(submodule, nn.Identity) or (isinstance(submodule, nn.Dropout) and submodule.p == 0)


def _is_size(node: fx.Node) -> bool:
    """Return whether the node is ``x.size(0)``."""
    return bool(node.op == "call_method" and node.target == "size" and node.args[1:] == (0,))


def _is_flatten(node: fx.Node, submodule: nn.Module | None) -> bool:
    """Return whether the node flattens each example: ``nn.Flatten()``, ``flatten(1)`` or ``view(x.size(0), -1)``."""
    if isinstance(submodule, nn.Flatten):
        return submodule.start_dim == 1 and submodule.end_dim == -1

    rest = (*node.args[1:], *node.kwargs.values())
    if node.target == "flatten" or node.target is torch.flatten:
        return rest == (1,)
    if node.op == "call_method" and node.target in ("view", "reshape"):
        return len(rest) == 2 and isinstance(rest[0], fx.Node) and _is_size(rest[0]) and rest[1:] == (-1,)
    return False


def _activation(node: fx.Node, submodule: nn.Module | None) -> Activation | None:
    """Return the node's activation as a function that leaves its input unchanged; None if it is not a supported one."""
    if submodule is not None:
        return _module_activation(submodule)

    target = node.target
    if target in (F.log_softmax, torch.log_softmax, "log_softmax"):
        axis = node.args[1] if len(node.args) > 1 else node.kwargs.get("dim")
        return _log_softmax if axis in (1, -1) else None

    function = _METHODS.get(str(target)) if node.op == "call_method" else _FUNCTIONS.get(target)
    if function is None:
        return None

    # The engine calls the function with its input alone, so any other argument would be lost.
    has_arguments = len(node.args) > 1 or any(value for key, value in node.kwargs.items() if key != "inplace")
    return None if has_arguments else function


def _module_activation(submodule: nn.Module) -> Activation | None:
    if isinstance(submodule, nn.LogSoftmax) and submodule.dim in (1, -1):
        return _log_softmax
    if type(submodule) is nn.ReLU:
        return torch.relu
    if type(submodule) not in _ELEMENTWISE:
        return None

    activation = copy.deepcopy(submodule)
    if vars(activation).get("inplace"):
        vars(activation)["inplace"] = False
    return activation
