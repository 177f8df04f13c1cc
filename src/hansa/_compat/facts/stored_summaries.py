"""The facts that a plan's summary lacked up to 0.5.0, when the guard knew them by the components' names."""

from __future__ import annotations

from msgspec import structs

from hansa.deployment.wire.plan_summary import PlanSummary


def complete_summary(summary: PlanSummary) -> PlanSummary:
    """Return a stored summary as today's guard needs it. One that is complete stays the same."""
    safeguards = summary.safeguards
    if safeguards is None:
        return summary

    if summary.protocol in ("perfedavg", "pfedme"):
        safeguards = structs.replace(safeguards, draws_fresh_batches=True)
    if summary.protocol in ("analysis", "boosting"):
        safeguards = structs.replace(safeguards, noise_bounds_persons=True)
    return structs.replace(summary, safeguards=safeguards)
