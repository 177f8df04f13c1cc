"""A service's comparison of exports, on CSV files without nodes: sound ones pass, and spoilt ones are held."""

import gzip
import itertools

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.data.readers.encoding.columns import parse_column
from hansa.data.readers.table_evidence import attach_evidence
from hansa.deployment.worker.data.reloading import Reloader
from hansa.errors import DataError
from hansa.vertical.inference.export_profile import Export, list_jumps, make_profile
from hansa.vertical.inference.lookup import IdIndex
from hansa.vertical.inference.new_rows import get_source
from hansa.vertical.psi.ids import hash_ids

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

SIZES = [30, 60, 150, 600, 3000]
AMOUNTS = ["limit", "utilization", "mortgage", "arrears", "collections", "history"]


def draw(rng, first, size):
    people = pd.DataFrame({"id": [f"C{number}" for number in range(first, first + size)]})
    people["limit"] = rng.lognormal(8, 0.7, size).round(-2)
    people[["utilization", "mortgage"]] = rng.beta(2, 3, (size, 2)).round(2)
    people["arrears"] = rng.lognormal(5, 1, size).round() * (rng.random(size) < 0.1)
    people["collections"] = np.where(rng.random(size) < 0.9, -9, rng.lognormal(6, 1, size).round())
    people["inquiries"] = np.where(rng.random(size) < 0.05, np.nan, rng.poisson(1.5, size))
    people["housing"] = rng.choice(["own", "rent", "family", "other"], size, p=[0.5, 0.4, 0.09, 0.01])
    people["paid"] = np.datetime64("2026-01-01") + rng.integers(0, 30, size)
    people["history"] = rng.integers(100, 340, size)
    return people


def age(rng, people, first):
    """Return the table a while later: people have left and come, all amounts have drifted, and some have changed."""
    people = people[rng.random(len(people)) > rng.uniform(0, 0.03)].reset_index(drop=True)
    people["limit"] = (people.limit * rng.uniform(1, 1.03)).round()
    people["utilization"] = (people.utilization + rng.normal(0.005, 0.02, len(people))).clip(0, 1).round(2)
    people["history"] += 1
    people["paid"] += np.timedelta64(7, "D")

    events = draw(rng, 0, len(people))
    for column in ("limit", "arrears", "collections", "inquiries", "housing"):
        people[column] = people[column].mask(rng.random(len(people)) < 0.1, events[column])
    return pd.concat([people, draw(rng, first, rng.binomial(len(people), rng.uniform(0, 0.1)))], ignore_index=True)


@pytest.fixture
def read(tmp_path):
    versions = itertools.count()

    def read_export(table):
        text = table if isinstance(table, str) else table.to_csv(index=False, lineterminator="\n")
        file = tmp_path / "export.csv"
        file.write_text(text)
        dataset = hs.data.load(f"csv:{file}?ids=id&missing=keep&target=")
        source = get_source(dataset)
        cells, options = attach_evidence(source.table, source.options)
        columns = {name: parse_column(name, cells, options) for name in cells.columns}
        digests = hash_ids(dataset.ids, ("text",))
        ends_mid_line = Reloader({"source": f"csv:{file}"}, lambda: None).ends_mid_line
        return Export(str(next(versions)), digests, IdIndex(digests), columns, ends_mid_line)

    return read_export


@pytest.mark.slow
def test_under_one_percent_of_sound_exports_are_held(read, record_property):
    held = []
    compared = 0
    for size, seed in itertools.product(SIZES, range(6)):
        rng = np.random.default_rng([size, seed])
        people = draw(rng, 0, size)
        accepted = make_profile(read(people))
        for week in range(1, 11):
            # One export in ten has all new people, which is the worst case for the index's noise.
            people = age(rng, people, 10_000 * week) if week < 10 else draw(rng, 10**6, len(people))
            export = read(people.sample(frac=1, random_state=week) if seed % 2 else people)
            if jumps := list_jumps(accepted, export):
                held.append((size, seed, week, jumps))
            compared += 1
            accepted = make_profile(export)

    record_property("held", len(held))
    assert compared == 300 and len(held) < 3, held


