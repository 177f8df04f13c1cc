"""``make_private``: example-level DP-SGD in a script's own loop, through Opacus."""

from __future__ import annotations

import sys
from typing import Any

from hansa.client.exchange import PRIVATE_STEPS_VARIABLE, read_site_variables
from hansa.client.round_spec import UnsupportedTraining
from hansa.client.session import NOT_LAUNCHED, get_session
from hansa.client.trainers import patch_optimizer


def make_private(model: Any, optimizer: Any, loader: Any, *, loss_reduction: str = "mean") -> tuple[Any, Any]:
    """Return an optimizer and a loader that train with the plan's ``dp_sgd``. The script's environment needs Opacus::

        optimizer, loader = client.make_private(model, optimizer, loader)

    In each round, make one pass over the loader, and take one step for each batch. The plan sets the sampling rate, the
    number of steps, the clip norm and the noise; see :class:`hansa.learners.OpacusConfig`. The loader's length is
    that number of steps, also before the loop. Under a plan without ``dp_sgd``, a pass over it raises an error. Outside
    Hansa, the arguments are returned as they are.

    Args:
        model: a torch module whose layers take the examples in their first dimension. It gets Opacus' hooks, and may
            work in place, as with ``ReLU(inplace=True)`` or ``+=``.
        optimizer: a torch optimizer that holds all trainable parameters.
        loader: a ``DataLoader``. Poisson sampling replaces its batch size and order.
        loss_reduction: whether the loss is the ``"mean"`` or the ``"sum"`` over a batch's examples.

    Raises:
        RuntimeError: DP-SGD cannot train this model, such as one with BatchNorm, or the loader has its own sampler.
    """
    folder = get_session().folder
    if folder is None:
        sys.stderr.write(f"hansa.client: {NOT_LAUNCHED}, so it has no plan and trains WITHOUT differential privacy\n")
        return optimizer, loader

    from hansa.client.torch.opacus_training import prepare_training  # it imports torch and Opacus

    steps = int(read_site_variables(folder).get(PRIVATE_STEPS_VARIABLE, 0))
    private_optimizer, private_loader = prepare_training(model, optimizer, loader, _get_round, loss_reduction, steps)

    # Opacus sees only gradients that pass through a layer, so it would drop a proximal term in the script's loss.
    patch_optimizer(private_optimizer.original_optimizer)
    return private_optimizer, private_loader


def _get_round() -> Any:
    """Return the ``PrivateRound`` of the current task."""
    hooks = get_session().hooks
    if hooks is None or hooks.private_round is None:
        raise UnsupportedTraining(
            "the loader and the optimizer of make_private work only during a training task of a plan with dp_sgd; set"
            " dp_sgd in the plan's learner, and use them inside the loop over client.rounds(model)"
        )
    return hooks.private_round
