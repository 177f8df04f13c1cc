"""The README, ``hansa init`` and the model card give the same warning on the default trees."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.cli import main
from hansa.export import model_card
from hansa.privacy.statement import statement

README = Path(__file__).parents[2] / "README.md"


def flatten(text):
    return " ".join(text.split())


def test_warning_is_the_same_everywhere(tmp_path, monkeypatch, capfd):
    rng = np.random.default_rng(0)
    for site in ("north", "south", "west"):
        table = pd.DataFrame({"age": rng.integers(20, 90, 100), "died": rng.integers(0, 2, 100)})
        table.to_csv(tmp_path / f"{site}.csv", index=False)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    with pytest.raises(SystemExit):
        main(["init", "--data", "*.csv", "--target", "died"])
    printed = capfd.readouterr().out

    plan = hs.Plan.load("plan.toml")
    warning, _ = statement(plan, 3).summarize_exposure(on_hub=True)
    assert all(words in warning for words in ("leaves", "may work out their outcomes", "trusts the hub"))
    assert warning in flatten(README.read_text(encoding="utf-8"))

    assert warning in flatten(printed)
    assert max(map(len, printed[printed.index("The hub's operator") :].splitlines())) <= 80

    hs.simulate(plan, folder="run", progress=False)
    card = model_card(hs.read_run("run"))
    assert warning.replace("hub's", "server's") in card
    assert "holds each column's histogram" in card and "no party sees a single update" not in card
