"""The report's scorecard shows the result files of its folder, and no table that the folder lacks."""

import shutil

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.reporting.report import report
from hansa.vertical import JointPrediction, MPCRegression
from hansa.vertical.linear.point_scale import PointSettings
from tests.reporting.html_page import Page


def make_tables():
    rng, ids = np.random.default_rng(0), np.arange(1000)
    x = rng.normal(size=(1000, 2)).round(2)
    y = (x.sum(axis=1) - 1 > rng.logistic(size=1000)).astype(int)
    bank = hs.data.arrays(x[:, :1], y, ids=ids, features=["=debt"])
    bureau = hs.data.arrays(x[:, 1:], None, ids=ids, features=["<arrears>"])
    return {"guest": bank, "host": hs.data.Columns({"bureau": bureau})}


@pytest.fixture(scope="module")
def card(tmp_path_factory):
    folder = tmp_path_factory.mktemp("card") / "run"
    plan = hs.Plan(MPCRegression(bands=4, scorecard=PointSettings()))
    return hs.simulate(plan, make_tables(), folder=folder, progress=False)


@pytest.fixture
def simulated(card):
    return card.folder


def read_words(html):
    return " ".join(" ".join(Page(html).words).split())


def report_without(simulated, tmp_path, pattern):
    folder = shutil.copytree(simulated, tmp_path / "run", ignore=shutil.ignore_patterns(pattern))
    return read_words(report(folder))


def test_simulation_shows_both_tables_and_says_so(simulated):
    text = read_words((simulated / "report.html").read_text(encoding="utf-8"))

    assert "This report holds the tables of the guest and bureau" in text
    for band in pd.read_csv(simulated / "result-guest.csv").query("rows > 0").itertuples():
        assert f"{band.bin} {band.rows} {band.bad_rate:.1%} {band.points:.0f} " in text
    for band in pd.read_csv(simulated / "result-bureau.csv").itertuples():
        assert f"{band.bin} {band.rows} {band.points:.0f} " in text
    for decile in pd.read_csv(simulated / "result-guest.bands.csv").itertuples():
        assert f"{decile.points} {decile.rows} " in text

    index = pd.read_csv(simulated / "result-bureau.stability.csv").stability_index[0]
    assert f"Stability index {index:.3f} (stable)" in text
    assert " =debt rows bad rate points" in text and "<arrears> rows points" in text
    assert "Thresholds" in text and "--threshold" not in text


def test_each_party_sees_only_its_own_table(simulated, tmp_path):
    at_bank = report_without(simulated, tmp_path / "bank", "result-bureau*")
    at_bureau = report_without(simulated, tmp_path / "bureau", "result-guest*")
    at_hub = report_without(simulated, tmp_path / "hub", "result-*")

    assert "only the table of the guest" in at_bank and "Deciles" in at_bank and "arrears" not in at_bank
    assert "only the table of bureau" in at_bureau and "Deciles" not in at_bureau and "=debt" not in at_bureau
    assert "The scorecard" not in at_hub


def test_prediction_shows_the_stability_of_the_score(card, tmp_path):
    plan = hs.Plan(JointPrediction(stability=True), inputs={"model": "run:card"})
    hs.simulate(plan, make_tables(), inputs={"model": card}, folder=tmp_path / "run")

    text = read_words(report(tmp_path / "run"))

    index = pd.read_csv(tmp_path / "run" / "result-guest.stability.csv").stability_index[0]
    assert f"(score) {index:.3f}" in text and "Rows by decile of the score" in text
    assert "Stability at bureau" in text and "tables of the guest and bureau" in text
