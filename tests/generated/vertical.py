"""Vertical protocols as subjects, against the joined table. The guest holds ``z`` and the target, the host ``x``."""

from dataclasses import replace
from functools import partial

import numpy as np
import pandas as pd

import hansa as hs
from hansa import vertical
from tests.generated.horizontal import BINNING, TREES, by_id, fit_xgboost, score
from tests.generated.queries import TARGETS, fit_glm
from tests.generated.subject import Subject

FAST_KEYS = {"security_level": "toy", "scheme": "okamoto-uchiyama"}
EXEMPT = {"regroup": "the parties hold columns", "training_options": "they are meant to change a training"}
COMPLETE = EXEMPT | {"missing": "the joined fit drops the rows that Hansa imputes"}
SUBJECTS = {}
JOINT = {"joint_prediction": hs.vertical.JointPrediction, "online_prediction": hs.vertical.OnlinePrediction}


def load_roles(table, folder, target=None, guest=("z",), host=("x",), missing=None):
    """The host lists its rows in another order than the guest."""
    own = table.load(folder / "guest", ["id", *guest, *filter(None, [target])], True, ids="id", target=target)
    other = replace(table, frame=table.frame[::-1])
    return {"guest": own, "host": other.load(folder / "host", ["id", *host], ids="id", missing=missing)}


def simulate(protocol, data, folder):
    return hs.simulate(hs.Plan(protocol), data, folder=folder / "run")


def read_result(folder, party):
    return pd.read_csv(folder / "run" / f"result-{party}.csv")


def predict_jointly(model, data, protocol=vertical.JointPrediction):
    """Return the predictions in the order of the guest's rows."""
    plan = hs.Plan(protocol(), inputs={"model": "run:model"})
    result = hs.simulate(plan, data, inputs={"model": model}).results["guest"]
    return result.values.array[np.argsort(result.rows.array)]


def _decode(table, target, values):
    if target == "event" and table.label("event", 1) < table.label("event", 0):
        values = 1 - values  # they are the probabilities of the second class in sorted order
    return by_id(table.frame.id, table.decode(target, values))


def _intersect(method, table, folder):
    frame = table.frame
    own, other = frame[frame.id % 3 > 0], frame[frame.id % 4 > 0][::-1]
    data = {
        role: replace(table, frame=rows).load(folder / role, columns, role == "guest", ids="id")
        for role, rows, columns in (("guest", own, ["id", "z"] if method else ["id"]), ("host", other, ["id", "z"]))
    }
    run = simulate(vertical.PSI(method=method), data, folder)
    pairs = [rows.id.to_numpy()[run.results[role].rows.array] for role, rows in (("guest", own), ("host", other))]
    return {"pairs": sorted(zip(*pairs, strict=True))}


def _intersect_sets(table):
    common = {id for id in table.frame.id if id % 3} & {id for id in table.frame.id if id % 4}
    return {"pairs": [(id, id) for id in sorted(common)]}


for _name, _method in (("ecdh", "ecdh"), ("kkrt", "kkrt"), ("ids_only", None)):
    _exempt = EXEMPT | {"duplicate": "copies have new IDs"}
    SUBJECTS[f"psi.{_name}"] = Subject(
        ("protocols:psi",), ("id",), partial(_intersect, _method), _intersect_sets, 0, _exempt
    )


def _regress(make, family, guest, table, folder):
    target, exposure = TARGETS[family], {"exposure": table.name("years")} if family == "poisson" else {}
    data = load_roles(table, folder, target, (*guest, "years") if exposure else guest)
    model = simulate(make(family=family, test=0.0, **exposure), data, folder)
    prediction = _decode(table, target, predict_jointly(model, data))
    mean = np.average(prediction, weights=by_id(table.frame.id, table.weights if table.weighted else _copies(table)))
    results = {"prediction": prediction, "calibration": mean / table.pooled[target].mean()}
    if family == "logistic":
        return results | {"quality": score(table, prediction, target)}
    # The coefficient that a user reads, in the units of the files.
    row = read_result(folder, "host").iloc[0]
    return results | {"slope": row.get("coefficient", row.weight / row.scale) * table.scale("x") / table.scale(target)}


def _copies(table):
    return table.frame.groupby(table.frame.id % (10 * len(table.frame))).id.transform("size")


def _fit_joined(family, guest, table):
    fit, rows = fit_glm(table.pooled, family, ("x", *guest)), table.frame
    x = np.column_stack([np.ones(len(rows)), rows[["x", *guest]]])
    if family == "logistic":
        probability = 1 / (1 + np.exp(-x @ fit.params))
        return {"prediction": probability, "calibration": 1.0, "quality": score(table, probability, "event")}
    prediction = rows.years * np.exp(x @ fit.params) if family == "poisson" else x @ fit.params
    return {"prediction": prediction, "slope": fit.params["x"], "calibration": 1.0}


