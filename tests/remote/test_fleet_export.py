"""What ``hansa submit`` makes of a fleet's plan before it contacts the hub."""

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts import model_file
from hansa.cli.fleet.plan_devices import PlanDevices
from hansa.config.toml import tables_of
from hansa.core.params import Params
from hansa.deployment.worker.description import describe
from hansa.device.local_model import LocalModel, ModelGraphs
from hansa.device.task import LocalTraining
from hansa.errors import ConfigError
from hansa.fleet.protocols.exported import Exported
from hansa.plan.exported_learner import restore_learner
from hansa.privacy.lineage import load_lineage
from hansa.remote.fleet_export import export_model, list_warnings
from hansa.remote.plan_source import pack, read_source
from hansa.simulation.plan_data import load_data
from tests.fleet.phones import WITHOUT_DP, simulate, write_plan

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def with_own_import_path(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)  # so that the entry that a plan adds is removed afterwards


def pack_plan(folder, **tables):
    source = read_source(write_plan(folder, **tables), [], print)
    return pack(source, folder, False, print)


def test_hubs_plan_names_no_code_and_remembers_its_learner(tmp_path):
    text, files = pack_plan(tmp_path)

    described = describe(text)
    assert set(files) == {"untrained", "graphs"}
    assert set(described.summary.code) == set(described.files.values())
    assert described.summary.learner == "softmax"
    assert restore_learner(tables_of(text))["learner"]["name"] == "softmax"


def test_plan_without_data_asks_for_a_sample(tmp_path):
    with pytest.raises(ConfigError, match=r"no \[data\] table"):
        pack_plan(tmp_path, data=None)


def test_plan_with_a_code_bundle_is_told_that_it_needs_none(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "net.py").write_text("class Net: ...\n")

    with pytest.raises(ConfigError, match="needs no code bundle"):
        pack_plan(tmp_path, code="code", learner={"name": "torch", "model": "net:Net"})


def test_fetched_plan_cannot_be_submitted_as_it_is(tmp_path):
    text, _ = pack_plan(tmp_path)

    fetched = tables_of(text)

    with pytest.raises(ConfigError, match=r"\[learner.original\]"):
        pack_plan(tmp_path, protocol=fetched["protocol"], learner=fetched["learner"])


PRETRAINED_CODE = """
from torch import nn

def make_source():
    return nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 7))

def make_target():
    return nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 3))
"""


def test_pretrained_layers_start_the_model_as_in_a_simulation(tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "pretrained_nets.py").write_text(PRETRAINED_CODE)
    source_plan = write_plan(tmp_path, "source", learner={"name": "torch", "model": "pretrained_nets:make_source"})
    source = simulate(source_plan, folder=tmp_path / "source")
    tables = {
        "protocol": WITHOUT_DP | {"rounds": 1, "train": False},  # so that the simulation returns its initial model
        "learner": {"name": "torch", "model": "pretrained_nets:make_target"},
        "inputs": {"layers": "file:source/model.safetensors"},
    }
    simulated = simulate(write_plan(tmp_path, **tables))

    text, files = pack_plan(tmp_path, **tables)

    assert set(tables_of(text)["inputs"]) == {"model", "graphs"}
    uploaded = model_file.read(files["model"])
    np.testing.assert_array_equal(uploaded["0.weight"], source.params["0.weight"])
    np.testing.assert_array_equal(uploaded.flat, simulated.params.flat)

    # The layers were trained without DP, which the new model's guarantee must take into account.
    with files["model"].open("rb") as file:
        (ancestor,) = load_lineage(model_file.read_lineage(file), "model")
    assert ancestor.name.startswith("run source")
    assert ancestor.claims == ()


@pytest.mark.parametrize(("prefix", "omitted"), [("", ()), ("word-", ("features",))])
def test_tasks_do_not_carry_thousands_of_names(prefix, omitted, tmp_path):
    names = [f"{prefix}{index}" for index in range(6000)]
    rows = np.column_stack([np.random.default_rng(0).normal(size=(8, len(names))), np.arange(8) % 2])
    np.savetxt(tmp_path / "wide.csv", rows, delimiter=",", header=",".join([*names, "label"]), comments="", fmt="%.3g")
    (tmp_path / "plan.toml").write_text(f"""
        protocol = {{ name = "fleet", population = "phones", rounds = 1, cohort = 2 }}
        learner = {{ name = "softmax" }}
        data = {{ source = "csv:{tmp_path}/wide.csv", options = {{ target = "label" }}, partition = "iid", parties = 2 }}
    """)

    export = export_model(hs.Plan.load(tmp_path / "plan.toml"), "the plan")

    assert export.graphs.interface.features == ()
    assert export.graphs.interface.classes == ("0", "1")
    assert export.omitted_names == omitted


def test_every_party_scales_the_data_exactly_once(tmp_path):
    """A device's graphs scale its raw inputs, whereas the hub's test set holds scaled ones."""
    data = {"source": "csv:phones.csv?target=mode&party=phone&standardize=global"}
    plan = hs.Plan.load(write_plan(tmp_path, data=data))
    export = export_model(plan, "the plan")
    params = export.params + np.arange(export.params.size) / 10
    scaled = load_data(plan).shard(0).train.x
    expected = plan.learner.predict(params, scaled)

    assert export.graphs.describe().protocol == 2
    assert not any("each app must impute and scale" in warning for warning in list_warnings(export))

    inputs = {"untrained": export.params, "graphs": Params.of(export.graphs.to_tensors())}
    at_hub = Exported(original={}, optimizer=plan.learner.optimizer, batch_size=4).with_files(inputs, {})
    np.testing.assert_allclose(at_hub.predict(params, scaled), expected, atol=1e-5)

    x, *_ = PlanDevices(plan).get_data(0).examples(export.graphs.interface)
    on_device = LocalModel(ModelGraphs(export.graphs), params.flat, LocalTraining("sgd", (0.1,)), "run", 0)
    np.testing.assert_allclose(on_device.predict(x), expected, atol=1e-5)
    assert not np.array_equal(x, scaled)
