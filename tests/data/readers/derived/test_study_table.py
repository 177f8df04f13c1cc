"""Training on a cohort and variables equals training on a table that pandas has prepared."""

import pickle

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.data.read_context import ReadContext
from hansa.data.sources import load_source
from hansa.errors import DataError

SITES = ("north", "south", "west")
STUDY = {
    "target": "disease",
    "features": ["age10", "sex", "band", "stay"],
    "cohort": {"adult": "age BETWEEN 35 AND 75", "measured": "chol IS NOT NULL"},
    "variables": {
        "disease": "num > 0",
        "chol": "NULLIF(chol, 0)",
        "age10": "(age - 55) / 10",
        "sex": {"from": "sex", "recode": {1: "male", 0: "female"}},
        "band": {"from": "chol", "cut": [0, 200, 240, 1000], "labels": ["low", "border", "high"]},
        "stay": "(discharged - admitted) / 7",
    },
}
CODEBOOK = {"sex": {"categories": ["male", "female"]}, "band": {"categories": ["low", "border", "high"]}}


def make_export(seed, rows=60):
    rng = np.random.default_rng(seed)
    admitted = pd.Timestamp("2024-01-01") + pd.to_timedelta(rng.integers(0, 300, rows), "D")
    return pd.DataFrame(
        {
            "age": rng.integers(25, 85, rows),
            "sex": rng.integers(0, 2, rows),
            "chol": np.where(rng.random(rows) < 0.2, 0, rng.integers(150, 300, rows)),
            "admitted": admitted,
            "discharged": admitted + pd.to_timedelta(rng.integers(0, 20, rows), "D"),
            "note": np.where(rng.random(rows) < 0.5, None, "seen"),
            "num": rng.integers(0, 4, rows),
        }
    )


def prepare(export):
    """Return the study table of an export, computed by pandas."""
    rows = export[export.age.between(35, 75) & (export.chol != 0)]
    return pd.DataFrame(
        {
            "age10": (rows.age - 55) / 10,
            "sex": rows.sex.map({1: "male", 0: "female"}),
            "band": pd.cut(rows.chol, [0, 200, 240, 1000], right=False, labels=["low", "border", "high"]).astype(str),
            "stay": (rows.discharged - rows.admitted).dt.days / 7,
            "disease": (rows.num > 0).astype(int),
        }
    ).reset_index(drop=True)


@pytest.fixture
def exports(tmp_path):
    frames = {site: make_export(seed) for seed, site in enumerate(SITES)}
    for site, frame in frames.items():
        frame.to_csv(tmp_path / f"{site}.csv", index=False)
    return frames


def make_plan(**settings):
    # The prepared table is the oracle. A key of the content would hold out other rows of its export, and a recoded
    # variable that may have gaps would get a further level.
    settings = {"preparation": {"split_key": "none", "missing": "error"}, **settings}
    return hs.Plan(hs.FedAvg(rounds=2, cohort=3), hs.learners.Softmax(), **settings)


def by_file(dataset):
    return dataset.partition(hs.data.ByColumn("file"))


def train(plan, data=None):
    return hs.simulate(plan, data, progress=False)


@pytest.mark.slow(except_for=["pattern"])
@pytest.mark.parametrize("way", ["pattern", "sites", "frames", "parties", "option"])
def test_every_way_to_the_data_trains_the_model_of_the_prepared_table(way, exports, tmp_path):
    prepared = {site: prepare(frame) for site, frame in exports.items()}
    options = {"target": "disease", "codebook": CODEBOOK}
    expected = by_file(hs.data.load(prepared, **options))

    plan = make_plan(**STUDY)
    if way == "pattern":
        run = train(make_plan(**STUDY, data=hs.plan.DataSpec(f"csv:{tmp_path}/*.csv")))
    elif way == "sites":
        sites = {site: {"path": f"{tmp_path}/{site}.csv"} for site in SITES}
        run = train(make_plan(**STUDY, data=hs.plan.DataSpec("csv:", sites=sites)))
    elif way == "frames":
        run = train(plan, by_file(hs.data.load(exports)))
    elif way == "parties":
        run = train(plan, hs.data.from_parties({site: hs.data.load(frame) for site, frame in exports.items()}))
    else:
        run = train(plan, by_file(hs.data.load(exports, study=plan.study)))

    np.testing.assert_array_equal(run.params.flat, train(make_plan(target="disease"), expected).params.flat)


@pytest.mark.slow
def test_model_predicts_from_a_raw_table(exports, tmp_path):
    plan = make_plan(**STUDY, data=hs.plan.DataSpec(f"csv:{tmp_path}/*.csv"))
    hs.simulate(plan, folder=tmp_path / "run", progress=False)

    new = make_export(9).query("35 <= age <= 75 and chol > 0")
    new.drop(columns="num").rename(columns=str.upper).to_csv(tmp_path / "new.txt", sep=";", index=False)
    preprocessor = hs.data.Preprocessor.of(hs.data.load(exports, study=plan.study))
    expected = hs.data.load(prepare(new), target="disease", codebook=CODEBOOK).x

    assert set(preprocessor.columns) == {"age", "sex", "chol", "admitted", "discharged"}
    np.testing.assert_array_equal(preprocessor.transform(tmp_path / "new.txt"), expected)
    np.testing.assert_array_equal(preprocessor.transform(new), expected)
    assert len(hs.read_run(tmp_path / "run").predict(tmp_path / "new.txt")) == len(new)
    with pytest.raises(DataError, match="no column 'admitted'"):
        preprocessor.transform(new.drop(columns="admitted"))


