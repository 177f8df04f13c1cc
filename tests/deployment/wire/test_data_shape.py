"""Data shapes: a server without data can build the model, and parties with mismatched data are excluded by name."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa
from hansa.core.learner import Learner
from hansa.core.rng import Key
from hansa.data import IID, ByColumn, arrays, load
from hansa.data.federated import FederatedData
from hansa.data.forms import convert_form
from hansa.data.site.request import DataRequest
from hansa.deployment.wire.data_shape import DataShape, shape_of
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.review.measuring import measure
from hansa.deployment.worker.setup import add_plan_entries
from hansa.errors import DataError
from hansa.learners import MLP, Linear, Softmax
from hansa.plan import DataSpec, Plan, parse
from hansa.simulation.plan_data import load_data
from tests.deployment.federation import DATA, PLAN, drive, federation, iris


def unpartitioned(name: str) -> FederatedData:
    return load(name).partition(IID(), parties=1)


@pytest.mark.parametrize(
    ("learner", "source"),
    [(Softmax(), "sklearn:iris"), (MLP(hidden=(5,)), "sklearn:digits"), (Linear(), "sklearn:diabetes")],
    ids=["softmax", "mlp", "linear"],
)
def test_model_from_shape_equals_model_from_data(learner: Learner, source: str) -> None:
    data, key = unpartitioned(source), Key.root(3)
    model = learner.init(key, shape_of(data).example())
    assert model.layout == learner.init(key, data.example).layout
    assert np.array_equal(model.flat, learner.init(key, data.example).flat)


def test_dummy_example_contains_no_data() -> None:
    example = shape_of(unpartitioned("sklearn:iris")).example()
    assert len(example) == 0 and not example.base[0].any()


def test_measure_matches_dataset_shape() -> None:
    assert measure(Binding("sklearn:wine")).shape == shape_of(unpartitioned("sklearn:wine"))


@given(
    x=st.lists(st.integers(1, 5), min_size=1, max_size=3).map(tuple), classes=st.integers(2, 9), tokens=st.booleans()
)
def test_shape_round_trips_and_matches_arrays(x: tuple[int, ...], classes: int, tokens: bool) -> None:
    features = np.zeros((classes, *x), np.int64 if tokens else np.float32)
    shape = shape_of(arrays(features, np.arange(classes)).partition(IID(), parties=1, test=0.0))
    assert msgspec.json.decode(msgspec.json.encode(shape), type=DataShape) == shape
    assert (shape.features, shape.classes, shape.tokens) == (x, classes, tokens)
    assert shape.example().base[0].dtype == features.dtype


@pytest.mark.parametrize(
    "changes",
    [
        {"features": [0]}, {"features": [-4]}, {"features": [1 << 40]}, {"features": [1] * 9}, {"classes": -1},
        {"classes": 1 << 40}, {"names": "x" * 65}, {"tokens": 1}, {"more": 1},
    ],
)  # fmt: skip
def test_rejects_out_of_range_shape(changes: dict[str, object]) -> None:
    valid = {"features": [4], "tokens": False, "targets": [], "classes": 3, "names": ""}
    msgspec.convert(valid, DataShape)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({**valid, **changes}, DataShape)


def test_huge_shape_is_rejected_before_allocation() -> None:
    with pytest.raises(DataError, match="data shape too large"):
        DataShape((1 << 20, 1 << 20), False, (), 1 << 20, "").example()


def test_mismatched_features_and_names_are_reported() -> None:
    iris_, wine = (measure(Binding(f"sklearn:{name}")).shape for name in ("iris", "wine"))
    iris_.require_same(iris_)
    with pytest.raises(DataError, match=r"features of shape \(13,\)"):
        wine.require_same(iris_)
    with pytest.raises(DataError, match="class names"):
        msgspec.structs.replace(iris_, names="0" * 64).require_same(iris_)


def test_mismatched_encodings_are_reported(tmp_path: Path) -> None:
    def shape(rows: str, options: str = "") -> DataShape:
        (tmp_path / "t.csv").write_text("age,city,y\n" + rows)
        return measure(Binding(f"csv:{tmp_path}/t.csv?target=y&categories=ordinal{options}")).shape

    first = shape("1,ghent,0\n2,oslo,1\n")
    first.require_same(shape("9,oslo,0\n5,ghent,1\n"))
    with pytest.raises(DataError, match="feature column 2 of its table has different categories or a different scale"):
        shape("1,athens,0\n2,ghent,1\n").require_same(first)
    with pytest.raises(DataError, match=r"standardize=party, but .* standardize=none"):
        shape("1,ghent,0\n2,oslo,1\n", "&standardize=party").require_same(first)
    with pytest.raises(DataError, match="standardize=global needs"):
        shape("1,ghent,0\n2,oslo,1\n", "&standardize=global")


CITIES = ["athens", "ghent", "oslo", "bergen"]
CODEBOOK = f"\n[codebook]\ncity.categories = {CITIES}\ndose = {{ fill = 4.0, mean = 4.5, deviation = 3.0 }}\n"
OPTIONS = {"target": "sick", "missing": "mean", "split_by": "time"}


def tables(folder: Path, plan: Plan) -> tuple[FederatedData, dict[str, Binding]]:
    """Return the data of four nodes in a simulation, and each node's binding to its own table."""
    for node in range(4):
        rows = [f"{CITIES[(node + row % 2) % 4]},{row or ''},{row % 2}" for row in range(10)]
        (folder / f"node-{node}.csv").write_text("\n".join(["city,dose,sick", *rows]))
    spec = DataSpec(f"csv:{folder}/node-*.csv", ByColumn("file"), options=OPTIONS)
    simulated = load_data(replace(plan, data=spec))
    return simulated, {name: Binding(f"csv:{folder}/{name}.csv", options=OPTIONS) for name in simulated.names}


