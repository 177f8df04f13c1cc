"""A scorecard's points, reasons and stability indices equal those computed with pandas from the parties' own tables."""

from __future__ import annotations

import logging
from functools import cache

import msgspec
import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.core.message import decode, encode
from hansa.core.protocol.role import list_result_messages
from hansa.core.tensor import Tensor
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate
from hansa.testing.interception import tampered
from hansa.vertical import (
    PSI,
    Binning,
    JointPrediction,
    MPCRegression,
    OnlinePrediction,
    PredictionRequest,
    PredictionService,
    RowRequest,
    Split,
)
from hansa.vertical.linear.point_scale import PointSettings
from hansa.vertical.scorecard.reasons import HostReasons
from tests.vertical.feature_selection.bin_tables import select_rows

pytestmark = pytest.mark.slow

COLUMNS = {"guest": ["age", "income"], "bureau": ["inquiries", "region"], "shop": ["basket"]}
TRAINING_ROWS = 400
SCALE = {"points": 500, "odds": 20, "pdo": 40, "reasons": 3}


def make_table(rows=560):
    rng = np.random.default_rng(1)
    table = pd.DataFrame({"id": np.arange(rows), "age": rng.integers(18, 80, rows)})
    table["income"] = rng.normal(3000, 800, rows).round()
    table["inquiries"] = np.where(table.id % 12 == 0, -9, rng.poisson(1.5, rows))
    table["region"] = rng.choice(["north", "south", "east", "west"], rows)
    table["basket"] = np.where(table.id % 20 == 0, np.nan, rng.normal(size=rows) + (table.id >= TRAINING_ROWS))

    log_odds = -1 - (table.age - 50) / 25 - (table.income - 3000) / 1200 + 0.5 * table.inquiries.abs().clip(0, 3)
    log_odds += table.basket.fillna(0) - 1.5 * (table.region > "p")
    table["bad"] = (rng.random(rows) < 1 / (1 + np.exp(-log_odds))).astype(int)
    table["sample"] = np.where(table.id < TRAINING_ROWS, "train", "test")
    return table


TABLE = make_table()
HISTORY = TABLE[:500]
NEW = TABLE[500:]


def load(guest, hosts=TABLE, **options):
    extra = ["bad", "sample"] if options else []
    tables = {
        name: hs.data.load(hosts[["id", *COLUMNS[name]]][::-1], ids="id", missing="keep") for name in ("bureau", "shop")
    }
    return {
        "guest": hs.data.Columns(
            {"guest": hs.data.load(guest[["id", *COLUMNS["guest"], *extra]], ids="id", **options)}
        ),
        "host": hs.data.Columns(tables),
    }


def load_history(history=HISTORY):
    return load(history, target="bad", split_by="column:sample")


def simulate(protocol, data, asked=None, record=(), **inputs):
    plan = hs.Plan(protocol, inputs=dict.fromkeys(inputs, "run:earlier"))
    return try_simulate(plan, data, inputs=inputs, asked=asked, record=record)


def train(data, bad_class=None, **settings):
    scale = PointSettings(**SCALE, bad_class=bad_class)
    return simulate(
        MPCRegression(bands=6, binning={"inquiries": Binning(special=[-9])}, scorecard=scale, **settings), data
    )


@cache
def get_card():
    return train(load_history()).raise_if_failed()


def look_up(rows, column="points"):
    """Return each row's entry for every feature, found by the labels in the parties' tables."""
    card = pd.concat([get_card().results[party].to_pandas() for party in COLUMNS])
    card["position"] = np.arange(len(card))

    entries = pd.DataFrame(np.nan, index=rows.id, columns=card.feature.unique())
    for name, bins in card.groupby("feature"):
        for label, entry in zip(bins.bin, bins[column], strict=True):
            entries.loc[select_rows(rows[name], label, " ".join(bins.bin)).to_numpy(), name] = entry
    return entries


def list_reasons(rows, sharing):
    averages = look_up(HISTORY[:TRAINING_ROWS]).mean()
    return name_largest(averages - look_up(rows), sharing)


def name_largest(shortfalls, sharing=()):
    named = shortfalls[COLUMNS["guest"]].copy()
    for host in sharing:
        named = named.join(shortfalls[COLUMNS[host]].add_prefix(f"{host}: "))

    return [row[row > 1e-6].nlargest(3).index.tolist() for _, row in named.iterrows()]


def read_reasons(frame):
    return [[name for name in row if name] for row in frame.filter(like="reason_").to_numpy().tolist()]


def compute_index(expected, actual):
    shares = pd.concat([expected.value_counts(), actual.value_counts()], axis=1).fillna(0).clip(0.5) / [
        len(expected),
        len(actual),
    ]
    expected, actual = shares.to_numpy().T
    return (actual - expected) @ np.log(actual / expected)


def scale_odds(risk):
    return 500 + 40 * np.log2((1 - risk) / risk / 20)


