"""Unusable ids match nothing and are counted. Other spellings either match, or their owner is told."""

import warnings

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import DataError
from hansa.vertical import PSI, UnbalancedPSI


def match(guest, host, plan=None, *, options=None, **settings):
    """Return the guest's matched rows, and all warnings."""
    data = {
        role: hs.data.load(pd.DataFrame({"customer": ids, "value": 1.5}), ids="customer", **(options or {}))
        for role, ids in (("guest", guest), ("host", host))
    }
    with warnings.catch_warnings(record=True, action="always") as caught:
        run = hs.simulate(plan or hs.Plan(PSI(**settings)), data)
    return sorted(run.results["guest"].rows.array.tolist()), "\n".join(str(each.message) for each in caught)


@pytest.mark.slow(except_for=["000-00-0000-digits", "N/A-text", "not given-digits"])
@pytest.mark.parametrize("rule", ["exact", "text", "number", "digits"])
@pytest.mark.parametrize("placeholder", ["", "N/A", "Unknown", "(none)", "--", "not given", "000-00-0000"])
def test_placeholders_never_match(rule, placeholder):
    ids = ["17", placeholder, "18", placeholder]
    rows, told = match(ids, ids[::-1], key=(rule,), options={"missing": "drop"})
    assert rows == [0, 2]
    assert "left out 2 of 4 rows" in told


@pytest.mark.parametrize("method", ["ecdh", "kkrt"])
def test_unusable_ids_are_left_out_unless_the_plan_rejects_missing_values(method):
    ids = ["", "030 1", "ask again", "030 2"]
    protocol = PSI(key=("digits",), method=method)
    strict = hs.Plan(protocol, preparation={"missing": "error"})

    assert match(ids, ids, hs.Plan(protocol))[0] == [1, 3]
    with pytest.raises(DataError, match=r"is empty.*missing=drop"):
        match(ids, ids, strict)
    with pytest.raises(DataError, match="cannot be normalized by the rule 'digits'"):
        match(ids[1:], ids[1:], strict)
    with pytest.raises(DataError, match="no id is usable"):
        match(["a", "b"], ids, hs.Plan(protocol))


def test_placeholders_match_nothing_in_arrays_composite_keys_and_published_lists():
    table = hs.data.arrays(np.ones((3, 1)), None, ids=[["Nan", "1990"], ["Ada", "unknown"], ["Eve", "1980"]])
    data = {"guest": table, "host": table}
    key = ("text", "text")
    with pytest.warns(UserWarning, match="left out 1 of 3 rows"):
        listed = hs.simulate(hs.Plan(UnbalancedPSI(key=key)), data)
    with pytest.warns(UserWarning, match="left out 1 of 3 rows"):
        run = hs.simulate(hs.Plan(PSI(key=key), inputs={"ids": "run:listed"}), data, inputs={"ids": listed})
    assert sorted(run.results["guest"].rows.array.tolist()) == [0, 2]


def test_the_first_and_last_numbers_of_a_series_are_ids():
    ids = ["000000", "000001", "999999"]
    assert match(ids, ids) == ([0, 1, 2], "")


@pytest.mark.slow(except_for=["'4711-text"])
@pytest.mark.parametrize("rule", ["text", "number", "digits"])
@pytest.mark.parametrize(
    "spelled",
    ["4\u200b711", "\ufeff4711", "\u202a4711\u202c", "47\xad11", "'4711", '="4711"', "\uff14\uff17\uff11\uff11"],
)
def test_unambiguous_spellings_match(rule, spelled):
    assert match([spelled, "5"], ["6", "4711"], key=(rule,)) == ([0], "")


def test_typographic_dashes_and_apostrophes_match():
    assert match(["AB\u201312", "O\u2019Neil"], ["ab-12", "o'neil"]) == ([0, 1], "")


@pytest.mark.slow(
    except_for=[
        "digits-030 12345{}-+49 30 12345{}-a country prefix",
        "text-00{}-{}-a leading zero",
        "text-123{}-123-{}-separators",
    ]
)
@pytest.mark.parametrize(
    ("rule", "usual", "odd", "finding"),
    [
        ("exact", "C{}", "C\u200b{}", "an invisible character"),
        ("text", "m\xfcller{}", "m\xc3\xbcller{}", "a damaged character"),
        ("text", "C{}", "\u0421{}", "Cyrillic"),
        ("text", "1{}", "\u0661{}", "digits of another script"),
        ("text", "123{}", "123-{}", "separators"),
        ("text", "00{}", "{}", "a leading zero"),
        ("digits", "030 12345{}", "+49 30 12345{}", "a country prefix"),
        ("digits", "030 12345{}", "0049 30 12345{}", "0049"),
        ("digits", "+49 30 12345{}", "+49 (0)30 12345{}", "(0)"),
    ],
)
def test_a_single_odd_spelling_is_reported(rule, usual, odd, finding):
    ids = [usual.format(number) for number in range(100, 120)]
    assert match(ids, ids, key=(rule,))[1] == ""

    rows, told = match([odd.format(100), *ids[1:]], ids, key=(rule,))
    assert rows == list(range(1, 20))
    assert finding in told


def test_zeros_that_only_the_other_party_has_lost_are_reported():
    numbers = [98, 99, *range(100, 160)]
    _, told = match([f"{number:03}" for number in numbers], [*map(str, numbers)])
    assert "none of this site's 2 ids with a leading zero" in told
