"""Sends requests with definitions to the planted patient's hospitals."""

from tests.deployment.guard.histories import History
from tests.generated.disclosure.hospitals import POLICY, ask, change_rules, make_tables
from tests.generated.disclosure.leak_oracle import WORLDS


def ask_approved(request, world=0, secrets=0, layout="plain", aggregation="secure"):
    """Return the outcome of a request that the owners have approved."""
    policy = change_rules(POLICY, scope="site") if aggregation == "site" else POLICY
    return ask(request.query, world, secrets, layout, aggregation != "mean", policy, **request.study)


def has_concern(request, earlier, world, secrets, layout):
    """Return whether any site holds a request for its owner, after the ``earlier`` requests were answered."""
    options = {"person": "mrn"} if layout == "visits" else {}
    for frame in make_tables(world, secrets, layout).values():
        with History(frame, POLICY, **options) as history:
            for each in (*earlier, request):
                history.ask(each.query, **each.study)
            if history.was_held:
                return True
    return False


def for_all_worlds(ask_in_world):
    return [[ask_in_world(world, secrets) for world in WORLDS] for secrets in (0, 1)]
