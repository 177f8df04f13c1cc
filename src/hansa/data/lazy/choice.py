"""The choice between the lazy and the array form of a party's data, which the plan determines."""

from __future__ import annotations

from typing import Any

from hansa.core.examples import Examples, LocalData
from hansa.errors import ConfigError


def _find_array_need(plan: Any) -> str:
    if "learner" not in plan.protocol.uses:
        return f"the protocol {type(plan.protocol).__name__}"
    return "example-level differential privacy" if plan.hides_rows else ""


def reads_lazily(plan: Any, in_memory: bool = False) -> bool:
    """Return whether a plan takes the lazy form of data that has both.

    Args:
        plan: the plan.
        in_memory: whether the examples are tensors in memory already; a managed learner then takes the arrays, on which
            its fast engines run.
    """
    if _find_array_need(plan) or not getattr(plan.learner, "reads_local_data", False):
        return False

    parts = plan.learner, plan.protocol, getattr(plan.protocol, "evaluation", None)
    if any(getattr(part, "reads_rows", "") for part in parts):
        return False

    # A protocol of another package may read rows without declaring it.
    kinds = [kind for kind in type(plan.protocol).__mro__ if not kind.__module__.startswith("hansa.")]
    if any("roles" in vars(kind) or "algorithm" in vars(kind) for kind in kinds):
        return any("reads_rows" in vars(kind) for kind in kinds)

    engine = getattr(plan.learner, "engine", None)  # only a managed learner has engines
    return engine is None or (engine in ("auto", "sequential") and not in_memory)


def check_plan_data(plan: Any, example: Examples) -> None:
    """Check before a run that analytics and example-level DP get arrays.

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
