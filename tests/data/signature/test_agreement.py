"""Sites describe their tables, the descriptions are merged, and each site encodes its rows by the result."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.model_artifact import ModelArtifact
from hansa.core.table.run_schema import RunSchema
from hansa.data.signature.agreement import agree
from hansa.data.signature.from_schema import build_signature, explain_undisclosed, list_limits
from hansa.data.site.request import AS_BOUND, DataRequest
from hansa.deployment.worker.data.binding import SIGNATURE, Binding, make_schema_entries
from hansa.deployment.worker.data.loading import load
from hansa.deployment.worker.data.output_checks import OUTPUT_CHECKER
from hansa.deployment.worker.review.measuring import measure
from hansa.errors import ConfigError
from hansa.export import export
from tests.data.signature.binding import bind

FLOOR = {OUTPUT_CHECKER: {"min_rows": 5}}


def describe(binding: Binding, request: DataRequest = AS_BOUND, **arguments: Any) -> RunSchema:
    schema = measure(binding, request, entries=FLOOR, **arguments).shared
    assert isinstance(schema, RunSchema)
    return schema


def merge(**bindings: Binding) -> RunSchema:
    schema, mismatches = agree({site: describe(binding) for site, binding in bindings.items()})
    assert schema is not None and not mismatches
    return schema


def encode(binding: Binding, schema: RunSchema, request: DataRequest = AS_BOUND) -> tuple[Any, Any]:
    """Return the features and labels of a site's rows, sorted by age."""
    train = load(binding, True, request, entries=FLOOR | make_schema_entries(schema)).train
    order = np.argsort(train.x.max(axis=1), kind="stable")
    return train.x[order], train.y[order]


def test_order_and_case_need_no_name(tmp_path: Path) -> None:
    north = bind(tmp_path / "north.csv", share=())
    south = bind(tmp_path / "south.csv", ("day", "ICU"), classes=("no", "Yes"), header="SICK,WARD,AGE", share=())
    schema = merge(north=north, south=south)

    sent = msgspec.json.encode([describe(north), describe(south)]).lower()
    assert not any(f'"{name}"'.encode() in sent for name in ("age", "ward", "sick", "day", "icu", "yes"))
    for expected, actual in zip(encode(north, schema), encode(south, schema), strict=True):
        np.testing.assert_array_equal(actual, expected)
    assert "share" in explain_undisclosed(schema)


@pytest.mark.parametrize(("people", "is_shared"), [(4, False), (5, True)])
def test_a_level_leaves_only_if_enough_people_hold_it(tmp_path: Path, people: int, is_shared: bool) -> None:
    visits = [f"{100 + visit % people},50.5,hospice,dying" for visit in range(12)]
    binding = bind(tmp_path / "a.csv", header="mrn,age,ward,sick", rare=visits, person="mrn")

    sent = msgspec.json.encode(describe(binding))
    assert (b"hospice" in sent, b"dying" in sent) == (is_shared, is_shared)
    assert b"icu" in sent and b"mrn" not in sent


def test_nothing_inferred_leaves_under_differential_privacy(tmp_path: Path) -> None:
    inferred = describe(bind(tmp_path / "a.csv"), DataRequest(dp_unit="example"))
    assert inferred.columns[1].levels.disclosed == inferred.classes.disclosed == []

    codebook = {"ward": {"categories": ["icu", "day", "hospice"]}}
    declared = describe(bind(tmp_path / "b.csv", options={"codebook": codebook}), DataRequest(dp_unit="example"))
    assert declared.columns[1].levels.names == ("icu", "day", "hospice")


