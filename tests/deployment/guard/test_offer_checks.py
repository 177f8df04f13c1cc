"""The names and machines that a node accepts for the parties of an offer."""

import pytest
from msgspec.structs import replace

from hansa.deployment.guard.offer_checks import list_policy_obstacles, require_consistent
from hansa.deployment.guard.policy import Policy
from hansa.deployment.wire.packets import Offer
from hansa.deployment.worker.setup import describe
from hansa.errors import MessageRefused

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


def make_fedavg_offer(**hosts):
    plan = describe('[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 2\nquorum = 1.0\n[learner]\nname = "softmax"\n')
    hosts = {"server": "hub", "north": "north", "south": "south"} | hosts
    offer = Offer(
        run="run",
        attempt=1,
        digest=plan.summary.digest,
        plan=plan.plan,
        name="hearts",
        submitter="ada",
        data="hearts",
        roles={"server": ("server",), "client": ("north", "south")},
        hosts=hosts,
        certificates=dict.fromkeys(set(hosts.values()) - {"north"}, b""),
        seconds=60.0,
    )
    return offer, replace(plan, cast={"server": "server", "north": "client", "south": "client"})


def test_hub_cannot_play_another_data_owner():
    with pytest.raises(MessageRefused, match="must run on its own machine"):
        require_consistent(*make_fedavg_offer(south="hub"), "north")


@pytest.mark.parametrize(("server", "is_refused"), [("hub", False), ("south", True)])
def test_policy_judges_the_machine_that_runs_the_server(server, is_refused):
    policy = Policy(protocols=("fedavg",), learners=("softmax",), submitters=("ada",), data=("hearts",))
    offer, plan = make_fedavg_offer(server=server)

    assert bool(list_policy_obstacles(policy, offer, plan, offer, "north")) == is_refused
