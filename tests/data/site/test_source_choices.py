"""An option that a site's source states wins over the plan's default, and yields to a value that the plan states."""

import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.preprocessing import StandardScaler

import hansa as hs
from hansa.cli.local.file_evaluation import evaluate_file
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.errors import DataError
from hansa.plan.plan import format_resolved
from hansa.remote.evaluation_plan import make_plan, read_finished_model
from tests.deployment.federation import drive
from tests.deployment.table_sites import start_sites

SITES = ("north", "south", "west")
FEATURES = ["age", "pulse"]
METHODS = {"softmax": "fedavg", "boosted_trees": "boosting"}

pytestmark = pytest.mark.filterwarnings("error:the plan replaces")


@pytest.fixture(autouse=True)
def tables(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    for site in SITES:
        table = pd.DataFrame({"age": rng.normal(60, 10, 200), "pulse": rng.normal(80, 20, 200)}).round(2)
        table["ill"] = (table.age + rng.normal(0, 5, 200) > 60).astype(int)
        table.assign(pulse=table.pulse.mask(table.index % 5 == 0)).to_csv(f"{site}.csv", index=False)
    return {site: pd.read_csv(f"{site}.csv") for site in SITES}


def parse_plan(*lines, learner="softmax"):
    head = f'target = "ill"\nprotocol = {{ name = "{METHODS[learner]}", rounds = 2 }}\nlearner = "{learner}"'
    return hs.plan.parse("\n".join([head, *lines]), {})[0]


def prepare(plan, options, test=0.0):
    """Return the shard of the node north, which reads the plan as a hub sends it."""
    received, _ = hs.plan.parse(format_resolved(plan), {})
    request = DataRequest.of(received, "client", "north")
    return prepare_site(Binding(f"csv:north.csv?{options}", test), request).examples.shard(0)


def assert_same_rows(actual, expected):
    np.testing.assert_allclose(np.sort(actual, axis=0), np.sort(np.asarray(expected), axis=0), rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("learner", METHODS)
def test_node_drops_the_rows_that_pandas_drops(tables, learner):
    plan = parse_plan(learner=learner)

    assert_same_rows(prepare(plan, "missing=drop").train.x, tables["north"].dropna()[FEATURES])
    assert_same_rows(prepare(plan, "").train.x, tables["north"][FEATURES])


@pytest.mark.parametrize("learner", METHODS)
@pytest.mark.parametrize("drops", [False, True])
def test_node_standardizes_as_scikit_learn_does(tables, learner, drops):
    features = tables["north"][FEATURES]
    complete = features.dropna() if drops else features.fillna(features.mean())

    shard = prepare(parse_plan(learner=learner), "standardize=party" + "&missing=drop" * drops)
    assert_same_rows(shard.train.x, StandardScaler().fit_transform(complete))


def test_node_imputes_for_trees_or_rejects_gaps_if_its_owner_says_so(tables):
    features = tables["north"][FEATURES]
    plan = parse_plan(learner="boosted_trees")
    assert_same_rows(prepare(plan, "missing=mean").train.x, features.fillna(features.mean()))

    with pytest.raises(DataError, match="missing"):
        prepare(plan, "missing=error")


@pytest.mark.parametrize("line", ['preparation.missing = "mean"', 'data.source = "csv:*.csv?missing=mean"'])
def test_value_that_the_plan_states_still_wins(line):
    with pytest.warns(UserWarning, match="the plan replaces the source's option missing=drop"):
        assert len(prepare(parse_plan(line), "missing=drop").train) == 200


@pytest.mark.parametrize("way", ["source", "sites", "loaded", "partitioned"])
def test_simulation_gives_the_model_of_the_complete_rows(tables, way):
    sites = ", ".join(f'{site} = {{ path = "{site}.csv", missing = "drop" }}' for site in SITES)
    lines = {
        "source": ['data.source = "csv:*.csv?missing=drop"'],
        "sites": [f'data = {{ source = "csv:", sites = {{ {sites} }} }}'],
    }
    complete = {site: table.dropna() for site, table in tables.items()}

    data = None
    clean = hs.data.load(complete)
    if way == "loaded":
        data = hs.data.load(tables, missing="drop")
    elif way == "partitioned":
        data = hs.data.load(tables["north"], target="ill", missing="drop").partition(hs.data.IID(), parties=2)
        clean = hs.data.load(complete["north"], target="ill").partition(hs.data.IID(), parties=2)

    run = hs.simulate(parse_plan(*lines.get(way, ())), data, progress=False)
    expected = hs.simulate(parse_plan(), clean, progress=False)
    np.testing.assert_allclose(run.params.flat, expected.params.flat, rtol=1e-5, atol=1e-6)


def test_evaluation_holds_out_the_same_rows_as_the_training(tables):
    plan = parse_plan('preparation.split_key = "none"')
    hs.simulate(plan, hs.data.load(tables, missing="drop"), folder="run", progress=False)
    evaluation = make_plan(read_finished_model(Path("run")), sites=SITES)

    held_out = prepare(plan, "missing=drop", test=0.2).test
    assert len(held_out) == 32
    assert_same_rows(prepare(evaluation, "missing=drop", test=0.2).test.x, held_out.x)
    assert evaluate_file(read_finished_model(Path("run")), Path("north.csv"), rows="held_out").rows == 32


def test_model_takes_gaps_if_one_site_keeps_them(tables):
    sites = 'north = { path = "north.csv", missing = "drop" }, south.path = "south.csv"'
    plan = parse_plan(f'data = {{ source = "csv:", sites = {{ {sites} }} }}')
    hs.simulate(plan, folder="run", progress=False)

    assert None not in hs.read_run("run").predict("west.csv")


@pytest.mark.slow
@pytest.mark.parametrize("options", ["missing=drop", "standardize=party"])
def test_run_on_nodes_follows_the_bindings_without_a_warning(tmp_path, options):
    bindings = {site: Binding(f"csv:{tmp_path / site}.csv?{options}") for site in SITES}

    async def scenario():
        async with start_sites(tmp_path / "federation", bindings) as fed:
            run = await fed.submit(parse_plan().for_parties(3).to_toml())
            return await fed.end(run), [fed.nodes[site].runs.review(run) for site in SITES]

    with warnings.catch_warnings(action="ignore"):
        view, reviews = drive(scenario())
    assert view.status == "completed", view.cause
    assert [warning for review in reviews for warning in review.warnings if "replaces" in warning] == []
