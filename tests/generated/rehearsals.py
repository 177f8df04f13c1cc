"""What the comparisons of a rehearsal with nodes share."""

import hansa as hs
from hansa.errors import HansaError
from tests.deployment.federation import ANYTHING

POLICY = ANYTHING


def rehearse(folder, plan):
    """Return the run's folder, or why there is none."""
    try:
        hs.simulate(plan, folder=folder / "rehearsed", progress=False)
    except HansaError as error:
        return str(error)
    return folder / "rehearsed"
