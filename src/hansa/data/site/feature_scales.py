"""The check, in both runtimes, that gradient descent gets a table's features on a scale at which it can converge."""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.capabilities import get_capabilities
from hansa.core.introspection import implements
from hansa.core.learner.optional import SupportsScaling
from hansa.core.tensor import Array
from hansa.data.federated import FederatedData, Packed
from hansa.errors import DataError
from hansa.plan import Plan
from hansa.plan.preparation import AUTO, get_stated_options

MAX_TABLE_MAGNITUDE: Final = 1e2
"""The mean absolute value of a table's column above which gradient descent is likely to lose accuracy."""
_SAMPLE_ROWS: Final = 200
"""The approximate number of rows from which a magnitude is estimated."""


def estimate_magnitudes(values: Array) -> Array:
    """Return the mean absolute value of each column, from evenly spaced rows. A missing value counts as 0."""
    sample = values[:: max(1, len(values) // _SAMPLE_ROWS)]
    return np.asarray(np.abs(np.nan_to_num(sample)).mean(axis=0, dtype=np.float64))


def require_scaled_features(plan: Plan, data: FederatedData) -> None:
    """Check a table for a plan that leaves the scaling to Hansa, but whose sites cannot agree on scales.

    Raises:
        DataError: a column has large values, and no scale in the codebook.
    """
    is_table = isinstance(data, Packed) and "reading" in data.recipe and data.x.dtype.kind == "f" and len(data.x) > 0
    if not (is_table and _misses_agreed_scales(plan)):
        return

    assert isinstance(data, Packed)
    for name, magnitude in zip(data.features, estimate_magnitudes(data.x), strict=False):
        if magnitude > MAX_TABLE_MAGNITUDE:
            raise DataError(
                f"the column '{name}' has values above {MAX_TABLE_MAGNITUDE:g}, at which gradient descent loses much"
                " accuracy, and the sites of this plan cannot agree on scales; give it a mean and a std in the plan's"
                ' [codebook], or set standardize = "none" under [preparation]'
            )


def _misses_agreed_scales(plan: Plan) -> bool:
    """Return whether a plan's model would be standardized by default, if only its sites could agree on scales."""
    # Under DP, an error that depends on the rows would leak them. A fleet's devices read no table, and an earlier model may
    # bring its own scales.
    if "learner" not in plan.protocol.uses or plan.dp_unit or plan.protocol.terms().has_devices or plan.inputs:
        return False

    needs_scales = implements(plan.learner, SupportsScaling) and get_capabilities(plan.learner).optimizer is not None
    is_left_open = get_stated_options(plan).get("standardize") == AUTO
    return needs_scales and is_left_open and not plan.protocol.scaling_request.standardizes
