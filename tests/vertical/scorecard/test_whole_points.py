"""A regression's scorecard in whole points equals what pandas and scikit-learn compute from the parties' tables."""

from __future__ import annotations

from functools import cache

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import log_loss, roc_auc_score

import hansa as hs
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.vertical import (
    Binning,
    JointPrediction,
    MPCRegression,
    OnlinePrediction,
    PredictionRequest,
    PredictionService,
    RowRequest,
)
from hansa.vertical.engine.masked_scores import HostScores
from hansa.vertical.linear import point_scale
from hansa.vertical.linear.point_scale import PointSettings
from tests.vertical.feature_selection.bin_tables import select_rows

COLUMNS = {"guest": ["debt", "age", "job"], "bureau": ["arrears", "inquiries", "region"], "shop": ["basket"]}
N_TRAINING, N_KNOWN = 1600, 2000


def make_table(size=3000):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(size, 5)).round(3), columns=["debt", "age", "arrears", "inquiries", "basket"])
    table["id"] = np.arange(size)
    table["job"] = rng.choice(["clerk", "nurse", "pilot"], size)
    table["region"] = rng.choice(["east", "north", "south", "west"], size)

    has_no_record = table.id % 10 == 0
    risk = table.debt + 1.2 * table.age.abs() + 0.4 * table.inquiries + 0.3 * table.basket + (table.region == "west")
    risk += table.arrears.mask(has_no_record, 2.0) - 0.5 * (table.job == "pilot")
    table["bad"] = (risk - 2.5 > rng.logistic(size=size)).astype(int)

    table["arrears"] = table.arrears.mask(has_no_record, -9).mask(table.id.isin([1, 2]), -8)
    table["basket"] = table.basket.mask(table.id % 25 == 1)
    table["exposure"] = rng.integers(1, 4, size)
    table["sample"] = np.where(table.id < N_TRAINING, "train", "test")
    return table


TABLE = make_table()
TRAINING, TEST, NEW = TABLE[:N_TRAINING], TABLE[N_TRAINING:N_KNOWN], TABLE[N_KNOWN:]

VARIANTS = {
    "two hosts": {},
    "one host": {"hosts": ("bureau",)},
    "row weights": {"is_weighted": True},
    "only labels": {"guest": ()},
    "label_epsilon": {"label_epsilon": 2.0},
    "small pdo": {"scorecard": PointSettings(pdo=1)},
    "good is class 1": {"scorecard": PointSettings(bad_class=0)},
    "gradient descent": {"l1": 0.001, "epochs": 30},
}


def load(rows, guest=COLUMNS["guest"], hosts=("bureau", "shop"), *, is_weighted=False, is_labelled=True):
    options = {"target": "bad", "split_by": "column:sample"} if is_labelled else {}
    extra = ["bad", "sample"] if is_labelled else []
    if is_weighted:
        options["weight"] = "exposure"
        extra.append("exposure")

    tables = {name: hs.data.load(TABLE[["id", *COLUMNS[name]]], ids="id", missing="keep") for name in hosts}
    own = hs.data.load(rows[["id", *guest, *extra]], ids="id", **options)
    return {"guest": hs.data.Columns({"guest": own}), "host": hs.data.Columns(tables)}


def train(guest=COLUMNS["guest"], hosts=("bureau", "shop"), is_weighted=False, **settings):
    protocol = MPCRegression(**{"bands": 6, "scorecard": PointSettings(), **settings})
    data = load(TABLE[:N_KNOWN], guest, hosts, is_weighted=is_weighted)
    return try_simulate(hs.Plan(protocol), data, record=("guest",))


@cache
def get_run(variant):
    return train(**VARIANTS[variant]).raise_if_failed()


def predict(run, protocol, **layout):
    plan = hs.Plan(protocol, inputs={"model": "run:card"})
    data = load(NEW, is_labelled=False, **layout)
    return hs.simulate(plan, data, inputs={"model": run}).results["guest"].to_pandas()


