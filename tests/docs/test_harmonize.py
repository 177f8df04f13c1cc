"""The plans of the tutorial "Harmonize three sites' exports" give the same results on real nodes as in a simulation."""

import asyncio
import runpy
import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from docs.tools.replay.steps import File, read_steps
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.wire.catalogue import ListNodes
from hansa.deployment.worker.data import binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import ConfigError
from tests.deployment.federation import ANYTHING, drive, federation, rename_parties

pytestmark = [pytest.mark.slow, pytest.mark.essential]

PAGE = Path(__file__).parents[2] / "docs" / "analyse" / "cohorts.md"
SITES = ("leeds", "bremen", "tartu")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    for step in read_steps(PAGE.read_text(encoding="utf-8")):
        if isinstance(step, File):
            (tmp_path / step.name).write_text(step.text, encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def bind_sites(folder, plan):
    """Return each site's binding: Bremen's as the page gives it, and the others' with their mappings from the plan."""
    tables = {}
    for site, options in plan.data.sites.items():
        tables[site] = {"source": f"csv:{options['path']}", "columns": options["columns"]}
    tables["bremen"] = tomllib.loads((folder / "bremen.toml").read_text(encoding="utf-8"))["data"]["hearts"]

    settings = {"test": 0.0, "publish": ["age", "chol", "sex", "disease"]}
    return {site: binding.resolve_paths(binding.read(table | settings), folder) for site, table in tables.items()}


def test_nodes_give_the_results_of_the_simulation(folder, monkeypatch):
    # The nodes share the hub's event loop here, and calibrating their noise would block it past the submitter's timeout.
    monkeypatch.setattr("hansa.deployment.worker.inline._run_inline", asyncio.to_thread)
    monkeypatch.setenv("HANSA_HOME", str(folder / "homes" / "hub"))
    runpy.run_path("exports.py")
    query = hs.Plan.load("describe.toml")
    bindings = bind_sites(folder, query)

    # With full batches, the order in which a simulation and a node hold the rows does not matter.
    training = hs.Plan(
        hs.FedAvg(rounds=3, cohort=3),
        hs.learners.Softmax(batch_size=1000),
        data=replace(query.data, test=0.0),
        cohort=query.cohort,
        variables={"age10": "(age - 55) / 10", "band": {"from": "chol", "cut": [0, 200, 240, 999]}},
        target="disease",
        features=["age10", "band", "sex"],
    )
    private = replace(
        training,
        learner=hs.learners.Softmax(batch_size=32),
        privacy=hs.privacy.PrivacyBudget(epsilon=3.0, unit="example"),
        codebook={
            "age10": {"range": [-4, 5]},
            "sex": {"categories": ["female", "male"]},
            "disease": {"categories": ["no", "yes"]},
        },
    )
    results = {}

    def submit():
        consortium = hs.connect()
        results["query"] = consortium.submit(query, "hearts").result(progress=False)
        results["training"] = consortium.submit(training, "hearts").result(progress=False)

        # Under DP, a cohort that nobody is in must end like any other.
        for name, cohort in {"private": private.cohort, "empty": {"nobody": "age > 200"}}.items():
            results[name] = consortium.submit(replace(private, cohort=cohort), "hearts").result(progress=False)

        with pytest.raises(ConfigError, match="'Geburt'"):
            consortium.submit(replace(query, cohort={"old": "YEAR(Geburt) < 1940"}), "hearts").result(progress=False)

    async def scenario():
        parties = rename_parties(hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3), SITES)
        async with federation(folder / "homes", parties, start=[]) as fed:
            (fed.folder / "hub" / "address").write_text(str(fed.address))
            for site in SITES:
                fed.workers[site] = InlineWorkers(load_serialized)
                await fed.start_node(site, NodeSettings({"hearts": bindings[site]}, ANYTHING))

            def list_nodes():
                return fed.hub.directory.list_nodes("operator", "", ListNodes()).nodes

            await fed.until(lambda: all(node.datasets for node in list_nodes()))
            await asyncio.to_thread(submit)

    drive(scenario(), 600)

    assert str(results["query"].answer) == str(hs.simulate(query, progress=False).results["server"])

    assert len(results["empty"].history) == len(results["private"].history)
    assert np.isfinite(results["empty"].params.flat).all()

    simulated = hs.simulate(training, progress=False)
    np.testing.assert_allclose(results["training"].params.flat, simulated.params.flat, atol=1e-5)
    assert list(results["training"].predict("new.csv")) == list(simulated.predict("new.csv")) == ["no", "yes"]
