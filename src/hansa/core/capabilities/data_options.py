"""The options of a data source or plan that a component could ignore.

A protocol or learner lists those that it honours, or that cannot affect its result, in the ``data_options`` of its record. A new entry
of :data:`OPTIONS` is therefore rejected until each component declares it.

Options that a source applies while reading, such as ``categories`` or ``standardize``, need no entry. Stages see updates rather than
data, so they declare none.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, final


@final
@dataclass(frozen=True)
class Option:
    """A source option or plan setting that takes effect only if the components support it.

    Args:
        setting: how the user wrote it.
        remedy: what to do if a component does not support it.
        needs_learner: whether the learner must support it as well as the protocol.
        is_harmless: whether the result is correct without it, so that a warning suffices.
    """

    setting: str
    remedy: str
    needs_learner: bool = False
    is_harmless: bool = False


OPTIONS: Final[Mapping[str, Option]] = {
    "weight": Option(
        "sample weights (weight= or exposure=)", "remove the option, and list its column in drop=", needs_learner=True
    ),
    "missing": Option(
        "missing values (missing=keep)",
        "load the data with missing=mean or missing=drop, or use boosted trees",
        needs_learner=True,
    ),
    "event": Option(
        "censored times (event=)",
        "use the learner boosted_trees or linear, or the query cox, or remove event=",
        needs_learner=True,
    ),
    "competing_value": Option(
        "competing events (competing_value=)",
        "use the learner boosted_trees or linear, and state competing_value and horizon under [preparation]",
        needs_learner=True,
    ),
    "split_by": Option("split_by=", "remove the option, and list its column in drop="),
    "test": Option("a predefined test set", "its metrics come from the parties' own test rows", is_harmless=True),
    "public": Option("[simulation] public", "only distillation reads public data", is_harmless=True),
    "server": Option("[simulation] server", "only retrain = true reads the server's examples", is_harmless=True),
    "inputs.model": Option("[inputs] model", "it has no warm start, so remove the input"),
    "inputs.layers": Option("[inputs] layers", "it has no warm start, so remove the input"),
    "inputs.columns": Option("[inputs] columns", "remove the input, and exclude columns with drop= in the source"),
    "inputs.history": Option("[inputs] history", "only federaser reads it", is_harmless=True),
    "inputs.alignment": Option("[inputs] alignment", "remove the input", is_harmless=True),
    "inputs.ids": Option("[inputs] ids", "remove the input", is_harmless=True),
}
"""The options by their key in ``data_options``."""

SURVIVAL_OPTIONS: Final = ("event", "competing_value")
"""The options with which a target holds more than a time."""
TRAINING_OPTIONS: Final = ("weight", "missing", *SURVIVAL_OPTIONS, "split_by", "inputs.model", "inputs.layers")
"""The options of a protocol that passes each party's examples to the learner, and starts from ``get_initial_model``."""
ALIGNMENT_OPTIONS: Final = ("missing", "inputs.alignment", "inputs.ids", "inputs.columns")
"""The options that :func:`hansa.vertical.common_rows` applies or checks for a vertical protocol."""


@final
@dataclass(frozen=True, kw_only=True)
class DataDescription:
    """What the components of a plan must support about its data.

    Args:
        options: the keys of :data:`OPTIONS` that are in use.
        is_lazy: whether the examples are read lazily, so that only the learner can open them.
        has_only_options: whether there is not even a loader, because the user's own code reads the data from a party's options.
        loader_batch_sizes: the batch sizes of the parties' own ``DataLoader`` objects. None stands for a loader that forms its
            batches in another way, such as with a batch sampler of its own.
        is_in_memory: whether those loaders only batch and shuffle tensors, so that arrays lose no sampler or transform.
    """

    options: Collection[str] = ()
    is_lazy: bool = False
    has_only_options: bool = False
    loader_batch_sizes: Collection[int | None] = ()
    is_in_memory: bool = False
