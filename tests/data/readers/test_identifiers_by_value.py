"""The detector on generated tables of visits. It sees no column's name."""

import numpy as np
import pytest

from hansa.core.table import Column
from hansa.data.readers.detection.identifiers import find_personal_columns, find_repeated_keys, find_site_columns

LATIN = "abcdefghiklmnoprstu"


def draw_words(rng, people, alphabet, length):
    return ["".join(letters) for letters in rng.choice(list(alphabet), (people, length))]


def draw_keys(rng, site, people):
    serial = np.arange(people)
    return {
        "from one": serial + 1,
        "continued": serial + 1 + site * people,
        "in steps": 100000 + 10000 * site + 7 * serial,
        "six digits": 100000 + rng.choice(900000, people, replace=False),
        "nhs": rng.integers(4 * 10**9, 5 * 10**9, people),
        "prefixed from one": [f"P{number + 1:03}" for number in serial],
        "with site": [f"{'NSW'[site]}-{number}" for number in serial],
        "hash": draw_words(rng, people, "0123456789abcdef", 16),
        "insurance": [f"QQ{number}C" for number in rng.integers(10**5, 10**6, people)],
    }


def draw_identifiers(rng, site, people):
    digits = draw_words(rng, people, "0123456789", 9)
    words = draw_words(rng, people, LATIN, 6)
    return draw_keys(rng, site, people) | {
        "full name": [f"{word} {word[::-1]}" for word in words],
        "surname": rng.choice(draw_words(rng, 3 * people, LATIN, 7), people),
        "russian name": draw_words(rng, people, "абвгдеиклмнор", 8),
        "chinese name": draw_words(rng, people, "王李张刘陈杨黄赵伟芳娜敏静丽强磊", 3),
        "email": [f"{word}@example.org" for word in words],
        "address": [f"{rng.integers(1, 99)} {word} Road" for word in words],
        "phone": [f"+44 {text}" for text in digits],
        "numeric phone": rng.integers(13 * 10**9, 19 * 10**9, people),
        "ssn": [f"{text[:3]}-{text[3:5]}-{text[5:]}" for text in digits],
        "without leading zeros": [int(text) for text in digits],
        "iban": [f"DE89{text}{text}" for text in digits],
        "passport": [f"C{text[:7]}" for text in digits],
        "card": rng.integers(4 * 10**15, 5 * 10**15, people),
        "login": [f"{word}{rng.integers(10, 99)}" for word in words],
    }


def draw_baseline(rng, people):
    age = rng.normal(60, 14, people).round()
    frequencies = 1 / np.arange(1, 1301)
    codes = rng.choice(1300, people, p=frequencies / frequencies.sum())
    return {
        "sex": rng.choice(["f", "m"], people),
        "age": age,
        "age band": age // 10,
        "born": 2020 - age,
        "diagnosis": [f"{chr(65 + code % 26)}{code // 26:02}.{code % 7}" for code in codes],
        "count": rng.negative_binomial(2, 0.2, people),
        "price": rng.lognormal(12.5, 0.3, people).round(-2),
        "income": rng.lognormal(10.6, 0.4, people).round(),
        "birth weight": rng.normal(3400, 500, people).round(),
        "height": rng.normal(170, 9, people).round(2),
    }


def to_column(cells):
    cells = np.asarray(cells)
    if cells.dtype.kind == "U":
        return Column.from_strings(cells.tolist(), np.ones(len(cells), bool))
    return Column.from_numbers(cells)


def draw_visits(seed, sites, people, is_shuffled):
    """Return the identifiers and the other columns, by names that mean nothing to the detector."""
    rng = np.random.default_rng(seed)
    identifiers = {}
    others = {}
    for site in range(sites):
        person = np.repeat(np.arange(people), rng.integers(1, 9, people))
        if is_shuffled:
            rng.shuffle(person)

        for columns, drawn in (
            (identifiers, draw_identifiers(rng, site, people)),
            (others, draw_baseline(rng, people)),
        ):
            for name, cells in drawn.items():
                columns.setdefault("x" + name.replace(" ", ""), []).append(to_column(np.asarray(cells)[person]))
        others.setdefault("xpressure", []).append(to_column(rng.normal(130, 15, len(person)).round()))
    return identifiers, others


@pytest.mark.parametrize("is_shuffled", [False, True])
@pytest.mark.parametrize(("sites", "people"), [(1, 60), (3, 25), (3, 120)])
def test_identifiers_are_told_from_baseline_values(sites, people, is_shuffled):
    identifiers, others = draw_visits(0, sites, people, is_shuffled)

    assert find_personal_columns(identifiers | others, identifiers["xfromone"]) == list(identifiers)
    assert find_repeated_keys(others) == []
    for name in list(identifiers)[:10]:
        assert find_repeated_keys(others | {name: identifiers[name]}) == [name]


def test_a_code_that_means_the_same_at_all_sites_is_no_person():
    rng = np.random.default_rng(0)
    prices = rng.uniform(1, 50, 40)
    products = [rng.integers(0, 40, 300) for _ in range(3)]
    columns = {"a": [to_column(codes + 1) for codes in products], "b": [to_column(prices[codes]) for codes in products]}

    assert find_repeated_keys(columns) == []


def test_only_a_column_that_is_constant_at_every_site_names_the_site():
    cells = {
        "hospital": [["north", "north"], ["south", "south"]],
        "beds": [[300, 300], [120, np.nan]],
        "sex": [["f", "f"], ["f", "m"]],
        "country": [["uk", "uk"], ["uk", "uk"]],
    }
    columns = {name: list(map(to_column, parts)) for name, parts in cells.items()}

    assert find_site_columns(columns) == ["hospital", "beds"]
