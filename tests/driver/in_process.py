"""An in-process federation for drivers: its nodes read their own tables, and the last one is also the coordinator."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace

import numpy as np

from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.node.review.sections import review_run
from hansa.deployment.worker.data import loading
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import ANYTHING, DATA, federation
from tests.deployment.node.reviews import flatten

COORDINATOR = "node-3"
OWNER = "node-0"
"""The node whose policy a test can change."""
POLICY = replace(ANYTHING, allowed_imports=("*",))


def write_table(path, seed=0, rows=160):
    """Write a table whose ``dose`` has gaps, and whose ``age`` float32 cannot hold."""
    rng = np.random.default_rng(seed)
    lines = ["age,dose,city,sick"]
    for row in range(rows):
        dose = "" if row % 8 == 0 else f"{rng.uniform(0, 10):.2f}"
        lines.append(f"{rng.uniform(20, 80):.10f},{dose},{rng.choice(['oslo', 'riga'])},{rng.choice(['no', 'yes'])}")
    path.write_text("\n".join(lines) + "\n")
    return f"csv:{path}"


@asynccontextmanager
async def table_federation(folder, *, offers_path=False, **owner_settings):
    """Yield a federation of four nodes, each with the table ``NAME.csv`` in ``folder``."""
    async with federation(folder, start=()) as fed:
        for seed, name in enumerate(fed.names):
            binding = Binding(write_table(folder / f"{name}.csv", seed), options={"target": "sick", "missing": "mean"})
            if offers_path:
                binding = Binding(f"site:{folder / name}.csv")
            policy = replace(POLICY, **owner_settings) if name == OWNER else POLICY
            fed.workers[name] = InlineWorkers(loading.load_serialized)
            await fed.start_node(name, NodeSettings(data={DATA: binding}, policy=policy))
        yield fed


async def read_review(fed, run):
    """Return the text of each section of the owner's approval screen, without the details that it hides at first."""
    node = fed.nodes[OWNER]
    await fed.until(lambda: node.runs.review(run) is not None or node.runs.state(run) == "refused")
    (request,) = node.offers.pending()
    return {section.key: flatten(section) for section in review_run(request)}
