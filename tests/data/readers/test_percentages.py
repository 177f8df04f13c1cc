"""A percent sign is a unit. A model of 0.8.0 or earlier read 35% as 0.35, and keeps that scale."""

import pytest
from msgspec import structs

import hansa as hs
from hansa.core.table.run_schema import ColumnSchema, RunSchema
from hansa.data.readers import inference_rows
from hansa.data.signature.alignment import align
from hansa.data.signature.from_schema import build_signature
from hansa.data.signature.signature import describe
from hansa.data.signature.vocabularies import make_vocabulary
from hansa.errors import DataError

STORED_RECIPE = {
    "columns": ["ef"],
    "reading": {"target": "", "codebook": {"ef": {}}},
    "durations": "hours",
    "detected": {"0": {"columns": {"ef": {"unit": "%"}}}},
}
"""As 0.8.0 wrote it."""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "t.csv").write_text("ef,ill\n35%,1\n60.5%,0\n")
    return tmp_path / "t.csv"


def encode(source, recipe):
    _, x, _ = inference_rows.read(source, recipe, float64=True)
    return x.ravel().tolist()


def test_percentage_keeps_its_number(path):
    data = hs.data.load(path, target="ill")

    assert data.raw.table["ef"].to_list() == [35, 60.5]
    assert encode(path, data.recipe) == [35, 60.5]
    assert encode({"ef": "35 %"}, data.recipe) == encode({"ef": 35}, data.recipe) == [35]


def test_stored_recipe_keeps_its_scale(path):
    assert encode(path, STORED_RECIPE) == [0.35, 0.605]
    assert encode({"ef": "35,0 %"}, STORED_RECIPE) == encode({"ef": 0.35}, STORED_RECIPE) == [0.35]


def test_stored_variable_keeps_its_scale(path):
    variables = {"definitions": [["reduced", "CASE WHEN ef < 0.4 THEN 1 ELSE 0 END"]], "categorical": []}
    reading = {"target": "", "codebook": {"reduced": {}}}

    assert encode(path, STORED_RECIPE | {"columns": ["reduced"], "reading": reading, "variables": variables}) == [1, 0]


@pytest.mark.parametrize(("unit", "expected"), [("%", [0.35, 0.605]), ("percent", [35, 60.5])])
def test_schema_at_a_hub_keeps_its_scale(path, unit, expected):
    schema = RunSchema(make_vocabulary(["ef"], are_columns=True), (ColumnSchema(unit=unit),))

    assert encode(path, build_signature(schema).recipe) == expected


def test_stored_model_does_not_train_on_another_scale(path):
    data = hs.data.load(path, target="ill").partition(hs.data.IID(), parties=1, test=0.0)
    signature = describe(data)
    assert align(data, signature) is data

    with pytest.raises(DataError, match=r"'ef' holds percentages, .* the model read it as 0\.35"):
        align(data, structs.replace(signature, recipe=STORED_RECIPE))
