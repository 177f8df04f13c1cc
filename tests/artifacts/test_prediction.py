"""Inference encodes new rows with the columns, codes and scales of the training data."""

from __future__ import annotations

import csv
import io
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.prediction import predict_classes, probabilities
from hansa.cli import main
from hansa.core.params import Params
from hansa.data.readers import inference_rows
from hansa.errors import ConfigError, DataError

ROWS = [(40 + i, "north" if i % 3 else "south", 1.5 * (i % 7), "ill" if i % 3 else "well") for i in range(60)]
TABLE = "age;site;dose;state\n" + "".join(
    f"{age};{site};{str(dose).replace('.', ',')};{state}\n" for age, site, dose, state in ROWS
)
SOURCE = "csv:train.csv?target=state&decimal=,"


def train(folder: Path, options: str = "", **settings: Any) -> hs.monitoring.SavedRun:
    (folder / "train.csv").write_text(TABLE)
    data = hs.data.load(f"{SOURCE}{options}".replace("train.csv", str(folder / "train.csv")))
    learner = hs.learners.Softmax(optimizer=hs.SGD(0.3), **settings)
    plan = hs.Plan(hs.FedAvg(rounds=20, cohort=3), learner)
    hs.simulate(plan, data.partition(hs.data.IID(), parties=3), folder=folder / "run")
    return hs.read_run(folder / "run")


@pytest.mark.slow(except_for=["&categories=ordinal&standardize=global"])
@pytest.mark.parametrize("options", ["&drop=age", "&standardize=global", "&categories=ordinal&standardize=global"])
def test_reordered_subset_uses_training_codes(options: str, tmp_path: Path) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    run = train(tmp_path, options)
    (tmp_path / "new.csv").write_text("dose;name;site;age\n1,5;a;south;40\n3;b;south;55\n")
    assert run.predict(tmp_path / "new.csv") == ["well", "well"], "codes must not depend on which categories occur"
    (tmp_path / "new.csv").write_text("age;site;dose\n40;north;1,5\n")
    assert run.predict(tmp_path / "new.csv") == ["ill"]
    assert run.predict(pyarrow.table({"dose": [1.5], "site": ["north"], "age": [40]})) == ["ill"]


def test_list_of_unnamed_rows_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="each row must be a dictionary"):
        train(tmp_path, "&drop=age").predict([["north", 1.5]])


def test_inference_features_match_training(tmp_path: Path) -> None:
    run = train(tmp_path, "&standardize=global")
    data = hs.data.load(SOURCE.replace("train.csv", str(tmp_path / "train.csv")), standardize="global")
    test = data.partition(hs.data.IID(), parties=3)
    _, x, rows = inference_rows.read(tmp_path / "train.csv", test.recipe)
    np.testing.assert_allclose(x[test.shard(0).train.rows], test.shard(0).train.x, rtol=1e-5, atol=1e-6)
    assert rows.tolist() == [*range(60)] and run.predict(tmp_path / "train.csv") == [row[-1] for row in ROWS]


def test_per_party_standardization_applies_at_inference(tmp_path: Path) -> None:
    table = tmp_path / "train.csv"
    table.write_text(TABLE.replace("41;north;1,5", "41;north;"))
    options = "&decimal=,&missing=mean&standardize=party"
    data = hs.data.load(f"csv:{table}?target=state&party=site{options}").partition(hs.data.ByColumn("site"))
    for number, name in enumerate(data.names):
        train = data.shard(number).train
        _, x, _ = inference_rows.read(table, inference_rows.get_party_recipe(data.recipe, name))
        np.testing.assert_allclose(x[train.rows], train.x, rtol=1e-5, atol=1e-6)
    for party, reason in (("", "standardize=party, so name the site "), ("nort", "did you mean 'north'")):
        with pytest.raises(DataError, match=reason):
            inference_rows.get_party_recipe(data.recipe, party)


@pytest.mark.slow
def test_mismatched_table_is_rejected(tmp_path: Path) -> None:
    run = train(tmp_path)
    for text, message in (
        ("age;site\n40;north\n", "no column 'dose', which the model needs"),
        ("age;site;dose\n40;west;1\n", "1 of 1 rows.*'west'"),
        ("age;site;dose\n;north;1\n", "1 of 1 rows.*'age'"),
        ("age;site;dose\nold;north;1\n", "old"),
    ):
        (tmp_path / "new.csv").write_text(text)
        with pytest.raises(DataError, match=message):
            run.predict(tmp_path / "new.csv", strict=True)
    plain = hs.data.arrays([[0.0], [16.0]] * 10, [0, 1] * 10, scale=16.0, features=["id"], classes=["no", "yes"])
    learner = hs.learners.Softmax(optimizer=hs.SGD(1.0))
    plan = hs.Plan(hs.FedAvg(rounds=20, cohort=2), learner)
    hs.simulate(plan, plain.partition(hs.data.IID(), parties=2), folder=tmp_path / "plain")
    (tmp_path / "new.csv").write_text("id\n2\n15\n")
    assert hs.read_run(tmp_path / "plain").predict(tmp_path / "new.csv") == ["no", "yes"], "scaled as in training"
    (tmp_path / "new.csv").write_text("id\n2\nmany\n")
    with pytest.raises(DataError, match="'many'"):
        hs.read_run(tmp_path / "plain").predict(tmp_path / "new.csv")
    images = hs.data.arrays(np.zeros((8, 2, 2), np.uint8), [0, 1] * 4).partition(hs.data.IID(), parties=2)
    hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax()), images, folder=tmp_path / "images")
    with pytest.raises(ConfigError, match=r"no preprocessing recipe.*hansa.read_run"):
        hs.read_run(tmp_path / "images").predict(tmp_path / "new.csv")


