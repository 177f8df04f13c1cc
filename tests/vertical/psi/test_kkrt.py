"""KKRT PSI gives the same result as ECDH-PSI and discloses only what is declared."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Array, Tensor
from hansa.crypto.ot import kkrt_oprf
from hansa.errors import ConfigError, QuorumNotReached
from hansa.simulation.engine.network import FaultPlan, NetworkPartition
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import tampered
from hansa.vertical import PSI
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.psi import kkrt_steps
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.kkrt import Asked, Choices, Offer, Values
from hansa.vertical.psi.messages import Blinded, Common, Places
from tests.vertical.psi.cases import BANK, PHONE, intersection_ids, names, run, table

FAST = PSI(method="kkrt")


def two_party_data() -> dict[str, hs.data.FederatedData]:
    return {
        "guest": hs.data.Columns({"guest": table(BANK, labelled=True)}),
        "host": hs.data.Columns({"phone": table(PHONE)}),
    }


@pytest.mark.slow
@given(names, names)
def test_kkrt_matches_ecdh_intersection_and_order(guest_ids: list[str], host_ids: list[str]) -> None:
    key = ("exact",)
    outcome = run(PSI(key=key, min_intersection=0, method="kkrt"), guest_ids, host_ids)
    slow = run(PSI(key=key, min_intersection=0), guest_ids, host_ids)
    assert (
        intersection_ids(outcome, "guest", guest_ids)
        == intersection_ids(outcome, "host-0", host_ids)
        == intersection_ids(slow, "guest", guest_ids)
    )
    assert sorted(intersection_ids(outcome, "guest", guest_ids)) == sorted({*guest_ids} & {*host_ids})


def test_discloses_only_declared_messages() -> None:
    declared: dict[str, set[type[Message]]] = {
        "guest": {SavedStates, Choices, Values},
        "host": {SavedStates, Offer, Asked, Common, Places},
    }
    laws.discloses_only(hs.Plan(FAST), two_party_data(), declared, record=("guest", "phone"))


def test_guest_knows_oprf_outputs_of_intersection_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """The guest knows the OPRF outputs of its whole cuckoo table, and tries them on the host's values."""
    rows: list[Array] = []
    transposed = kkrt_oprf.transpose_bits

    def spied(bits: Array) -> Array:
        rows.append(transposed(bits))
        return rows[-1]

    monkeypatch.setattr(kkrt_oprf, "transpose_bits", spied)
    outcome = run(FAST, BANK, PHONE, record=("guest",))
    guest_table = next(matrix for matrix in rows if matrix.shape == (kkrt_steps.table_size(len(BANK)), 64))
    sent = {
        value.tobytes()
        for message in outcome.view("guest").of(Values)
        if isinstance(message, Values)
        for value in message.values.array.reshape(-1, kkrt_oprf.OUTPUT_BYTES)
    }
    assert len(sent) == 3 * len(PHONE)
    guest_outputs = {value.tobytes() for value in kkrt_oprf.hash_rows(np.arange(len(guest_table)), guest_table)}
    assert len(sent & guest_outputs) == outcome.metrics["common"] == 3


@pytest.mark.slow
def test_host_output_is_independent_of_guests_other_ids() -> None:
    """An id's cuckoo slot would reveal which of its three hashes was used, and so that other ids occupy the others."""
    outputs = []
    for others in ("one", "two"):
        guest = [f"common-{n}" for n in range(20)] + [f"{others}-{n}" for n in range(100)]
        outcome = run(FAST, guest, guest[:20] + [f"phone-{n}" for n in range(30)], record=("host-0",))
        (indices,) = [
            message.places.array for message in outcome.view("host-0").of(Places) if isinstance(message, Places)
        ]
        outputs.append(indices.tolist())
    assert outputs[0] == outputs[1] and len(outputs[0]) == 20


@pytest.mark.slow
def test_restart_network_and_failure_conformance() -> None:
    def right(outcome: hs.Run) -> None:
        assert sorted(intersection_ids(outcome, "guest", BANK)) == ["ada", "eve", "ida"]

    laws.never_deadlocks(hs.Plan(PSI(deadline=10.0, method="kkrt")), two_party_data(), right=right)
    laws.runs_over_a_network(hs.Plan(FAST), two_party_data())
    laws.survives_state_loss(hs.Plan(FAST), two_party_data())