@pytest.fixture
def compare(read):
    def start(size):
        rng = np.random.default_rng(size)
        people = draw(rng, 0, size)
        accepted = make_profile(read(people))
        return age(rng, people, 10_000), lambda table: "; ".join(list_jumps(accepted, read(table)))

    return start


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("factor", [100, 12, 0.01])
def test_a_new_unit_is_held(compare, size, factor):
    people, describe = compare(size)
    for column in AMOUNTS:
        has_amount = people[column] > 0
        if has_amount.sum() >= 25:  # fewer have no distribution to speak of
            spoilt = people.assign(**{column: np.where(has_amount, people[column] * factor, people[column])})
            assert describe(spoilt) == f"the column '{column}' has another distribution"


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES[1:])
def test_any_two_swapped_columns_are_held(compare, size):
    people, describe = compare(size)
    for first, second in itertools.combinations([*AMOUNTS, "inquiries", "housing"], 2):
        jumps = describe(people.rename(columns={first: second, second: first}))
        assert f"'{first}'" in jumps or f"'{second}'" in jumps, (first, second)


@pytest.mark.parametrize("size", SIZES[1:])
def test_lost_values_new_codes_and_other_sizes_are_held(compare, size):
    people, describe = compare(size)
    assert describe(people.assign(limit=np.nan)) == "the column 'limit' is empty"
    assert "'limit'" in describe(people.assign(limit=people.limit.where(people.index < 5)))
    assert "'housing'" in describe(people.replace({"housing": {"own": "O", "rent": "R"}}))
    assert "rows instead of" in describe(people[1::2])
    assert "rows instead of" in describe(pd.concat([people, people.assign(id="N" + people.id)]))


@pytest.mark.slow
def test_an_export_that_is_cut_anywhere_is_held(read):
    people = draw(np.random.default_rng(0), 0, 200)
    text = people.to_csv(index=False, lineterminator="\n")
    accepted = make_profile(read(text))

    line_ends = [position + 1 for position, character in enumerate(text) if character == "\n"]
    cuts = {*line_ends[:-1], *range(0, len(text), 97), *range(line_ends[-3], len(text))}
    passed = []
    for cut in sorted(cuts):
        try:
            export = read(text[:cut])
        except DataError:
            continue
        if not list_jumps(accepted, export):
            passed.append(cut)

    # Without just its last row or two, the file equals a sound one that those customers have left.
    assert passed == line_ends[-3:-1]


def test_a_rolling_window_with_the_newest_rows_first_passes(read):
    people = draw(np.random.default_rng(0), 0, 600)[::-1]
    assert not list_jumps(make_profile(read(people[10:])), read(people[:-20]))


@pytest.mark.parametrize(
    ("name", "pack"),
    [
        ("rows.csv", str.encode),
        ("rows.csv", lambda text: text.encode("utf-16")),
        ("rows.csv.gz", lambda text: gzip.compress(text.encode())),
    ],
)
def test_the_final_line_break_is_followed_in_any_text_file(tmp_path, name, pack):
    file = tmp_path / name
    file.write_bytes(pack("id,history\r\nC1,231\r\n"))
    reloader = Reloader({"source": f"csv:{file}"}, lambda: None)
    assert not reloader.ends_mid_line

    file.write_bytes(pack("id,history\r\nC1,23"))
    reloader.reload()
    assert reloader.ends_mid_line


@pytest.mark.parametrize("size", SIZES[1:])
def test_dates_may_advance_but_not_swap(read, size):
    rng = np.random.default_rng(size)
    people = draw(rng, 0, size).assign(opened=np.datetime64("2020-01-01") + rng.integers(0, 2200, size))
    accepted = make_profile(read(people))

    later = people.assign(paid=people.paid + np.timedelta64(90, "D"))
    assert not list_jumps(accepted, read(later))

    next_day = people.assign(paid=people.paid + np.timedelta64(1, "D"))
    swapped = next_day.rename(columns={"paid": "opened", "opened": "paid"})
    assert list_jumps(accepted, read(swapped)) == ["the columns 'paid' and 'opened' look swapped"]


def test_a_first_export_is_held_only_for_an_empty_column(read):
    people = draw(np.random.default_rng(0), 0, 60)
    assert not list_jumps(None, read(people))
    assert list_jumps(None, read(people.assign(limit=np.nan))) == ["the column 'limit' is empty"]
    assert not list_jumps(None, read(people[:5].assign(limit=np.nan)))