def test_a_row_in_place_of_a_header_is_not_shared(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("Ada Smith,icu,yes\n" + "Bo,day,no\nCy,icu,yes\n" * 9)
    sent = msgspec.json.encode(describe(Binding(f"csv:{tmp_path}/a.csv?target=yes")))
    assert b"Ada" not in sent


def test_a_level_that_is_rare_at_one_site_is_named_by_another(tmp_path: Path) -> None:
    north = bind(tmp_path / "north.csv", rare=["99.5,HOSPICE,yes"])
    schema = merge(north=north, south=bind(tmp_path / "south.csv", ("hospice", "surgery")))

    assert build_signature(schema).features == ["age", "ward=day", "ward=hospice", "ward=icu", "ward=surgery"]
    assert encode(north, schema)[0][-1].tolist() == [99.5, 0, 1, 0, 0]


@pytest.mark.filterwarnings("ignore:a constant feature")
@pytest.mark.parametrize("share", [None, ()])
@pytest.mark.parametrize("wards", [("day", "icu"), ("icu",), ("no", "yes"), ("9", "10")])
@pytest.mark.parametrize("options", [{}, {"drop_first": True}, {"categories": "ordinal"}, {"standardize": "party"}])
def test_one_persons_level_changes_nothing_that_a_site_reports(tmp_path, share, wards, options):
    options = {"encode": "ward", "missing": "mean", **options}
    reports = set()
    for number, ward in enumerate([wards[0], "burns", "zoster", ""]):
        binding = bind(tmp_path / f"{number}.csv", wards, rare=[f"99.5,{ward},yes"], options=options, share=share)
        measured = measure(binding, entries=FLOOR)
        features, _ = encode(binding, merge(north=binding))
        reports.add(msgspec.json.encode([measured.shape, measured.shared, features.shape]))

    assert len(reports) == 1


@pytest.mark.parametrize("share", [None, ()])
def test_rare_levels_become_zeros_and_only_their_owner_is_told(tmp_path, share):
    north = bind(tmp_path / "north.csv", rare=["99.5,hospice,yes"], share=share)
    south = bind(tmp_path / "south.csv", ("DAY", "ICU"), rare=["99.5,BURNS,yes"], share=share)
    schema = merge(north=north, south=south)

    for binding in (north, south):
        assert encode(binding, schema)[0][-3:].tolist() == [[34.5, 1, 0], [35.5, 0, 1], [99.5, 0, 0]]
    (note,) = measure(north, entries=FLOOR).warnings
    assert "'ward'" in note and "an empty cell counts as the category 'missing'" in note


def test_a_site_whose_levels_are_all_rare_adds_none(tmp_path):
    north = bind(tmp_path / "north.csv", [f"ward {number}" for number in range(17)] + ["icu"])
    west = bind(tmp_path / "west.csv", [f"unit {number}" for number in range(12)])
    assert describe(north) == describe(west)

    schema = merge(north=north, south=bind(tmp_path / "south.csv"))
    assert encode(north, schema)[0][-2:].tolist() == [[34.5, 0, 0], [35.5, 0, 1]]

    schema = merge(north=north, west=west)
    assert build_signature(schema).features == ["age", "ward=(none)"] and not explain_undisclosed(schema)
    assert not encode(north, schema)[0][:, 1].any()


def test_a_rare_level_does_not_keep_truth_values_from_matching(tmp_path):
    north = bind(tmp_path / "north.csv", ("no",), rare=["99.5,yes,yes"])
    south = bind(tmp_path / "south.csv", ("N", "Y"), rare=["99.5,perhaps,yes"])
    schema = merge(north=north, south=south, west=bind(tmp_path / "west.csv", ("no", "yes")))

    assert encode(north, schema)[0][-2:].tolist() == [[35.5, 1, 0], [99.5, 0, 1]]
    assert encode(south, schema)[0][-2:].tolist() == [[35.5, 0, 1], [99.5, 0, 0]]


def test_a_new_rare_level_does_not_stop_an_existing_model(tmp_path):
    entries = FLOOR | {SIGNATURE: str(tmp_path / "run")}
    before = bind(tmp_path / "before.csv")
    load(before, True, entries=entries)

    after = bind(tmp_path / "after.csv", rare=["99.5,hospice,yes"])
    assert measure(after, entries=entries).shared == measure(before, entries=entries).shared
    with pytest.raises(hs.errors.DataError, match="hospice"):
        measure(bind(tmp_path / "frequent.csv", ("day", "hospice")), entries=entries)


def test_a_servers_test_set_may_hold_a_level_that_the_sites_omit(tmp_path):
    north = bind(tmp_path / "north.csv", rare=["99.5,hospice,yes"])
    shard = load(replace(north, test=0.5), False, entries=make_schema_entries(merge(north=north)))
    assert shard.features == ("age", "ward=day", "ward=icu")


def test_a_category_that_the_plan_does_not_list_stays_zero_in_another_order(tmp_path: Path) -> None:
    options = {"codebook": {"ward": {"categories": ["day", "icu"]}}, "codebook_mismatch": "adjust"}
    north = bind(tmp_path / "north.csv", options=options)
    south = bind(tmp_path / "south.csv", header="ward,age,sick", rare=["burns,99.5,no"], options=options)

    with pytest.warns(UserWarning, match="burns"):
        assert encode(south, merge(north=north, south=south))[0][-1].tolist() == [99.5, 0, 0]


@pytest.mark.slow
def test_each_site_keeps_the_declared_order_of_the_levels_that_it_lacks(tmp_path: Path) -> None:
    pd = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    bindings = {}
    for site, pains in {"north": ["low", "medium"], "south": ["low", "high"]}.items():
        pain = pd.Categorical(pains * 10, ["low", "medium", "high"], ordered=True)
        pd.DataFrame({"pain": pain, "sick": ["no", "yes"] * 10}).to_parquet(tmp_path / f"{site}.parquet")
        bindings[site] = Binding(f"parquet:{tmp_path / site}.parquet?target=sick&categories=ordinal", test=0.0)

    schema = merge(**bindings)
    assert schema.columns[0].levels.names == ("low", "medium", "high")
    assert set(encode(bindings["south"], schema)[0].ravel()) == {0, 2}


def test_a_model_skips_incomplete_rows_instead_of_imputing_from_new_ones(tmp_path: Path) -> None:
    schema = merge(north=bind(tmp_path / "north.csv", rare=[",icu,no"], options={"missing": "mean"}))
    (tmp_path / "new.csv").write_text("age,ward\n1,icu\n,icu\n")

    assert "fill" not in str(build_signature(schema).recipe) and "'age'" in list_limits(schema)[0]
    with pytest.raises(hs.errors.DataError, match="missing values"):
        hs.data.Preprocessor(build_signature(schema).recipe).transform(tmp_path / "new.csv")


@pytest.mark.slow
@pytest.mark.parametrize("learner_name", ["softmax", "sklearn"])
def test_a_declared_fill_applies_although_another_column_has_none(tmp_path: Path, learner_name: str) -> None:
    onnxruntime = pytest.importorskip("onnxruntime")
    options = {"missing": "mean", "codebook": {"dose": {"fill": 2.0}}}
    north = bind(tmp_path / "north.csv", ("day", "icu", ""), header="age,dose,ward,sick", options=options)
    schema = merge(north=north)
    signature = build_signature(schema)
    assert signature.features == ["age", "dose", "ward=day", "ward=icu", "ward=missing"]

    learner = hs.learners.Softmax()
    if learner_name == "sklearn":
        learner = hs.learners.Sklearn(pytest.importorskip("sklearn.linear_model").LogisticRegression())
    data = hs.data.arrays(*encode(north, schema)).partition(hs.data.IID(), parties=1)
    params = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=1), learner), data).params
    model = ModelArtifact(learner, params, signature, tmp_path)

    new = tmp_path / "new.csv"
    new.write_text("age,dose,ward\n1,,icu\n,5,icu\n3,5,\n")
    assert model.transform(new).tolist() == [[1, 2, 0, 1, 0], [3, 5, 0, 0, 1]]
    assert [prediction is None for prediction in model.predict(new)] == [False, True, False]

    # An export must not invent a value for the column that has no fill.
    rows = np.array([[1, 2, 0, 1, 0], [1, np.nan, 0, 1, 0], [np.nan, 5, 0, 1, 0]], np.float32)
    if learner_name == "sklearn":
        export(model, tmp_path / "model.skops")
        with pytest.raises(ValueError, match="NaN"):
            pytest.importorskip("skops.io").load(tmp_path / "model.skops").predict(rows[2:])
    else:
        export(model, tmp_path / "model.onnx")
        stated, filled, unfilled = onnxruntime.InferenceSession(tmp_path / "model.onnx").run(None, {"features": rows})[
            0
        ]
        np.testing.assert_allclose(filled, stated)
        assert np.isnan(unfilled).all()