REGRESSIONS = {
    "vertical_regression": partial(vertical.VerticalRegression, **FAST_KEYS),
    "mpc_regression": partial(vertical.MPCRegression, ridge=0.0),  # the oracle has no penalty
}
for _name, _make in REGRESSIONS.items():
    for _variant, _family, _guest in (*((family, family, ("z",)) for family in TARGETS), ("labels_only", "linear", ())):
        SUBJECTS[f"{_name}.{_variant}"] = Subject(
            (f"protocols:{_name}", "protocols:joint_prediction"),
            ("id", "x", *_guest, TARGETS[_family]) if _guest else ("id",),
            partial(_regress, _make, _family, _guest),
            partial(_fit_joined, _family, _guest),
            0.03,
            COMPLETE,
        )


def _train(make, target, missing, table, folder):
    data = load_roles(table, folder, target, missing=missing)
    prediction = _decode(table, target, predict_jointly(simulate(make(), data, folder), data))
    return {"prediction": prediction, "quality": score(table, prediction, target)}


def make_secureboost(loss):
    return vertical.SecureBoost(
        trees=hs.learners.GradientBoosting(**TREES, loss=loss, min_samples_leaf=2), test=0.0, **FAST_KEYS
    )


for _loss, _target in (("log_loss", "event"), ("squared_error", "amount")):
    SUBJECTS[f"secureboost.{_loss}"] = Subject(
        ("protocols:secureboost",),
        ("id", "x", "z", _target),
        partial(_train, partial(make_secureboost, _loss), _target, "keep"),
        lambda table, target=_target: fit_xgboost(target, table, table.frame[["z", "x"]]),
        1e-3,
        EXEMPT,
        BINNING,
    )


def _inform(table, folder):
    data = load_roles(table, folder, "event", missing="keep")
    return {"value": simulate(vertical.InformationValue(**FAST_KEYS), data, folder).results["host"].values.array}


def _compute_information_value(table):
    """Each value of ``x`` has its own bin, and each bin half a row of each class as a prior."""
    counts = pd.crosstab(table.frame.x, table.frame.event, table.weights / table.weights.mean(), aggfunc="sum").fillna(
        0
    )
    shares = (counts + 0.5) / counts.sum()
    return {"value": ((shares[1] - shares[0]) * np.log(shares[1] / shares[0])).sum()}


def _coarsen(table):
    return table.assign(x=table.frame.x.fillna(0).round().clip(-1, 2))


SUBJECTS["information_value.discrete"] = Subject(
    ("protocols:information_value",),
    ("id", "x", "z", "event"),
    lambda table, folder: _inform(_coarsen(table), folder),
    lambda table: _compute_information_value(_coarsen(table)),
    0.05,
    EXEMPT | {"duplicate": "the prior counts rows"},
)
SUBJECTS["information_value"] = Subject(
    ("protocols:information_value",),
    ("id", "x", "z", "event"),
    _inform,
    exempt=EXEMPT | {"duplicate": "the bins count rows"},
)


def _select(table, folder):
    all_rows = vertical.PSI(split=vertical.Split(test=0.0))  # which rows are held out depends on the IDs
    protocol = vertical.FeatureSelection(align=all_rows, **FAST_KEYS)
    simulate(protocol, load_roles(table, folder, "event", missing="keep"), folder)
    results = pd.concat([read_result(folder, party) for party in ("guest", "host")])
    return {"value": results.value, "kept": results.kept.astype(float)}


SUBJECTS["feature_selection"] = Subject(
    ("protocols:feature_selection",),
    ("id", "x", "z", "event"),
    _select,
    exempt=COMPLETE | {"duplicate": "the bins count rows"},
)


def _correlate(table, folder):
    settings = {"share_weights": True} if table.weighted else {}
    simulate(vertical.JointCorrelation(**FAST_KEYS, **settings), load_roles(table, folder), folder)
    return {"r": read_result(folder, "guest").host_0[0]}


SUBJECTS["joint_correlation"] = Subject(
    ("protocols:joint_correlation",),
    ("id", "x", "z"),
    _correlate,
    lambda table: {"r": table.pooled.x.corr(table.pooled.z)},
    exempt=COMPLETE,
)


def _split(table, folder):
    protocol = vertical.SplitLearning(epochs=5, batch_size=1000, label_defense="none", test=0.0)
    return {"loss": simulate(protocol, load_roles(table, folder, "event"), folder).metrics["train_loss"]}


_INITIALIZED = COMPLETE | {
    "duplicate": "hosts standardize without the weights",
    "rename_classes": "the random initialization depends on the order",
}
SUBJECTS["split_learning"] = Subject(
    ("protocols:split_learning",), ("id", "x", "z", "event"), _split, tolerance=1e-3, exempt=_INITIALIZED
)


def _transfer(table, folder):
    protocol = vertical.TransferLearning(test=0.0, **FAST_KEYS)
    simulate(protocol, load_roles(table, folder, "event"), folder)
    return {"probability": by_id(table.frame.id[::-1], read_result(folder, "host").iloc[:, -1])}


SUBJECTS["transfer_learning"] = Subject(
    ("protocols:transfer_learning",),
    ("id", "x", "z", "event"),
    _transfer,
    tolerance=1e-2,
    exempt=_INITIALIZED | {"rename_classes": "the table has the probability of the second class only"},
)
