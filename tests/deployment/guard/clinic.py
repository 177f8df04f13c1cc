"""A clinic's node, and queries to it that define a cohort or variables."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import numpy as np
import pandas as pd

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.machine.settings import HubSettings, NodeSettings
from hansa.deployment.node.review.sections import review_run
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import ANYTHING, DATA, federation

APPROVED = replace(ANYTHING, expressions="approved", disclosure=DisclosureRules())
ANY = replace(APPROVED, expressions="any")
NODE = "node-0"


def make_query(column="cd4", noise=None, **study):
    query = Statistics((column,), low=(0.0,), high=(2000.0,)) if noise else Statistics((column,))
    return hs.Plan(Analysis(query=query, record_level_dp=noise), **study)


def from_age(years, **settings):
    return make_query(cohort={"old enough": f"age >= {years}"}, **settings)


@contextlib.asynccontextmanager
async def start_clinic(folder, policy, nodes=(NODE,), **options):
    """Yield a federation whose nodes each have one patient of every age from 20 to 79, with two visits."""
    ages = np.repeat(np.arange(20, 80), 2)
    table = {"mrn": ages + 1000, "age": ages, "cd4": 300 + np.arange(120) * 37 % 900, "room": 1, "ill": ages % 2}
    pd.DataFrame(table).to_csv(folder / "clinic.csv", index=False)

    binding = Binding(f"csv:{folder / 'clinic.csv'}", options={"target": "ill", **options}, person="mrn")
    async with federation(folder / "homes", start=[]) as fed:
        await fed.stop_hub()
        await fed.start_hub(HubSettings())  # without its test set, which has other columns

        for name in nodes:
            fed.workers[name] = InlineWorkers(load_serialized)
            await fed.start_node(name, NodeSettings(data={DATA: binding}, policy=policy))
        yield fed


async def submit(fed, plan, parties=(NODE,)):
    """Return the run of a plan, and "completed", the cause of its failure, or "pending" once its owner can review it."""
    run = await fed.submit(plan.for_parties(len(parties)).to_toml(), parties=list(parties))
    return run, await settle(fed, run)


async def settle(fed, run):
    runs = fed.nodes[NODE].runs

    def is_pending():
        return runs.state(run) == "pending" and runs.review(run) is not None

    await fed.until(lambda: is_pending() or runs.state(run) in ("ended", "refused"))
    if is_pending():
        return "pending"

    view = await fed.end(run)
    return view.cause or view.status


def read_warning(fed, run):
    """Return what a pending run's screen says about earlier queries."""
    (offer,) = (offer for offer in fed.nodes[NODE].offers.pending() if offer.run == run)
    return " ".join(section.lead for section in review_run(offer) if section.key == "differencing")
