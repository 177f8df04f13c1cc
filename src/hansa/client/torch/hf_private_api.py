"""The private names of transformers that Hansa uses.

Assigning to a name that a release has dropped would silently do nothing, so each is checked first.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hansa.client.round_spec import UnsupportedTraining


def bypass_checkpoint(trainer: Any, restore_rng: Callable[[], None]) -> None:
    """Make a resumed trainer keep its model's weights, and call ``restore_rng`` in place of loading a random state."""
    _require(trainer, "_load_from_checkpoint", "_load_rng_state")
    trainer._load_from_checkpoint = lambda *_, **__: None
    trainer._load_rng_state = lambda _: restore_rng()

    if trainer.args.world_size > 1 and trainer.model_wrapped is trainer.model:
        # An earlier evaluation marks the model as prepared, and accelerate would then not wrap it in DDP.
        vars(trainer.model).pop("_is_accelerate_prepared", None)


def set_first_step(trainer: Any, step: int) -> None:
    """Make a trainer that has begun to train count its steps, and average its logged losses, from this step."""
    _require(trainer, "_globalstep_last_logged")
    trainer.state.global_step = step
    trainer._globalstep_last_logged = step
    trainer._initial_global_step = step  # optional, since it only affects what ``train`` returns


def get_total_loss(trainer: Any) -> float:
    """Return the sum of the losses of the last training's steps."""
    _require(trainer, "_total_loss_scalar")
    return float(trainer._total_loss_scalar)


def initialize_layers(model: Any, layers: Any) -> None:
    """Give some layers the random weights with which a pretrained model's class would start them."""
    _require(model, "_init_weights")
    layers.apply(model._init_weights)


def _require(owner: Any, *names: str) -> None:
    for name in names:
        if not hasattr(owner, name):
            raise UnsupportedTraining(
                f"Hansa needs {type(owner).__name__}.{name}, which this version of transformers lacks; install an earlier"
                " one, or upgrade Hansa"
            )
