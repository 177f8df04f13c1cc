"""The ``peft`` adapters of a script's model, which its description records so that the result can be exported.

Only the script's process has the model and its version of ``peft``. It therefore lets ``peft`` decide which tensors belong
to each adapter and under which names they are saved.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from typing import Any, Final

from hansa.client.models.pytorch import TorchView
from hansa.client.party_log import warn_once
from hansa.client.tensors import ModelView

_SCALING_SETTINGS: Final = ("lora_alpha", "alpha_pattern", "use_rslora")
"""The settings that change what an adapter computes, but not the names or shapes of its tensors."""


def describe_adapters(model: ModelView) -> dict[str, Any]:
    """Return each adapter by name, with its ``config``, and with the model's name for each of its saved ``tensors``."""
    adapted = _find_adapted(model)
    if adapted is None:
        return {}

    names = {id(tensor.value): name for name, tensor in model.list_tensors().items()}
    state = TorchView(adapted).get_tree()
    trainable = {id(tensor) for tensor in state.values() if tensor.requires_grad}
    get_saved = sys.modules["peft"].get_peft_model_state_dict

    adapters = {}
    try:
        for adapter, config in adapted.peft_config.items():
            saved = get_saved(adapted, dict(state), adapter, save_embedding_layers=False)

            # An adapter can also hold the base's embeddings, which a script trains after it has added tokens.
            unsaved = trainable - set(map(id, saved.values()))
            if unsaved and hasattr(adapted, "get_input_embeddings"):
                with_embeddings = get_saved(adapted, dict(state), adapter, save_embedding_layers=True)
                saved |= {key: tensor for key, tensor in with_embeddings.items() if id(tensor) in unsaved}

            # A model of transformers that has no PeftModel around it adds this prefix when it saves an adapter.
            prefix = "" if isinstance(adapted, sys.modules["peft"].PeftModel) else "base_model.model."
            tensors = {prefix + key: names.get(id(tensor), "") for key, tensor in saved.items()}
            adapters[adapter] = {"config": _encode_config(config), "tensors": tensors}
    except Exception as error:  # training does not need the description
        warn_once(f"peft cannot list the model's adapters, so they cannot be exported: {error!r}")
        return {}

    return adapters


def scales_differently(model: ModelView | None, adapters: Mapping[str, Any]) -> bool:
    """Return whether a script's model scales one of its adapters otherwise than the run's ``adapters`` say."""
    adapted = _find_adapted(model) if model is not None and adapters else None
    if adapted is None:
        return False

    for name, config in adapted.peft_config.items():
        own = _encode_config(config)
        recorded = adapters[name]["config"] if name in adapters else own
        if any(own.get(setting) != recorded.get(setting) for setting in _SCALING_SETTINGS):
            return True
    return False


def _find_adapted(model: ModelView) -> Any:
    """Return the outermost module that has adapters; None if there is none."""
    if not model.is_module or "peft" not in sys.modules:
        return None

    # A wrapper may forward the attribute to the module inside it.
    adapted = [module for module in model.module.modules() if getattr(module, "peft_config", None)]
    peft_models = [module for module in adapted if isinstance(module, sys.modules["peft"].PeftModel)]
    return next(iter(peft_models + adapted), None)


def _encode_config(config: Any) -> dict[str, Any]:
    """Return a configuration as JSON data. Its sets are sorted, because owners approve the initial model by its digest."""
    text = json.dumps(
        config.to_dict(), sort_keys=True, default=lambda value: sorted(value) if isinstance(value, set) else str(value)
    )
    return {**json.loads(text), "inference_mode": True}
