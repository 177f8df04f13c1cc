"""Horizontal training as subjects: each learner against PyTorch, scikit-learn or XGBoost, and each protocol that trains one.

A subject trains from a file, and predicts the same rows from the saved run.
"""

from dataclasses import fields
from functools import partial

import numpy as np
import pandas as pd

import hansa as hs
from tests.generated import small_driver
from tests.generated.file_forms import FORMS
from tests.generated.subject import Subject
from tests.required_settings import is_required

FEATURES = ("x", "z", "code")
STEPS, RATE, BATCH = 4, 0.2, 1000
FULL_BATCH = {"optimizer": hs.SGD(RATE), "batch_size": BATCH}
SUBJECTS = {}


def train(plan, table, folder, target="event", features=FEATURES, **options):
    """Return the saved run. Trees keep missing values; other learners impute and standardize."""
    if not isinstance(plan.protocol, hs.FederatedGBDT):
        options = {"missing": "mean", "standardize": "global"} | options
    data = table.load_parties(folder, [*features, target], target=target, **{"missing": "keep"} | options)
    hs.simulate(plan, data, folder=folder / "run")
    return hs.read_run(folder / "run")


def save_features(table, folder, features=FEATURES):
    """Return a path, a SQL source or a data frame, which is all that ``predict`` takes."""
    source = FORMS[table.form](table.present(features), folder / "new")
    return source if table.form in ("frame", "sql") else source.partition(":")[2]


def predict(saved, table, folder, target="event", features=FEATURES, **choice):
    """Return the probability of the event or the amount, once for each original row, in the order of the IDs."""
    new = save_features(table, folder, features)
    if target == "amount":
        values = table.decode(target, saved.predict(new, **choice))
    else:
        by_class = {str(name).lower(): column for name, column in saved.predict_proba(new, **choice).items()}
        values = by_class[str(table.label("event", 1)).lower()]
    return by_id(table.frame.id, values)


def by_id(ids, values):
    series = pd.Series(np.asarray(values, float), np.asarray(ids)).sort_index()
    return series[series.index <= 2 * len(series)].to_numpy()  # copies of rows have larger IDs


def score(table, prediction, target):
    """Return R² or the ROC AUC on the original rows."""
    from sklearn.metrics import r2_score, roc_auc_score

    return (r2_score if target == "amount" else roc_auc_score)(by_id(table.frame.id, table.frame[target]), prediction)


def encode(table):
    """Return the one-hot design matrix."""
    return pd.get_dummies(table.frame[[*FEATURES]], columns=["code"], dtype=float)


def _scale_as_agreed(table):
    """Return the features of a model that imputes and standardizes the numbers itself. Indicators stay as they are."""
    x = encode(table)
    numbers = x[["x", "z"]]
    x[["x", "z"]] = ((numbers - numbers.mean()) / numbers.std(ddof=0)).fillna(0.0)
    return x.to_numpy(), x.to_numpy()


def _standardize(table):
    """Return the training and the prediction features of a driver, which impute the party's and the pooled mean."""
    x = encode(table)
    training = x.fillna(x.groupby(table.frame.site).transform("mean"))
    return [((rows - training.mean()) / training.std(ddof=0)).to_numpy() for rows in (training, x.fillna(x.mean()))]


def _descend(target, table, scale=_scale_as_agreed):
    """Run full-batch gradient descent on the pooled table in PyTorch, from zero."""
    import torch

    training, new = map(torch.tensor, scale(table))
    model, y = _make_torch(1 if target == "amount" else 2).double(), torch.tensor(table.frame[target].to_numpy())
    center, spread = (y.mean(), y.std(correction=0)) if target == "amount" else (0, 1)
    optimizer, w = torch.optim.SGD(model.parameters(), RATE), torch.tensor(table.weights / table.weights.sum())
    for _ in range(STEPS):
        optimizer.zero_grad()
        output = model(training)
        losses = (
            (output[:, 0] - (y - center) / spread) ** 2
            if target == "amount"
            else -output.log_softmax(1)[range(len(y)), y]
        )
        (w @ losses).backward()
        optimizer.step()
    output = model(new).detach()
    return {"prediction": center + spread * output[:, 0] if target == "amount" else output.softmax(1)[:, 1]}


def _make_torch(outputs=2):
    import torch

    model = torch.nn.Linear(6, outputs)
    for parameter in model.parameters():
        torch.nn.init.zeros_(parameter)
    return model


def _init_jax(key, x):
    return {"w": np.zeros((x.shape[1], 2), np.float32), "b": np.zeros(2, np.float32)}


