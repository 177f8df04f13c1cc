"""The module that ``LoRA`` builds, and the choice and initialization of its trainable layers."""

from __future__ import annotations

import inspect
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, final

import torch
from torch import nn

from hansa.client.torch.hf_private_api import initialize_layers
from hansa.errors import ConfigError

_HEADS: Final = ("classifier", "score")
"""The layers that ``peft`` trains in full in every sequence classifier."""
_PROJECTIONS: Final = (
    ("q_proj", "v_proj"),
    ("q_lin", "v_lin"),
    ("query", "value"),
    ("Wqkv",),
    ("qkv_proj",),
    ("query_key_value",),
)
"""The names of the query and value projections, which Hu et al. adapt, in the common families of architectures."""


@final
class Adapted(nn.Module):
    """A transformer that maps token ids, shape (n, length), to logits with the classes on axis 1.

    ``model`` is a ``peft.PeftModel``: ``save_pretrained`` writes the adapters, and ``merge_and_unload`` returns a plain
    transformer.

    Args:
        model: the transformer.
        digest: the base's digest.
        digested: the names of the parameters that the digest covers.
        padding: the padding token id; None for a causal model, which right padding cannot affect.

    Attributes:
        widens_on_cpu: whether the base is to run in float32 on a CPU.
    """

    widens_on_cpu = False

    def __init__(self, model: nn.Module, digest: bytes, digested: frozenset[str], padding: int | None) -> None:
        nn.Module.__init__(self)
        self.model = model
        self.digest = digest
        self.padding = padding
        self.digested = frozenset(f"model.{name}" for name in digested)
        self._selects_logits = _takes_logits_to_keep(model)
        self.train()  # from_pretrained returns the base in evaluation mode, which would disable its dropout

    @property
    def text_config(self) -> Any:
        """The settings of the base's language model."""
        model: Any = self.model
        return model.config.get_text_config()

    def forward(
        self, tokens: torch.Tensor, positions: torch.Tensor | None = None, mask: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Return the logits, at least float32: shape (n, classes), or (n, vocabulary, length).

        A language model returns them only at ``positions``, if it gets some. ``mask`` replaces the attention mask.
        """
        if mask is None and self.padding is not None:
            is_token = tokens != self.padding
            mask = (is_token | ~is_token.any(1, keepdim=True)).long()  # an all-zero attention mask gives NaN
        elif mask is None:
            # No position needs masking, but some models warn when they see a padding token without a mask.
            # Unlike ones_like, this is a plain tensor under vmap, so transformers can still branch on its values.
            mask = torch.ones(tokens.shape, dtype=torch.long, device=tokens.device)

        options = {"logits_to_keep": positions} if positions is not None and self._selects_logits else {}
        logits: torch.Tensor = self.model(input_ids=tokens, attention_mask=mask, use_cache=False, **options).logits
        if positions is not None and not options:
            logits = logits[:, positions]

        return logits.to(torch.promote_types(logits.dtype, torch.float32)).movedim(-1, 1)


def _takes_logits_to_keep(model: Any) -> bool:
    return "logits_to_keep" in inspect.signature(model.get_base_model().forward).parameters


def find_labelled_positions(labels: torch.Tensor, ignored_label: int) -> torch.Tensor:
    """Return the positions at which any sequence of a batch has a label."""
    return (labels != ignored_label).any(0).nonzero()[:, 0]


def select_targets(peft: Any, model: Any, targets: Sequence[str]) -> list[str] | str:
    """Return ``peft``'s ``target_modules``: ``targets`` or the architecture's defaults, within the language model."""
    config = model.config
    defaults = peft.utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING
    if tuple(targets) == ("all-linear",):
        return "all-linear"

    is_multimodal = config.get_text_config() is not config
    scope = model.get_decoder() if is_multimodal else model.base_model

    # The user's names come first, then peft's defaults for the model or its text part, and then a guess.
    names = list(targets) or defaults.get(config.model_type) or defaults.get(config.get_text_config().model_type)
    if not names:
        names = _guess_projections(scope)

    if isinstance(names, str):
        return names  # "all-linear", which peft resolves itself
    if not is_multimodal or scope is model:
        return list(names)

    # The vision tower has layers of the same names, but never runs on text.
    prefix = next(name for name, layer in model.named_modules() if layer is scope)
    starts_in_language_model = rf"(?=(?:{re.escape(prefix)}\.|lm_head))"
    any_parents = r"(?:.*\.)?"
    any_name = "|".join(map(re.escape, names))
    return f"{starts_in_language_model}{any_parents}(?:{any_name})"


def _guess_projections(model: nn.Module) -> list[str] | str:
    """Return the first family of ``_PROJECTIONS`` that the model's linear layers have, or else ``"all-linear"``."""
    linear_names = {name.rpartition(".")[2] for name, layer in model.named_modules() if isinstance(layer, nn.Linear)}
    for family in _PROJECTIONS:
        if linear_names.issuperset(family):
            return list(family)
    return "all-linear"


def select_heads(model: Any, stored: Collection[str], is_classifier: bool) -> list[str]:
    """Return the layers to train in full: a classifier, and any head or pooler that the checkpoint lacks.

    Args:
        model: the transformer.
        stored: the names of the checkpoint's tensors.
        is_classifier: whether the model classifies sequences.
    """
    # The candidates are the layers that the task adds to the base model, and the base model's pooler.
    prefix = model.base_model_prefix
    layers = {name: layer for name, layer in model.named_children() if layer is not model.base_model}
    pooler = getattr(model.base_model, "pooler", None)
    if isinstance(pooler, nn.Module):
        layers[f"{prefix}.pooler"] = pooler

    body_ids = {id(p) for name, p in model.base_model.named_parameters() if not name.startswith("pooler.")}
    heads = []
    for name, layer in layers.items():
        # A weight that is tied to the body, such as that of a language model's head, is pretrained with it.
        untied = [key for key, p in layer.named_parameters(name) if id(p) not in body_ids]

        # A checkpoint names its tensors with or without the base model's prefix, so only the ends are compared.
        suffixes = [key.removeprefix(f"{prefix}.") for key in untied]
        is_stored = any(key == suffix or key.endswith(f".{suffix}") for suffix in suffixes for key in stored)
        is_classification_head = is_classifier and name in _HEADS
        if untied and (is_classification_head or not is_stored):
            heads.append(name)

    return sorted(heads)


def init_adapters(peft: Any, adapted: Any, pretrained_heads: Mapping[str, torch.Tensor]) -> frozenset[str]:
    """Recreate the adapters and heads in float32 on the CPU, from the global RNG; return their parameters' names.

    The values thus do not depend on whether the base was loaded, nor on its dtype or device.

    Args:
        peft: the library.
        adapted: a ``PeftModel``.
        pretrained_heads: the checkpoint's values for the heads, by name in the base.
    """
    # peft names an adapter's matrices lora_A and lora_B, and keeps a head's trainable copy under modules_to_save.
    names = [name for name, _ in adapted.named_parameters() if ".lora_" in name or ".modules_to_save." in name]
    for name in names:
        parent, _, leaf = name.rpartition(".")
        layer = adapted.get_submodule(parent)
        zeros = torch.zeros(layer.get_parameter(leaf).shape, dtype=torch.float32)
        layer.register_parameter(leaf, nn.Parameter(zeros))

    # Fill the new parameters. A head starts at random, except for the values that the checkpoint has.
    base = adapted.get_base_model()
    for name, layer in base.named_modules():
        if isinstance(layer, peft.tuners.lora.LoraLayer):
            layer.reset_lora_parameters("default", True)
        elif isinstance(layer, peft.utils.ModulesToSaveWrapper):
            head = layer.modules_to_save["default"]
            initialize_layers(base, head)
            for key, parameter in head.named_parameters(name):
                if key in pretrained_heads:
                    parameter.data.copy_(pretrained_heads[key])
            if any(p.dtype != torch.float32 for p in layer.original_module.parameters()):
                head.register_forward_pre_hook(_cast_inputs)

    return frozenset(names)


def _cast_inputs(head: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    """Convert the outputs of a 16-bit base to the dtype of its float32 head; this is a forward pre-hook."""
    dtype = next(head.parameters()).dtype
    return tuple(x.to(dtype) if isinstance(x, torch.Tensor) and x.is_floating_point() else x for x in inputs)


def disable_cpu_repacking(module: nn.Module) -> None:
    """Keep ``bitsandbytes`` from repacking 4-bit weights, at their first evaluation on a CPU, for an inference-only kernel."""
    for layer in module.modules():
        if "support_avx512bf16_for_cpu" in vars(layer):
            vars(layer)["support_avx512bf16_for_cpu"] = False


def freeze_a(adapted: nn.Module) -> None:
    """Freeze the ``A`` matrices, for FFA-LoRA."""
    for name, parameter in adapted.named_parameters():
        if "lora_A" in name:
            parameter.requires_grad_(False)


def unfreeze_base_layers(adapted: nn.Module, base: str) -> None:
    """Mark the adapted base matrices as trainable, so that they are exchanged.

    Raises:
        ConfigError: one is not an ``nn.Linear`` weight, so it may be stored transposed.
    """
    for name, layer in adapted.named_modules():
        if name.endswith(".base_layer"):
            if not isinstance(layer, nn.Linear):
                raise ConfigError(
                    f"LoRA.exchange_base_weights supports only linear layers, but {base!r} has a {type(layer).__name__} at {name!r}; change LoRA.target_modules"
                )
            layer.weight.requires_grad_(True)
    adapted.__dict__["save_pretrained"] = _reject_adapter_save  # it would omit the updated base matrices


def _reject_adapter_save(*_: object, **__: object) -> None:
    raise ConfigError(
        "with LoRA.exchange_base_weights the base weights change too, so the adapters alone are incomplete; save the result of merge_and_unload()"
    )
