"""A long PSI reports its progress, whichever party has the long list."""

import numpy as np
import pytest

import hansa as hs
from hansa.vertical.psi import ecdh


@pytest.mark.parametrize("large", ["guest", "host"])
def test_only_a_long_list_is_reported(large, monkeypatch):
    monkeypatch.setattr(ecdh, "BATCH", 2)
    sizes = {"guest": 6, "host": 6, large: 128}
    data = {name: hs.data.arrays(np.zeros((rows, 1)), None, ids=np.arange(rows)) for name, rows in sizes.items()}

    run = hs.simulate(hs.Plan(hs.vertical.PSI()), data)

    notes = [record.note for record in run.history if record.note]
    assert notes == [f"PSI: matching the IDs of {large}", f"PSI: matching the IDs of {large}, 50% done"]
    assert run.metrics["common"] == 6
