"""The choice between the lazy and the array form of a party's data, which the plan determines."""

from __future__ import annotations

from typing import Any

from hansa.core.capabilities import (
    DataDescription,
    check_components,
    get_capabilities,
    get_learner_facts,
    list_requirements,
)
from hansa.core.capabilities.data_conflicts import explain_array_need
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import uses_dp_sgd
from hansa.core.site import list_programs
from hansa.errors import ConfigError


def _find_array_need(plan: Any) -> str:
    """Return the part of a plan that cannot work without arrays, for an error message; empty if there is none."""
    if "learner" not in plan.protocol.uses:
        return f"the protocol {type(plan.protocol).__name__}"
    if plan.protocol.list_analyses(plan.aggregation):
        return "a driver's query"

    if plan.hides_rows and not (_is_private_script(plan.learner) or _samples_by_index(plan.learner)):
        return "example-level differential privacy"
    return ""


def _is_private_script(learner: Any) -> bool:
    """Return whether a program trains with DP-SGD on data that it reads itself, so that Hansa neither splits nor encodes it."""
    return uses_dp_sgd(learner) and bool(list_programs(learner)) and not _samples_by_index(learner)


def _samples_by_index(learner: Any) -> bool:
    """Return whether the learner's DP-SGD can read its batches from a map-style dataset."""
    return uses_dp_sgd(learner) and get_learner_facts(learner).samples_by_index


def reads_lazily(plan: Any, prefers_arrays: bool = False) -> bool:
    """Return whether a plan takes the lazy form of data that has both.

    Args:
        plan: the plan.
        prefers_arrays: whether the examples are tensors in memory that the user has not batched; a managed learner then
            takes the arrays, on which its fast engines run.
    """
    if _find_array_need(plan):
        return False

    # Rows that are arrays can be split by their content, and their classes can be screened.
    if _samples_by_index(plan.learner):
        return False

    # A dataset of the party's own code cannot be sent to a bundle's process, but its arrays can.
    if get_learner_facts(plan.learner).bundled_table is not None:
        return False

    capabilities = get_capabilities(plan.learner)
    for record in list_requirements(plan.protocol):
        may_read_rows = "lazy" in record.assumed  # a protocol that declares nothing gets arrays where there are any
        if may_read_rows or record.prefers_arrays or explain_array_need(record, capabilities):
            return False

    lazy_data = capabilities.lazy_data
    return lazy_data == "preferred" or (lazy_data == "supported" and not prefers_arrays)


def check_lazy_data(plan: Any, example: Examples) -> None:
    """Check before a run that the learner and the protocol can work with ``example``, if it is lazy.

    Raises:
        ConfigError: one of them needs arrays.
    """
    if isinstance(example, LocalData):
        data = DataDescription(is_lazy=True, has_only_options=not example.has_loader)
        check_components(plan.protocol, plan.learner, data=data)
        if len(example) and get_learner_facts(plan.learner).bundled_table is not None:
            from hansa.data.lazy.portable import open_portable  # it imports PyTorch

            open_portable(example)
        if len(example) and _samples_by_index(plan.learner):
            from hansa.data.lazy.indexed_pairs import IndexedPairs  # it imports PyTorch

            IndexedPairs(example).make_placeholder()


def check_plan_data(plan: Any, example: Examples) -> None:
    """Check before a run that analytics, and example-level DP with most learners, get arrays.

    Raises:
        ConfigError: the data is lazy, and the plan needs arrays.
    """
    require_arrays(_find_array_need(plan), example)


def require_arrays(step: str, example: Examples) -> None:
    """Raise ``ConfigError`` if ``step`` is not empty and ``example`` is lazy."""
    if step and isinstance(example, LocalData):
        raise ConfigError(
            f"{step} needs the examples as arrays, but the data is read lazily; load it with hs.data.arrays, or from an"
            " npz, csv, parquet or python source"
        )
