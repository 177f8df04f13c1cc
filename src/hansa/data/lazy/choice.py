"""The choice between the lazy and the array form of a party's data, which the plan determines."""

from __future__ import annotations

from typing import Any

from hansa.core.examples import Examples, LocalData
from hansa.errors import ConfigError


def _find_array_need(plan: Any) -> str:
    """Return the part of a plan that cannot work without arrays, for an error message; empty if there is none."""
    if "learner" not in plan.protocol.uses:
        return f"the protocol {type(plan.protocol).__name__}"
    if plan.hides_rows:
        return "example-level differential privacy"
    return ""


def reads_lazily(plan: Any, in_memory: bool = False) -> bool:
    """Return whether a plan takes the lazy form of data that has both.

    Args:
        plan: the plan.
        in_memory: whether the examples are tensors in memory already; a managed learner then takes the arrays, on which
            its fast engines run.
    """
    if _find_array_need(plan) or not getattr(plan.learner, "reads_local_data", False):
        return False

    components = (plan.learner, plan.protocol, getattr(plan.protocol, "evaluation", None))
    if any(getattr(component, "reads_rows", "") for component in components):
        return False

    # A protocol of another package may read rows without declaring it, so it gets lazy data only if it sets the flag.
    external_classes = [cls for cls in type(plan.protocol).__mro__ if not cls.__module__.startswith("hansa.")]
    if any("roles" in vars(cls) or "algorithm" in vars(cls) for cls in external_classes):
        return any("reads_rows" in vars(cls) for cls in external_classes)

    engine = getattr(plan.learner, "engine", None)
    if engine is None:  # only a managed learner has engines
        return True
    return engine in ("auto", "sequential") and not in_memory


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