@pytest.mark.slow
def test_batches_may_be_duplicated_and_reordered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kkrt_steps, "BATCH", 120)
    many, more = [f"p{n}" for n in range(40)], [f"p{n}" for n in range(30, 280)]
    outcome = run(FAST, many, more, faults=FaultPlan(duplicate=0.2, delay=(0.0, 9.0)))
    assert (
        sorted(intersection_ids(outcome, "guest", many))
        == sorted(intersection_ids(outcome, "host-0", more))
        == sorted({*many} & {*more})
    )


def test_kkrt_is_default_when_faster_and_no_leakier(monkeypatch: pytest.MonkeyPatch) -> None:
    """With KKRT the guest would learn the intersection even if it is too small or only its size is requested."""
    monkeypatch.setattr(intersection, "KKRT_THRESHOLD", len(BANK) + len(PHONE) - 1)
    outcome = run(PSI(output="guest"), BANK, PHONE, record=("guest", "host-0"))
    assert len(intersection_ids(outcome, "guest", BANK)) == 3 and intersection_ids(outcome, "host-0", PHONE) == []
    assert outcome.view("guest").of(Values) and not outcome.view("host-0").of(Places)
    slow = [(PSI(min_intersection=2), [PHONE]), (PSI(output="count"), [PHONE]), (PSI(), [PHONE, PHONE])]
    for config, hosts in slow:
        assert run(config, BANK, *hosts, record=("guest",)).view("guest").of(Blinded)
    monkeypatch.setattr(intersection, "KKRT_THRESHOLD", len(BANK) + len(PHONE))
    assert run(PSI(), BANK, PHONE, record=("guest",)).view("guest").of(Blinded)


@pytest.mark.slow
def test_host_gets_no_output_below_min_intersection() -> None:
    few = run(PSI(method="kkrt", min_intersection=4), BANK, PHONE, record=("host-0",))
    assert isinstance(few.error, QuorumNotReached) and not few.view("host-0").of(Common)


def test_unsupported_plans_are_rejected() -> None:
    with pytest.raises(ConfigError, match=r"PSI\.output='count' needs ECDH"):
        PSI(method="kkrt", output="count")
    error = run(FAST, BANK, PHONE, PHONE).error
    assert error is not None and "supports one host, but the run has 2" in str(error)


def test_dropout_error_names_party() -> None:
    faults = FaultPlan(partitions=(NetworkPartition(("phone",), 0.0, math.inf),))
    error = try_simulate(hs.Plan(PSI(deadline=9.0, method="kkrt")), two_party_data(), faults=faults).error
    assert isinstance(error, QuorumNotReached) and "phone" in str(error)


@pytest.mark.slow
def test_malformed_message_fails_run() -> None:
    cases: list[tuple[type[Message], str, Callable[[Any], Any], str]] = [
        (Offer, "ids", lambda ids: 1 << 60, "invalid set size"),
        (Offer, "point", lambda point: 2 * point, "64 bytes, where a point has 32"),
        (Choices, "points", lambda points: Tensor(points.array[:9]), "invalid base OT message"),
        (Choices, "points", lambda points: Tensor(points.array | 128), "invalid ristretto255 point"),
        (Asked, "part", lambda part: 7, "malformed OT extension matrix"),
        (Asked, "bits", lambda bits: Tensor(bits.array[:, :3]), "malformed OT extension matrix"),
        (Values, "values", lambda values: Tensor(np.repeat(values.array, 2, axis=0)), "duplicate id"),
        (Values, "part", lambda part: -1, "malformed OPRF outputs"),
        (Places, "places", lambda indices: Tensor(indices.array + 999), "invalid positions in the list of 'phone'"),
    ]
    for kind, name, change, pattern in cases:

        def rewrite(
            sender: str, receiver: str, message: Message, kind: Any = kind, name: str = name, change: Any = change
        ) -> Message:
            if isinstance(message, kind):
                message = msgspec.structs.replace(message, **{name: change(getattr(message, name))})
            return message

        outcome = try_simulate(hs.Plan(tampered(FAST, rewrite)), two_party_data())
        assert pattern in outcome.summary(), (kind, outcome.summary())
