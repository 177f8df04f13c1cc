"""Export of a run's model for ``peft`` and ``transformers``."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from hansa.artifacts.saved_run import WRITE_PRETRAINED
from hansa.core.introspection import implements
from hansa.core.learner import Learner, SupportsNativeModel, has_local_statistics
from hansa.core.learner.optional import HasModelSetting
from hansa.core.learner.script_reports import RunsScripts
from hansa.core.params import Params
from hansa.core.protocol import Protocol
from hansa.errors import ConfigError, MissingExtra


def write(
    folder: Path, protocol: Protocol | None, learner: Learner, params: Params, merge: bool, classes: Sequence[str] = ()
) -> Path:
    """Write a model as ``save_pretrained`` of its library does, and return the folder.

    Raises:
        ConfigError: the model is of neither library or is incomplete, or the folder cannot be written.
    """
    if not isinstance(learner, SupportsNativeModel | RunsScripts):
        raise ConfigError(f"{type(learner).__name__} has no peft or transformers model; export a .safetensors file")

    has_personal_layers = protocol is not None and protocol.list_personal_layers(learner, params.layout)
    if has_personal_layers or has_local_statistics(learner, params):
        raise ConfigError("the global model is incomplete, because some of its layers stay with the sites")

    if folder.is_file():
        raise ConfigError(f"{folder} is a file; name a folder")

    try:
        if isinstance(learner, SupportsNativeModel):
            _save_native_model(folder, learner, params, merge, classes)
        elif merge:
            raise ConfigError(
                "a script's result lacks the base, so it cannot be written as a whole model; export its adapter with"
                " --format peft, and call merge_and_unload() after loading that"
            )
        else:
            from hansa.artifacts import adapter_folder  # it imports the learner's package

            adapter_folder.write(folder, params)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be written: {error.strerror or error}") from None

    return folder


def _save_native_model(
    folder: Path, learner: SupportsNativeModel, params: Params, merge: bool, classes: Sequence[str]
) -> None:
    """Restore the model in this process, and let its library write it."""
    try:
        from hansa.learners.torch.model.hf_export import save_pretrained
    except ModuleNotFoundError as error:
        raise MissingExtra("save_pretrained", "lora") from error

    restore = learner.to_native
    model = learner.model if implements(learner, HasModelSetting) else None
    save_pretrained(model, restore, params, folder, merge, classes)


WRITE_PRETRAINED.provide(write)
