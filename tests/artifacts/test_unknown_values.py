"""New rows with categories and empty cells that the training rows did not have."""

import numpy as np
import pytest

import hansa as hs
from hansa.cli import main
from hansa.data import Preprocessor
from hansa.errors import DataError

pd = pytest.importorskip("pandas")
preprocessing = pytest.importorskip("sklearn.preprocessing")

RNG = np.random.default_rng(0)
TRAIN = pd.DataFrame({"age": RNG.normal(50, 9, 300).round(1), "city": RNG.choice(["bern", "oslo", "rome"], 300)})
TRAIN["ill"] = np.where(TRAIN.age + RNG.normal(0, 6, 300) > 50, "yes", "no")
NEW = pd.DataFrame({"note": list("abcd"), "city": ["rome", "malta", None, "oslo"], "age": [30.0, 70.0, 30.0, None]})
TREES = hs.Plan(hs.FederatedGBDT(rounds=8, reveal_histograms=True), hs.learners.BoostedTrees())
LINEAR = hs.Plan(hs.FedAvg(rounds=3, cohort=2), hs.learners.Softmax())


def load(folder, table=TRAIN, **options):
    table.to_csv(folder / "train.csv", index=False)
    return hs.data.load(f"csv:{folder / 'train.csv'}", target="ill", **options).partition(hs.data.IID(), parties=2)


@pytest.mark.filterwarnings("ignore:Found unknown categories")
@pytest.mark.parametrize("options", [{}, {"drop_first": True}, {"categories": "ordinal"}, {"missing": "keep"}])
def test_unknown_categories_are_encoded_as_scikit_learn_ignores_them(tmp_path, options):
    encoder = preprocessing.OneHotEncoder(handle_unknown="ignore", drop="first" if "drop_first" in options else None)
    expected = encoder.fit(TRAIN[["city"]]).transform(NEW[["city"]][:3]).toarray()
    if "categories" in options:
        expected = expected.argmax(axis=1, keepdims=True)

    with pytest.warns(UserWarning, match="2 of 3 rows.*'malta'") as caught:
        features = Preprocessor.of(load(tmp_path, **options)).transform(NEW[:3])
    assert len(caught) == 1
    np.testing.assert_array_equal(features[:, 1:], expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "options", "encoded_gap"),
    [
        (TREES, {}, np.nan),
        (TREES, {"missing": "keep"}, np.nan),
        (LINEAR, {"standardize": "global"}, 0.0),
        (LINEAR, {"codebook": {"age": {"mean": 50.0, "std": 10.0, "fill": 60.0}}}, 1.0),
    ],
)
def test_every_row_is_predicted_unless_strict(tmp_path, plan, options, encoded_gap):
    run = hs.simulate(plan, load(tmp_path, **options))
    with pytest.warns(UserWarning, match="3 of 4 rows") as caught:
        predicted = run.predict(NEW)
    assert len(caught) == 1 and predicted[:3] == ["no", "yes", "no"] and predicted[3] is not None

    with pytest.warns(UserWarning, match="1 of 1 rows"):
        np.testing.assert_allclose(run.artifact().transform(NEW[3:])[0, 0], encoded_gap, atol=1e-6)

    assert run.predict(NEW[:1], strict=True) == ["no"]
    for row in (1, 2, 3):
        with pytest.raises(DataError, match="strict"):
            run.predict(NEW[row : row + 1], strict=True)


def test_empty_cells_that_training_had_are_known(tmp_path):
    table = TRAIN.copy()
    table.loc[::7, ["age", "city"]] = None
    assert None not in hs.simulate(TREES, load(tmp_path, table, missing="keep")).predict(table, strict=True)


def test_number_without_a_fill_costs_only_its_row(tmp_path, capsys):
    plan = hs.Plan(LINEAR.protocol, LINEAR.learner, preparation={"missing": "error", "standardize": "none"})
    run = hs.simulate(plan, load(tmp_path, TRAIN.assign(age=TRAIN.age - 50)), folder=tmp_path / "run")
    NEW.iloc[[0, 3]].to_csv(tmp_path / "new.csv", index=False)
    assert run.predict(tmp_path / "new.csv") == ["yes", None]
    with pytest.raises(DataError, match="'age'"):
        run.artifact().transform(tmp_path / "new.csv")

    with pytest.raises(SystemExit) as exit_info:
        main(["predict", str(tmp_path / "run"), str(tmp_path / "new.csv"), "--strict"])
    assert exit_info.value.code == 2 and "'age'" in capsys.readouterr().err


UNKNOWN_COLUMNS = {
    "another spelling": ({"city": TRAIN.city.str[0].str.upper()}, r"'city', which holds '[BOR]'.*recode.*'bern'"),
    "another spelling with gaps": ({"city": TRAIN.city.str[0].mask(TRAIN.age > 55)}, "no value of column 'city'"),
    "codes for words": ({"city": np.arange(300) % 3}, "'city', which holds '0', '1', '2'"),
    "words for numbers": ({"age": np.where(TRAIN.age > 50, "old", "young")}, r"'age' holds '(old|young)'.*numeric"),
    "no category": ({"city": None}, r"'city' is empty in all 300 rows.*'bern'"),
    "no number": ({"age": np.nan}, r"'age' is empty in all 300 rows.*a number"),
}


@pytest.mark.slow(except_for=["another spelling-linear"])
@pytest.mark.parametrize("plan", [TREES, LINEAR], ids=["trees", "linear"])
@pytest.mark.parametrize("fault", UNKNOWN_COLUMNS)
def test_table_with_a_wholly_unknown_column_is_refused(tmp_path, capsys, fault, plan):
    changes, message = UNKNOWN_COLUMNS[fault]
    table = TRAIN.assign(**changes)
    table.to_csv(tmp_path / "new.csv", index=False)
    run = hs.simulate(plan, load(tmp_path), folder=tmp_path / "run")

    for source in (table, table.to_dict("records"), tmp_path / "new.csv"):
        with pytest.raises(DataError, match=message):
            run.predict(source)

    for command in (["predict"], ["evaluate", "--target", "ill"]):
        with pytest.raises(SystemExit) as exit_info:
            main([*command, str(tmp_path / "run"), str(tmp_path / "new.csv")])
        assert exit_info.value.code == 2 and f"'{next(iter(changes))}'" in capsys.readouterr().err


def test_gaps_of_the_training_do_not_excuse_another_spelling(tmp_path):
    table = TRAIN.copy()
    table.loc[::7, ["age", "city"]] = None
    run = hs.simulate(TREES, load(tmp_path, table, missing="keep"))

    with pytest.raises(DataError, match="no value of column 'city'"):
        run.predict(table.assign(city=table.city.str[0]))

    # A site that never records a column may have trained, so it may predict too.
    assert None not in run.predict(table.assign(age=np.nan, city=None))
    with pytest.warns(UserWarning, match="1 of 3 rows"):
        assert None not in run.predict(TRAIN[:3].assign(city=["malta", None, None]))
