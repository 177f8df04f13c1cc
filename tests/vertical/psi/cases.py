"""Three parties' tables of IDs, and a run that intersects them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from hypothesis import strategies as st

import hansa as hs
from hansa.simulation.simulate import try_simulate
from hansa.vertical import PSI, Alignment


def table(ids: Sequence[str], labelled: bool = False) -> hs.data.Dataset:
    x = np.arange(len(ids), dtype=np.float64)[:, None] + 0.25
    return hs.data.arrays(x, np.arange(len(ids)) % 2 if labelled else None, ids=np.array(ids, dtype=str))


def run(align: PSI, guest: Sequence[str], *hosts: Sequence[str], **settings: Any) -> hs.Run:
    data: dict[str, hs.data.FederatedData | hs.data.Dataset] = {
        "guest": table(guest, labelled=True),
        "host": hs.data.Columns({f"host-{index}": table(ids) for index, ids in enumerate(hosts)}),
    }
    return try_simulate(hs.Plan(align), data, **settings)


def intersection_ids(run: hs.Run, party: str, ids: Sequence[str]) -> list[str]:
    alignment = run.raise_if_failed().results[party]
    assert isinstance(alignment, Alignment)
    return [ids[row] for row in alignment.rows.array]


names = st.lists(st.text("abcäß日", min_size=1, max_size=2), min_size=1, max_size=12, unique=True)

BANK, SHOP, PHONE = ["ada", "bob", "eve", "ida"], ["eve", "ada", "max"], ["Ida", "EVE ", "joe", "ada", "max"]


def three_party_data() -> dict[str, hs.data.FederatedData]:
    return {
        "guest": hs.data.Columns({"guest": table(BANK, labelled=True)}),
        "host": hs.data.Columns({"shop": table(SHOP), "phone": table(PHONE)}),
    }