def test_node_applies_plan_codebook_like_simulator(tmp_path: Path) -> None:
    plan = parse(PLAN.format(name="fedavg") + CODEBOOK, {})[0]
    assert parse(plan.to_toml(), {})[0] == plan
    simulated, bound = tables(tmp_path, plan)
    simulated = convert_form(
        simulated, DataRequest.of(plan).get_form_of(simulated)
    )  # as a simulation does at its start

    for index, binding in enumerate(bound.values()):
        shard = load_serialized(add_plan_entries(binding.plain(plan.codebook), plan), many=True)
        np.testing.assert_array_equal(shard.train.x, simulated.shard(index).train.x)


@pytest.mark.slow
def test_hub_without_data_matches_simulation(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            fed.hub.runs.running._settings = replace(fed.hub.settings, data={})
            run = await fed.submit(PLAN.format(name="fedavg"))
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert not any("test_accuracy" in str(event.text) for event in await fed.events(run))
            oracle = hansa.simulate(parse(PLAN.format(name="fedavg"), {})[0], iris())
            assert oracle.params is not None
            np.testing.assert_allclose(fed.model(run).flat, oracle.params.flat, atol=1e-6)

    drive(scenario())


@pytest.mark.parametrize("least", [0, 3])
@pytest.mark.slow
def test_party_with_mismatched_features_is_excluded(tmp_path: Path, least: int) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            outlier = fed.nodes["node-2"]
            outlier.settings = replace(outlier.settings, data={DATA: Binding("sklearn:wine")})
            run = await fed.submit(PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 3"), least=least)
            view = await fed.end(run)
            texts = " ".join(event.text for event in await fed.events(run))
            assert "node-2 is excluded: its table has the column 'alcohol'" in texts
            if least:
                assert view.status == "completed", view.cause
            else:
                assert (view.status, view.party) == ("failed", "node-2") and "features" in view.cause

    drive(scenario())


@pytest.mark.slow
def test_unreadable_data_refusal_hides_path(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            outlier = fed.nodes["node-1"]
            outlier.settings = replace(outlier.settings, data={DATA: Binding("csv:/nowhere/secret.csv")})
            view = await fed.end(await fed.submit(PLAN.format(name="fedavg")))
            assert (view.status, view.party) == ("failed", "node-1")
            assert "cannot be used" in view.cause and "secret" not in view.cause

    drive(scenario())


def test_tables_agree_in_any_case_but_not_in_any_unit(tmp_path: Path) -> None:
    def measure_table(text: str, target: str = "ill") -> DataShape:
        (tmp_path / "t.csv").write_text(text, "utf-8")
        return measure(Binding(f"csv:{tmp_path}/t.csv?target={target}", test=0.0)).shape

    clean = measure_table("bmi,mass,city,ill\n20,60,genève,no\n30,70,oslo,yes\n")
    metric = measure_table("BMI,MASS,CITY,ILL\n20,60 kg,GENÈVE,NO\n30,70 kg,OSLO,YES\n", "ILL")
    imperial = measure_table("BMI,Mass,City,ill\n20,130 lb,Genève,No\n30,150 lb,Oslo,Yes\n")
    assert clean == clean.without_spelling()
    for shape in (metric, imperial):
        shape.require_same(clean)
        shape.require_same(metric)
    with pytest.raises(DataError, match="different categories"):
        measure_table("BMI,MASS,CITY,ILL\n20,60,BERN,NO\n30,70,OSLO,YES\n").require_same(clean)
    shapes = [imperial, clean, metric, metric]
    clean.require_same_units(shapes)
    metric.require_same_units(shapes)
    with pytest.raises(DataError, match="another unit"):
        imperial.require_same_units(shapes)
