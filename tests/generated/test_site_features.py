"""Nodes and a rehearsal refuse a feature that names a site, and admit an ordinary constant."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.data.site.binding import Binding
from hansa.simulation.simulate import try_simulate
from tests.deployment.federation import drive
from tests.deployment.table_sites import start_sites
from tests.generated.rehearsals import POLICY

pytestmark = pytest.mark.slow

SITES = ("north", "south", "west")
TREES = 'protocol = { name = "boosting", rounds = 1 }\nlearner = { name = "boosted_trees", max_depth = 2 }'
SOFTMAX = 'protocol = { name = "fedavg", rounds = 1 }\nlearner = { name = "softmax" }'
NAMING = {
    "names": ([["a"], ["b"], ["c"]], TREES),
    "declared names": ([["a"], ["b"], ["c"]], TREES + '\ncodebook.unit.categories = ["a", "b", "c"]'),
    "codes with gaps": ([[1], [2, 2, 2, None], [3]], SOFTMAX),
}
ORDINARY = {
    "a women's hospital": ([["f"], ["F", "M"], ["f", "m", "x"]], TREES),
    "coded sex": ([[2], [1, 2], [1, 2]], SOFTMAX),
    "the same year": ([[2024], [2024], [2024]], TREES),
}


def write_plan(folder, values, job):
    rng = np.random.default_rng(0)
    for site, cells in zip(SITES, values, strict=True):
        table = {
            "unit": np.resize(cells, 120),
            "age": rng.integers(20, 90, 120),
            "died": rng.choice(["no", "yes"], 120),
        }
        pd.DataFrame(table).to_csv(folder / f"{site}.csv", index=False)

    head = 'target = "died"\naggregation = [{ name = "secure_sum" }]\ndata.source = "csv:*.csv"'
    (folder / "plan.toml").write_text(f"{head}\n{job}")
    return hs.Plan.load(folder / "plan.toml").for_parties(len(SITES))


async def run_on_nodes(folder, plan, per_site_output):
    bindings = {site: Binding(f"csv:{folder / site}.csv") for site in SITES}
    async with start_sites(folder, bindings, policy=replace(POLICY, per_site_output=per_site_output)) as fed:
        return await fed.end(await fed.submit(plan.to_toml()))


@pytest.mark.parametrize("case", [*NAMING, *ORDINARY])
def test_only_a_constant_that_no_other_site_has_is_refused(tmp_path, case):
    plan = write_plan(tmp_path, *(NAMING | ORDINARY)[case])
    rehearsal = " ".join(try_simulate(plan, progress=False).rehearsal)
    view = drive(run_on_nodes(tmp_path, plan, per_site_output=False))

    assert view.status == ("failed" if case in NAMING else "completed")
    for text in (rehearsal, view.cause):
        assert ("'unit' would name the site" in text) == (case in NAMING)


def test_owners_can_allow_it(tmp_path):
    plan = write_plan(tmp_path, *NAMING["names"])

    assert drive(run_on_nodes(tmp_path, plan, per_site_output=True)).status == "completed"