def _apply_jax(params, x):
    return x @ params["w"] + params["b"]


def _run(make_plan, target, table, folder, features=FEATURES, **choice):
    plan = make_plan(table.frame.site.nunique())
    saved = train(plan, table, folder, target, features)
    prediction = predict(saved, table, folder, target, features, **choice)
    return {"prediction": prediction, "quality": score(table, prediction, target)}


_GRADIENT_DESCENT = {
    "training_options": "they are meant to change a training",
    "duplicate": "standardization counts rows; see test_weight_equals_duplicated_row",
    "regroup+missing": "each party imputes its own mean",
}
_RAW_TARGET = dict.fromkeys(("target_shift",), "gradient descent starts at zero")
LEARNERS = {
    "linear": lambda: hs.learners.Linear(**FULL_BATCH),
    "softmax": lambda: hs.learners.Softmax(classes=2, **FULL_BATCH),
    "torch": lambda: hs.learners.Torch(model=_make_torch, **FULL_BATCH),
    "jax": lambda: hs.learners.Jax(model=(_init_jax, _apply_jax), **FULL_BATCH),
}


def _plan_fedsgd(name, parties):
    return hs.Plan(hs.FedSGD(rounds=STEPS, cohort=parties), LEARNERS[name]())


for _name in LEARNERS:
    _target = "amount" if _name == "linear" else "event"
    SUBJECTS[f"fedsgd.{_name}"] = Subject(
        ("protocols:fedsgd", f"learners:{_name}"),
        (*FEATURES, _target),
        partial(_run, partial(_plan_fedsgd, _name), _target),
        partial(_descend, _target),
        1e-4,
        _GRADIENT_DESCENT,
    )


def _plan_driver(parties):
    """With one full batch in each round, the driver's FedAvg is gradient descent on the pooled table."""
    return hs.Plan(hs.Driven(main=small_driver.REFERENCE, rounds=STEPS), LEARNERS["softmax"]())


SUBJECTS["driver"] = Subject(
    ("protocols:driver", "learners:softmax"),
    (*FEATURES, "event"),
    partial(_run, _plan_driver, "event"),
    partial(_descend, "event", scale=_standardize),
    1e-4,
    _GRADIENT_DESCENT | _RAW_TARGET,
)


def _run_sklearn(table, folder):
    from sklearn.linear_model import LogisticRegression

    learner = hs.learners.Sklearn(LogisticRegression(tol=1e-8, max_iter=500))
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), learner)
    return _run(lambda parties: plan, "event", table.assign(site="north"), folder)


def _fit_sklearn(table):
    from sklearn.linear_model import LogisticRegression

    training, new = _scale_as_agreed(table)
    weights = table.weights / table.weights.mean()
    fit = LogisticRegression(tol=1e-8, max_iter=500).fit(training, table.frame.event, weights)
    return {"prediction": fit.predict_proba(new)[:, 1]}


SUBJECTS["fedavg.sklearn"] = Subject(
    ("learners:sklearn",), (*FEATURES, "event"), _run_sklearn, _fit_sklearn, 2e-3, _GRADIENT_DESCENT
)

OPTIMIZERS = [
    "fedavg",
    "fedprox",
    "feddyn",
    "qfedavg",
    "perfedavg",
    "pfedme",
    "fedcm",
    "mimelite",
    "fedex",
    "fedexp",
    "fedlc",
    "fedsam",
    "apfl",
    "adabest",
    "term",
    "afl",
    "ditto",
    "fedavgm",
    "fedadagrad",
    "fedadam",
    "fedyogi",
    "scaffold",
    "fednova",
    "fedbuff",
    "cyclic",
    "hierarchical",
    "d_psgd",
    "gradient_tracking",
    "exact_diffusion",
    "d2",
    "push_sum",
    "gosgd",
    "choco",
]
"""The protocols that train a softmax model, whose zero initialization is symmetric in columns and classes."""
LAYERED = ("fedper", "fedrep", "fedbabu", "lg_fedavg", "moon", "ifca")
"""The protocols that need hidden layers or a random initialization."""
PERSONAL = [
    "perfedavg",
    "pfedme",
    "apfl",
    "ditto",
    "fedper",
    "fedrep",
    "fedbabu",
    "lg_fedavg",
    "ifca",
    "d_psgd",
    "gradient_tracking",
    "exact_diffusion",
    "d2",
    "push_sum",
    "gosgd",
    "choco",
]
"""The protocols that leave each party with a model of its own."""
SETTINGS = {"hierarchical": {"cohort": 3}, "pfedme": {"lam": 1.0}, "choco": {"codec": hs.top_k(1.0)}}


