"""The names that a node accepts for the parties of an offer."""

import pytest
from msgspec.structs import replace

from hansa.deployment.guard.offer_checks import require_consistent
from hansa.deployment.wire.packets import Offer
from hansa.deployment.worker.setup import describe
from hansa.errors import MessageRefused

pytestmark = pytest.mark.slow

PLAN = '[protocol]\nname = "fleet_statistics"\npopulation = "phones"\ncohort = 1000\nmeans = { age = [0, 100] }\n'


def check_offer_to_helper(gateway: str) -> None:
    plan = describe(PLAN)
    offer = Offer(
        run="run",
        attempt=1,
        digest=plan.summary.digest,
        plan=plan.plan,
        name="ages",
        submitter="ada",
        data="phones",
        roles={"server": ("server",), "helper": ("helper",), "gateway": (gateway,)},
        hosts={"server": "hub", "helper": "helper", gateway: gateway},
        certificates={"hub": b"", gateway: b""},
        seconds=60.0,
    )
    require_consistent(
        offer, replace(plan, cast={"server": "server", "helper": "helper", gateway: "gateway"}), "helper"
    )


def test_nodes_may_be_named_gateway_and_helper_but_no_gateway_server() -> None:
    check_offer_to_helper("gateway")

    with pytest.raises(MessageRefused, match="exactly one role"):
        check_offer_to_helper("server")
