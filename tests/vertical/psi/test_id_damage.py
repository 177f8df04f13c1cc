"""Ids that went through pandas, R, NumPy or Excel join the same people, or are reported."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import HansaError
from hansa.vertical.psi.ids import hash_ids

NUMBERS = [*range(1, 40), 170, 1700, 100_000, 3_000_000, 123_456_789_012]


def align(guest, host, **settings):
    data = {
        role: hs.data.load(pd.DataFrame({"customer": ids, "value": 1.5}), ids="customer")
        for role, ids in (("guest", guest), ("host", host))
    }
    run = hs.simulate(hs.Plan(hs.vertical.PSI(**settings)), data)
    return [run.results[role].rows.array.tolist() for role in data]


@pytest.mark.slow(except_for=["<lambda>-digits", "<lambda>-exact", "format3-number"])
@pytest.mark.parametrize("rule", ["exact", "text", "number", "digits"])
@pytest.mark.parametrize(
    "save",
    ["{}.0".format, "{},00".format, "{:f}".format, "{:.18e}".format, lambda n: min(str(n), f"{n:.0e}", key=len) if n % 10**5 == 0 else str(n)],
)  # fmt: skip
def test_ids_saved_as_floats_join_the_same_rows(rule, save):
    guest, host = align([*map(save, NUMBERS)], [*map(str, NUMBERS)], key=(rule,))
    assert guest == host
    assert len(guest) == len(NUMBERS)


@pytest.mark.parametrize("rule", ["text", "digits", "number"])
@pytest.mark.parametrize(
    "damaged", ["4.00123E+11", "4,00123E+11", "4E+11", "1.23457e+06", "9007199254740994.0", 1.2345678901234568e17]
)
def test_ids_that_lost_digits_are_rejected(rule, damaged):
    with pytest.raises(HansaError, match="lost digits"):
        align([damaged, type(damaged)(7)], ["7", "8"], key=(rule,), duplicates="first")


def test_other_ids_stay_distinct():
    ids = np.array(["17", "17.1", "17.10", "17.000", "1E5", "100000", "a.0", "a", "x+1@b.org", "10.0.0.1"])
    assert len(np.unique(hash_ids(ids, ["exact"]), axis=0)) == len(ids)


def test_ids_cut_to_15_digits_are_rejected():
    cards = [str(4_000_000_000_000_001 + 1237 * n) for n in range(20)]
    with pytest.raises(HansaError, match="15th digit"):
        align([card[:15] + "0" for card in cards], cards)


def test_sound_ids_that_end_in_zeros_match():
    ids = [f"{400_000_000_000_001 + n}000" for n in range(20)]
    assert len(align(ids, ids, key=("exact",))[0]) == 20
    assert len(align([ids[0]] * 20, ["7", ids[0]], duplicates="first")[0]) == 1


def test_lost_leading_zeros_warn():
    numbers = range(950, 1050)
    padded, plain = [f"{n:04}" for n in numbers], [*map(str, numbers)]
    with pytest.warns(UserWarning, match="50 ids with a leading zero"):
        align(padded, plain)
    assert len(align(padded, plain, key=("number",))[0]) == 100
