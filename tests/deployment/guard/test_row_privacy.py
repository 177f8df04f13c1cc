"""A node keeps the neighbouring relation of example-level DP for its own table."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from hansa.data.site.request import DataRequest
from hansa.deployment.worker.data import binding, loading
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import DATA, drive, federation

pytestmark = [pytest.mark.slow, pytest.mark.essential]

PLAN = """
[protocol]
name = "fedavg"
rounds = 1
cohort = 1
[learner]
name = "softmax"
dp_sgd = { noise_multiplier = 1.0 }
[preparation]
missing = "error"  # a codebook's range would scale the doses, by which the test knows the rows
"""


def test_node_splits_per_row_and_refuses_fitted_steps(tmp_path):
    rows = [f"{number},{'ab'[number % 2]}" for number in range(300)]
    (tmp_path / "full.csv").write_text("\n".join(["dose,label", *rows]))
    (tmp_path / "reduced.csv").write_text("\n".join(["dose,label", *rows[1:]]))
    trained = []

    def load(table, many):
        shard = loading.load_serialized(table, many)
        trained.append(set(np.ravel(shard.train.x).tolist()))
        return shard

    def bind(file, query=""):
        return binding.Binding(f"csv:{tmp_path / file}?target=label{query}", classes=("a", "b"))

    async def scenario():
        async with federation(tmp_path / "homes", start=[]) as fed:
            fed.workers["node-0"] = InlineWorkers(load)
            await fed.start_node("node-0")
            node = fed.nodes["node-0"]

            async def run(bound):
                node.settings = replace(node.settings, data={DATA: bound})
                return await fed.end(await fed.submit(PLAN, parties=["node-0"], server="node-0"))

            for file in ("full.csv", "reduced.csv"):
                view = await run(bind(file))
                assert view.status == "completed", view.cause
            refused = await run(bind("full.csv", "&split_by=time"))
            assert "split_by=time" in node.runs.review(refused.run).problem

    drive(scenario())
    full, reduced = filter(None, trained)
    assert full ^ reduced <= {0.0} and 150 < len(full) < 300
    public = loading.load(bind("full.csv"), True, DataRequest(dp_unit="example"))
    assert full != set(np.ravel(public.train.x).tolist()), "the node must key the split with its secret"
