"""The layer in which an operator runs, for error messages."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import final

from torch import nn

from hansa.client.torch_internals import get_next_node_number, get_running_node_number


@final
class Locations:
    """Follows the calls of a model's layers. Whatever runs outside the model belongs to the loss."""

    def __init__(self) -> None:
        self._stack = ["the loss"]

        # Autograd numbers its nodes as it creates them, which tells the layer of an operator in the backward pass.
        self._first_nodes = [0]
        self._history = [self._stack[-1]]

    @contextmanager
    def follow(self, model: nn.Module) -> Iterator[None]:
        """Follow ``model`` within the context."""
        with ExitStack() as hooks:
            for name, layer in model.named_modules():
                kind = type(layer).__name__
                location = f"layer {name!r} ({kind})" if name else f"model {kind}"
                hooks.enter_context(layer.register_forward_pre_hook(partial(self._enter, location), prepend=True))
                hooks.enter_context(layer.register_forward_hook(self._leave))
            yield

    def describe_current(self) -> str:
        """Return where the present operator runs."""
        node = get_running_node_number()
        if node is None:
            return self._stack[-1]
        return f"the backward pass of {self._history[bisect_right(self._first_nodes, node) - 1]}"

    def _enter(self, location: str, *_call: object) -> None:
        self._stack.append(location)
        self._record()

    def _leave(self, *_call: object) -> None:
        self._stack.pop()
        self._record()

    def _record(self) -> None:
        self._first_nodes.append(get_next_node_number())
        self._history.append(self._stack[-1])