def test_missing_value_codes_of_the_file_do_not_apply_to_variables(tmp_path):
    (tmp_path / "a.csv").write_text("chol,y\n0,1\n180,2\n260,1\n", encoding="utf-8")
    study = {"variables": {"high": "COALESCE(chol > 200, FALSE)"}, "features": ["high"]}
    dataset = hs.data.load(tmp_path / "a.csv", target="y", na_values="0", study=study)

    assert dataset.x.ravel().tolist() == [0, 0, 1]
    assert hs.data.Preprocessor.of(dataset).transform(tmp_path / "a.csv").ravel().tolist() == [0, 0, 1]


def test_default_features_leave_out_what_determines_the_target():
    frame = make_export(0)[["age", "chol", "num"]]
    dataset = hs.data.load(frame, target="num", study={"target": "high", "variables": {"high": "chol > 200"}})
    assert (dataset.features, dataset.classes) == (("age",), ("0", "1"))

    with pytest.raises(DataError, match="could give the target away"):
        hs.data.load(frame, target="num", study={"variables": {"disease": "num > 0"}})


def test_party_gets_the_levels_and_classes_that_it_lacks():
    frame = make_export(0).query("sex == 0 and num == 0")
    dataset = hs.data.load(frame, study=STUDY)
    assert dataset.classes == ("0", "1")
    assert dataset.mappings["sex"] == ("male", "female")


def test_levels_that_a_variable_inherits_do_not_count_as_declared():
    grade = pd.Categorical(["low", "high", "low", "high"], ["low", "medium", "high"], ordered=True)
    frame = pd.DataFrame({"grade": grade, "y": [0, 1, 0, 1]})
    dataset = hs.data.load(frame, target="y", study={"variables": {"copy": "grade"}, "features": ["copy"]})
    assert [name for name, _, _ in dataset.inferred_categories] == ["copy"]


def test_predefined_test_set_has_the_same_cohort(exports, tmp_path):
    dataset = hs.data.load(tmp_path / "north.csv", test=str(tmp_path / "south.csv"), study=STUDY)
    expected = hs.data.load(prepare(exports["south"]), target="disease", codebook=CODEBOOK)
    assert len(dataset) == len(prepare(exports["north"]))
    np.testing.assert_array_equal(dataset.test.x, expected.x)


def test_persons_follow_the_cohorts_rows():
    frame = pd.DataFrame({"mrn": list("aabbcc"), "age": [1, 50, 50, 50, 1, 50], "y": [0, 1, 0, 1, 0, None]})
    dataset = hs.data.load(frame, target="y", person="mrn", missing="drop", study={"cohort": {"c": "age > 9"}})
    _, persons = np.unique(dataset.persons, return_inverse=True)
    assert persons.tolist() == [0, 1, 1]


def test_query_reads_the_cohort_of_data_that_was_loaded_for_training(exports):
    data = by_file(hs.data.load(exports, study=STUDY))
    analysis = Analysis(query=Statistics(columns=("stay",)))
    with pytest.raises(DataError, match="same study cohort"):
        train(hs.Plan(analysis), data)
    with pytest.raises(DataError, match="same study cohort"):
        train(make_plan(), data)

    answer = train(hs.Plan(analysis, cohort=STUDY["cohort"], variables=STUDY["variables"]), data).results["server"]
    pooled = pd.concat(map(prepare, exports.values()))
    assert answer["count"]["stay"] == len(pooled)
    assert answer["mean"]["stay"] == pytest.approx(pooled.stay.mean())


def test_query_takes_a_cohort_from_named_arrays():
    iris = hs.data.load("sklearn:iris")
    plan = hs.Plan(
        Analysis(query=Statistics(columns=("area",))),
        cohort={"setosa": "target = 'setosa'"},
        variables={"area": '"petal length (cm)" * "petal width (cm)"'},
    )
    answer = train(plan, iris.partition(hs.data.IID(), parties=3)).results["server"]
    assert answer["mean"]["area"] == pytest.approx((iris.x[:50, 2] * iris.x[:50, 3]).mean(), rel=1e-6)


def test_training_without_a_table_is_rejected():
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3)
    with pytest.raises(DataError, match="table source"):
        train(make_plan(cohort={"setosa": "target = 'setosa'"}), data)


def test_party_without_a_cohort_row_is_named(exports):
    exports["south"]["age"] = 20
    with pytest.raises(DataError, match="no row of 'south'"):
        hs.data.load(exports, study=STUDY)


def test_dataset_with_a_study_can_be_pickled(exports):
    dataset = hs.data.load(exports, study=STUDY)
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(dataset)).x, dataset.x)


@pytest.mark.parametrize(
    "change",
    [
        {"cohort": {"nobody": "age > 200"}},
        {"variables": {**STUDY["variables"], "stay": "CASE WHEN age = 47 THEN 1 END"}},
        {"variables": {**STUDY["variables"], "stay": "POWER(age, 30)"}},
        {"variables": {**STUDY["variables"], "disease": "CASE WHEN age > 200 THEN TRUE END = TRUE"}},
    ],
)
def test_no_definition_causes_an_error_under_dp(change, exports, tmp_path):
    def load(study):
        dataset, report = load_source(tmp_path / "north.csv", {"study": study}, ReadContext.for_unit("example"))
        return dataset.features, dataset.classes, len(dataset) + report.skipped_rows

    assert load(STUDY | change) == load(STUDY)