@pytest.mark.parametrize(
    ("difference", "words"),
    [
        ({"header": "age,ward,sick,bmi"}, ["'bmi'", "drop="]),
        ({"header": "age,sick"}, ["lacks", "'ward'", "features"]),
        ({"header": "years,ward,sick"}, ["'years'", "'age'", "rename"]),
        ({"header": "age,sick", "share": ()}, ["share"]),
        ({"wards": ("3", "4")}, ["'ward' holds numbers", "codebook"]),
        ({"wards": ("day", "burns"), "share": ("columns",)}, ["categories of column 'ward'", "codebook"]),
        ({"classes": ("0.5", "1.5")}, ["'sick'", "task="]),
        ({"options": {"categories": "ordinal"}}, ["categories=ordinal"]),
        ({"options": {"codebook": {"age": {"mean": 3.0}}}}, ["'age'", "codebook"]),
    ],
)
def test_a_mismatch_names_the_column_and_the_remedy(
    tmp_path: Path, difference: dict[str, Any], words: list[str]
) -> None:
    sites = {site: describe(bind(tmp_path / f"{site}.csv")) for site in ("north", "south")}
    schema, mismatches = agree({"east": describe(bind(tmp_path / "east.csv", **difference)), **sites})

    assert list(mismatches) == ["east"] and all(word in mismatches["east"] for word in words), mismatches
    assert schema == agree(sites).schema


