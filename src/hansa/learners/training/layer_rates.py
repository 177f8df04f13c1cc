"""Per-layer learning rates (discriminative fine-tuning) and gradual unfreezing.

Source: Howard and Ruder, "Universal Language Model Fine-tuning for Text Classification", ACL 2018.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from hansa.config import validation
from hansa.core.learner import LocalWork
from hansa.core.params import Layout
from hansa.errors import ConfigError, nearest


def check_layers(rates: Mapping[str, float], unfreezes: Mapping[str, int]) -> None:
    """Check the settings ``layer_lr_scales`` and ``unfreeze_at_round`` of :class:`hansa.learners.Torch`.

    Raises:
        ConfigError: a factor is negative or not finite, or a round is below 1.
    """
    for name, rate in rates.items():
        validation.not_negative(f"Torch.layer_lr_scales[{name!r}]", rate)
    for name, first in unfreezes.items():
        validation.count(f"Torch.unfreeze_at_round[{name!r}]", first)


def reject_layer_settings(rates: Mapping[str, float], unfreezes: Mapping[str, int]) -> None:
    """Reject per-layer settings for protocols that run their own optimizer steps and would ignore them.

    Raises:
        ConfigError: one of them is set.
    """
    if rates or unfreezes:
        raise ConfigError(
            "this protocol does not support per-layer settings; remove Torch.layer_lr_scales and Torch.unfreeze_at_round"
        )


def resolve_per_tensor[V](names: Iterable[str], layers: Mapping[str, V], default: V) -> dict[str, V]:
    """Map each tensor name to the value of its longest matching layer prefix.

    >>> resolve_per_tensor(["body.0.weight", "body.1.weight", "head.bias"], {"body": 0.1, "body.1": 0.5}, 1.0)
    {'body.0.weight': 0.1, 'body.1.weight': 0.5, 'head.bias': 1.0}

    Args:
        names: of the tensors.
        layers: a value for each layer, by its name; a tensor's whole name works too.
        default: the value of all other tensors.

    Raises:
        ConfigError: a layer has no tensor.
    """
    names = list(names)
    matches = {name: [layer for layer in layers if name == layer or name.startswith(f"{layer}.")] for name in names}
    unmatched = layers.keys() - {layer for prefixes in matches.values() for layer in prefixes}
    if unmatched:
        unknown = min(unmatched)
        layer_names = {name.rpartition(".")[0] or name for name in names}
        raise ConfigError(f"the model has no layer {unknown!r} to train; {nearest(unknown, sorted(layer_names))}")

    return {name: layers[max(prefixes, key=len)] if prefixes else default for name, prefixes in matches.items()}


def list_frozen_tensors(
    layout: Layout, round: int, *, rates: Mapping[str, float], unfreezes: Mapping[str, int]
) -> frozenset[str]:
    """Return the parameters that have a learning rate of 0, or that are not unfrozen yet in ``round``.

    Outside any round (round 0), the schedule does not apply.
    """
    names = [name for name in layout.names if name not in layout.buffers]
    lr_scales = resolve_per_tensor(names, rates, 1.0)
    first_rounds = resolve_per_tensor(names, unfreezes, 0)
    return frozenset(name for name in names if not lr_scales[name] or 0 < round < first_rounds[name])


def declare_frozen_tensors(
    rates: Mapping[str, float], unfreezes: Mapping[str, int]
) -> Callable[[Layout, int], frozenset[str]] | None:
    """Return ``Capabilities.frozen_tensors`` for a learner's ``layer_lr_scales`` and ``unfreeze_at_round``."""
    if not unfreezes and all(rates.values()):
        return None
    return partial(list_frozen_tensors, rates=rates, unfreezes=unfreezes)


def apply_unfreezing(
    works: Sequence[LocalWork], layout: Layout, rates: Mapping[str, float], unfreezes: Mapping[str, int]
) -> Sequence[LocalWork]:
    """Restrict each work to the tensors that are unfrozen in its round.

    Args:
        works: the algorithm's local works.
        layout: the model's layout.
        rates, unfreezes: the learner's ``layer_lr_scales`` and ``unfreeze_at_round``.
    """
    if not rates and not unfreezes:
        return works

    names = frozenset(layout.names) - layout.buffers

    def restrict(work: LocalWork) -> LocalWork:
        trainable = names - list_frozen_tensors(layout, work.round, rates=rates, unfreezes=unfreezes)
        if work.trainable is not None:
            trainable &= work.trainable
        return work if len(trainable) == len(names) else replace(work, trainable=trainable)

    # Parties that share a work object also share its result, because the engines recognize equal works by identity.
    restricted: dict[int, LocalWork] = {}
    for work in works:
        if id(work) not in restricted:
            restricted[id(work)] = restrict(work)

    return [restricted[id(work)] for work in works]
