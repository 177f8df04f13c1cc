"""The check, before a simulation, that the parties' own loaders and the plan agree on the batches."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from hansa.core.capabilities import (
    DataDescription,
    compare_components,
    get_capabilities,
    list_overridden_settings,
    list_requirements,
)
from hansa.core.examples import LocalData
from hansa.data import FederatedData
from hansa.data.lazy.choice import reads_lazily
from hansa.data.lazy.deferred import DeferredParties
from hansa.data.lazy.parties import LocalParties
from hansa.data.readers.randomness import preserve_generators
from hansa.plan import Plan

_MAX_OPENED_PARTIES: Final = 100
"""Larger populations come from one source, so their loaders have the same settings."""


def list_loader_warnings(plan: Plan, data: object) -> list[str]:
    """Return a warning for each batch size or loader setting that will not apply.

    Args:
        plan: the plan.
        data: the data as the user passed it, because its array form no longer has the loaders.
    """
    if "learner" not in plan.protocol.uses:
        return []

    if isinstance(data, DeferredParties):
        parties = data.lazy
        is_in_memory = data.in_memory
        is_lazy = reads_lazily(plan, data.prefers_arrays)
    elif isinstance(data, LocalParties):
        parties = data
        is_in_memory = False
        is_lazy = True
    else:
        return []

    if is_lazy and not _sets_batch_size(plan):  # opening a loader runs the user's code, which may be slow
        return []

    batch_sizes = set(_read_batch_sizes(parties))
    description = DataDescription(is_lazy=is_lazy, loader_batch_sizes=batch_sizes, is_in_memory=is_in_memory)
    conflicts = compare_components(plan.protocol, plan.learner, data=description)
    return [conflict.message for conflict in conflicts if conflict.code.startswith("loader.")]


def _sets_batch_size(plan: Plan) -> bool:
    """Return whether the algorithm has a batch size, or the user changed the learner's."""
    capabilities = get_capabilities(plan.learner)
    setting = capabilities.settings.get("batch_size")
    is_chosen = setting is not None and not setting.is_default
    return is_chosen or "batch_size" in list_overridden_settings(list_requirements(plan.protocol), capabilities)


def _read_batch_sizes(parties: FederatedData) -> Iterator[int | None]:
    """Yield the batch size of each party that has a ``DataLoader``; None if the loader forms its batches in another way."""
    for party in range(min(len(parties), _MAX_OPENED_PARTIES)):
        train = parties.shard(party).train
        source = None
        if isinstance(train, LocalData) and train.has_loader:
            # A loader that fails is the failure of one party, which the run reports and may survive.
            with suppress(Exception), preserve_generators():
                source = train.open()

        # The attribute identifies a DataLoader without importing PyTorch.
        batch_sampler = getattr(source, "batch_sampler", None)
        if type(batch_sampler).__name__ == "BatchSampler":
            yield getattr(batch_sampler, "batch_size", None)
        elif hasattr(source, "batch_sampler"):
            yield None
