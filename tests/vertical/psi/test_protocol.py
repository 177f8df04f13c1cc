"""Private set intersection matches Python's set intersection and discloses only what is declared."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given

import hansa as hs
from hansa.core.disclosure.checker import OutputChecker
from hansa.core.examples import Examples
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import Aggregation, Protocol, Role
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.crypto.primitives import ristretto255
from hansa.errors import DataError, QuorumNotReached
from hansa.simulation.engine.network import FaultPlan, NetworkPartition
from hansa.simulation.parties import build_federation
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import Intercepted, tampered
from hansa.vertical import GUEST, HOST, PSI, Aligned, Alignment, common_rows, needed
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.psi import ecdh, ecdh_ring, ids
from hansa.vertical.psi.messages import Blinded, BlindedX25519, Common, Places
from tests.vertical.psi.cases import BANK, PHONE, SHOP, intersection_ids, names, run, three_party_data


@pytest.mark.slow
@given(names, names, names)
def test_psi_returns_intersection_of_all_parties(guest_ids: list[str], host_ids: list[str], third: list[str]) -> None:
    outcome = run(PSI(key=("exact",), min_intersection=0), guest_ids, host_ids, third)
    rows = [
        intersection_ids(outcome, party, ids)
        for party, ids in (("guest", guest_ids), ("host-0", host_ids), ("host-1", third))
    ]
    assert rows[0] == rows[1] == rows[2]
    assert sorted(rows[0]) == sorted({*guest_ids} & {*host_ids} & {*third})


@pytest.mark.slow
def test_network_matches_simulation() -> None:
    laws.runs_over_a_network(hs.Plan(PSI()), three_party_data())


def test_discloses_only_declared_messages_and_no_guessable_id() -> None:
    plan, data = hs.Plan(PSI()), three_party_data()
    declared: dict[str, set[type[Message]]] = {
        "guest": {SavedStates, Blinded, Places},
        "host": {SavedStates, Blinded, Places, Common},
    }
    outcome = laws.discloses_only(plan, data, declared, record=("guest", "shop", "phone"))
    agreement = build_federation(plan, plan.protocol.roles(plan.learner, plan.aggregation), data, {}).agreement
    guessed = ristretto255.map_to_points(
        ids.hash_with_salt(ids.hash_ids(np.array([*BANK, *SHOP, *PHONE]), ("text",)), agreement)
    )
    for party in ("guest", "shop", "phone"):
        lists = [message.points.array for message in outcome.view(party).of(Blinded) if isinstance(message, Blinded)]
        blinded = [row.tobytes() for points in lists for row in points]
        assert blinded and not [value for value in blinded for point in guessed if value in point.tobytes()]


@pytest.mark.slow
def test_no_schedule_deadlocks() -> None:
    def right(outcome: hs.Run) -> None:
        common = intersection_ids(outcome, "guest", BANK)
        assert sorted(common) == ["ada", "eve"]

        # A host that crashes after its last message has no result, and the others still complete.
        if outcome.results.get("phone") is not None:
            assert [name.lower().strip() for name in intersection_ids(outcome, "phone", PHONE)] == common

    laws.never_deadlocks(hs.Plan(PSI(deadline=10.0)), three_party_data(), right=right)


def test_dropout_error_names_party() -> None:
    faults = FaultPlan(partitions=(NetworkPartition(("phone",), 0.0, math.inf),))
    outcome = try_simulate(hs.Plan(PSI(deadline=10.0)), three_party_data(), faults=faults)
    assert isinstance(outcome.error, QuorumNotReached) and "phone" in str(outcome.error)


def test_restart_gives_same_result() -> None:
    laws.survives_state_loss(hs.Plan(PSI()), three_party_data())


def test_output_setting_controls_who_learns_intersection() -> None:
    guest_alone = run(PSI(output="guest"), BANK, SHOP, PHONE)
    assert sorted(intersection_ids(guest_alone, "guest", BANK)) == ["ada", "eve"]
    counted = run(PSI(output="count"), BANK, SHOP, PHONE)
    alignments = [guest_alone.results["host-0"], guest_alone.results["host-1"], *counted.results.values()]
    for alignment in alignments:
        assert isinstance(alignment, Alignment) and alignment.common == 2 and not len(alignment.rows.array)
    with pytest.raises(DataError, match="did not receive the intersection"):
        Aligned(alignments[0], Examples(np.zeros((3, 1)), ids=np.array(SHOP)))


def test_small_intersection_fails_run_without_revealing_it() -> None:
    outcome = run(PSI(min_intersection=3), BANK, SHOP, record=("guest", "host-0"))
    assert isinstance(outcome.error, QuorumNotReached) and "fewer than 3 ids in common" in str(outcome.error)
    for party in ("guest", "host-0"):
        assert not outcome.view(party).of(Places) and not outcome.view(party).of(Common)


def test_hosts_enforce_min_intersection() -> None:
    plan = hs.Plan(PSI(min_intersection=3, deadline=9.0))
    lax_program = PSI(deadline=9.0).roles(plan.learner, plan.aggregation)["guest"].program

    async def program(me: Party, original: Any) -> object:
        return await (lax_program if me.name == "guest" else original)(me)

    outcome = try_simulate(replace(plan, protocol=Intercepted(plan.protocol, program)), three_party_data())
    assert isinstance(outcome.error, QuorumNotReached) and "guest" not in outcome.results
    rejected = [str(failure.error) for failure in outcome.failures if failure.party in ("shop", "phone")]
    assert len(rejected) == 2 and all("have fewer than 3 ids in common" in error for error in rejected)


def test_reordered_batches_and_empty_intersection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ecdh, "BATCH", 3)
    many, more = [f"p{n}" for n in range(10)], [f"p{n}" for n in range(5, 12)]
    outcome = run(PSI(), many, more, faults=FaultPlan(duplicate=0.2, delay=(0.0, 9.0)))
    assert (
        sorted(intersection_ids(outcome, "guest", many))
        == sorted(intersection_ids(outcome, "host-0", more))
        == sorted({*many} & {*more})
    )
    assert intersection_ids(run(PSI(min_intersection=0), ["a"], ["b"]), "host-0", ["b"]) == []


@pytest.mark.parametrize(("key", "guest_ids", "host_ids"), [
    (("number",), ["007", "12"], ["7", "+12.0"]), (("digits",), ["+49 30-12"], ["(49) 3012"]), (("text",), ["STRASSE  ⅷ"], ["straße viii"])
])  # fmt: skip
def test_normalized_ids_match(key: tuple[str, ...], guest_ids: list[str], host_ids: list[str]) -> None:
    assert run(PSI(key=key), guest_ids, host_ids).raise_if_failed().metrics["common"] == len(guest_ids)


@pytest.mark.slow
def test_result_is_independent_of_workers() -> None:
    assert intersection_ids(run(PSI(), BANK, SHOP, workers=2), "guest", BANK) == intersection_ids(
        run(PSI(), BANK, SHOP), "guest", BANK
    )


def test_invalid_ids_are_rejected() -> None:
    for key, bad, pattern in [
        (("text",), ["ada", "Ada "], "duplicate ids in 1 of 2 rows, first in row 1"),
        (("text", "text"), ["ada"], "1 id columns, but the plan's key has 2"),
    ]:
        outcome = run(PSI(key=key), bad, bad)
        assert outcome.error is not None and pattern in str(outcome.error)
        assert not any(
            value in str(outcome.error) for value in ("ada", "Ada", "seven")
        )  # the run's owner sees this error too
    assert intersection_ids(run(PSI(duplicates="first"), ["b", "a", "A"], ["a"]), "guest", ["b", "a", "A"]) == ["a"]


@dataclass(frozen=True)
class AlignOnly(Protocol):
    """A minimal vertical protocol: the parties run PSI and return the alignment."""

    align: PSI
    uses = frozenset()

    def terms(self) -> Terms:
        return self.align.terms()

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def program(me: Party) -> Alignment:
            return (await common_rows(me, self.align)).alignment

        return {
            "guest": Role(program, GUEST, starts=True, owns_data=True, result=Alignment),
            "host": Role(
                needed(program), HOST, starts=True, multi_party=True, owns_data=True, peers=True, result=Alignment
            ),
        }


def run_tampered(change: Callable[[Array], Array], kind: type[Message], to: str) -> hs.Run:
    """Run PSI while the host ``shop`` corrupts its messages of type ``kind`` to the party ``to``."""

    def rewrite(sender: str, receiver: str, message: Message) -> Message:
        if (sender, receiver) != ("shop", to) or not isinstance(message, kind):
            return message
        part = "points" if kind is Blinded else "places"
        return msgspec.structs.replace(message, **{part: Tensor(change(getattr(message, part).array))})

    return try_simulate(hs.Plan(tampered(AlignOnly(PSI(deadline=9.0)), rewrite)), three_party_data())


def test_malformed_message_fails_run_and_names_sender() -> None:
    cases: list[tuple[Callable[[Array], Array], type[Message], str, str]] = [
        (lambda points: np.full_like(points, 255), Blinded, "phone", "phone: invalid ristretto255 point"),
        (lambda points: points[[0, *range(len(points) - 1)]], Blinded, "guest", "duplicate id in the blinded list"),
        (lambda indices: (indices + 1) % len(PHONE), Places, "phone", "alignment mismatch"),
    ]
    for change, kind, to, pattern in cases:
        error = run_tampered(change, kind, to).error
        assert error is not None and pattern in str(error)


@pytest.mark.parametrize("shared", [4, 5])
def test_node_trains_only_on_min_rows_shared_people(monkeypatch: pytest.MonkeyPatch, shared: int) -> None:
    monkeypatch.setattr(inspect.getmodule(try_simulate), "choose_checker", lambda *_: OutputChecker(5))
    loans = [f"p{n}" for n in range(shared)] * 3
    customers = [f"p{n}" for n in range(20)]
    data = {
        "guest": hs.data.arrays(np.ones((len(loans), 1)), np.arange(len(loans)) % 2, ids=loans),
        "host": hs.data.arrays(np.ones((len(customers), 1)), None, ids=customers),
    }

    training = try_simulate(hs.Plan(AlignOnly(PSI(duplicates="guest"))), data)
    assert (training.status == "completed") == (shared == 5)
    assert ("min_rows = 5" in str(training.error)) == (shared == 4)


def test_earlier_alignment_is_reused() -> None:
    earlier = try_simulate(hs.Plan(PSI()), three_party_data())
    plan = hs.Plan(AlignOnly(PSI()), inputs={"alignment": "run:customers"})
    later = hs.simulate(plan, three_party_data(), inputs={"alignment": earlier})
    assert "Blinded" not in {entry.kind for entry in later.log.entries}
    assert intersection_ids(later, "guest", BANK) == intersection_ids(earlier, "guest", BANK)
    more = replace(plan, protocol=AlignOnly(PSI(min_intersection=3)))
    assert "fewer than 3 ids" in str(try_simulate(more, three_party_data(), inputs={"alignment": earlier}).error)


@pytest.mark.parametrize("short", [None, 0, 1, 2, 3])
@pytest.mark.parametrize("faults", [FaultPlan(), FaultPlan(duplicate=0.3, delay=(0.0, 9.0))])
def test_x25519_is_used_only_if_all_parties_negotiate(
    short: int | None, faults: FaultPlan, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ecdh_ring, "X25519_THRESHOLD", 5)
    monkeypatch.setattr(ecdh, "BATCH", 3)
    sets = [[f"p{n}" for n in range(party, party + (5 if party == short else 8))] for party in range(4)]
    outcome = run(PSI(), *sets, faults=faults)
    for party, own in zip(("guest", "host-0", "host-1", "host-2"), sets, strict=True):
        assert sorted(intersection_ids(outcome, party, own)) == sorted(set(sets[0]).intersection(*sets))
    assert ("BlindedX25519" in {entry.kind for entry in outcome.log.entries}) == (short is None)


def test_x25519_points_lie_on_the_curve_not_its_twist(monkeypatch: pytest.MonkeyPatch) -> None:
    """Multiplication preserves the choice of curve or twist, which would leak one bit of each id's hash."""
    monkeypatch.setattr(ecdh_ring, "X25519_THRESHOLD", 0)
    many, p = [f"p{n}" for n in range(40)], 2**255 - 19
    (batch,) = run(PSI(method="ecdh"), many, many, record=("host-0",)).view("host-0").of(BlindedX25519)
    coordinates = {int.from_bytes(row.tobytes(), "little") for row in batch.points.array}
    assert len(coordinates) == 40
    assert {pow(u**3 + 486662 * u**2 + u, (p - 1) // 2, p) for u in coordinates} == {1}


@pytest.mark.parametrize(
    ("change", "pattern"),
    [
        (lambda batch: msgspec.structs.replace(batch, points=Tensor(0 * batch.points.array)), "invalid X25519 point"),
        (lambda batch: Blinded(batch.owner, batch.part, batch.parts, batch.points), "the parties use BlindedX25519"),
    ],
)
def test_malformed_x25519_batch_is_rejected(change: Any, pattern: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def rewrite(sender: str, receiver: str, message: Message) -> Message:
        is_target = receiver == "guest" and isinstance(message, BlindedX25519) and message.owner != "guest"
        return change(message) if is_target else message

    monkeypatch.setattr(ecdh_ring, "X25519_THRESHOLD", 0)
    error = try_simulate(hs.Plan(tampered(AlignOnly(PSI(deadline=9.0)), rewrite)), three_party_data()).error
    assert pattern in str(error)


@pytest.mark.slow
@pytest.mark.parametrize("threshold", [0, len(SHOP)])
def test_negotiation_never_deadlocks_and_survives_replay(threshold: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ecdh_ring, "X25519_THRESHOLD", threshold)
    laws.never_deadlocks(hs.Plan(PSI(deadline=20.0)), three_party_data(), examples=10)
    laws.survives_replay(hs.Plan(PSI()), three_party_data())