def test_points_add_up_to_the_scaled_odds():
    scored = simulate(JointPrediction(), load(NEW), model=get_card()).raise_if_failed().results["guest"].to_pandas()

    assert scored.points.dtype == np.int64
    assert scored.points.tolist() == look_up(NEW).sum(axis=1, skipna=False).tolist()
    np.testing.assert_allclose(scored.points, scale_odds(scored.prediction))


@pytest.mark.parametrize("sharing", [(), ("bureau",), ("shop", "bureau")], ids=str)
def test_every_kind_of_prediction_gives_the_largest_shortfalls(sharing, monkeypatch):
    monkeypatch.setattr("hansa.vertical.inference.batch.BATCH", 25)
    data = load(NEW, hosts=TABLE[:-1])  # the hosts lack the last applicant
    expected = list_reasons(NEW[:-1], sharing)
    points = look_up(NEW[:-1]).sum(axis=1)

    for protocol in (JointPrediction, OnlinePrediction):
        run = simulate(protocol(share_reasons=sharing), data, model=get_card(), record=("guest",)).raise_if_failed()
        frame = run.results["guest"].to_pandas()
        assert read_reasons(frame) == expected
        np.testing.assert_allclose(frame.points, points, atol=1e-6)

        received = b"".join(encode(message) for _, message in run.view("guest").messages)
        assert (b"inquiries" in received) == ("bureau" in sharing)
        assert (b"basket" in received) == ("shop" in sharing)

    # The second request exceeds the quota, and the third must not get the reasons of an earlier one.
    requests = [
        PredictionRequest(number, [[str(id)] for id in ids])
        for number, ids in enumerate([(503, 559), (500, 501, 502), (504,)], 1)
    ]
    service = PredictionService(share_reasons=sharing, max_rows_per_day=3)
    first, refused, last = simulate(service, data, {"guest": requests}, model=get_card()).answers["guest"]
    assert first.reasons == [expected[3], []] and last.reasons == [expected[4]]
    np.testing.assert_allclose(first.points.array, [points[503], np.nan], atol=1e-6)
    assert "quota" in refused.problem and not hasattr(refused, "points")


def test_service_gives_new_applicants_the_points_and_reasons_of_a_batch():
    sharing = ("bureau",)
    batch = simulate(JointPrediction(share_reasons=sharing), load(NEW[:3]), model=get_card())
    expected = batch.results["guest"].to_pandas()

    rows = NEW[:4][COLUMNS["guest"]].to_dict("records")
    request = RowRequest(1, [["500"], ["501"], ["502"], ["9999"]], rows)
    service = PredictionService(share_reasons=sharing)
    (answer,) = simulate(service, load(HISTORY), {"guest": [request]}, model=get_card()).answers["guest"]

    np.testing.assert_allclose(answer.points.array, [*expected.points, np.nan], atol=1e-6)
    assert answer.reasons == [*([*filter(None, row)] for row in expected.filter(like="reason").to_numpy()), []]
    assert answer.missing_at == [[], [], [], ["bureau", "shop"]]


def test_a_scorecard_follows_the_cohort_and_variables_of_its_plans():
    study = {"cohort": {"young": "age < 70", "north": "region <> 'west'"}, "variables": {"ratio": "income / age"}}

    def run_chain(data, new, **study):
        def run(protocol, data, study, **inputs):
            plan = hs.Plan(protocol, inputs=dict.fromkeys(inputs, "run:earlier"), **study)
            return hs.simulate(plan, data, inputs=inputs)

        card = run(MPCRegression(bands=4, scorecard=PointSettings()), data, study)
        return run(JointPrediction(), new, {}, model=card).results["guest"].to_pandas().points

    def load_tables(guest, bureau, extra=(), **options):
        return {
            "guest": hs.data.load(guest[["id", *COLUMNS["guest"], *extra, *options.values()]], ids="id", **options),
            "host": hs.data.load(bureau[["id", *COLUMNS["bureau"]]], ids="id"),
        }

    planned = run_chain(load_tables(HISTORY, TABLE, target="bad"), load_tables(NEW, TABLE), **study)
    table = TABLE.assign(ratio=TABLE.income / TABLE.age)
    prepared = load_tables(table[:500].query("age < 70"), table.query("region != 'west'"), ["ratio"], target="bad")
    np.testing.assert_allclose(planned, run_chain(prepared, load_tables(table[500:], table, ["ratio"])), atol=0.01)


def test_new_categories_and_gaps_get_their_own_bins(monkeypatch):
    warned = []
    logger = logging.getLogger("hansa.vertical.inference.new_rows")
    monkeypatch.setattr(logger, "warning", lambda text, *values: warned.append(values))

    rows = NEW[:4].assign(region=["north", "atlantis", None, "south"], income=[np.nan, 2500, 3000, 3500])
    run = simulate(JointPrediction(stability=True), load(rows, hosts=rows), model=get_card()).raise_if_failed()

    points = look_up(rows)
    np.testing.assert_allclose(run.results["guest"].to_pandas().points, points.sum(axis=1, skipna=False), atol=1e-6)
    shifts = run.results["bureau"].to_pandas("shifts").query("feature == 'region'").set_index("bin")
    assert shifts.rows[["(other)", "missing"]].tolist() == [1, 1]
    [(party, text)] = warned
    assert party == "bureau" and "'region' (2)" in text


