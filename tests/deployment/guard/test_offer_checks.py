"""The names and machines that a node accepts for the parties of an offer."""

import pytest
from msgspec.structs import replace

from hansa.deployment.guard.offer_checks import (
    MAX_WAITING_RUNS,
    list_offer_obstacles,
    list_policy_obstacles,
    require_as_offered,
    require_consistent,
    require_gateway,
    require_listed_peers,
    require_new,
)
from hansa.deployment.guard.policy import Policy
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.reasons import DatasetNotBound
from hansa.deployment.worker.description import describe
from hansa.errors import MessageRefused, PolicyRefused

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


ROLES = {"server": ("server",), "client": ("north", "south")}
HOSTS = {"server": "hub", "north": "north", "south": "south"}


@pytest.fixture(scope="module")
def offered():
    return make_fedavg_offer()


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"attempt": 1}, "already offered"),
        ({"data": "arteries"}, "different plan"),
        ({"data": "lungs"}, "different plan"),
        ({"submitter": "eve"}, "different plan"),
        ({"inputs": {"model": "pilot"}}, "other input runs"),
        ({"hosts": HOSTS | {"server": "east"}}, "another machine"),
        ({"hosts": HOSTS | {"server": "south"}}, "another machine"),
    ],
)
def test_further_attempt_keeps_the_approved_terms(offered, changes, cause):
    first, _ = offered
    second = replace(first, attempt=2)

    require_new(second, first, "ended", waiting=0)
    with pytest.raises(MessageRefused, match=cause):
        require_new(replace(second, **changes), first, "ended", waiting=0)


def test_full_queue_takes_no_further_offer(offered):
    offer, _ = offered

    require_new(offer, None, "", MAX_WAITING_RUNS - 1)
    with pytest.raises(MessageRefused, match="queue full"):
        require_new(offer, None, "", MAX_WAITING_RUNS)


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"roles": ROLES | {"helper": ()}}, "roles differ"),
        ({"inputs": {"model": "pilot"}}, "input runs differ"),
        ({"roles": ROLES | {"client": ("north", "south", "west")}}, "one machine"),
        ({"roles": {"server": ("server", "south"), "client": ("north",)}}, "single party"),
        ({"hosts": HOSTS | {"south": "west"}}, "its own machine"),
        ({"hosts": HOSTS | {"server": "no name!"}}, "invalid machine name"),
        ({"certificates": {"hub": "", "south": "", "west": ""}}, "certificates"),
        ({"certificates": {"hub": ""}}, "certificates"),
        ({"others": {"server": 1}}, "must name all"),
        ({"others": {"helper": 1}}, "must name all"),
    ],
)
def test_offer_that_contradicts_its_plan_is_refused(offered, changes, cause):
    offer, plan = offered

    require_consistent(offer, plan, "north")
    with pytest.raises(MessageRefused, match=cause):
        require_consistent(replace(offer, **changes), plan, "north")


def test_clients_that_exchange_messages_cannot_stay_unnamed(offered):
    offer, plan = offered
    among_peers = replace(plan, roles=plan.roles | {"client": replace(plan.roles["client"], peers=True)})

    with pytest.raises(MessageRefused, match="must name all"):
        require_consistent(replace(offer, others={"client": 2}), among_peers, "north")


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"roles": ROLES | {"helper": ()}}, "roles differ"),
        ({"roles": ROLES | {"client": ("north", "north")}}, "parties in role client"),
        ({"roles": ROLES | {"client": ("north", "west")}}, "parties in role client"),
        ({"roles": ROLES | {"client": ("south",)}}, "omits a party"),
        ({"others": {"client": 1}}, "more parties"),
        ({"epochs": {"west": 1}}, "unknown machines"),
    ],
)
def test_start_may_only_drop_other_data_owners(offered, changes, cause):
    offer, _ = offered
    start = Start("run", 1, ROLES | {"client": ("north",)})

    require_as_offered(start, offer, "north")
    with pytest.raises(MessageRefused, match=cause):
        require_as_offered(replace(start, **changes), offer, "north")


def test_only_an_allowed_submitter_learns_what_the_node_lacks(offered):
    offer, plan = offered
    safeguards = replace(plan.summary.safeguards, programs=("trainer",))
    plan = replace(plan, summary=replace(plan.summary, safeguards=safeguards))
    policy = Policy(protocols=("fedavg",), learners=("softmax",), submitters=("ada",), data=("hearts",))
    settings = NodeSettings(policy=policy)

    dataset, program = list_offer_obstacles(settings, offer, plan, "north")
    assert dataset == DatasetNotBound("hearts")
    assert "[programs.trainer]" in program

    (obstacle,) = list_offer_obstacles(settings, replace(offer, submitter="eve"), plan, "north")
    assert obstacle.setting == "submitters"


def test_only_a_gateway_accepts_a_role_that_serves_devices(offered):
    offer, plan = offered
    plan = replace(plan, roles=plan.roles | {"client": replace(plan.roles["client"], serves_devices=True)})

    with pytest.raises(PolicyRefused, match="no gateway"):
        require_gateway(NodeSettings(), offer, plan, "north")


@pytest.mark.parametrize("other_key", ["1" * 32, "9" * 32])
def test_peer_must_present_the_listed_key(offered, other_key):
    policy = Policy(peers={"south": "5" * 32})

    require_listed_peers(policy, *offered, "north", lambda names: dict.fromkeys(names, "5" * 32))
    with pytest.raises(PolicyRefused, match="another key for south"):
        require_listed_peers(policy, *offered, "north", lambda names: dict.fromkeys(names, other_key))


def test_helper_need_not_list_itself_as_an_aggregator_but_must_list_the_server(offered):
    plan = describe(PLAN)
    offer = replace(
        offered[0],
        digest=plan.summary.digest,
        roles={"server": ("server",), "helper": ("helper",), "gateway": ("west",)},
        hosts={"server": "south", "helper": "north", "west": "west"},
    )

    for listed, is_refused in (("south", False), ("north", True)):
        obstacles = list_policy_obstacles(
            Policy(submitters=("ada",), aggregators=(listed,)), offer, plan, offer, "north"
        )
        assert ("aggregators" in str(obstacles)) == is_refused
