"""Each party's table of bins equals pandas on the joined table, however its source encodes the columns."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate
from hansa.vertical import Binning, FeatureSelection, InformationValue
from tests.vertical.feature_selection.bin_tables import KEYS, select_rows

NO_RECORD = 999_999_998  # float32 cannot tell these two codes apart
FROZEN = 999_999_999


def make_table(rows=600):
    rng = np.random.default_rng(4)
    table = pd.DataFrame(
        {"id": np.arange(rows), "age": rng.integers(18, 80, rows), "ratio": rng.integers(0, 10, rows) / 10}
    )
    table["region"] = rng.choice([f"region {letter}" for letter in "abcdefghijklmnopqrstuvwx"], rows)
    table["flag"] = (table.id % 30 == 0).astype(int)
    table.loc[table.id % 40 == 1, "ratio"] = np.nan
    table.loc[table.id % 40 == 2, "ratio"] = NO_RECORD
    table.loc[table.id % 40 == 3, "ratio"] = FROZEN
    table.loc[table.id % 25 == 4, "region"] = None
    table.loc[7, "region"] = "island"

    log_odds = -2 + ((table.age - 50) / 20) ** 2 + 1.5 * (table.region.fillna("") > "region m") + 2 * table.flag
    table["bad"] = (rng.random(rows) < 1 / (1 + np.exp(-log_odds))).astype(int)
    return table


TABLE = make_table()
BINNING = {"ratio": Binning(cuts=[0.3, 0.7], special=[NO_RECORD, FROZEN])}


def load(table=TABLE, host=("ratio", "region", "flag"), **options):
    return {
        "guest": hs.data.load(table[["id", "age", "bad"]], ids="id", target="bad"),
        "host": hs.data.load(table[["id", *host]][::-1], ids="id", **{"missing": "keep", **options}),
    }


def fit(data, **settings):
    protocol = InformationValue(**{"min_bin_share": 0.05, "woe_encode": True, **KEYS, **settings})
    return try_simulate(hs.Plan(protocol), data)


def check_against_pandas(bins, table=TABLE):
    """Recompute each row of a table of bins from its label alone."""
    for name, rows in bins.groupby("feature"):
        assert rows.rows.sum() == len(table)
        for row in rows.itertuples():
            bad = table.bad[select_rows(table[name], row.bin, " ".join(rows.bin))]
            assert len(bad) == row.rows, row
            if len(bad) < 10:
                assert row.woe == 0 and np.isnan(row.event_rate)
            elif 0 < bad.mean() < 1:
                assert row.events == bad.sum()
                assert row.woe == pytest.approx(
                    np.log(bad.sum() / table.bad.sum() / (1 - bad).sum() * (1 - table.bad).sum())
                )


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"categories": "ordinal"}, {"drop_first": True}, {"codebook": {"ratio": {"mean": 0.4, "std": 0.3}}}],
    ids=str,
)
def test_bins_equal_pandas_under_every_encoding(options):
    run = fit(load(**options), binning=BINNING).raise_if_failed()
    bins = run.results["host"].to_pandas("bins")
    check_against_pandas(bins)
    check_against_pandas(run.results["guest"].to_pandas("bins"))

    by_feature = dict(list(bins.groupby("feature")))
    assert by_feature["ratio"].bin.tolist() == [
        "(-inf, 0.3)",
        "[0.3, 0.7)",
        "[0.7, inf)",
        f"special {NO_RECORD}",
        f"special {FROZEN}",
        "missing",
    ]
    assert by_feature["ratio"].woe.all()  # 2.5 % of the rows suffice for a weight
    assert by_feature["flag"].woe.iloc[1] > 1
    assert run.results["host"].to_pandas().name.tolist() == ["ratio", "region", "flag"]


@pytest.mark.slow
def test_standardized_columns_keep_the_tables_units():
    table = TABLE.assign(ratio=TABLE.ratio.where(TABLE.ratio < 1, -9), region=TABLE.region.fillna("region a"))
    binning = {"ratio": Binning(special=[-9], trend="none"), "region": Binning(special=["region b"])}
    plain = fit(load(table, missing="error"), binning=binning).results["host"].to_pandas("bins")
    scaled = fit(load(table, missing="error", standardize="party"), binning=binning).results["host"].to_pandas("bins")

    check_against_pandas(scaled, table)
    assert scaled.rows.tolist() == plain.rows.tolist()


@pytest.mark.slow
def test_trends_and_manual_groups_take_effect():
    def measure_age(**settings):
        return fit(load(host=["flag"]), **settings).results["guest"].to_pandas("bins").query("rows > 0").woe.to_numpy()

    valley = measure_age()
    assert 0 < valley.argmin() < len(valley) - 1
    assert (np.diff(measure_age(trend="descending")) < 0).all()
    assert (np.diff(measure_age(trend="descending", binning={"age": Binning(trend="ascending")})) > 0).all()
    assert len(measure_age(binning={"age": Binning(cuts=[30, 45, 60])})) == 4
    assert len(measure_age(binning={"age": Binning(cuts=[30, 45, 60], trend="descending")})) < 4

    groups = Binning(groups=[["region a", "region x"], ["region b"]])
    bins = fit(load(host=["region"]), binning={"region": groups}).results["host"].to_pandas("bins")
    assert bins.bin.tolist() == ["region a, region x", "region b", "(other)", "missing"]
    check_against_pandas(bins)


@pytest.mark.slow
@pytest.mark.parametrize("woe_encode", [False, True])
def test_selection_keeps_or_drops_a_categorical_column_as_a_whole(woe_encode, tmp_path):
    table = TABLE.assign(copy=TABLE.region.str.replace("region", "zone"))
    data = load(table, host=["region", "flag", "copy"])
    protocol = FeatureSelection(woe_encode=woe_encode, **KEYS)
    run = hs.simulate(hs.Plan(protocol), data, folder=tmp_path / "run")

    result = pd.read_csv(tmp_path / "run" / "result-host.csv").set_index("name")
    assert result.value["region"] > 0.3
    assert result.kept[["region", "copy"]].sum() == 1
    assert len(run.results["host"].places.array) == 26 + 1  # 24 regions, the island and the missing ones; the flag

    bins = pd.read_csv(tmp_path / "run" / "result-host.bins.csv")
    assert bins.woe.notna().all() == woe_encode
    n_test = hs.simulate(hs.Plan(hs.vertical.PSI(split=hs.vertical.Split())), data).results["host"].is_test.array.sum()
    assert bins.query("feature == 'flag'")[["rows", "test_rows"]].sum().tolist() == [600 - n_test, n_test]


@pytest.mark.slow
def test_guest_receives_no_name_or_bound_outside_the_plan():
    protocol = InformationValue(min_bin_share=0.05, woe_encode=True, binning=BINNING, **KEYS)
    run = hs.simulate(hs.Plan(protocol), load(), record=("guest",))

    received = b"".join(hs.core.message.encode(message) for _, message in run.view("guest").messages)
    assert b"ratio" in received and b"region" not in received and b"flag" not in received
    assert run.results["guest"].to_pandas().name.tolist() == ["age", "", "", ""]


@pytest.mark.slow(except_for=["binning4-region z"])
@pytest.mark.parametrize(
    ("binning", "fault"),
    [
        ({"agee": Binning(trend="peak")}, "agee"),
        ({"age": Binning(special=["none"])}, "none"),
        ({"age": Binning(groups=[[18]])}, "groups"),
        ({"region": Binning(cuts=[1])}, "cuts"),
        ({"region": Binning(special=["region z"])}, "region z"),
    ],
)
def test_settings_that_do_not_fit_the_tables_are_errors(binning, fault):
    assert fault in str(fit(load(TABLE[:60]), binning=binning).error)


@pytest.mark.parametrize(
    "settings",
    [{"cuts": [2, 1]}, {"cuts": [np.inf]}, {"trend": "up"}, {"special": [1, 1]}, {"groups": [["a"]], "cuts": [1]}],
    ids=str,
)
def test_invalid_settings_are_rejected(settings):
    with pytest.raises(ConfigError, match="Binning"):
        Binning(**settings)


def test_trend_needs_merged_bins():
    with pytest.raises(ConfigError, match="min_bin_share"):
        InformationValue(trend="peak")