def test_other_units_are_a_mismatch(tmp_path: Path) -> None:
    sites = {}
    for site, unit in {"east": "kg", "north": "kg", "south": "lb"}.items():
        (tmp_path / f"{site}.csv").write_text("mass,sick\n" + f"70 {unit},no\n81 {unit},yes\n" * 5)
        sites[site] = describe(Binding(f"csv:{tmp_path / site}.csv?target=sick"))

    assert "'mass' is in 'lb'" in agree(sites).mismatches["south"]


def test_an_existing_model_gains_no_level(tmp_path: Path) -> None:
    earlier = merge(north=bind(tmp_path / "north.csv"))
    sites = {
        "east": describe(bind(tmp_path / "east.csv", ("ICU",), header="ward,age,sick")),
        "west": describe(bind(tmp_path / "west.csv", ("icu", "burns"))),
    }

    schema, mismatches = agree(sites, earlier)
    assert build_signature(schema) == build_signature(earlier)
    assert list(mismatches) == ["west"] and "'burns'" in mismatches["west"]


def test_a_schema_cannot_probe_the_rows_under_differential_privacy(tmp_path: Path) -> None:
    """The outcome must be the same whether or not anyone holds the level that the hub's schema omits."""
    schema = merge(north=bind(tmp_path / "north.csv"))
    options = {"codebook": {"ward": {"categories": ["day", "hospice", "icu"]}}}
    for rare in ([], ["99.5,hospice,yes"]):
        with pytest.raises(ConfigError, match="'ward' has a category") as error:
            encode(bind(tmp_path / "south.csv", rare=rare, options=options), schema, DataRequest(dp_unit="example"))
        assert "hospice" not in str(error.value)


@pytest.mark.parametrize("change", [{"ranks": [0, 0]}, {"names": ["a", "a"]}, {"names": ["a"], "ranks": [0]}])
def test_an_inconsistent_schema_is_not_decoded(change: dict[str, Any]) -> None:
    names = {"names": ["a", "b"], "ranks": [0, 1], "digest": ""}
    msgspec.convert({"names": names, "columns": [{}, {}]}, RunSchema)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"names": names | change, "columns": [{}, {}]}, RunSchema)
