"""Connects ``ClientContext.make_private`` to the DP-SGD of :mod:`hansa.client`."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from torch import nn

from hansa.client.torch.private_round import PrivateRound
from hansa.errors import ConfigError
from hansa.learners.torch.loop.counted_batches import BatchCounter


def make_private(
    round: PrivateRound, counter: BatchCounter, model: nn.Module, optimizer: Any, batches: Any, loss_reduction: str
) -> tuple[Any, Any]:
    """Return the optimizer and the batches for the private steps of ``round``.

    Raises:
        ConfigError: Opacus is not installed.
    """
    if find_spec("opacus") is None:
        raise ConfigError("TorchLoop.dp_sgd needs Opacus; install it with: pip install opacus")

    from hansa.client.torch.opacus_training import prepare_training  # it imports Opacus

    private_optimizer, loader = prepare_training(model, optimizer, batches, lambda: round, loss_reduction)
    return private_optimizer, counter.wrap(loader)
