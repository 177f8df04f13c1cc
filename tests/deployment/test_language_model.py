"""Nodes whose owners offer bare JSONL files run the starter's plan for chats."""

import re
import warnings
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.cli.local.init import init
from hansa.config.checkpoints import locate
from hansa.data.site.binding import Binding
from hansa.deployment.wire import api
from hansa.plan.plan import pin_checkpoints
from tests.deployment.federation import ANYTHING, DATA, drive
from tests.deployment.table_sites import start_sites
from tests.learners.help_desks import TEAMS, make_record, make_records, write_desks, write_records

pytestmark = pytest.mark.slow


def draft(folder, *, private):
    write_desks(folder)
    path = folder / "plan.toml"
    init(path, private, base=str(folder / "base"), data=[str(folder / "*.jsonl")])
    path.write_text(re.sub(r"(?m)^rounds = \d+", "rounds = 2", path.read_text()))
    return path


def run_on_nodes(folder, plan):
    """Return the run's view, and its model if it has one. North's owner names the person, as hansa node --data does."""
    plan = pin_checkpoints(plan).for_parties(len(TEAMS))
    bindings = {site: Binding(f"jsonl:{folder / site}.jsonl") for site in TEAMS}
    bindings["north"] = Binding(bindings["north"].source, person="customer", options={"ids": ["customer"]})

    async def scenario():
        async with start_sites(folder, bindings, policy=replace(ANYTHING, allowed_models=("hf:*", "sha256:*"))) as fed:
            files = {digest: locate("", digest) for digest in plan.checkpoints.values()}
            run = (await fed.caller.submit(api.Submit(plan.to_toml(), data=DATA), files)).run
            view = await fed.end(run)
            return view, fed.model(run) if view.status == "completed" else None

    return drive(scenario(), patience=300)


def test_nodes_train_the_simulated_adapter(tmp_path):
    plan = replace(hs.Plan.load(draft(tmp_path, private=False)), seed=0)

    # A node finds out that a chat is too long only after its approval.
    too_long = make_record("west-99", "old " * 100, "Ask team Glue")
    write_records(tmp_path / "west.jsonl", [too_long, *make_records("west")])
    with warnings.catch_warnings(action="ignore"):
        simulated = hs.simulate(plan, progress=False, baselines=False).params.flat
        view, model = run_on_nodes(tmp_path, plan)

    # Adam magnifies the rounding of gradients that are close to zero, so single values may differ by a whole step.
    assert view.status == "completed", view.cause
    assert np.linalg.norm(model.flat - simulated) < 0.01 * np.linalg.norm(simulated)


@pytest.mark.essential
def test_private_plan_adds_noise_at_the_nodes(tmp_path):
    view, model = run_on_nodes(tmp_path, hs.Plan.load(draft(tmp_path, private=None)))

    assert view.status == "completed", view.cause
    assert np.count_nonzero(model.flat) > 0.99 * model.flat.size


def test_plan_cannot_count_the_values_of_any_field(tmp_path):
    path = draft(tmp_path, private=None)
    path.write_text(path.read_text().replace("person=customer", "person=diagnosis"))

    view, _ = run_on_nodes(tmp_path, hs.Plan.load(path))

    assert view.status == "failed"
    assert "'person=diagnosis' would not take effect" in view.cause
