"""Reading a small table's columns together gives what reading them one by one gives."""

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa.analytics import Analysis, Correlation, Statistics
from hansa.analytics import table as query_table
from hansa.core.disclosure import tallies
from hansa.core.examples import Examples, Shard
from hansa.core.table import Column, ColumnError
from hansa.core.table import table as typed_table

NUMBERS = ("dose", "count", "flag")
QUERIES = [
    Statistics((*NUMBERS, "day", "arm=a", "target")),
    Statistics(NUMBERS, (0.1, 0.0, 0.0), (0.7, 9.0, 1.0), bins=3),
    Correlation(NUMBERS),
]


def write_table(path):
    rng = np.random.default_rng(0)
    lines = ["dose,count,flag,day,arm,weight,y"]
    for row in range(120):
        dose = "" if row % 7 == 0 else rng.integers(1, 8) / 10
        lines.append(
            f"{dose},{rng.integers(9)},{int(row % 3 == 0)},2020-01-{row % 28 + 1:02},{'ab'[row % 2]},{row % 9},{row % 2}"
        )
    path.write_text("\n".join(lines))


@pytest.mark.parametrize("options", [{}, {"weight": "weight"}])
@pytest.mark.parametrize("query", QUERIES)
def test_answers_do_not_depend_on_how_columns_are_read(tmp_path, monkeypatch, query, options):
    write_table(tmp_path / "trial.csv")
    source = hs.data.load(f"csv:{tmp_path / 'trial.csv'}", target="y", missing="mean", **options)

    def ask():
        data = source.partition(hs.data.IID(), parties=2, test=0.2)
        run = hs.simulate(hs.Plan(Analysis(query=query, min_rows=2)), data, progress=False)
        answer = run.results["server"]
        return repr([answer[name] for name in answer.names]), answer.accounting, answer.sentences

    together = ask()
    for module in (typed_table, query_table):
        monkeypatch.setattr(module, "SMALL_TABLE_ROWS", -1)
    monkeypatch.setattr(tallies, "_MAX_ROWS_TOGETHER", -1)
    assert ask() == together


def open_table(typed):
    no_examples = Examples(np.zeros((0, 0), np.float32), np.zeros(0, np.int64))
    return query_table.Table(Shard(no_examples, no_examples, table=typed))


def test_a_shared_matrix_bypasses_neither_the_policy_nor_a_variable():
    columns = {name: Column.from_numbers(np.arange(4.0)) for name in ("age", "ward")}
    typed = typed_table.Table(columns, 4, auxiliary=frozenset(["ward"]))
    for _ in range(3):
        table = open_table(typed)
        table.columns(["age", "ward"])
        assert table.reading.columns == {"age", "ward"}
    assert typed.request_matrix(("age", "ward")) is not None

    with pytest.raises(ColumnError, match="ward"):
        open_table(typed.hide_auxiliary()).columns(["age", "ward"])
    assert open_table(typed.with_derived_column("age", np.full(4, 9.0))).columns(["age", "ward"])[0, 0] == 9


def test_features_without_a_table_are_read_together():
    x = np.array([[1.5, np.nan, 3.0], [4.0, 5.0, -6.0]], np.float32)
    shard = (
        hs.data.arrays(np.nan_to_num(x), [0, 1], features=["a", "b", "c"]).partition(hs.data.IID(), parties=1).shard(0)
    )
    examples = Examples(x, np.zeros(2, np.int64))
    table = query_table.Table(structs.replace(shard, train=examples, test=examples.subset(np.arange(0)), table=None))

    np.testing.assert_array_equal(table.columns(["c", "b"]), x[:, [2, 1]])
    assert table.reading.columns == {"b", "c"}
