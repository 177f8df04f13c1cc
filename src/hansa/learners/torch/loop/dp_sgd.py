"""Connects ``ClientContext.make_private`` to the DP-SGD of :mod:`hansa.client`."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

import numpy as np
from torch import nn

from hansa._installation import describe_machine
from hansa.client.torch.private_round import PrivateRound
from hansa.core.examples import Examples
from hansa.errors import ConfigError
from hansa.learners.torch.loop.counted_batches import BatchCounter
from hansa.privacy.persons import PersonRows


def make_private(
    round: PrivateRound, counter: BatchCounter, model: nn.Module, optimizer: Any, batches: Any, loss_reduction: str
) -> tuple[Any, Any]:
    """Return the optimizer and the batches for the private steps of ``round``.

    Raises:
        ConfigError: Opacus is not installed.
    """
    if find_spec("opacus") is None:
        raise ConfigError(
            f"TorchLoop.dp_sgd needs Opacus, which {describe_machine()} lacks; install it with: pip install opacus"
        )

    from hansa.client.torch.opacus_training import prepare_training  # it imports Opacus

    private_optimizer, loader = prepare_training(
        model, optimizer, batches, lambda: round, loss_reduction, round.spec.steps
    )
    return private_optimizer, counter.wrap(loader)


def draw_one_row_per_person(data: Examples, key: bytes) -> Examples:
    """Return the examples of one round. The loop may wrap its dataset in any way, so it never sees a person's second row."""
    if data.persons is None:
        return data

    people = PersonRows(data.persons)
    drawn = data.subset(people.draw(np.arange(len(people)), key))
    drawn.site = data.site
    return drawn
