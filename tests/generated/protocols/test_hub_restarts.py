"""A restart of the hub, at any step of a run, changes neither its results nor the protections that it uses.

A step is the first message of each class, and each round's report. One run restarts the hub at all of its steps, and the
hub always recovers the run before a node has connected again.
"""

import asyncio
import contextlib
import dataclasses
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.core.patterns.progress import decode_progress
from hansa.core.protocol import OBSERVER
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.store import TERMINAL
from hansa.deployment.wire import api
from hansa.deployment.wire.worker_messages import Failed, Result, Sent
from hansa.deployment.worker.data import binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.horizontal.engine.secure_scores import offer_sum
from tests.deployment.federation import ANYTHING, Federation, drive, federation, rename_parties
from tests.generated.protocols import recipes
from tests.generated.protocols.recipes import NODES
from tests.generated.stable import stable_protocol

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

PROTECTED = ["fedavg_evaluated_in_sum", "boosting_evaluated_in_sum", "boosting_proposed", "analysis_checked"]
"""The recipes with the protections that depend on what the run's machines support."""
NEED_A_CALLER = ("driver", "prediction_service")
"""These wait for a coordinator or for requests, so their own tests kill the hub."""
STABLE = [name for name in recipes.NAMES if stable_protocol(name) and name not in NEED_A_CALLER]


@dataclass
class Trace:
    """What the programs of a run have sent and returned, on all machines."""

    classes: set = field(default_factory=set)
    reports: dict = field(default_factory=dict)
    results: dict = field(default_factory=dict)
    failures: dict = field(default_factory=dict)
    has_new_step: bool = False
    restarts: int = 0
    view: api.RunView | None = None

    def note(self, party, message):
        if isinstance(message, Result):
            self.results[party] = message
        if isinstance(message, Failed):
            self.failures[party] = message
        if not isinstance(message, Sent):
            return

        self.has_new_step |= message.body.tag not in {tag for _, tag in self.classes}
        self.classes.add((party, message.body.tag))

        if message.to == OBSERVER:
            report = decode_progress(message.body.inline)
            self.has_new_step |= (party, report.round) not in self.reports
            self.reports[party, report.round] = report


class TracedWorkers:
    """Inline workers that add their programs' messages to the run's trace."""

    def __init__(self, traces):
        self.inner = InlineWorkers(load_serialized)
        self.traces = traces

    def __getattr__(self, name):
        return getattr(self.inner, name)

    async def start(self, setup, receive):
        def note_and_receive(message):
            self.traces.setdefault(setup.run, Trace()).note(setup.party, message)
            receive(message)

        return await self.inner.start(setup, note_and_receive)


def make_node_settings(folder, node, is_protected):
    policy = ANYTHING
    if is_protected:
        policy = dataclasses.replace(ANYTHING, min_rows=3)

    bindings = {name: binding.read(table) for name, table in recipes.get_bindings(folder, node).items()}
    return NodeSettings(data=bindings, policy=policy)


async def submit(fed, folder, name, training):
    text = recipes.write_plan(folder, name, training).read_text()
    tables = tomllib.loads(text)
    placement = tables.pop("deployment")
    del tables["data"]

    # `hansa submit` fits a plan to its parties, which a secure sum of two needs.
    plan, _ = hs.plan.parse(hs.plan.to_toml(tables), {})
    fitted = plan.for_parties(recipes.get_recipe(name).nodes)

    roles = msgspec.convert(placement.get("roles", {}), dict[str, api.RolePlacement])
    parties = tuple(placement.get("parties", ()))
    return await fed.submit(fitted.to_toml(), data=placement.get("data", ""), parties=parties, roles=roles)


async def restart_hub(fed):
    await fed.stop_hub()
    for node in NODES:
        await fed.cut(node)

    await fed.start_hub()
    await asyncio.sleep(0)
    await asyncio.gather(*map(fed.dial, NODES))