def focal(output: Any, target: Any) -> Any:
    """Compute the focal loss of one logit; no setting tells the learner that the output is a logit."""
    from torch.nn.functional import logsigmoid

    sign = 2.0 * target.reshape(output.shape) - 1.0
    return -((1.0 - (sign * output).sigmoid()) ** 2 * logsigmoid(sign * output)).mean()


@pytest.mark.parametrize("output_kind", ["focal", "probability", "squares", "named"])
def test_single_output_threshold_follows_the_loss(output_kind: str) -> None:
    torch = pytest.importorskip("torch")
    nn = torch.nn
    loss = {"focal": focal, "probability": nn.BCELoss(), "squares": "mse", "named": "bce_with_logits"}[output_kind]
    layers = [nn.Linear(1, 1, bias=False), *([nn.Sigmoid()] if output_kind == "probability" else [])]
    learner = hs.learners.Torch(model=lambda: nn.Sequential(*layers), loss=loss)
    params = Params.of({"0.weight": np.array([[0.5]], np.float32)})
    x = np.array([[0.4], [-0.4], [3.0]], np.float32)
    expected_classes = {"squares": [0, 0, 1]}.get(output_kind, [1, 0, 1])
    for rows in (slice(0, 1), slice(0, 2), slice(None)):
        output = learner.predict(params, x[rows])
        assert predict_classes(learner, params, x[rows], output).tolist() == expected_classes[rows]
        if output_kind == "squares":
            with pytest.raises(ConfigError, match="are not probabilities"):
                probabilities(learner, params, x[rows], output)
        else:
            expected = 1 / (1 + np.exp(-0.5 * x[rows, 0]))
            np.testing.assert_allclose(probabilities(learner, params, x[rows], output)[:, 1], expected, rtol=1e-5)


def test_single_output_needs_declared_scale() -> None:
    unscaled, x = cast(Any, SimpleNamespace()), np.zeros((2, 1))
    params = Params.of({"w": np.zeros(1)})
    with pytest.raises(ConfigError, match="does not declare the scale"):
        predict_classes(unscaled, params, x, np.array([[0.2], [0.7]]))
    assert predict_classes(unscaled, params, x, np.array([[0.2, 0.1], [0.1, 0.7]])).tolist() == [0, 1]


@pytest.mark.slow
def test_probabilities_match_sklearn(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    linear_model = pytest.importorskip("sklearn.linear_model")
    (tmp_path / "train.csv").write_text(TABLE)
    data = hs.data.load(SOURCE.replace("train.csv", str(tmp_path / "train.csv"))).partition(hs.data.IID(), parties=3)
    for name, kind in (("sure", linear_model.LogisticRegression(max_iter=5)), ("ranks", linear_model.Perceptron())):
        # The estimator itself is the oracle, so it must read the table's own numbers.
        plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3), hs.learners.Sklearn(kind), preparation={"standardize": "none"})
        hs.simulate(plan, data, folder=tmp_path / name)
    run = hs.read_run(tmp_path / "sure")
    _, x, _ = inference_rows.read(tmp_path / "train.csv", data.recipe)
    predicted = run.predict_proba(tmp_path / "train.csv")
    np.testing.assert_allclose(
        np.transpose([predicted["ill"], predicted["well"]]), run.model().predict_proba(x), atol=1e-9
    )
    with pytest.raises(ConfigError, match="scores that Sklearn predicts are not probabilities"):
        hs.read_run(tmp_path / "ranks").predict_proba(tmp_path / "train.csv")
    with pytest.raises(SystemExit):
        main(["predict", str(tmp_path / "sure"), str(tmp_path / "train.csv"), "--probabilities"])
    rows = list(csv.DictReader(io.StringIO(capsys.readouterr().out)))
    assert [float(row["probability_ill"]) for row in rows] == predicted["ill"]
    assert all((float(row["probability_ill"]) > 0.5) == (row["prediction"] == "ill") for row in rows)


@pytest.mark.slow
def test_predict_uses_node_data_for_fetched_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("grpc")
    train(tmp_path, "&standardize=global")
    (tmp_path / "run" / "features.json").unlink()  # a fetched run has none
    command = ["predict", str(tmp_path / "run"), str(tmp_path / "train.csv"), "--home", str(tmp_path)]
    (tmp_path / "node.toml").write_text(f'[data.wards]\nsource = "{SOURCE}&standardize=party"\n')
    for arguments, code, message in (
        ([], 2, "--data"),
        (["--data", "ward"], 2, "did you mean 'wards'"),
        (["--data", "wards"], 0, ""),
    ):
        with pytest.raises(SystemExit) as exit_info:
            main([*command, *arguments])
        output = capsys.readouterr()
        assert (exit_info.value.code or 0) == code and message in output.err
        predicted = [row["prediction"] for row in csv.DictReader(io.StringIO(output.out))]
        assert predicted == ([] if code else [row[-1] for row in ROWS])


def test_predict_command_appends_column(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    train(tmp_path, "&missing=drop&drop=age")
    (tmp_path / "new.csv").write_text('age;site;dose;remark\n40;south;1,5;"a, b"\n41;north;;\n')
    with pytest.raises(SystemExit) as exit_info:
        main(["predict", str(tmp_path / "run"), str(tmp_path / "new.csv")])
    assert not exit_info.value.code
    output = capsys.readouterr()
    assert "no prediction for 1 of 2 rows" in output.err
    rows = list(csv.DictReader(io.StringIO(output.out)))
    assert [row["prediction"] for row in rows] == ["well", ""] and rows[0]["remark"] == "a, b"
