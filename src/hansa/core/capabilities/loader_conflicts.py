"""Conflicts between the batches of a party's own ``DataLoader`` and the batch size of the learner or the algorithm.

Only one of them can apply. All of these conflicts are warnings, because the training is correct with either.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hansa.core.capabilities.data_options import DataDescription
from hansa.core.capabilities.finding import Conflict
from hansa.core.capabilities.records import FULL_BATCH, Capabilities, Requirements
from hansa.core.capabilities.setting_conflicts import list_overridden_settings


def compare_loaders(
    required: Sequence[Requirements], offered: Capabilities, data: DataDescription
) -> Iterator[Conflict]:
    """Report a setting of the parties' loaders, or a batch size of the plan, that will not apply."""
    override = list_overridden_settings(required, offered).get("batch_size")
    if override is None:
        owner = f"the learner {offered.name}"
        batch_size = offered.get_setting("batch_size")
    else:
        owner = override.algorithm
        batch_size = override.value

    if batch_size is None or batch_size == FULL_BATCH:
        return

    other_sizes = sorted({size for size in data.loader_batch_sizes if size not in (None, batch_size)}, key=str)
    has_own_batches = None in data.loader_batch_sizes
    listed_sizes = " or ".join(map(str, other_sizes))

    if not data.is_lazy:
        # A learner that can read loaders would have applied their samplers and transforms under another protocol.
        loses_sampling = not data.is_in_memory and offered.lazy_data != "unsupported"
        if other_sizes or loses_sampling:
            lost = f"batch size ({listed_sizes}) and order" if other_sizes else "order"
            if loses_sampling:
                lost += ", its sampler and its random transforms"
            message = (
                f"each party's DataLoader is read into arrays once, which discards its {lost}; {owner} draws the batches,"
                f" with batch_size = {batch_size}. Set the batch size in the plan, and pass the loader's dataset"
            )
            yield Conflict("warning", "loader.discarded", "learner.batch_size", message)
        return

    if override is None:
        is_chosen = not offered.settings["batch_size"].is_default
        is_unused = is_chosen and bool(other_sizes or has_own_batches)
    else:
        is_unused = has_own_batches

    if is_unused:
        message = (
            f"batch_size = {batch_size} of {owner} has no effect where a party's DataLoader forms other batches; change the"
            " loader, or pass its dataset"
        )
        yield Conflict("warning", "loader.prevails", "learner.batch_size", message)

    if override is not None and other_sizes:
        message = (
            f"{owner} needs batch_size = {batch_size}, so the batch size of a party's DataLoader ({listed_sizes}) does not"
            " apply; give both the same"
        )
        yield Conflict("warning", "loader.overridden", "protocol.batch_size", message)
