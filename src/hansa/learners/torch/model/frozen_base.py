"""Models with a frozen base: initialization without the base at the server, and its verification at the parties."""

from __future__ import annotations

from torch import nn

from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.learners.torch.global_rng import seed_from
from hansa.learners.torch.model.exchange import read_params
from hansa.learners.torch.model.fingerprint import (
    compute_fingerprint,
    lacks_weights_digest,
    require_same_frozen,
)
from hansa.learners.torch.model.loading import ModelSpec, build
from hansa.learners.torch.model.lora import LoRA
from hansa.learners.torch.model.module import LRUCache, get_frozen_seed
from hansa.migrations.lora import select_factory as select_factory  # noqa: PLC0414 - every engine builds its module by it

_VERIFIED = LRUCache(16)


def init_lora(model: LoRA, rng: Key) -> Params:
    """Return fresh adapters, without loading the base."""
    seed = seed_from(rng)
    return read_params(build(model.build_without_base, None, seed), seed)


def verify_frozen(model: ModelSpec, module: nn.Module, layout: Layout) -> None:
    """Check, once per process, that a fresh ``module`` of ``model`` has the frozen parameters that ``layout`` expects.

    Raises:
        ConfigError: they differ.
    """
    frozen = {name: p for name, p in module.named_parameters() if not p.requires_grad}
    if not layout.omits_base:
        nothing_is_frozen = not layout.frozen or not frozen
        brings_frozen_values = not frozen.keys().isdisjoint(layout.names)  # as a full model does
        if nothing_is_frozen or brings_frozen_values:
            return

    # A lazy parameter has no values to compare yet.
    if any(isinstance(p, nn.UninitializedParameter) for p in frozen.values()):
        return

    def verify() -> None:
        require_same_frozen(module, compute_fingerprint(module, get_frozen_seed(layout)), layout.frozen)

    _VERIFIED.get((model, layout.frozen), verify)


def warn_unverified(model: ModelSpec, layout: Layout) -> str:
    """Return a warning if the parties cannot verify their copies of the base's weights; else an empty string."""
    if not isinstance(model, LoRA) or not lacks_weights_digest(layout.frozen):
        return ""
    return (
        f"the server has no weights of {model.base!r}, so only the parties' config.json is verified. Set LoRA.digest to"
        " LoRA(base=...).compute_digest() to verify their weights"
    )