@dataclass
class TracedFederation:
    """A federation whose nodes bind the recipes' tables, with the trace of each run."""

    fed: Federation
    folder: Path
    traces: dict

    async def run(self, name, training="", before_restart=None):
        """Run a recipe to its end. With ``before_restart``, call that at each step, and then restart the hub."""
        run = await submit(self.fed, self.folder, name, training)
        trace = self.traces.setdefault(run, Trace())

        def has_ended():
            return self.fed.hub.runs.table.get(run).status in TERMINAL

        while True:
            await self.fed.until(lambda: has_ended() or (before_restart and trace.has_new_step))
            if has_ended():
                trace.view = await self.fed.view(run)
                return trace

            trace.has_new_step = False
            trace.restarts += 1
            before_restart(self.fed.hub)
            await restart_hub(self.fed)


@contextlib.asynccontextmanager
async def start_federation(folder, is_protected):
    recipes.write_tables(folder)
    placeholder = hs.data.arrays(np.zeros((30, 1)), np.arange(30) % 2).partition(hs.data.IID(), parties=len(NODES))
    central = {name: binding.read(table) for name, table in recipes.get_bindings(folder, "hub").items()}
    traces = {}

    async with federation(folder / "homes", rename_parties(placeholder, NODES), start=[]) as fed:
        await fed.stop_hub()
        fed.workers = {machine: TracedWorkers(traces) for machine in ("hub", *NODES)}
        await fed.start_hub(dataclasses.replace(fed.hub_settings, data=central))
        for node in NODES:
            await fed.start_node(node, make_node_settings(folder, node, is_protected))

        yield TracedFederation(fed, folder, traces)


async def trace_both_runs(folder, name, before_restart=lambda hub: None):
    """Return the traces of a recipe's undisturbed run, and of one with restarts."""
    async with start_federation(folder, name in PROTECTED) as traced:
        model = recipes.get_recipe(name).model
        training = (await traced.run(model)).view.run if model else ""
        return await traced.run(name, training), await traced.run(name, training, before_restart)


def assert_same_results(actual, expected, tolerance):
    assert (expected.view.status, actual.view.status) == ("completed", "completed"), actual.view.cause
    assert actual.restarts > 0
    assert not expected.failures and not actual.failures

    assert actual.reports.keys() == expected.reports.keys()
    for key, report in expected.reports.items():
        assert actual.reports[key].note == report.note
        assert actual.reports[key].parties.keys() == report.parties.keys()
        assert actual.reports[key].metrics == pytest.approx(report.metrics, abs=tolerance, nan_ok=True)

    assert actual.results.keys() == expected.results.keys()
    for party, result in expected.results.items():
        assert actual.results[party].answer == result.answer
        if result.params is not None:
            np.testing.assert_allclose(actual.results[party].params.flat, result.params.flat, atol=tolerance)


@pytest.mark.essential(keep=PROTECTED)
@pytest.mark.parametrize("name", [*STABLE, *PROTECTED])
def test_restarts_of_the_hub_change_nothing(name, tmp_path):
    expected, actual = drive(trace_both_runs(tmp_path, name))

    assert_same_results(actual, expected, recipes.get_recipe(name).tolerance)
    assert actual.classes == expected.classes


def run_protected(folder, name):
    async def scenario():
        async with start_federation(folder, is_protected=True) as traced:
            return await traced.run(name)

    return drive(scenario())


def list_refusing_nodes(trace):
    return sorted(party for party, failure in trace.failures.items() if failure.kind == "MessageRefused")


@pytest.mark.essential
@pytest.mark.parametrize("name", ["fedavg_evaluated_in_sum", "boosting_evaluated_in_sum"])
def test_every_node_refuses_to_send_its_metrics_outside_the_sum(name, tmp_path, monkeypatch):
    offered = []

    def offer_only_at_first(task, seconds):
        if offered:
            return task
        offered.append(task.round)
        return offer_sum(task, seconds)

    monkeypatch.setattr("hansa.horizontal.engine.party_metrics.offer_sum", offer_only_at_first)
    trace = run_protected(tmp_path, name)

    assert any("party_loss" in report.metrics for report in trace.reports.values())
    assert list_refusing_nodes(trace) == list(NODES)
