"""The ONNX nodes that turn a survival model's outputs into its risks, as :func:`hansa.learners.survival.compute_risks` does."""

from __future__ import annotations

import numpy as np

from hansa.export.onnx_graph import Value
from hansa.learners import survival


def compute_risks(outputs: Value, n_outputs: int) -> Value:
    """Return the risks, shape (rows, 1), from float64 outputs of shape (rows, ``n_outputs``)."""
    part = outputs.part
    n_causes = n_outputs // survival.OUTPUTS_PER_CAUSE

    # Each cause's hazard in each interval, shape (rows, intervals). Its matrix has zeros for the other cause's outputs.
    hazards = []
    for selector in np.eye(n_causes):
        log_hazards = part.apply("MatMul", outputs, np.kron(selector[:, None], survival.CURVES))
        hazards.append(
            part.apply("Exp", part.apply("Clip", log_hazards, -survival.MAX_EXPONENT, survival.MAX_EXPONENT))
        )
    total_hazards = part.apply("Sum", *hazards)

    # A product with this triangle adds up the earlier intervals.
    earlier = np.triu(np.ones((len(survival.WIDTHS),) * 2), k=1)
    log_interval_survival = total_hazards * -survival.WIDTHS
    survival_at_start = part.apply("Exp", part.apply("MatMul", log_interval_survival, earlier))
    event_probabilities = part.apply("Sub", 1.0, part.apply("Exp", log_interval_survival))

    incidences = survival_at_start * event_probabilities * hazards[0] / total_hazards
    risks = part.apply("ReduceSum", incidences, np.array([1], np.int64))
    return part.apply("Min", risks, survival.MAX_RISK)