def look_up(run, rows, parties=COLUMNS):
    """Return each row's points in each column, found by the labels in these parties' tables."""
    points = pd.DataFrame(index=rows.index)
    for party in set(parties) & set(run.results):
        for name, bands in run.results[party].to_pandas().groupby("feature"):
            for label, value in zip(bands.bin, bands.points, strict=True):
                points.loc[select_rows(rows[name], label, " ".join(bands.bin)), name] = value
    return points


def get_bands(run, party, name):
    return run.results[party].to_pandas().query("feature == @name").set_index("bin")


def count_turns(points):
    steps = np.diff(points)
    return np.count_nonzero(np.diff(np.sign(steps[steps != 0])))


def read_notes(run):
    return " ".join(run.results["guest"].fit.notes)


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_scores_and_metrics_follow_from_the_tables(variant):
    run = get_run(variant)
    settings = VARIANTS[variant]
    card = settings.get("scorecard", PointSettings())

    def convert_to_risk(points):
        bad_risk = 1 / (1 + 50 * 2 ** ((points - 600) / card.pdo))
        return 1 - bad_risk if card.bad_class == 0 else bad_risk

    assert all(run.results[party].table()["points"].dtype == np.int64 for party in COLUMNS if party in run.results)
    layout = {key: settings[key] for key in ("guest", "hosts") if key in settings}
    for protocol in (JointPrediction(), OnlinePrediction()):
        scores = predict(run, protocol, **layout)
        assert scores.points.dtype == np.int64
        np.testing.assert_array_equal(scores.points, look_up(run, NEW).sum(axis=1, skipna=False))
        np.testing.assert_allclose(scores.prediction, convert_to_risk(scores.points), rtol=1e-12)

    # The hosts' messages for the test rows add up to their points, and to nothing else.
    sent = [
        message.scores.array for message in run.view("guest").of(HostScores) if message.scores.shape == (len(TEST),)
    ]
    host_points = look_up(run, TEST, ("bureau", "shop")).sum(axis=1)
    assert sorted(np.sum(sent, axis=0).view(np.int64).tolist()) == sorted(int(total) << 32 for total in host_points)

    if variant != "label_epsilon":
        risk = convert_to_risk(look_up(run, TEST).sum(axis=1))
        weights = TEST.exposure if variant == "row weights" else None
        assert run.metrics["test_roc_auc"] == pytest.approx(roc_auc_score(TEST.bad, risk, sample_weight=weights))
        assert run.metrics["test_log_loss"] == pytest.approx(log_loss(TEST.bad, risk, sample_weight=weights))
        assert convert_to_risk(look_up(run, TRAINING).sum(axis=1)).mean() == pytest.approx(
            TRAINING.bad.mean(), abs=0.04
        )

    assert ("raise pdo" in read_notes(run)) == (variant == "small pdo")


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["two hosts", "row weights", "label_epsilon", "good is class 1"])
def test_only_the_guest_gets_true_bad_rates(variant):
    run = get_run(variant)
    is_bad = TABLE.bad == (0 if variant == "good is class 1" else 1)
    weights = TABLE.exposure if variant == "row weights" else pd.Series(1, TABLE.index)

    def measure(selected):
        rows = selected.index[selected]
        return np.average(is_bad[rows], weights=weights[rows])

    for band in run.results["guest"].to_pandas().query("rows > 0").itertuples():
        assert band.bad_rate == pytest.approx(measure(select_rows(TRAINING[band.feature], band.bin, "")))

    points = look_up(run, TEST).sum(axis=1)
    deciles = run.results["guest"].to_pandas("bands")
    assert len(deciles) == 10 and set(deciles["sample"]) == {"held-out"}
    for decile in deciles.itertuples():
        selected = select_rows(points, decile.points, "")
        assert (decile.rows, decile.bad_rate) == (selected.sum(), pytest.approx(measure(selected)))

    bureau = run.results["bureau"]
    assert "bad_rate" not in bureau.table() and set(bureau.further_tables()) == {"stability", "shifts"}
    for shift in bureau.to_pandas("shifts").query("feature == 'inquiries'").itertuples():
        counts = [select_rows(rows.inquiries, shift.bin, "").sum() for rows in (TRAINING, TEST)]
        assert [shift.training_rows, shift.rows] == counts


