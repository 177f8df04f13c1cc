"""SecAgg masks cancel in the sum of the survivors, and nowhere else."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from hashlib import sha256

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.tensor import Array
from hansa.crypto.primitives.key_agreement import public_key
from hansa.crypto.primitives.prg import add_keystream
from hansa.crypto.secagg.masking_graph import choose_graph_params
from hansa.crypto.secagg.pairwise_masks import (
    DealtShares,
    MaskingGroup,
    RevealedShares,
    Secrets,
    deal_shares,
    decrypt_shares,
    mask,
    reveal_shares,
    unmask,
)
from hansa.errors import SealError

SIZE = 5


def secrets_of(name: str) -> Secrets:
    return Secrets(
        *(sha256(f"{name}/{purpose}".encode()).digest() for purpose in ("masking", "sealing", "own", "coins"))
    )


@cache
def make_group(count: int, corrupt: float = 0.2, dropped: float = 0.1) -> MaskingGroup:
    names = tuple(f"party-{number}" for number in range(count))
    keys = [secrets_of(name) for name in names]
    masking, sealing = (tuple(public_key(getattr(key, kind)) for key in keys) for kind in ("masking", "sealing"))
    return MaskingGroup(names, masking, sealing, sha256(b"round").digest(), corrupt, dropped, count)


@cache
def dealt(ring: MaskingGroup, name: str) -> DealtShares:
    return deal_shares(ring, name, secrets_of(name))


def vector(name: str) -> Array:
    return np.frombuffer(sha256(name.encode()).digest()[: 4 * SIZE], np.uint32).copy()


def masked(group: MaskingGroup, name: str, dealers: Sequence[str]) -> Array:
    values = vector(name)
    mask(group, name, secrets_of(name), dealers, [values])
    return values


def reveal(group: MaskingGroup, holder: str, dealers: Sequence[str], survivors: Sequence[str]) -> dict[str, bytes]:
    dealings = {name: dealt(group, name) for name in dealers if holder in group.holders(name)}
    shares = decrypt_shares(
        group, holder, secrets_of(holder).sealing,
        {name: dealing.sealed[holder] for name, dealing in dealings.items()}, {name: dealing.digests[holder] for name, dealing in dealings.items()},
    )  # fmt: skip
    return reveal_shares(shares, survivors)


def unmasked_sum(
    group: MaskingGroup, dealers: Sequence[str], survivors: Sequence[str], openers: Sequence[str]
) -> Array:
    dealings = {name: dealt(group, name) for name in dealers}
    openings = RevealedShares(group, dealings, survivors)
    for holder in openers:
        openings.add(holder, reveal(group, holder, dealers, survivors))
    assert openings.complete
    commitments = {name: dealing.commitment for name, dealing in dealings.items()}
    summed = np.zeros(SIZE, np.uint32)
    for name in survivors:
        summed += masked(group, name, dealers)
    return unmask(group, [summed], survivors, openings.shares, commitments)[0]


@given(st.data())
def test_sum_is_exact_under_dropouts(data: st.DataObject) -> None:
    group = make_group(data.draw(st.integers(3, 7)))

    def draw_survivors(names: Sequence[str]) -> list[str]:
        return sorted(data.draw(st.sets(st.sampled_from(names), min_size=group.witnesses)))

    dealers = draw_survivors(group.names)
    survivors = draw_survivors(dealers)
    openers = draw_survivors(survivors)
    expected = np.sum([vector(name) for name in survivors], axis=0, dtype=np.uint32)
    np.testing.assert_array_equal(unmasked_sum(group, dealers, survivors, openers), expected)


@pytest.mark.slow
def test_sparse_graph_sum_is_exact_with_ten_percent_dropouts() -> None:
    group = make_group(150, 0.05, 0.05)
    assert len(group.holders("party-0")) < 40
    dealers = group.names[:147]
    survivors = dealers[:142]
    expected = np.sum([vector(name) for name in survivors], axis=0, dtype=np.uint32)
    np.testing.assert_array_equal(unmasked_sum(group, dealers, survivors, survivors), expected)


def test_masks_do_not_cancel_across_bindings() -> None:
    group = make_group(4)
    other = replace(group, binding=sha256(b"another model").digest())
    names = group.names
    mixed_sum = masked(group, names[0], names) + sum(masked(other, name, names) for name in names[1:])
    without_self_masks = mixed_sum.copy()
    for name in names:
        add_keystream([without_self_masks], secrets_of(name).self_seed, subtract=True)
    assert (without_self_masks != sum(vector(name) for name in names)).all()


def test_masked_vector_is_uniform() -> None:
    """Chi-squared test on the bytes of a masked constant; 330 is p = 0.001 at 255 degrees of freedom."""
    group, values = make_group(3), np.zeros(250_000, np.uint32)
    mask(group, "party-0", secrets_of("party-0"), group.names, [values])
    counts = np.bincount(values.view(np.uint8), minlength=256)
    assert ((counts - values.nbytes / 256) ** 2 / (values.nbytes / 256)).sum() < 330


def test_holder_reveals_one_share_per_dealer() -> None:
    group = make_group(5)
    revealed = reveal(group, "party-0", group.names, group.names[:4])
    assert {len(share) for share in revealed.values()} == {33}
    dealings = {name: dealt(group, name) for name in group.names}
    RevealedShares(group, dealings, group.names[:4]).add("party-0", revealed)
    for survivors, shares in [(group.names[1:], revealed), (group.names[:4], revealed | {"party-1": bytes(33)})]:
        openings = RevealedShares(group, dealings, survivors)
        with pytest.raises(SealError, match="that differs from the one dealt"):
            openings.add("party-0", shares)
        assert not any(openings.shares.values())


def decrypt_tampered(changes: Mapping[str, bytes]) -> dict[str, bytes]:
    group = make_group(4)
    dealings = {name: dealt(group, name) for name in group.names}
    sealed = {name: dealing.sealed["party-0"] for name, dealing in dealings.items()} | dict(changes)
    return decrypt_shares(
        group, "party-0", secrets_of("party-0").sealing, sealed, {n: b.digests["party-0"] for n, b in dealings.items()}
    )


def test_misaddressed_and_unknown_shares_are_skipped() -> None:
    assert set(decrypt_tampered({})) == set(make_group(4).names)
    assert "party-1" not in decrypt_tampered({"party-1": dealt(make_group(4), "party-1").sealed["party-2"]})
    assert "unknown" not in decrypt_tampered({"unknown": dealt(make_group(4), "party-1").sealed["party-0"]})


def test_dealer_of_inconsistent_shares_is_named() -> None:
    group = make_group(4)
    attacker = deal_shares(group, "party-2", replace(secrets_of("party-2"), self_seed=bytes(32)))
    revealed = {
        name: {holder: reveal(group, holder, group.names, group.names)[name] for holder in group.names}
        for name in group.names
    }
    commitments = {name: dealt(group, name).commitment for name in group.names} | {"party-2": attacker.commitment}
    with pytest.raises(SealError, match="'party-2' dealt inconsistent shares"):
        unmask(group, [vector("party-0")], group.names, revealed, commitments)


def test_large_roster_has_a_symmetric_sparse_graph_unless_the_plan_forbids_it() -> None:
    group = replace(make_group(120), corrupt=0.05)
    expected = choose_graph_params(120, 6, 12)
    neighbours = {name: group.neighbours(name, group.names) for name in group.names}

    assert group.threshold == expected.threshold
    assert {len(peers) for peers in neighbours.values()} == {expected.degree}
    assert all(name in neighbours[peer] for name, peers in neighbours.items() for peer in peers)
    assert replace(group, complete_graph=True).holders("party-0") == group.names