def test_stability_of_held_out_and_new_rows():
    new_run = simulate(JointPrediction(stability=True), load(NEW), model=get_card()).raise_if_failed()
    training_bins = look_up(HISTORY[:TRAINING_ROWS], "position")

    def compute_indices(rows):
        bins = look_up(rows, "position")
        return {name: compute_index(training_bins[name], bins[name]) for name in bins}

    def read_indices(tables):
        return pd.concat(tables).set_index("feature").stability_index.to_dict()

    held_out = read_indices([get_card().results[party].to_pandas("stability") for party in COLUMNS])
    assert held_out == pytest.approx(compute_indices(HISTORY[TRAINING_ROWS:]))

    # The guest has seen the scores of the held-out rows only, so new scores are compared with those.
    held_out_scores, new_scores = (look_up(rows).sum(axis=1) for rows in (HISTORY[TRAINING_ROWS:], NEW))
    cuts = [-np.inf, *held_out_scores.quantile(np.arange(1, 10) / 10).round(), np.inf]
    score_index = compute_index(pd.cut(held_out_scores, cuts, right=False), pd.cut(new_scores, cuts, right=False))

    host_tables = [new_run.results[host].to_pandas() for host in ("bureau", "shop")]
    new = read_indices([new_run.results["guest"].to_pandas("stability"), *host_tables])
    assert new == pytest.approx({**compute_indices(NEW), "(score)": score_index})
    assert held_out["basket"] > 0.25 and new["basket"] > 0.25


@pytest.mark.parametrize("split", [None, Split(folds=4, fold=1, stratify=True)], ids=["default", "fold"])
def test_held_out_rows_are_those_of_the_training(split):
    data = load(HISTORY.drop(columns="sample").assign(sample=1), target="bad", drop="sample")
    card = train(data, align=PSI(split=split)).raise_if_failed().results["bureau"]
    n_test = card.alignment.is_test.array.sum()

    shifts = card.to_pandas("shifts")
    assert shifts.training_rows.tolist() == card.to_pandas().rows.tolist()
    assert shifts.query("feature == 'region'").rows.sum() == (n_test if split is None else 125)


def test_good_rows_score_high_whatever_the_classes_are_called():
    data = load_history(HISTORY.assign(bad=HISTORY.bad.map({0: "good", 1: "bad"})))
    assert "bad_class" in str(train(data).error)
    assert "bad_class" in str(train(data, bad_class="late").error)

    card = train(data, bad_class="bad")
    frame = simulate(OnlinePrediction(), load(NEW), model=card).raise_if_failed().results["guest"].to_pandas()
    np.testing.assert_allclose(
        frame.points, 500 + 40 * np.log2(frame.prediction_good / (1 - frame.prediction_good) / 20)
    )
    np.testing.assert_allclose(frame.points, look_up(NEW).sum(axis=1), atol=1.0)


def test_unsuitable_inputs_are_errors():
    regression = simulate(MPCRegression(bands=4, epochs=1), load_history()).raise_if_failed()
    assert "stability" in str(simulate(JointPrediction(stability=True), load(NEW), model=regression).error)
    assert "share_reasons" in str(simulate(OnlinePrediction(share_reasons=["shop"]), load(NEW), model=regression).error)
    assert "'mall'" in str(simulate(OnlinePrediction(share_reasons=["mall"]), load(NEW), model=get_card()).error)
    for setting in ("odds", "pdo"):
        with pytest.raises(ConfigError, match=setting):
            PointSettings(**{setting: 0})


@pytest.mark.parametrize(
    "damage",
    [{"names": []}, {"totals": Tensor(np.full(60, np.nan))}, {"features": Tensor(np.zeros(60, np.int64))}],
    ids=lambda damage: next(iter(damage)),
)
def test_malformed_reasons_are_rejected(damage):
    def corrupt(sender, to, message):
        return msgspec.structs.replace(message, **damage) if isinstance(message, HostReasons) else message

    protocol = tampered(OnlinePrediction(share_reasons=["bureau"]), corrupt)
    assert "malformed reasons" in str(simulate(protocol, load(NEW), model=get_card()).error)


def test_a_node_decodes_the_scores_among_the_results_of_its_roles():
    protocol = JointPrediction(stability=True)
    result = simulate(protocol, load(NEW), model=get_card()).raise_if_failed().results["guest"]

    decoded = decode(encode(result), list_result_messages(protocol.roles(None, None).values()))

    assert "points" in decoded.table()
    pd.testing.assert_frame_equal(decoded.to_pandas(), result.to_pandas())
    pd.testing.assert_frame_equal(decoded.to_pandas("stability"), result.to_pandas("stability"))
