"""Joint prediction applies each party's training preprocessor; the oracle is the training run's own test loss."""

import dataclasses
import itertools
import logging

import numpy as np
import pandas as pd
import pytest
from msgspec import structs

import hansa as hs
from hansa.core.protocol import PredictionRequest
from hansa.errors import DataError
from hansa.simulation.plan_data import load_role_data
from hansa.simulation.simulate import try_simulate
from hansa.testing.interception import attempted_anew
from hansa.vertical.engine.checkpoint import Resumable
from tests.vertical.row_parts import divide_rows

pytestmark = pytest.mark.filterwarnings("ignore:column .zip. is read as numbers")

N = 120
TREES = hs.learners.GradientBoosting(rounds=3, max_depth=3, learning_rate=0.5)
PROTOCOLS = {
    "shared": hs.vertical.MPCRegression(epochs=4),
    "trees": hs.vertical.SecureBoost(trees=TREES, security_level="toy"),
    "split": hs.vertical.SplitLearning(epochs=2),
    "encrypted": hs.vertical.VerticalRegression(epochs=1, security_level="toy"),
}
OPTIONS = {
    "mean": {"missing": "mean"},
    "standardize": {"missing": "mean", "standardize": "party"},
    "ordinal": {"missing": "mean", "categories": "ordinal"},
    "drop_first": {"missing": "mean", "drop_first": True},
    "encode": {"missing": "mean", "encode": "zip"},
    "codebook": {"missing": "mean", "codebook": {"amount": {"fill": 7.0, "mean": 3e4, "deviation": 1e4}}},
    "na_values": {"missing": "mean", "na_values": "-99"},
    "decimal": {"missing": "mean", "decimal": ","},
    "drop": {"missing": "drop"},
    "keep": {"missing": "keep"},
}


def make_frames():
    rng, frames = np.random.default_rng(0), {}
    for party in ("guest", "host"):
        frames[party] = pd.DataFrame({
            "customer": [f"C{row}" for row in range(N)],
            "amount": np.where(rng.random(N) < 0.2, np.nan, rng.lognormal(10, 0.6, N).round(2)),
            "city": rng.choice(["oslo", "ghent", "lyon"], N),
            "zip": rng.choice(["0150", "0420", "9000"], N),
            "stamp": 1.7e9 + rng.integers(0, 60, N),
            "opened": (pd.Timestamp("2020-01-01") + pd.to_timedelta(rng.integers(0, 300, N), "D")).strftime("%d/%m/%Y"),
        })  # fmt: skip
    score = sum(f.amount.isna() + (f.city == "oslo") + (f.stamp - 1.7e9) / 30 for f in frames.values())
    frames["guest"]["status"] = np.where(score + rng.normal(size=N) * 0.3 > 2.8, "good", "bad")
    return frames


FRAMES = make_frames()


@pytest.fixture
def load(tmp_path):
    counter = itertools.count()

    def load(frame, spelled=None, **options):
        path, spelled = tmp_path / f"{next(counter)}.csv", spelled or options
        comma = {"sep": ";", "decimal": ","} if "decimal" in spelled else {}
        frame.to_csv(path, index=False, na_rep=spelled.get("na_values", ""), **comma)
        return hs.data.load(str(path), ids="customer", **({"target": "status"} if "status" in frame else {}) | options)

    return load


def train(protocol, data, **inputs):
    plan = hs.Plan(protocol, inputs={name: f"run:{name}" for name in inputs})
    return hs.simulate(plan, data, inputs=inputs)


def predict(model, guest, host, protocol=None):
    return train(protocol or hs.vertical.JointPrediction(), {"guest": guest, "host": host}, model=model)


def by_id(run):
    table = run.results["guest"].table()
    return dict(zip(table["id"], [*table.values()][-1], strict=True))


def held_out_ids(model, guest):
    part = model.states["guest"]
    return guest.ids[divide_rows(getattr(part, "own", part).alignment).test].tolist()


MATRIX = [case for case in itertools.product(PROTOCOLS, OPTIONS) if case[1] != "keep" or case[0] == "trees"]


