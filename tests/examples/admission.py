"""Offers a plan to a hub with new nodes, and compares their answers with what its simulation says of them.

``python -m tests.examples.admission PLAN`` does so in a process of its own, for a plan that imports modules.
"""

import asyncio
import re
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np

import hansa as hs
from hansa.artifacts import model_file
from hansa.config.source_strings import TABLE_SCHEMES
from hansa.core.params import Params
from hansa.deployment.guard.policy import HubPolicy
from hansa.deployment.machine.settings import HubSettings, NodeSettings, load_new_node_policy
from hansa.deployment.wire.reasons import format_obstacles, split_refusal
from hansa.deployment.worker.data.binding import Binding
from hansa.simulation.rehearsal import Rehearsal
from tests.deployment.federation import DATA, drive, federation, rename_parties


def make_parties(names):
    """Return stand-in data. A node reads no row before it refuses a plan or shows it to its owner."""
    rows = hs.data.arrays(np.zeros((400, 1)), np.arange(400) % 2)
    return rename_parties(rows.partition(hs.data.IID(), parties=len(names)), names)


def name_sites(plan):
    """Return the nodes of each role that owns data."""
    if plan.data is not None and plan.data.roles:
        return {"guest": ["bank"], "host": list(plan.data.roles["host"])}
    return {"client": [f"site-{index}" for index in range(max(3, plan.protocol.terms().min_parties))]}


def write_small_model(plan, settings, file):
    model_file.write(file, Params.of({"weight": np.zeros(2, np.float32)}), with_digest=False)


def ask_nodes(plan, folder):
    """Return the obstacles for which new nodes refuse a plan; none if it reaches every owner."""
    roles = name_sites(plan)
    sites = [site for names in roles.values() for site in names]

    # A node compares the options of the plan's source with its binding, so that must be of the same kind.
    scheme = plan.data.parsed_source.scheme if plan.data is not None and plan.data.source else "csv"
    source = f"{scheme}:{folder / 'rows'}" if scheme in (*TABLE_SCHEMES, "folder", "text", "npz") else "sklearn:iris"
    settings = NodeSettings({DATA: Binding(source)}, load_new_node_policy())

    async def scenario():
        async with federation(folder, make_parties(sites), start=[], hub=HubSettings(policy=HubPolicy(("*",)))) as fed:
            (folder / "hub" / "address").write_text(str(fed.address))
            for site in sites:
                await fed.start_node(site, settings)
            job = await asyncio.to_thread(lambda: hs.connect(folder / "hub").submit(plan, DATA, roles=roles))

            while True:
                view = await fed.view(job.id)
                if view.status == "failed":
                    refusals = [each for each in view.participants if each.answer == "refused"]
                    assert refusals, view.cause
                    obstacles = [part for each in refusals for part in split_refusal(each.code, each.reason)]
                    # A rehearsal cannot know the ID that the hub will give the run.
                    return [line.replace(job.id[:6], "RUN") for line in format_obstacles({"any": obstacles})]
                if sum(each.answer == "pending" for each in view.participants) == len(sites):
                    return []
                await asyncio.sleep(0.05)

    # A script's own initial model would take long to build, and a node does not look at it.
    with mock.patch("hansa.remote.plan_source.save_bundle_model", write_small_model):
        return drive(scenario(), 600)


def check_admission(plan, folder, rehearsal=None):
    """Check that a rehearsal names exactly the obstacles that nodes find, and return them.

    Without the lines of a finished ``rehearsal``, they are those with which a run on stand-in data would end.
    """
    plan = replace(plan.for_parties(3), inputs={})  # this hub has no earlier runs
    if rehearsal is None:
        role_data = {role: make_parties(names) for role, names in name_sites(plan).items()}
        rehearsal = Rehearsal(plan, role_data, None, follows_rules=False, losses=(), has_failed=False).conclude()()

    named = set(re.findall(r"(?m)^  refused: (?:at [^:]+: )?(.*)", "\n".join(rehearsal)))
    refused = [line.replace("coordinator/operator", "coordinator/your-name") for line in ask_nodes(plan, folder)]
    assert named == set(refused), (named, refused)
    return refused


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        print(*check_admission(hs.Plan.load(sys.argv[1]), Path(scratch)), sep="\n")  # noqa: T201
