"""Makes a run's final model the best and the last checkpoint of a Lightning ``Trainer``."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

from hansa.client.torch.lightning_round import make_callback

_FINAL_NAME: Final = "federated"


def list_checkpoint_callbacks(trainer: Any) -> list[Any]:
    """Return the trainer's ``ModelCheckpoint`` callbacks that keep a best or a last checkpoint."""
    return [
        callback
        for callback in trainer.checkpoint_callbacks
        if getattr(callback, "save_top_k", 0) or getattr(callback, "save_last", False)
    ]


def save_as_best_and_last(package: Any, trainer: Any, module: Any, saved: Mapping[str, Any]) -> list[str]:
    """Save the module for each ``ModelCheckpoint``, point that callback to the files, and return their paths.

    Args:
        package: the Lightning package of the trainer.
        trainer, module: the trainer and its module. This process may not have fitted it.
        saved: the callbacks' states after the site's last round, by their ``state_key``.
    """
    has_fitted = bool(trainer.optimizers)
    if trainer.lightning_module is None:
        trainer.strategy.connect(module)
        module.trainer = trainer

    # Several callbacks may share a file, which has the training state if one of them asks for that.
    has_only_weights: dict[str, bool] = {}
    for callback in list_checkpoint_callbacks(trainer):
        callback.setup(trainer, module, "test")  # this resolves its folder, without the checks of the stage "fit"
        for path in _redirect(callback, saved.get(callback.state_key) or {}):
            needs_only_weights = callback.save_weights_only or not has_fitted
            has_only_weights[path] = has_only_weights.get(path, True) and needs_only_weights

    own_weights = make_callback(package, _OwnWeights)
    trainer.callbacks.append(own_weights)
    try:
        for path, weights_only in has_only_weights.items():
            if trainer.is_global_zero and os.path.islink(path):  # with save_last="link", to an earlier checkpoint
                os.unlink(path)
            trainer.save_checkpoint(path, weights_only=weights_only)
    finally:
        trainer.callbacks.remove(own_weights)

    return list(has_only_weights)


def _redirect(callback: Any, saved: Mapping[str, Any]) -> list[str]:
    """Set a callback's paths of the best and the last checkpoint to those of the final model, and return them."""

    def locate(earlier_path: str | None, name: str) -> str:
        # An earlier process may have had another folder, so only the file's name continues.
        file = os.path.basename(earlier_path) if earlier_path else f"{name}{callback.FILE_EXTENSION}"
        return os.path.join(callback.dirpath, file)

    paths = []
    if callback.save_top_k:
        # A script may load a fixed name such as "best.ckpt". A name with an epoch or a score describes the site's model.
        if callback.filename and "{" not in callback.filename:
            callback.best_model_path = locate(saved.get("best_model_path"), callback.filename)
        else:
            callback.best_model_path = locate(None, _FINAL_NAME)
        paths.append(callback.best_model_path)

    if callback.save_last:
        callback.last_model_path = locate(saved.get("last_model_path"), callback.CHECKPOINT_NAME_LAST)
        paths.append(callback.last_model_path)

    return paths


class _OwnWeights:
    """Writes the module's weights into a checkpoint last, because ``WeightAveraging`` replaces them by the site's average."""

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        checkpoint["state_dict"] = trainer.strategy.lightning_module_state_dict()