def expect_reasons(run, rows, sharing):
    """Return the reasons of each row among the named columns, and the silent hosts' total shortfalls by their name."""
    shortfalls = look_up(run, TRAINING).mean() - look_up(run, rows)

    named = shortfalls.filter(COLUMNS["guest"])
    for host in sharing:
        named = named.join(shortfalls[COLUMNS[host]].add_prefix(f"{host}: "))
    reasons = [row[row > 0].nlargest(4).index.tolist() for _, row in named.iterrows()]

    silent = [host for host in ("bureau", "shop") if host in run.results and host not in sharing]
    total = shortfalls[[name for host in silent for name in COLUMNS[host]]].sum(axis=1)
    return reasons, {"+".join(silent): total.to_numpy()} if silent else {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variant", "sharing"),
    [
        ("one host", ()),
        ("two hosts", ()),
        ("two hosts", ("shop",)),
        ("two hosts", ("bureau", "shop")),
        ("row weights", ()),
        ("small pdo", ()),
        ("only labels", ()),
    ],
    ids=str,
)
def test_reasons_are_named_columns_and_the_silent_total_stands_beside_them(variant, sharing, monkeypatch):
    monkeypatch.setattr("hansa.vertical.inference.batch.BATCH", 300)
    run = get_run(variant)
    layout = {key: value for key, value in VARIANTS[variant].items() if key in ("guest", "hosts")}
    reasons, totals = expect_reasons(run, NEW, sharing)

    for protocol in (JointPrediction, OnlinePrediction):
        scores = predict(run, protocol(share_reasons=sharing), **layout)

        assert [[*filter(None, row)] for row in scores.filter(like="reason_").to_numpy()] == reasons
        assert list(scores.filter(like="shortfall_")) == [f"shortfall_{hosts}" for hosts in totals]
        for hosts, total in totals.items():
            np.testing.assert_allclose(scores[f"shortfall_{hosts}"], total, atol=1e-6)


@pytest.mark.slow
def test_a_service_reports_the_silent_total_too():
    run = get_run("two hosts")
    reasons, totals = expect_reasons(run, NEW[:3], sharing=())

    ids = [["9999"], *([str(number)] for number in NEW.id[:3])]  # no party has the first
    requests = [
        PredictionRequest(1, ids),
        RowRequest(2, ids, NEW.iloc[[0, 0, 1, 2]][COLUMNS["guest"]].to_dict("records")),
    ]
    plan = hs.Plan(PredictionService(), inputs={"model": "run:card"})
    service = try_simulate(plan, load(NEW, is_labelled=False), inputs={"model": run}, asked={"guest": requests})

    by_id, by_values = service.answers["guest"]
    for answer in (by_id, by_values):
        assert answer.reasons == [[], *reasons]
        assert list(answer.shortfalls) == ["bureau+shop"]
        np.testing.assert_allclose(answer.shortfalls["bureau+shop"].array, [np.nan, *totals["bureau+shop"]], atol=1e-6)


@pytest.mark.slow
def test_a_host_refuses_a_finer_scale_than_the_plan_states(monkeypatch):
    agree = point_scale._agree_as_guest
    monkeypatch.setattr(point_scale, "_agree_as_guest", lambda _, *rest: agree(PointSettings(pdo=20_000), *rest))

    assert "the slope of pdo = 20" in str(train(hosts=("shop",), epochs=2).error)


@pytest.mark.slow
def test_hosts_disclose_their_average_instead_of_their_range():
    run = get_run("one host")
    (summary,) = [message.scores.array for message in run.view("guest").of(HostScores) if message.scores.shape == (3,)]
    assert summary[0] == len(COLUMNS["bureau"]) << 32  # the others are its constant and its average

    average = look_up(run, TRAINING, ["bureau"]).sum(axis=1).mean()
    assert run.results["guest"].points.best_host_points == pytest.approx(average)


