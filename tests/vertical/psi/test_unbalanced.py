"""Unbalanced PSI: after a one-time setup, queries return the intersection and disclose only what is declared."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Tensor
from hansa.crypto.primitives import ristretto255
from hansa.errors import ConfigError
from hansa.simulation.engine.network import FaultPlan
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import attempted_anew, tampered
from hansa.vertical import PSI, IdKey, IdLists, UnbalancedPSI
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.psi import ecdh, ids
from hansa.vertical.psi.messages import Common, Places
from hansa.vertical.psi.unbalanced import AskedIds, ListedIds
from tests.vertical.psi.cases import BANK, PHONE, SHOP, intersection_ids, names, table, three_party_data

QUERY_PLAN = hs.Plan(PSI(), inputs={"ids": "run:listed"})


def parties(guest: Sequence[str], *hosts: Sequence[str]) -> dict[str, Any]:
    tables = {f"host-{index}": table(ids) for index, ids in enumerate(hosts)}
    return {"guest": table(guest, labelled=True), "host": hs.data.Columns(tables)}


def run_setup(data: dict[str, Any], **settings: Any) -> hs.Run:
    return hs.simulate(hs.Plan(UnbalancedPSI(**settings)), data)


def run_query(data: dict[str, Any], setup: hs.Run, align: PSI | None = None, **settings: Any) -> hs.Run:
    plan = QUERY_PLAN if align is None else hs.Plan(align, inputs=QUERY_PLAN.inputs)
    return try_simulate(plan, data, inputs={"ids": setup}, **settings)


@pytest.mark.slow
@given(names, names, names)
def test_query_returns_intersection_of_all_parties(one: list[str], other: list[str], third: list[str]) -> None:
    data, align = parties(one, other, third), PSI(key=("exact",), min_intersection=0)
    outcome = run_query(data, run_setup(data, key=("exact",)), align)
    rows = [
        intersection_ids(outcome, party, ids) for party, ids in (("guest", one), ("host-0", other), ("host-1", third))
    ]
    assert rows[0] == rows[1] == rows[2] == intersection_ids(hs.simulate(hs.Plan(align), data), "guest", one)
    assert sorted(rows[0]) == sorted({*one} & {*other} & {*third})


def test_discloses_only_declared_messages_and_no_guessable_id() -> None:
    declared: dict[str, set[type[Message]]] = {"guest": {SavedStates, ListedIds}, "host": {SavedStates}}
    setup = laws.discloses_only(hs.Plan(UnbalancedPSI()), three_party_data(), declared, record=("guest",))
    outcome = run_query(three_party_data(), setup, record=("guest", "shop", "phone")).raise_if_failed()
    received = {
        party: {type(message) for _, message in outcome.view(party).messages} for party in ("guest", "shop", "phone")
    }
    host_messages = {SavedStates, AskedIds, Common, Places}
    assert received == {"guest": {SavedStates, AskedIds}, "shop": host_messages, "phone": host_messages}
    for party in ("shop", "phone"):  # sorted positions hide the guest's row order
        (indices,) = [message.places.array for message in outcome.view(party).of(Places) if isinstance(message, Places)]
        assert (np.diff(indices) > 0).all()
    id_lists = setup.results["guest"]
    assert isinstance(id_lists, IdLists)
    guessed = ristretto255.map_to_points(
        ids.hash_with_salt(ids.hash_ids(np.array([*BANK, *SHOP, *PHONE]), ("text",)), id_lists.salt)
    )
    queried = [
        message.points.array
        for party in received
        for message in outcome.view(party).of(AskedIds)
        if isinstance(message, AskedIds)
    ]
    assert not {point.tobytes() for points in queried for point in points} & {point.tobytes() for point in guessed}
    lists = {tag.tobytes() for host in id_lists.lists.values() for tag in host.array}
    assert len(lists) == len(SHOP) + len(PHONE) and not lists & {tag.tobytes() for tag in ecdh.to_tags(guessed)}


def test_host_cannot_link_two_queries() -> None:
    setup = run_setup(three_party_data())
    views = []
    for seed in (1, 2):
        plan = hs.Plan(PSI(), inputs=QUERY_PLAN.inputs, seed=seed)
        outcome = hs.simulate(plan, three_party_data(), inputs={"ids": setup}, record=("shop",))
        (points,) = [
            message.points.array for message in outcome.view("shop").of(AskedIds) if isinstance(message, AskedIds)
        ]
        views.append({point.tobytes() for point in points})
    assert len(views[0]) == len(BANK) and not views[0] & views[1]


@pytest.mark.slow
def test_same_result_over_network_and_after_restart() -> None:
    laws.runs_over_a_network(QUERY_PLAN, three_party_data(), earlier=hs.Plan(UnbalancedPSI(), name="listed"))
    laws.survives_state_loss(hs.Plan(UnbalancedPSI()), three_party_data())
    laws.survives_state_loss(QUERY_PLAN, three_party_data(), inputs={"ids": run_setup(three_party_data())})


def test_list_and_key_from_different_attempts_are_never_combined() -> None:
    """The setup is interrupted after one host has saved its key, but before the guest has saved any list."""
    setup = run_setup(three_party_data())
    plan = hs.Plan(attempted_anew(UnbalancedPSI(), {"shop": setup.states["shop"]}))
    again = hs.simulate(plan, three_party_data())
    assert intersection_ids(run_query(three_party_data(), again), "guest", BANK) == intersection_ids(
        run_query(three_party_data(), setup), "guest", BANK
    )


def test_batches_may_arrive_out_of_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ecdh, "BATCH", 3)
    many, more = [f"p{n}" for n in range(10)], [f"p{n}" for n in range(5, 19)]
    faults = FaultPlan(duplicate=0.2, delay=(0.0, 9.0))
    setup = hs.simulate(hs.Plan(UnbalancedPSI()), parties(many, more), faults=faults)
    assert sorted(intersection_ids(run_query(parties(many, more), setup, faults=faults), "guest", many)) == sorted(
        {*many} & {*more}
    )


def test_unsupported_queries_are_rejected() -> None:
    data = parties(BANK, PHONE)
    setup = run_setup(data, max_queries=3)
    aligned = try_simulate(hs.Plan(PSI()), data)
    for run, pattern in [
        (run_query(data, setup), "more than the 3 ids that UnbalancedPSI.max_queries"),
        (run_query(parties(BANK, [*PHONE, "zoe"]), setup), "ids have changed since the PSI setup"),
        (
            run_query(parties(BANK, PHONE, SHOP), run_setup(parties(BANK, PHONE, SHOP)), PSI(output="count")),
            "output='count'",
        ),
        (run_query(data, setup, PSI(method="kkrt")), "PSI.method"),
        (run_query(data, setup, PSI(key=("exact",))), "key = ['text'], but PSI.key is ['exact']"),
        (run_query(data, aligned), "must name an unbalanced_psi run"),
    ]:
        assert run.error is not None and pattern in str(run.error)
    with pytest.raises(ConfigError, match=r"UnbalancedPSI\.key needs a rule"):
        UnbalancedPSI(key=())


def test_malformed_message_fails_run_and_names_sender() -> None:
    cases: list[tuple[type[Message], Callable[[Any], Any], str]] = [
        (ListedIds, lambda tags: tags[::-1], "id list from 'shop': it is unsorted"),
        (ListedIds, lambda tags: tags[:, :4], "malformed id list from 'shop': batch"),
        (AskedIds, lambda points: points[1:], "malformed PSI response from 'shop'"),
        (AskedIds, lambda points: points | 128, "invalid ristretto255 point"),
    ]
    setup = run_setup(three_party_data())
    for kind, change, pattern in cases:
        name = "tags" if kind is ListedIds else "points"

        def rewrite(
            sender: str, receiver: str, message: Message, kind: Any = kind, name: str = name, change: Any = change
        ) -> Message:
            if sender == "shop" and isinstance(message, kind):
                changed = np.ascontiguousarray(change(getattr(message, name).array))
                message = msgspec.structs.replace(message, **{name: Tensor(changed)})
            return message

        if kind is ListedIds:
            error = try_simulate(hs.Plan(tampered(UnbalancedPSI(), rewrite)), three_party_data()).error
        else:
            error = try_simulate(
                hs.Plan(tampered(PSI(), rewrite), inputs=QUERY_PLAN.inputs), three_party_data(), inputs={"ids": setup}
            ).error
        assert error is not None and pattern in str(error)


def test_secret_scalar_stays_with_host() -> None:
    setup = run_setup(parties(BANK, PHONE))
    guest, host = setup.results["guest"], setup.results["host-0"]
    assert isinstance(guest, IdLists) and isinstance(host, IdKey)
    assert repr(host.secret) not in repr(setup)
    tags = ecdh.hash_to_tags(ids.hash_ids(np.array(PHONE)[host.rows.array], ("text",)), host.salt, host.secret)
    assert (tags == guest.lists["host-0"].array).all()
    assert host.secret not in msgspec.msgpack.encode(
        [guest.salt, *(id_list.array.tobytes() for id_list in guest.lists.values())]
    )