@pytest.mark.slow
@pytest.mark.parametrize(("protocol", "option"), MATRIX)
def test_every_mode_reproduces_the_training_scores(load, protocol, option):
    options, (guest, host) = OPTIONS[option], FRAMES.values()
    data = {party: load(frame, **options) for party, frame in FRAMES.items()}
    model = train(PROTOCOLS[protocol], data)
    ids = held_out_ids(model, data["guest"])
    rows = guest[guest.customer.isin(ids)]
    expected = by_id(predict(model, load(rows, **options), load(host[host.customer.isin(ids)], **options)))
    p = np.array([expected[name] for name in rows.customer], np.float64)
    loss = -np.log(np.where(rows.status == "good", p, 1 - p)).mean()
    assert loss == pytest.approx(model.metrics["test_loss" if protocol == "split" else "test_log_loss"], abs=2e-3)

    # One applicant, with a gap if there is one, in reordered columns, beside a useless column, and without options.
    one = rows.sort_values("amount", na_position="first").head(1).drop(columns="status")
    name = one.customer.item()
    tables = [load(f[f.customer == name].iloc[:, ::-1].assign(notes=""), options) for f in (one, host)]
    assert by_id(predict(model, *tables)) == pytest.approx({name: expected[name]}, abs=1e-6)
    if protocol != "split":
        online = predict(model, tables[0], load(host, options), hs.vertical.OnlinePrediction())
        assert by_id(online) == pytest.approx({name: expected[name]}, abs=1e-6)
        plan = hs.Plan(hs.vertical.PredictionService(), inputs={"model": "run:model"})
        asked = {"guest": [PredictionRequest(1, [[name]])]}
        served = try_simulate(plan, dict(zip(FRAMES, tables, strict=True)), inputs={"model": model}, asked=asked)
        assert served.raise_if_failed().answers["guest"][0].values.array == pytest.approx([expected[name]], abs=1e-6)


@pytest.fixture(scope="module")
def credit():
    data = {
        party: hs.data.load(
            frame.drop(columns="opened"), ids="customer", missing="mean", target="status" if party == "guest" else ""
        )
        for party, frame in FRAMES.items()
    }
    model = train(PROTOCOLS["shared"], data)
    return model, data, by_id(predict(model, *data.values()))


@pytest.mark.slow(except_for=["['good', None]", "['good']"])
@pytest.mark.parametrize("labels", [["good"], ["bad"], ["GOOD"], ["good", None], [1], [0, 1]], ids=str)
def test_labels_are_matched_to_the_models_classes(load, credit, labels):
    model, data, expected = credit
    rows = FRAMES["guest"].head(20).assign(status=labels * (20 // len(labels)))
    run = predict(model, load(rows), data["host"])
    known = rows.dropna(subset="status")
    hits = [(expected[row.customer] > 0.5) == (row.status in ("good", "GOOD", 1)) for row in known.itertuples()]
    assert run.metrics["test_accuracy"] == pytest.approx(np.mean(hits))
    assert run.metrics["predicted"] == 20


def test_empty_target_column_gives_no_metrics_and_an_unknown_label_is_named(load, credit):
    model, data, _ = credit
    rows = FRAMES["guest"].head(3)
    assert "test_accuracy" not in predict(model, load(rows.assign(status="")), data["host"]).metrics
    with pytest.raises(hs.errors.HansaError, match="label 'fair', but the model's classes are bad, good"):
        predict(model, load(rows.assign(status="fair")), data["host"])


@pytest.mark.parametrize(
    "protocol", [hs.vertical.JointPrediction(), hs.vertical.OnlinePrediction()], ids=["batch", "online"]
)
def test_dropped_and_unmatched_rows_are_counted_and_keep_the_numbering(load, credit, protocol, monkeypatch):
    model, data, expected = credit
    rows = FRAMES["guest"].head(20).assign(notes="").replace({"C3": "stranger"})
    logged = []
    monkeypatch.setattr(
        logging.getLogger("hansa.vertical.inference.predictions"), "warning", lambda *args: logged.append(args)
    )
    run = predict(model, load(rows, missing="drop"), data["host"], protocol)
    kept = rows[rows.amount.notna() & (rows.customer != "stranger")]
    assert run.results["guest"].table()["row"].tolist() == kept.index.tolist()
    assert by_id(run) == pytest.approx({name: expected[name] for name in kept.customer})

    coverage = run.results["guest"].coverage
    assert (coverage.predicted, coverage.incomplete) == (len(kept), rows.amount.isna().sum())
    assert [args[1] for args in logged] == [coverage.describe()]
    assert f"of 20 rows. {20 - len(kept)} rows got no prediction" in coverage.describe()


def test_unseen_category_is_logged_only_for_a_predicted_row(load, credit, monkeypatch):
    logged = []
    logger = logging.getLogger("hansa.vertical.inference.new_rows")
    monkeypatch.setattr(logger, "warning", lambda text, *args: logged.append(text % args))
    model, _, expected = credit
    guest, host = FRAMES["guest"], FRAMES["host"].copy()
    host.loc[5, "city"] = "turin"
    assert by_id(predict(model, load(guest.head(1)), load(host))) == pytest.approx({"C0": expected["C0"]})
    assert not logged

    predicted = by_id(predict(model, load(guest.head(6)), load(host)))
    assert 0 < predicted.pop("C5") < 1
    assert predicted == pytest.approx({f"C{row}": expected[f"C{row}"] for row in range(5)})
    assert "1 of 6 rows" in logged[0] and "turin" in logged[0]


def test_repeated_options_may_name_columns_that_the_new_table_lacks(load, credit):
    model, data, expected = credit
    options = {"drop": "notes", "weight": "w", "codebook": {"status": {"categories": ["good", "bad"]}}}
    guest = load(FRAMES["guest"].head(1).drop(columns="status"), **options)
    assert by_id(predict(model, guest, data["host"])) == pytest.approx({"C0": expected["C0"]})
    with pytest.raises(DataError, match="has no column"):
        train(PROTOCOLS["shared"], {"guest": guest, "host": data["host"]})


def test_absent_column_is_named(load, credit):
    model, data, _ = credit
    with pytest.raises(hs.errors.HansaError, match="no column 'city', which the model needs"):
        predict(model, load(FRAMES["guest"].drop(columns="city")), data["host"])


@pytest.mark.slow
def test_part_without_a_preprocessor_reads_the_datasets_own_features(credit):
    # Such a part imputed the mean of its whole table, as a training without test rows does.
    _, data, _ = credit
    model = train(dataclasses.replace(PROTOCOLS["shared"], test=0.0), data)
    expected = by_id(predict(model, *data.values()))

    class Old:
        folder = None
        states = {
            party: structs.replace(part, trained_on=structs.replace(part.trained_on, preprocessor=None))
            for party, part in model.states.items()
            if isinstance(part, Resumable) and hasattr(part, "trained_on")
        }

    assert by_id(predict(Old, *data.values())) == pytest.approx(expected)


@pytest.mark.slow
def test_standardized_arrays_use_the_training_moments():
    x, ids = np.random.default_rng(0).normal(5, 3, (N, 2)), np.arange(N)
    guest = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 10).astype(int), ids=ids, standardize="party")
    host = hs.data.arrays(x[:, 1:], None, ids=ids, standardize="party")
    model = train(PROTOCOLS["shared"], {"guest": guest, "host": host})
    expected = by_id(predict(model, guest, host))["7"]
    for standardize in ("none", "party"):
        one = hs.data.arrays(x[7:8, :1], None, ids=[7], standardize=standardize)
        assert by_id(predict(model, one, host)) == pytest.approx({"7": expected})


