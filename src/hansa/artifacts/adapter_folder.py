"""Export of a script's ``peft`` adapters, from the record of them that its model carries.

The record comes from submitted code by way of a hub, so nothing in it is trusted. The export imports neither that code nor
``peft``.
"""

from __future__ import annotations

import json
import re
import warnings
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
from safetensors import SafetensorError

from hansa.artifacts import model_file
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.script.model import complete_tensors, read_description

_MAX_ADAPTERS: Final = 32
_MAX_TIES: Final = 8
_MAX_CONFIG_BYTES: Final = 1 << 18
_FOLDER_NAME: Final = re.compile(r"\w[\w +-]{0,99}")
_INSTEAD: Final = "export a .safetensors file instead"


class _Adapter(msgspec.Struct):
    """An adapter's configuration, and the model's name for each tensor that ``peft`` saves."""

    config: dict[str, Any]
    tensors: dict[str, str]


def write(folder: Path, params: Params) -> None:
    """Write the trained adapter to ``folder``. Of several, all but ``default`` get a subfolder, as they do from ``peft``.

    Raises:
        ConfigError: the model records no valid adapter, or the adapters are not all that was trained.
    """
    try:
        _write_adapters(folder, params)
    except (msgspec.ValidationError, SafetensorError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError(f"the model's record of its adapters is damaged: {error}") from None


def _write_adapters(folder: Path, params: Params) -> None:
    recorded = msgspec.convert(read_description(params.layout.frozen).adapters, dict[str, _Adapter])

    # This leaves out a frozen adapter, such as the reference of DPO.
    trained = set(params.layout.names) - params.layout.buffers
    adapters = {name: adapter for name, adapter in recorded.items() if trained.intersection(adapter.tensors.values())}
    _check_complete(adapters, params)

    contents = {}
    arrays = complete_tensors(params)
    for name, adapter in adapters.items():
        subfolder = "" if len(adapters) == 1 or name == "default" else name
        if subfolder and not _FOLDER_NAME.fullmatch(subfolder):
            raise ConfigError(f"the adapter {name[:100]!r} cannot name a folder; {_INSTEAD}")
        contents[folder / subfolder] = _format_config(adapter.config), _collect_tensors(adapter, arrays)

    for path, (config, tensors) in contents.items():
        path.mkdir(parents=True, exist_ok=True)
        (path / "adapter_config.json").write_text(config, encoding="utf-8")
        model_file.save(path / "adapter_model.safetensors", tensors, {"format": "pt"}, with_digest=False)


def _check_complete(adapters: Mapping[str, _Adapter], params: Params) -> None:
    """Check that the adapters hold all trained tensors, and warn of the buffers that they lack."""
    if not adapters:
        raise ConfigError(
            "the run's initial model records no trained peft adapter. It does if it comes from the PeftModel itself, not"
            f" from its state_dict; {_INSTEAD}"
        )
    if len(adapters) > _MAX_ADAPTERS:
        raise ConfigError(f"the model has {len(adapters)} adapters, and the limit is {_MAX_ADAPTERS}; {_INSTEAD}")

    # peft keeps the original of each module in modules_to_save, but no longer uses it.
    saved = {name for adapter in adapters.values() for name in adapter.tensors.values()}
    lost = [name for name in params.layout.names if name not in saved and ".original_module." not in name]
    for name in lost:
        if name not in params.layout.buffers:
            raise ConfigError(
                f"{name!r} was trained but is not part of the adapter; list its layer in modules_to_save, or {_INSTEAD}"
            )
    if lost:
        warnings.warn(
            f"an adapter does not hold the base's buffers, such as {lost[0]!r}; if training changed them, list their"
            f" layers in modules_to_save, or {_INSTEAD}",
            stacklevel=2,
        )


def _collect_tensors(adapter: _Adapter, arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Return an adapter's tensors under their saved names."""
    # Only tied weights are saved more than once. Without a limit, a small model could fill the disk.
    if max(Counter(filter(None, adapter.tensors.values())).values()) > _MAX_TIES:
        raise ValueError("it repeats a tensor")

    for saved_name, name in adapter.tensors.items():
        if name not in arrays:
            raise ConfigError(f"the adapter needs {saved_name[:200]!r}, which the run's model lacks; {_INSTEAD}")

    return {saved_name: arrays[name] for saved_name, name in adapter.tensors.items()}


def _format_config(config: Mapping[str, Any]) -> str:
    """Return the text of ``adapter_config.json``, if loading it would not make ``peft`` import a module that it names."""
    text = json.dumps(config, indent=2)
    if len(text) > _MAX_CONFIG_BYTES or not isinstance(config.get("peft_type"), str):
        raise ConfigError(f"the adapter's configuration lacks a peft_type, or exceeds {_MAX_CONFIG_BYTES:,} bytes")

    if config.get("megatron_core", "megatron.core") not in ("megatron.core", None):
        raise ConfigError(f"the adapter's megatron_core names a module that peft would import; {_INSTEAD}")
    if config.get("auto_mapping") is not None:  # only AutoPeftModel reads it, to import the class of the base
        return _format_config({**config, "auto_mapping": None})
    return text
