"""Every vertical model reads empty cells and unseen categories without a setting, by every way of predicting."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

import hansa as hs
from hansa.cli.app import main
from hansa.core.message import decode, encode
from hansa.core.protocol import RowRequest
from hansa.core.protocol.role import list_result_messages
from hansa.errors import ConfigError

pytestmark = pytest.mark.slow

TREES = 'name = "secureboost", security_level = "toy", trees = { rounds = 5, max_depth = 2, learning_rate = 0.5 }'
MODELS = {
    "trees": [(TREES, "")],
    "mpc_regression": [('name = "mpc_regression", epochs = 6', "")],
    "vertical_regression": [('name = "vertical_regression", security_level = "toy", epochs = 2', "")],
    "network": [('name = "split_learning"', "")],
    "summed_network": [('name = "split_learning", secure_sum = true', "")],
    "scorecard": [('name = "mpc_regression", epochs = 6, bands = 4, scorecard = { bad_class = "bad" }', "")],
    "weights_of_evidence": [
        ('name = "feature_selection", woe_encode = true, security_level = "toy"', ""),
        ('name = "mpc_regression", epochs = 6', "columns"),
    ],
}
GUEST_COLUMNS = ["income", "debt", "job"]
HOSTS = 'shop = "csv:shop.csv?ids=customer", telecom = "csv:telecom.csv?ids=customer"'
TRAINING = "csv:bank.csv?ids=customer&target=status"


def write_tables(has_training_gaps):
    """Write the tables, and return the 60 applicants and a function that adds them to the hosts' tables.

    Every column has a gap among the applicants, and the shop lacks the last 5.
    """
    rng = np.random.default_rng(0)
    people = pd.DataFrame(rng.normal(size=(360, 5)).round(2), columns=["income", "debt", "spent", "visits", "bill"])
    people["job"] = rng.choice(["clerk", "nurse"], 360)
    people["home"] = rng.choice(["own", "rent"], 360)
    features = list(people)
    score = people.income + 2 * people.spent + people.bill + (people.job == "clerk") - (people.home == "own")
    people["status"] = np.where(score > rng.logistic(size=360), "good", "bad")
    people["customer"] = [f"C{row}" for row in range(360)]

    if has_training_gaps:
        people.loc[::9, ["debt", "visits", "home"]] = np.nan

    def write_hosts(rows):
        rows[:355].to_csv("shop.csv", columns=["customer", "spent", "visits", "home"], index=False)
        rows.to_csv("telecom.csv", columns=["customer", "bill"], index=False)

    people[:300].to_csv("bank.csv", columns=["customer", *GUEST_COLUMNS, "status"], index=False)
    write_hosts(people[:300])

    people.loc[300, features] = np.nan
    people.loc[301, ["job", "home"]] = "unheard of"
    people.loc[300 : 359 if has_training_gaps else 358, "debt"] = np.nan
    people[300:].to_csv("applicants.csv", columns=["customer", *GUEST_COLUMNS], index=False)
    return people[300:], lambda: write_hosts(people)


def simulate(name, protocol, guest, inputs="", hosts=HOSTS, **arguments):
    plan = Path(f"{name}.toml")
    plan.write_text(
        f'protocol = {{ {protocol} }}\ninputs = {{ {inputs} }}\n[data.roles]\nguest = "{guest}"\nhost = {{ {hosts} }}\n'
    )
    return hs.simulate(plan, folder=Path("runs", name), progress=False, **arguments)


def predict(*words):
    with pytest.raises(SystemExit) as stop:
        main(["predict", *words, "--out", "scores.csv"])
    assert stop.value.code == 0
    return pd.read_csv("scores.csv")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.grid(cover=["model", "has_training_gaps"])
@pytest.mark.parametrize("has_training_gaps", [False, True])
@pytest.mark.parametrize("model", MODELS)
def test_all_routes_predict_untidy_applicants_alike(model, has_training_gaps):
    applicants, add_applicants_at_hosts = write_tables(has_training_gaps)
    for step, (protocol, earlier) in enumerate(MODELS[model]):
        simulate(f"step{step}", protocol, TRAINING, f'{earlier} = "run:step{step - 1}"' if earlier else "")
    add_applicants_at_hosts()

    batch = predict(f"runs/step{step}", "applicants.csv")
    assert batch["id"].tolist() == applicants.customer[:55].tolist()
    assert roc_auc_score(applicants.status[:55] == "good", batch.prediction_good) > 0.75

    inputs = f'model = "run:step{step}"'
    online = simulate("online", 'name = "online_prediction"', "csv:applicants.csv?ids=customer", inputs)
    roles = online.plan.protocol.roles(online.plan.learner, online.plan.aggregation).values()
    fetched = decode(encode(online.results["guest"]), list_result_messages(roles))
    assert fetched.describe_coverage().startswith("Predicted 55 of 60 rows. 5 rows got no prediction")
    np.testing.assert_allclose(fetched.table()["prediction_good"], batch.prediction_good, atol=1e-5)

    ids = [[customer] for customer in applicants.customer]
    rows = applicants[GUEST_COLUMNS].replace({np.nan: None}).to_dict("records")
    requests = [RowRequest(1, ids, rows), RowRequest(2, ids[:1], [dict.fromkeys(GUEST_COLUMNS, "")])]
    service = simulate(
        "service", 'name = "prediction_service"', "csv:bank.csv?ids=customer", inputs, asked={"guest": requests}
    )
    expected = [*batch.prediction_good, *[np.nan] * 5]
    for request, answer in zip(requests, service.answers["guest"], strict=True):
        served = answer.values.array.reshape(len(request.ids), -1)[:, -1]
        np.testing.assert_allclose(served, expected[: len(request.ids)], atol=1e-5)


@pytest.mark.parametrize("has_training_gaps", [False, True])
@pytest.mark.filterwarnings("ignore:the model does not know a value")
def test_a_transferred_model_predicts_untidy_rows(has_training_gaps):
    applicants, add_applicants_at_hosts = write_tables(has_training_gaps)
    protocol = 'name = "transfer_learning", security_level = "toy"'
    simulate("transfer", protocol, TRAINING, hosts='shop = "csv:shop.csv?ids=customer"')
    add_applicants_at_hosts()

    scores = predict("runs/transfer", "shop.csv", "--probabilities").iloc[300:, -1]
    assert roc_auc_score(applicants.status[:55] == "good", scores) > 0.7


@pytest.mark.parametrize(("file", "column", "value"), [("applicants", "debt", np.nan), ("shop", "home", "O")])
def test_a_wholly_unknown_column_is_refused(capsys, file, column, value):
    _, add_applicants_at_hosts = write_tables(has_training_gaps=False)
    simulate("credit", TREES, TRAINING)
    add_applicants_at_hosts()
    pd.read_csv(f"{file}.csv").assign(**{column: value}).to_csv(f"{file}.csv", index=False)

    with pytest.raises(SystemExit) as stop:
        main(["predict", "runs/credit", "applicants.csv"])
    assert stop.value.code != 0 and f"column '{column}'" in capsys.readouterr().err


def test_a_network_with_noisy_embeddings_is_not_served():
    write_tables(has_training_gaps=False)
    simulate("noisy", 'name = "split_learning", epochs = 1, embedding_clip_norm = 1, noise_multiplier = 1', TRAINING)
    with pytest.raises(ConfigError, match="would average that noise out"):
        simulate("service", 'name = "prediction_service"', TRAINING, 'model = "run:noisy"')


def test_new_rows_need_no_column_of_the_trainings_options():
    _, add_applicants_at_hosts = write_tables(has_training_gaps=False)
    pd.read_csv("bank.csv").assign(survey=2, note="late").to_csv("bank.csv", index=False)
    simulate("credit", TREES, f"{TRAINING}&weight=survey&drop=note")
    add_applicants_at_hosts()
    Path("shop.csv").rename("moved.csv")

    moved = "data.roles.host.shop=csv:moved.csv?ids=customer"
    assert len(predict("runs/credit", "applicants.csv", "--set", moved)) == 55
