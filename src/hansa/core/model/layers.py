"""Groups of tensors that algorithms treat specially, such as the head, as the learner's framework identifies them.

The server asks the learner once and records the answer in :attr:`hansa.core.params.Layout.groups`, so all parties use
the same tensors without tracing the model themselves.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, Protocol, TypeAlias, final, runtime_checkable

from hansa.core.examples import Examples
from hansa.core.params import Params

LayerGroup: TypeAlias = Literal["head", "batch_norm", "first_dense", "transposed"]
"""``head`` is the output layer, and ``batch_norm`` all batch normalization layers. ``first_dense`` is the weight matrix of
the first dense layer that the forward pass applies. ``transposed`` are the dense weights of shape (inputs, outputs).
"""


@runtime_checkable
class SupportsLayers(Protocol):
    """A learner that identifies groups of tensors from its framework's layer types or from the traced graph."""

    def find_layers(self, group: LayerGroup, params: Params, example: Examples) -> frozenset[str] | None:
        """Return the group's tensors in the layout; None if unknown. The values in ``example`` must not matter."""
        ...


@final
@dataclass(frozen=True)
class Flow:
    """The model tensors on which one value of a traced forward pass depends.

    Args:
        is_activation: whether the value depends on the model's input.
        last: the tensors of the last weighted layer before the value, and those applied since, such as its bias.
        earlier: the tensors of the layers before that one.
    """

    is_activation: bool = False
    last: frozenset[str] = frozenset()
    earlier: frozenset[str] = frozenset()

    @property
    def head(self) -> frozenset[str]:
        """For the model's output: the tensors that no other weighted layer follows."""
        exclusive = self.last - self.earlier
        return exclusive or self.last  # an output layer with tied weights also occurs earlier


def merge_flows(operands: Iterable[Flow], starts_layer: bool) -> Flow:
    """Return the flow of an operation's result.

    >>> hidden = merge_flows([Flow(True), Flow(last=frozenset({"w1"}))], starts_layer=True)
    >>> logits = merge_flows([hidden, Flow(last=frozenset({"w2"}))], starts_layer=True)
    >>> sorted(merge_flows([logits, Flow(last=frozenset({"b2"}))], starts_layer=False).head)
    ['b2', 'w2']

    Args:
        operands: the flows of the operation's inputs.
        starts_layer: whether it applies weights as a matrix product, convolution or lookup does, not elementwise.
    """
    is_activation = False
    weights = frozenset[str]()
    last = frozenset[str]()
    earlier = frozenset[str]()
    for flow in operands:
        if flow.is_activation:
            is_activation = True
            last |= flow.last
            earlier |= flow.earlier
        else:  # a value that was computed from the model's tensors alone
            weights |= flow.last

    if starts_layer and weights:
        return Flow(is_activation, last=weights, earlier=earlier | last)
    return Flow(is_activation, last=last | weights, earlier=earlier)
