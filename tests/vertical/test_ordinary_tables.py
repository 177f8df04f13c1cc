"""At its defaults, each vertical model does about as well on a raw table as scikit-learn does on the joined one."""

import numpy as np
import pandas as pd
import pytest
from sklearn.compose import TransformedTargetRegressor, make_column_selector, make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import log_loss, r2_score, roc_auc_score, root_mean_squared_error
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import hansa as hs

pytestmark = pytest.mark.slow

TARGETS = {
    "credit-data": "Status",
    "lending-club": "Class",
    "mlc-churn": "churn",
    "ames-housing": "price",
    "hotel-rates": "avg_price_per_room",
}
IDENTIFIERS_AND_DATES = ["Order", "PID", "arrival_date"]

# A plan names only the task. Toy keys save time, and give the same trees.
CLASSIFIERS = {
    "mpc_regression": ("", LogisticRegression(max_iter=1000)),
    "secureboost": ('security_level = "toy"', HistGradientBoostingClassifier(random_state=0)),
    "split_learning": ("", MLPClassifier(early_stopping=True, random_state=0)),
}
REGRESSORS = {
    "mpc_regression": ('family = "linear"', Ridge()),
    "secureboost": (
        'security_level = "toy"\ntrees = { loss = "squared_error" }',
        HistGradientBoostingRegressor(random_state=0),
    ),
    "split_learning": (
        "",
        TransformedTargetRegressor(MLPRegressor(early_stopping=True, random_state=0), transformer=StandardScaler()),
    ),
}


def train_jointly(folder, table, target, protocol, settings):
    """Give every second feature to a partner, and train on the two files."""
    features = list(table.columns.drop(target))
    table[[*features[::2], target]].to_csv(folder / "bank.csv", index_label="customer")
    table[features[1::2]].to_csv(folder / "partner.csv", index_label="customer")

    (folder / "plan.toml").write_text(f"""

[protocol]
name = "{protocol}"
{settings}

[data.roles]
guest = "csv:bank.csv?ids=customer&target={target}"
host = {{ partner = "csv:partner.csv?ids=customer" }}
""")
    return hs.simulate(folder / "plan.toml", progress=False)


def split_as_in(run, table):
    """Return the run's training rows and its test rows."""
    result = run.results["guest"]
    alignment = getattr(result, "own", result).alignment
    assert alignment.common == len(table)

    ordered = table.iloc[alignment.sort_training_first()]
    boundary = alignment.count_training_rows(0.2)
    return ordered[:boundary], ordered[boundary:]


def add_preprocessing(estimator):
    encoder = make_column_transformer(
        (make_pipeline(SimpleImputer(), StandardScaler()), make_column_selector(dtype_include="number")),
        remainder=OneHotEncoder(handle_unknown="ignore", sparse_output=False),
    )
    return make_pipeline(encoder, estimator)


@pytest.mark.grid(
    keep=[
        "credit-data-mpc_regression",
        "mlc-churn-secureboost",
        "mlc-churn-split_learning",
        "ames-housing-split_learning",
    ]
)
@pytest.mark.parametrize("protocol", CLASSIFIERS)
@pytest.mark.parametrize("name", TARGETS)
def test_defaults_match_scikit_learn_and_beat_a_constant(name, protocol, real_data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table = pd.read_csv(real_data("ordinary-tables") / f"{name}.csv.gz")
    table = table.drop(columns=IDENTIFIERS_AND_DATES, errors="ignore")
    target = TARGETS[name]
    is_numeric = pd.api.types.is_numeric_dtype(table[target])
    settings, estimator = (REGRESSORS if is_numeric else CLASSIFIERS)[protocol]

    run = train_jointly(tmp_path, table, target, protocol, settings)
    train, test = split_as_in(run, table)
    reference = add_preprocessing(estimator).fit(train.drop(columns=target), train[target])

    x = test.drop(columns=target)
    y = test[target]
    if is_numeric:
        score = run.metrics["test_r2"]
        reference_score = r2_score(y, reference.predict(x))
        loss = run.metrics["test_root_mean_squared_error"]
        constant_loss = root_mean_squared_error(y, np.full(len(y), train[target].mean()))
    else:
        score = run.metrics["test_roc_auc"]
        reference_score = roc_auc_score(y, reference.predict_proba(x)[:, 1])
        loss = run.metrics["test_log_loss"]
        constant_loss = log_loss(y, np.full(len(y), (train[target] == reference.classes_[1]).mean()))

    figures = f"{score:.4f}, scikit-learn {reference_score:.4f}; loss {loss:.4f}, constant {constant_loss:.4f}"
    print(f"{name}: {figures}")  # noqa: T201 - shown by pytest -s
    assert score >= reference_score - 0.03
    assert loss < constant_loss
    if protocol == "mpc_regression":
        assert run.results["guest"].fit.converged
