"""What the comparisons of a rehearsal with nodes share."""

from dataclasses import replace

import hansa as hs
from hansa.deployment.guard.policy.defaults import SAFE_POLICY
from hansa.errors import HansaError
from tests.deployment.federation import ANYTHING

POLICY = replace(ANYTHING, min_rows=SAFE_POLICY.min_rows, disclosure=SAFE_POLICY.disclosure, expressions="any")


def rehearse(folder, plan):
    """Return the run's folder, or why there is none."""
    try:
        hs.simulate(plan, folder=folder / "rehearsed", progress=False).raise_if_failed()
    except HansaError as error:
        return str(error)
    return folder / "rehearsed"
