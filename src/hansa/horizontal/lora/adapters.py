"""Helpers for a model's LoRA adapters, which are identified by ``peft``'s tensor names."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from hansa.algorithms import Array, Layout, Learner, Params, Party, Role, SupportsAdapters, validation
from hansa.errors import ConfigError


class Adapter(NamedTuple):
    """The tensor names of one adapter.

    ``W`` is the base weight, shape (outputs, inputs); ``B`` and ``A`` are the factors, (outputs, rank) and (rank,
    inputs).
    """

    w: str
    b: str
    a: str


def find_adapters(layout: Layout, folds: bool = True) -> list[Adapter]:
    """Return the LoRA adapters in a model.

    Args:
        layout: the model's layout.
        folds: whether the base weights must be part of the exchanged model too.

    >>> names = ("query.base_layer.weight", "query.lora_A.weight", "query.lora_B.weight")
    >>> find_adapters(Layout(names, ((3, 5), (2, 5), (3, 2))))
    [Adapter(w='query.base_layer.weight', b='query.lora_B.weight', a='query.lora_A.weight')]

    Raises:
        ConfigError: the model has no adapters, an adapter lacks its base weight, or its layer is not linear.
    """
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    adapters = []
    for name in layout.names:
        layer, adapted, rest = name.partition("lora_A")
        if not adapted:
            continue

        adapter = Adapter(f"{layer}base_layer.weight", f"{layer}lora_B{rest}", name)
        if folds and adapter.w not in shapes:
            raise ConfigError(
                f"the base weight {adapter.w!r} of the adapter {name!r} is not part of the exchanged model;"
                " use LoRA with exchange_base_weights=True, or make that weight trainable in your own model"
            )

        if not _is_linear(shapes.get(adapter.w), shapes.get(adapter.b, ()), shapes[name]):
            raise ConfigError(f"the adapter {name!r} does not belong to a linear layer; adapt only linear layers")

        adapters.append(adapter)

    if not adapters:
        raise ConfigError("the model has no adapters (no tensor name contains 'lora_A'); use LoRA, or FedAvg")
    return adapters


def list_base_weights(layout: Layout) -> frozenset[str]:
    """Return the names of the weights that have an adapter."""
    return frozenset(adapter.w for adapter in find_adapters(layout))


def _is_linear(w_shape: tuple[int, ...] | None, b_shape: tuple[int, ...], a_shape: tuple[int, ...]) -> bool:
    """Return whether B and A are matrices whose product has the shape of W; that is None if W is not exchanged."""
    if len(b_shape) != 2 or len(a_shape) != 2:
        return False

    outputs, b_rank = b_shape
    a_rank, inputs = a_shape
    return b_rank == a_rank and w_shape in (None, (outputs, inputs))


def compute_delta(params: Params, adapter: Adapter, scale: float) -> Array:
    """Return the adapter's weight delta, ``scale * B A``."""
    return scale * (params[adapter.b] @ params[adapter.a])


def resolve_scale(learner: Learner, plan_scale: float | None, protocol: str) -> float:
    """Return the LoRA scaling factor ``alpha / rank``, from the learner or from the plan.

    Raises:
        ConfigError: neither provides it, or they disagree.
    """
    learner_scale = learner.adapter_scale if isinstance(learner, SupportsAdapters) else None
    if learner_scale is None and plan_scale is None:
        raise ConfigError(
            f"{protocol}.scale must be set to your adapters' alpha / rank; only the LoRA learner provides it"
        )
    if learner_scale is not None and plan_scale is not None and plan_scale != learner_scale:
        raise ConfigError(
            f"{protocol}.scale is {plan_scale}, but the adapters of LoRA have alpha / rank = {learner_scale};"
            " remove scale"
        )

    scale = plan_scale if learner_scale is None else learner_scale
    assert scale is not None, "checked above"
    return scale


def truncate_rank(params: Params, adapter: Adapter, rank: int | None) -> None:
    """Zero an adapter beyond ``rank``, in place; None keeps the full rank.

    Components that are zero in both factors get no gradient, so they stay zero during training.
    """
    if rank is not None:
        params[adapter.a][rank:] = 0
        params[adapter.b][:, rank:] = 0


def check_ranks(protocol: str, ranks: Mapping[str, int]) -> None:
    """Reject per-client ranks that are not positive integers."""
    for name, rank in ranks.items():
        validation.count(f"{protocol}.ranks: the rank of {name!r}", rank)


def check_model_rank(protocol: str, ranks: Mapping[str, int], params: Params) -> None:
    """Reject a model without adapters, and client ranks above the model's rank."""
    for adapter in find_adapters(params.layout, folds=False):
        model_rank = len(params[adapter.a])
        for name, rank in ranks.items():
            if rank > model_rank:
                raise ConfigError(
                    f"{protocol}.ranks: the rank of {name!r} is {rank}, and the model's adapters have {model_rank}"
                )


def add_roster_check(protocol: str, ranks: Mapping[str, int], roles: Mapping[str, Role]) -> Mapping[str, Role]:
    """Return ``roles`` with a server that fails at startup if ``ranks`` names a client outside the run."""
    program = roles["server"].program

    async def server(me: Party) -> Any:
        unknown = sorted(set(ranks) - set(me.roster["client"]))
        if unknown and me.saved is None:  # a run may resume without a client
            raise ConfigError(f"{protocol}.ranks: the party {unknown[0]!r} takes no part in the run")
        return await program(me)

    return {**roles, "server": replace(roles["server"], program=server)}