def _plan_protocol(name, parties):
    from hansa.config import registry

    kind = registry.find("protocols", name)
    required = [field.name for field in fields(kind) if is_required(field)]
    known = {
        "rounds": 2,
        "cohort": parties,
        "edges": 1,
        "edge_rounds": 1,
        "clusters": 2,
        "buffer_size": 2,
        "concurrency": 3,
    }
    learner = hs.learners.MLP(hidden=(4,), classes=2, **FULL_BATCH) if name in LAYERED else LEARNERS["softmax"]()
    settings = {field: known.get(field, 0.1) for field in required} | SETTINGS.get(name, {})
    if any(field.name == "batch_size" for field in fields(kind)):
        settings["batch_size"] = BATCH
    return hs.Plan(kind(**settings), learner)


_POSITIONAL = dict.fromkeys(
    ("reorder_columns", "rename_classes", "recode_categories"), "the random initialization depends on the order"
)
for _name in (*OPTIMIZERS, *LAYERED):
    SUBJECTS[_name] = Subject(
        (f"protocols:{_name}", f"learners:{'mlp' if _name in LAYERED else 'softmax'}"),
        (*FEATURES, "event"),
        partial(_run, partial(_plan_protocol, _name), "event", **({"party": "north"} if _name in PERSONAL else {})),
        tolerance=1e-4,
        exempt=_GRADIENT_DESCENT
        | {"regroup": "local training depends on it"}
        | (_POSITIONAL if _name in LAYERED else {})
        | ({"reorder_rows": "it splits each party's rows at random"} if _name in ("fedex", "perfedavg") else {}),
    )

TREES = {"rounds": 6, "max_depth": 3, "learning_rate": 0.4}
BINNING = ("scale_up", "scale_down", "shift", "duplicate", "regroup", "reorder_columns", "recode_categories")
"""The relations that may move bin edges or break ties between splits differently."""


def fit_xgboost(target, table, x=None):
    import xgboost

    x = encode(table) if x is None else x
    objective = "reg:squarederror" if target == "amount" else "binary:logistic"
    settings = {"objective": objective, "max_depth": TREES["max_depth"], "eta": TREES["learning_rate"], "max_bin": 64}
    rows = xgboost.DMatrix(x.to_numpy(), table.frame[target], weight=table.weights, nthread=1)
    booster = xgboost.train(settings | {"nthread": 1}, rows, TREES["rounds"])
    return {"quality": score(table, booster.predict(rows), target)}


def plan_trees(learner, parties=3):
    rate, depth = TREES["learning_rate"], TREES["max_depth"]
    if learner in ("log_loss", "squared_error"):
        trees = hs.learners.BoostedTrees(loss=learner, max_depth=depth, learning_rate=rate, min_samples_leaf=2)
        return hs.Plan(hs.FederatedGBDT(rounds=TREES["rounds"], reveal_histograms=True), trees)
    if learner == "xgboost":
        trees = hs.learners.XGBoost({"objective": "binary:logistic", "eta": rate, "max_depth": depth})
    else:
        trees = hs.learners.LightGBM(
            {"objective": "binary", "learning_rate": rate, "max_depth": depth, "min_data_in_leaf": 5}
        )
    return hs.Plan(hs.FederatedGBDT(rounds=TREES["rounds"], bagging=True, reveal_histograms=True), trees)


for _name, _target in (("log_loss", "event"), ("squared_error", "amount")):
    SUBJECTS[f"boosting.{_name}"] = Subject(
        ("protocols:boosting", "learners:boosted_trees"),
        (*FEATURES, _target),
        partial(_run, partial(plan_trees, _name), _target),
        partial(fit_xgboost, _target),
        1e-4,
        {"training_options": "they are meant to change a training"},
        BINNING,
    )


def _run_library(name, table, folder):
    results = _run(partial(plan_trees, name), "event", table, folder)
    return results | {"rate": np.average(results["prediction"], weights=by_id(table.frame.id, table.weights))}


def _fit_library(table):
    return {"rate": np.average(table.frame.event, weights=table.weights)}


for _name in ("xgboost", "lightgbm"):
    # Bagging differs from pooled boosting by design, but must stay calibrated.
    SUBJECTS[f"boosting.{_name}"] = Subject(
        (f"learners:{_name}",),
        (*FEATURES, "event"),
        partial(_run_library, _name),
        _fit_library,
        0.05,
        {"training_options": "they are meant to change a training", "regroup": "each party grows its own trees"},
        BINNING,
    )
