"""The fraud example: ten banks gain on the stand-in data, and the card transactions load in their source's format."""

from __future__ import annotations

import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hansa.errors import DataError
from tests.examples.conftest import ExampleRun
from tests.examples.readme import EXAMPLES, read_picture

pd: Any = pytest.importorskip("pandas")

COMPONENTS = [f"V{number}" for number in range(1, 29)]


@pytest.fixture
def banks() -> dict[str, Any]:
    """Return the names of the example's module ``banks``."""
    return runpy.run_path(str(EXAMPLES / "fraud" / "banks.py"))


def write_card_transactions(folder: Path, *, rows: int, frauds: int) -> None:
    """Write random rows as the source does, with quotes around the names and labels, and the first fraud twice."""
    rng = np.random.default_rng(0)
    lines = [",".join(f'"{name}"' for name in ("Time", *COMPONENTS, "Amount", "Class"))]
    for index in range(rows):
        components = ",".join(f"{value:.4f}" for value in rng.normal(size=28))
        lines.append(f'{index},{components},9.99,"{int(index < frauds)}"')

    lines.append(lines[1])
    (folder / "creditcard.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")


@pytest.mark.slow
def test_banks_get_most_of_the_gain_of_pooling(
    run_example: Callable[..., ExampleRun], real_data: Callable[[str], Path]
) -> None:
    example = run_example("fraud", real_data("fate-vertical-and-horizontal"))

    example.check_readme()
    example.check_quotes("plan.toml")
    assert "stand-in" in read_picture(example.folder / "result.svg")

    (local,) = example.read_row("roc_auc")
    federated = example.read_row("Federated")[0]
    pooled = example.read_row("Pooled")[0]
    assert federated - local > 0.8 * (pooled - local) > 0


@pytest.mark.slow
@pytest.mark.explore
def test_mean_gain_over_the_seeds_of_the_readme(
    run_example: Callable[..., ExampleRun], real_data: Callable[[str], Path]
) -> None:
    gains = []
    for seed in range(1, 5):
        example = run_example("fraud", real_data("fate-vertical-and-horizontal"), "--seed", seed)
        (local,) = example.read_row("roc_auc")
        gains.append(example.read_row("Federated")[0] - local)

    assert np.mean(gains) > 0.04


@pytest.mark.parametrize("cards", [True, False], ids=["asked for", "found in the folder"])
def test_card_transactions_are_thinned_and_dealt_out(banks: dict[str, Any], tmp_path: Path, cards: bool) -> None:
    write_card_transactions(tmp_path, rows=700, frauds=11)

    table, title = banks["load_table"](tmp_path, cards=cards)
    banks["write_banks"](table, tmp_path / "data", banks=5, seed=0)
    banks["write_banks"](table, tmp_path / "data", banks=4, seed=1)  # the fifth bank's file must not remain

    tables = [pd.read_csv(file) for file in sorted((tmp_path / "data").iterdir())]
    pooled = pd.concat(tables)
    assert title == banks["CARDS"]
    assert [len(bank) for bank in tables] == [125] * 4
    assert list(pooled.columns) == [*COMPONENTS, "Amount", "fraud"]
    assert pooled["fraud"].sum() == 11
    assert not pooled.duplicated().any()


def test_folder_without_data_names_both_data_sets(banks: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"(?s)default_credit_hetero_guest\.csv.*creditcard\.csv"):
        banks["load_table"](tmp_path, cards=False)
