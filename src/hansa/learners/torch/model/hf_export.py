"""Export of a trained model as a folder that ``peft`` or ``transformers`` loads."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from hansa.core.encoded_tensors import decode_tensors
from hansa.core.params import Params
from hansa.errors import ConfigError
from hansa.learners.torch.model.fingerprint import compute_fingerprint, has_tensor_digest, require_same_frozen
from hansa.learners.torch.model.hf_checkpoint import Checkpoint
from hansa.learners.torch.model.loading import build, name_of
from hansa.learners.torch.model.lora import LoRA
from hansa.learners.torch.model.module import get_frozen_seed, tensor_of


def save_pretrained(
    model: object, restore: Callable[[Params], Any], params: Params, folder: Path, merge: bool, classes: Sequence[str]
) -> None:
    """Write the adapters of a ``peft`` model, or the whole of a ``transformers`` model.

    Args:
        model: the learner's ``model`` setting.
        restore: returns the learner's native model with given parameters.
        params: the trained parameters.
        folder: the destination.
        merge: whether to merge adapters into their base, and write the whole model.
        classes: the class names, for a merged ``LoRA`` classifier.

    Raises:
        ConfigError: the model is of neither library, or has trained layers outside its transformer.
    """
    lora = model if isinstance(model, LoRA) else None
    merge = merge or (lora is not None and lora.exchange_base_weights)
    if lora is None or has_tensor_digest(params.layout.frozen):
        module = restore(params)
    else:  # merging into quantized weights would round most of the update away
        module = _restore_adapters(replace(lora, quantized=None), params, load_base=merge)

    transformer = _find_transformer(module, params)
    is_peft = "peft" in sys.modules and isinstance(transformer, sys.modules["peft"].PeftModel)
    if is_peft and not merge:
        _require_adapters_only(transformer)
        # By default peft adds the base's embeddings if it adapts them, but LoRA neither resizes nor loads them.
        transformer.save_pretrained(str(folder), save_embedding_layers=False if lora else "auto")
        return

    if is_peft:
        transformer = transformer.merge_and_unload()

    if lora is not None:
        _name_classes(transformer, lora, classes)
        _save_tokenizer(lora, folder)

    transformer.save_pretrained(str(folder))


def _name_classes(transformer: Any, lora: LoRA, classes: Sequence[str]) -> None:
    """Put the class names in a classifier's config, if there is one name for each of its outputs."""
    if lora.classes > 0 and len(classes) == lora.classes:
        transformer.config.id2label = dict(enumerate(classes))
        transformer.config.label2id = {name: index for index, name in enumerate(classes)}


def _save_tokenizer(lora: LoRA, folder: Path) -> None:
    """Write the base's tokenizer to ``folder``, if it has one."""
    with contextlib.suppress(ConfigError):
        source = Checkpoint(lora.base)
        source.file("tokenizer_config.json")  # raises if there is no tokenizer
        source.load_tokenizer().save_pretrained(str(folder))


def _restore_adapters(lora: LoRA, params: Params, load_base: bool) -> nn.Module:
    """Return the module with trained adapters; without ``load_base``, its base is on the meta device."""
    seed = get_frozen_seed(params.layout)
    module = build(lora if load_base else lora.build_without_base, None, seed)
    require_same_frozen(module, compute_fingerprint(module, seed), params.layout.frozen)

    tensors = module.state_dict(keep_vars=True)
    for name, value in decode_tensors(params).items():
        if name not in tensors or tensors[name].shape != value.shape:
            raise ConfigError(f"the parameters do not match the plan's LoRA at {name!r}")
        tensors[name].data = tensor_of(np.array(value))

    return module


def _find_transformer(module: object, params: Params) -> Any:
    """Return the outermost ``PeftModel`` or ``PreTrainedModel`` in a module, which must hold all trained tensors."""
    libraries = (("peft", "PeftModel"), ("transformers", "PreTrainedModel"))
    kinds = tuple(getattr(sys.modules[library], kind) for library, kind in libraries if library in sys.modules)
    submodules = module.named_modules() if isinstance(module, nn.Module) else ()
    for name, submodule in submodules:
        if not isinstance(submodule, kinds):
            continue

        trained = [key for key in params.layout.names if key not in params.layout.buffers]
        outside = [key for key in trained if name and not key.startswith(f"{name}.")]  # the root has an empty name
        if outside:
            raise ConfigError(
                f"{outside[0]!r} was trained but lies outside the {name_of(submodule)} at {name!r}, so the folder"
                " would lack it; export a .safetensors file instead"
            )
        return submodule

    raise ConfigError(
        f"the model, a {type(module).__name__}, contains no peft or transformers model; export a .safetensors file instead"
    )


def _require_adapters_only(model: Any) -> None:
    """Check that ``peft`` saves every trainable parameter; it omits base layers that the user unfroze by hand."""
    trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
    saved = sys.modules["peft"].get_peft_model_state_dict(model, save_embedding_layers=False)
    saved_pointers = {tensor.data_ptr() for tensor in saved.values()}
    if len(model.peft_config) != 1:  # ``saved`` holds only the default adapter, so it says nothing about the others
        return

    lost = [name for name, p in trainable.items() if p.data_ptr() not in saved_pointers]
    if lost:
        raise ConfigError(
            f"{lost[0]!r} was trained but is not part of the adapter; export the merged model, with merge=True or"
            " --format transformers"
        )
