"""Only a node that serves devices accepts a role that receives from them."""

from dataclasses import replace
from pathlib import Path

import pytest

from hansa.deployment.guard.offer_checks import require_allowed, require_gateway
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.machine.settings import NodeSettings, parse, template_gateway
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.worker_messages import Described
from hansa.deployment.worker.description import describe
from hansa.errors import PolicyRefused

pytestmark = pytest.mark.slow

PLAN = """
[protocol]
name = "fleet_statistics"
population = "phones"
cohort = 1000
means = { age = [0, 100] }
"""


def test_gateways_own_settings_accept_its_role_and_a_plain_node_refuses_it(tmp_path: Path) -> None:
    plan = describe(PLAN)
    assert isinstance(plan, Described)
    offer = Offer(
        run="run",
        attempt=1,
        digest=plan.summary.digest,
        plan=plan.plan,
        name="ages",
        submitter="ada",
        data="",
        roles={"server": ("server",), "helper": ("helper",), "gateway": ("edge",)},
        hosts={"server": "hub", "helper": "university", "edge": "edge"},
        certificates={},
        seconds=60.0,
    )

    gateway = parse(NodeSettings, template_gateway(), tmp_path / "node.toml")
    require_gateway(gateway, offer, plan, "edge")
    require_allowed(gateway.policy, offer, plan, roster=offer, me="edge")

    plain_node = replace(gateway, gateway=GatewaySettings())
    require_gateway(plain_node, offer, plan, "university")
    with pytest.raises(PolicyRefused, match="hansa gateway"):
        require_gateway(plain_node, offer, plan, "edge")