def test_integer_targets_of_a_regression_stay_numbers(load):
    guest = FRAMES["guest"][["customer", "stamp"]].assign(status=FRAMES["guest"].stamp - 1.7e9 + 1000)
    host = load(FRAMES["host"][["customer", "stamp"]])
    model = train(hs.vertical.MPCRegression(family="linear", epochs=10), {"guest": load(guest), "host": host})
    assert predict(model, load(guest.head(3)), host).metrics["test_root_mean_squared_error"] < 1


@pytest.mark.slow
def test_training_threshold_binarizes_new_targets(load):
    guest = FRAMES["guest"][["customer", "stamp"]].assign(status=FRAMES["guest"].stamp - 1.7e9)
    host = load(FRAMES["host"][["customer", "stamp"]])
    model = train(PROTOCOLS["shared"], {"guest": load(guest, threshold=30), "host": host})
    assert predict(model, load(guest[guest.status > 50]), host).metrics["test_accuracy"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("woe", [False, True])
def test_preprocessor_survives_feature_selection(load, woe):
    data = {party: load(frame, missing="mean", standardize="party") for party, frame in FRAMES.items()}
    selection = hs.vertical.FeatureSelection(min_information_value=0.15, woe_encode=woe, bins=4, security_level="toy")
    model = train(PROTOCOLS["shared"], data, columns=train(selection, data))
    ids, tables = held_out_ids(model, data["guest"]), []
    for party, frame in FRAMES.items():
        used = {"customer", "status", *(name.split("=")[0] for name in model.states[party].trained_on.names)}
        assert {*frame} - used
        tables.append(load(frame.loc[frame.customer.isin(ids), [name for name in frame if name in used]]))
    assert predict(model, *tables).metrics["test_log_loss"] == pytest.approx(model.metrics["test_log_loss"], abs=2e-3)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_guest_with_only_ids_and_labels_trains_and_predicts_from_ids(load, protocol):
    guest, host = FRAMES["guest"], load(FRAMES["host"], missing="mean")
    labels = load(guest[["customer", "status"]])
    model = train(PROTOCOLS[protocol], {"guest": labels, "host": host})
    expected = by_id(predict(model, labels, host))["C0"]
    for one in (guest.head(1)[["customer"]], guest.head(1)):
        assert by_id(predict(model, load(one), host)) == pytest.approx({"C0": expected}, abs=1e-6)


@pytest.mark.parametrize("write", ["to_csv", "to_parquet", "to_feather", "to_excel", "to_stata", "to_json"])
def test_table_of_only_ids_is_intersected(tmp_path, credit, write):
    suffix = {"to_excel": "xlsx", "to_stata": "dta", "to_json": "jsonl"}.get(write, write[3:])
    keywords = {"to_json": {"orient": "records", "lines": True}, "to_stata": {"write_index": False}, "to_feather": {}}
    getattr(FRAMES["guest"].head(9)[["customer"]], write)(
        tmp_path / f"ids.{suffix}", **keywords.get(write, {"index": False})
    )
    ids = hs.data.load(str(tmp_path / f"ids.{suffix}"), ids="customer")
    assert train(hs.vertical.PSI(), {"guest": credit[1]["guest"], "host": ids}).metrics["common"] == 9


@pytest.mark.slow
@pytest.mark.parametrize("woe", [False, True])
def test_guest_with_only_ids_and_labels_selects_features(load, woe):
    data = {"guest": load(FRAMES["guest"][["customer", "status"]]), "host": load(FRAMES["host"], missing="mean")}
    selection = train(hs.vertical.FeatureSelection(woe_encode=woe, bins=4, security_level="toy"), data)
    model = train(PROTOCOLS["shared"], data, columns=selection)
    assert predict(model, *data.values()).metrics["test_roc_auc"] > 0.6


def test_intersection_needs_no_usable_features(load):
    assert train(hs.vertical.PSI(), {party: load(frame) for party, frame in FRAMES.items()}).metrics["common"] == N


CHANGES = {
    "other columns \\(their order\\)": lambda frame: frame.iloc[:, ::-1],
    "other columns \\(stamp\\)": lambda frame: frame.drop(columns="stamp"),
    "other classes": lambda frame: frame.replace({"bad": "late"}),
    "ids have changed": lambda frame: frame.iloc[::-1],
}


@pytest.mark.parametrize("reason", CHANGES)
def test_resume_with_a_changed_table_names_the_change(load, credit, reason):
    model, data, _ = credit
    guest = load(CHANGES[reason](FRAMES["guest"].drop(columns="opened")), missing="mean")
    with pytest.raises(hs.errors.HansaError, match=reason):
        train(attempted_anew(PROTOCOLS["shared"], model.states), data | {"guest": guest})


@pytest.mark.slow
def test_warm_start_is_rejected_rather_than_ignored(credit):
    model, data, _ = credit
    with pytest.raises(hs.errors.HansaError, match="no warm start"):
        train(PROTOCOLS["shared"], data, model=model)


def test_intersection_names_the_files_rows_after_dropping_some(load):
    guest, host = FRAMES.values()
    run = train(hs.vertical.PSI(), {"guest": load(guest, missing="drop"), "host": load(host[["customer"]])})
    assert sorted(run.results["guest"].table()["row"]) == guest.dropna().index.tolist()


@pytest.mark.slow
def test_transfer_learning_names_the_files_rows_after_dropping_some(load):
    data = {party: load(frame, missing="drop") for party, frame in FRAMES.items()}
    run = train(hs.vertical.TransferLearning(security_level="toy"), data)
    assert run.results["host"].table()["row"].tolist() == FRAMES["host"].dropna().index.tolist()


@pytest.mark.slow
def test_secureboost_keeps_empty_cells_by_default(tmp_path):
    for party, frame in FRAMES.items():
        frame.assign(city=frame.city.mask(frame.index % 7 == 0)).to_csv(tmp_path / f"{party}.csv", index=False)

    def simulate(settings, option, **inputs):
        (tmp_path / "plan.toml").write_text(
            f"{settings}\n[data.roles]\n"
            f'guest = "csv:guest.csv?ids=customer&target=status{option}"\nhost = "csv:host.csv?ids=customer{option}"\n'
        )
        plan = hs.Plan.load(tmp_path / "plan.toml")
        return hs.simulate(plan, load_role_data(plan), inputs=inputs)

    training = 'protocol = { name = "secureboost", security_level = "toy", trees = { rounds = 2, max_depth = 3 } }'
    prediction = 'protocol = { name = "joint_prediction" }\ninputs.model = "run:credit"'
    default, stated = (
        simulate(prediction, option, model=simulate(training, option)).results["guest"]
        for option in ("", "&missing=keep")
    )
    np.testing.assert_equal(default.table(), stated.table())
    assert default.describe_coverage() == f"Predicted {N} of {N} rows."

    with pytest.raises(DataError, match="missing values"):
        simulate(training, "&missing=error")
