"""``patch``: federate a Hugging Face, TRL or Lightning trainer without a loop in the script.

One round is the training that the trainer was configured for. Optimizers, learning-rate schedules and the data order
continue over rounds, also inside an epoch and on a stream, so R rounds of one party equal a plain training that is R times
as long.
"""

from __future__ import annotations

import warnings
from typing import Any, Final

from hansa.client import loop
from hansa.client.session import get_session

_IGNORED_OPTIONS: Final = {"load_state_dict_strict", "update_fit_loop", "params_scope", "stream_metrics"}


def patch(
    trainer: Any,
    restore_state: bool = True,
    *,
    local_epochs: int | None = None,
    local_steps: int | None = None,
    server_key_prefix: str | None = None,
    **options: Any,
) -> None:
    """Make ``trainer.train()``, or Lightning's ``trainer.fit(...)``, serve all rounds of the run.

    Inside a loop over ``is_running()``, each call serves one task instead, and a call of ``validate`` or ``evaluate``
    before it reports the scores of the received model. Outside Hansa the trainer trains as usual.
    Each step of a patched trainer or optimizer includes the algorithm's terms, such as FedProx's or SCAFFOLD's.

    Args:
        trainer: a ``Trainer`` of transformers, TRL or Lightning, on one process or under DDP; or, in a script with its
            own loop, a torch optimizer.
        restore_state: whether the optimizer and its schedule continue over rounds, or start afresh in each.
        local_epochs, local_steps: the length of a round, if not the trainer's own.
        server_key_prefix: what precedes each tensor's name in the run, if the initial model wraps the trainer's. By
            default it is inferred from the names.
        options: NVFlare's ``load_state_dict_strict``, ``update_fit_loop``, ``params_scope`` and ``stream_metrics``,
            which have no effect.

    Raises:
        TypeError: the trainer or an option is not supported.
    """
    unknown = options.keys() - _IGNORED_OPTIONS
    if unknown:
        raise TypeError(f"patch() does not support the option {min(unknown)!r}")
    if hasattr(trainer, "hansa_adapter"):
        return

    prefix = server_key_prefix or ""

    # The adapters are imported only now, because they import the trainer's library.
    libraries = {base.__module__.partition(".")[0] for base in type(trainer).__mro__ if base.__name__ == "Trainer"}
    if "transformers" in libraries:
        from hansa.client.patched.hf import PatchedHuggingFace

        trainer.hansa_adapter = PatchedHuggingFace(trainer, restore_state, local_epochs, local_steps, prefix)
    elif libraries & {"lightning", "pytorch_lightning"}:
        from hansa.client.patched.lightning import PatchedLightning

        trainer.hansa_adapter = PatchedLightning(trainer, restore_state, local_epochs, local_steps, prefix)
    elif hasattr(trainer, "register_step_pre_hook"):
        if prefix:
            raise TypeError("patch() supports server_key_prefix only for a trainer")
        if local_epochs is not None or local_steps is not None or not restore_state:
            warnings.warn(
                "local_epochs, local_steps and restore_state have no effect on an optimizer, because the script's own"
                " loop decides how long a round is and when its optimizer is created; remove them",
                stacklevel=2,
            )
        patch_optimizer(getattr(trainer, "optimizer", trainer))  # accelerate and Fabric wrap theirs
    else:
        raise TypeError(
            "patch() needs a Trainer of transformers, TRL or Lightning, or a torch optimizer, not"
            f" {type(trainer).__name__}"
        )


def patch_optimizer(optimizer: Any) -> None:
    """Add the proximal term of each task in the steps of ``optimizer``."""
    get_session().patched.add(optimizer)
    loop.install_hooks()  # the script may have imported torch only after it received the task
