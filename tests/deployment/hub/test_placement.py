"""Placement assigns each party a role, a machine and a dataset, or rejects the request with a specific error."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from hansa.core.terms import Terms
from hansa.deployment.hub.placement import place, require_enough, resolve_dataset
from hansa.deployment.wire.api import RolePlacement, Submit
from hansa.deployment.wire.plan_summary import PlanSummary, Safeguards
from hansa.deployment.wire.worker_messages import Described, RoleSummary
from hansa.errors import ConfigError

NODES = ("bank", "shop", "telecom")
SUMMARY = PlanSummary("0" * 64, "p", "", (), False, Terms(1, 1.0), Safeguards(1.0))


def make_plan(**roles: RoleSummary) -> Described:
    return Described("", "", SUMMARY, roles, {})


HORIZONTAL = make_plan(server=RoleSummary(False, True, False), client=RoleSummary(True, False, False, owns=True))
VERTICAL = make_plan(
    guest=RoleSummary(False, True, False, owns=True),
    host=RoleSummary(True, False, False, owns=True),
    coordinator=RoleSummary(False, False, False),
)
TWO_SERVERS = make_plan(
    server=RoleSummary(False, True, False),
    client=RoleSummary(True, False, False, owns=True),
    second_server=RoleSummary(False, False, False, apart=("server",)),
)


def on_nodes(*nodes: str, data: str = "") -> RolePlacement:
    return RolePlacement(nodes, data)


def test_all_nodes_are_invited_by_default() -> None:
    placed = place(HORIZONTAL, Submit(""), NODES)
    assert placed.hosts == {"server": "hub", "bank": "bank", "shop": "shop", "telecom": "telecom"}
    assert placed.roles == {"server": "server", **dict.fromkeys(NODES, "client")}
    placed = place(HORIZONTAL, Submit("", parties=("shop", "bank"), server="bank"), NODES)
    assert placed.hosts == {"server": "bank", "shop": "shop", "bank": "bank"}


def test_node_may_be_named_after_the_role_that_it_runs() -> None:
    request = Submit("", roles={"second_server": on_nodes("second_server")})

    placed = place(TWO_SERVERS, request, ("client", "second_server"))

    assert placed.hosts == {"server": "hub", "client": "client", "second_server": "second_server"}
    assert placed.roles == {"server": "server", "client": "client", "second_server": "second_server"}


def test_separated_roles_cannot_share_a_machine() -> None:
    request = Submit("", roles={"second_server": on_nodes("shop")})
    placed = place(TWO_SERVERS, request, NODES)
    assert placed.hosts == {"server": "hub", "second_server": "shop", "bank": "bank", "telecom": "telecom"}
    for colocated in (Submit(""), msgspec.structs.replace(request, server="shop")):
        with pytest.raises(ConfigError, match=r"'second_server' and 'server' must run .* second_server = \{ nodes ="):
            place(TWO_SERVERS, colocated, NODES)


def test_unassigned_nodes_fill_the_multi_party_role() -> None:
    request = Submit("", data="loans", roles={"guest": on_nodes("bank"), "host": on_nodes(data="accounts")})
    placed = place(VERTICAL, request, NODES)
    assert placed.hosts == {"guest": "bank", "shop": "shop", "telecom": "telecom", "coordinator": "hub"}
    assert placed.roles == {"guest": "guest", "shop": "host", "telecom": "host", "coordinator": "coordinator"}
    plan = msgspec.structs.replace(VERTICAL, cast=placed.roles)
    assert [resolve_dataset(machine, plan, request, placed.hosts) for machine in ("bank", "shop", "hub")] == [
        "loans", "accounts", "loans",
    ]  # fmt: skip


def test_node_binds_one_dataset_per_run() -> None:
    request = Submit(
        "", data="loans", roles={"guest": on_nodes("bank"), "host": on_nodes("bank", "shop", data="accounts")}
    )
    placed = place(VERTICAL, request, NODES)
    plan = msgspec.structs.replace(VERTICAL, cast=placed.roles)
    with pytest.raises(ConfigError, match="'bank' need the datasets accounts and loans"):
        resolve_dataset("bank", plan, request, placed.hosts)


INVALID: list[tuple[Described, dict[str, Any], tuple[str, ...], str]] = [
    (VERTICAL, {}, NODES, r"'guest' owns data: name its node, as in \[deployment.roles\] guest"),
    (VERTICAL, {"roles": {"gest": on_nodes("bank")}}, NODES, "no role 'gest'; did you mean 'guest'"),
    (VERTICAL, {"roles": {"guest": on_nodes("bnak")}}, NODES, "unknown node 'bnak'"),
    (VERTICAL, {"roles": {"guest": on_nodes("bank", "shop")}}, NODES, "'guest' takes a single party, but 2 nodes"),
    (VERTICAL, {"roles": {"guest": on_nodes("hub")}}, NODES, "the hub owns no data"),
    (
        VERTICAL,
        {"roles": {"guest": on_nodes(*NODES)}},
        NODES,
        "no node is left for the role 'host'|takes a single party",
    ),
    (VERTICAL, {"roles": {"guest": on_nodes("bank")}}, ("bank",), "no node is left for the role 'host'"),
    (HORIZONTAL, {"parties": ("hub",)}, NODES, "the hub owns no data"),
    (HORIZONTAL, {}, ("server", "bank"), "the node 'server' has the name of one of the plan's roles"),
    (HORIZONTAL, {"server": "nowhere"}, NODES, "unknown node 'nowhere'"),
    (HORIZONTAL, {}, (), "has no nodes yet"),
]


@pytest.mark.parametrize(("plan", "request_", "nodes", "why"), INVALID)
def test_invalid_placement_is_rejected(
    plan: Described, request_: dict[str, Any], nodes: tuple[str, ...], why: str
) -> None:
    with pytest.raises(ConfigError, match=why):
        place(plan, Submit("", **request_), nodes)


def test_guest_counts_as_a_data_owning_party() -> None:
    def needing(count: int) -> Described:
        terms = Terms(1, 1.0, min_parties=count)
        return msgspec.structs.replace(VERTICAL, summary=msgspec.structs.replace(SUMMARY, terms=terms))

    require_enough(needing(2), Submit(""), ["telecom"])
    with pytest.raises(ConfigError, match="needs 3 parties"):
        require_enough(needing(3), Submit(""), ["telecom"])