@pytest.mark.slow
def test_points_turn_only_where_the_risk_does():
    run = get_run("two hosts")
    for party, name, turns in [("guest", "debt", 0), ("guest", "age", 1), ("bureau", "inquiries", 0)]:
        assert count_turns(get_bands(run, party, name).points.drop("missing")) == turns

    regression = train(scorecard=None).raise_if_failed()  # it neither shapes nor rounds
    assert run.metrics["test_roc_auc"] > regression.metrics["test_roc_auc"] - 0.01


@pytest.mark.slow
def test_every_key_of_binning_takes_effect():
    binning = {
        "arrears": Binning(special=[-9, -8]),
        "age": Binning(trend="ascending"),
        "debt": Binning(cuts=[-1, 0, 1, 9]),
        "region": Binning(groups=[["east", "north"], ["west"]]),
        "job": Binning(trend="ascending"),
    }
    run = train(binning=binning).raise_if_failed()

    arrears = get_bands(run, "bureau", "arrears")
    intervals = arrears.points.iloc[:-3]
    assert intervals.is_monotonic_decreasing and arrears.points["special -9"] < intervals.median() - 20
    assert arrears.rows["special -9"] == (TRAINING.arrears == -9).sum()
    assert arrears.points["special -8"] == arrears.points["missing"]
    assert arrears.points["missing"] == pytest.approx(np.average(arrears.points, weights=arrears.rows), abs=1)

    # The trend is that of the rate of class 1, so the points go the other way.
    assert get_bands(run, "guest", "age").points.drop("missing").is_monotonic_decreasing
    assert get_bands(run, "guest", "job").points[["clerk", "nurse", "pilot"]].is_monotonic_decreasing
    assert list(get_bands(run, "bureau", "region").index) == ["east, north", "west", "(other)", "missing"]

    debt = get_bands(run, "guest", "debt").points
    assert list(debt.index) == ["(-inf, -1)", "[-1, 0)", "[0, 1)", "[1, 9)", "[9, inf)", "missing"]
    assert debt["[1, 9)"] == debt["[9, inf)"]

    assert [name for name in binning if f"binning of '{name}'" in read_notes(run)] == ["arrears", "debt"]
    np.testing.assert_array_equal(predict(run, JointPrediction()).points, look_up(run, NEW).sum(axis=1, skipna=False))


@pytest.mark.slow
def test_the_guests_own_model_follows_the_binning():
    def measure_alone(**binning):
        protocol = MPCRegression(bands=6, scorecard=PointSettings(), binning=binning)
        data = load(TABLE[:N_KNOWN], guest=["age"], hosts=["shop"])
        run = hs.simulate(hs.Plan(protocol), data)
        own_model = run.plan.protocol.facts().vertical.own_model
        shard = data["guest"].shard(0)
        return own_model.compare_finished(shard, run.results["guest"], "guest", 0).alone["roc_auc"]

    by_hand = roc_auc_score(TEST.bad, TEST.age >= 1.5)
    assert measure_alone(age=Binning(cuts=[1.5])) == pytest.approx(by_hand)
    assert measure_alone(age=Binning(trend="peak")) < measure_alone() - 0.02


@pytest.mark.slow
@pytest.mark.parametrize(
    ("binning", "message"),
    [
        ({"arears": Binning(special=[-9])}, "no party has such a feature"),
        ({"region": Binning(cuts=[1])}, "use groups"),
        ({"debt": Binning(groups=[[1]])}, "use cuts"),
    ],
    ids=["unknown column", "cuts", "groups"],
)
def test_binning_that_does_not_suit_the_tables_is_refused(binning, message):
    assert message in str(train(binning=binning).error)


def test_binning_that_cannot_take_effect_is_refused():
    with pytest.raises(ConfigError, match="set bands"):
        MPCRegression(binning={"age": Binning(cuts=[1])})
    with pytest.raises(ConfigError, match="set scorecard"):
        MPCRegression(bands=4, binning={"age": Binning(trend="peak")})


@pytest.mark.slow
def test_a_restart_keeps_the_card_and_its_notes():
    protocol = MPCRegression(bands=3, epochs=3, scorecard=PointSettings(), binning={"arrears": Binning(special=[-8])})
    laws.survives_state_loss(hs.Plan(protocol), load(TABLE[N_TRAINING - 200 : N_TRAINING + 50]))
