"""Each protocol is interrupted, one site's rows are reversed, and the run goes on: as well as before, or not at all.

The learners use full batches and no row is held out, so the order of the rows has no rightful effect. A run that continues
must therefore end with the result of one whose data stayed the same.
"""

import csv
import io
import tomllib
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa import plan as plans
from hansa.artifacts.result_table import Tabular, to_csv
from hansa.cli.local.simulate import TABLES
from hansa.config import registry
from hansa.core.examples import Examples
from hansa.core.message import decode
from hansa.core.params import Params
from hansa.core.protocol.role import list_result_messages
from hansa.deployment.machine.settings import HubSettings, NodeSettings
from hansa.deployment.machine.supervisor import Supervisor
from hansa.deployment.wire import api
from hansa.deployment.wire.worker_messages import Result, Saved, Sent
from hansa.deployment.worker.data import loading
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import ResumeError
from hansa.simulation.plan_data import load_role_data
from tests.deployment.federation import ANYTHING, drive, federation, iris, rename_parties
from tests.generated.protocols import recipes
from tests.generated.protocols.cluster import PATIENCE, POLICY
from tests.generated.protocols.recipes import NODES, get_recipe
from tests.generated.stable import stable_protocol
from tests.simulation.cases import CallbackTracker

pytestmark = pytest.mark.slow

CHANGED = "south"
NAMES = [
    *(name for name in registry.names("protocols") if name in recipes.NAMES and name != "prediction_service"),
    *("boosting_bagging", "analysis_kmeans", "retraining", "top_k", "server_on_node"),
]
"""A prediction service has no end and no result; ``test_new_applicants.py`` changes its rows."""
MAY_REFUSE = ("boosting", "analysis", "fedgkt", "retraining", "cross_site", "evaluate")
"""Apart from these and the vertical protocols, a refusal is a fault too."""
COMPARED_BY_LOSS = ("fedex", "perfedavg", "feddf", "push_sum", "one_shot")
"""The first two divide their rows by position, and the Adam steps of FedDF amplify rounding. A stop loses the shares of
push-sum that are in flight, and makes the clients of a one-shot run train again."""
FULL_BATCH = 1000


def write_tables(folder):
    """Write the recipes' tables, and a horizontal table for each site."""
    recipes.write_tables(folder)
    header, *rows = [line.rpartition(",") for line in (folder / "rows3.csv").read_text().splitlines()]
    for node in NODES:
        lines = [header[0], *(cells for cells, _, site in rows if site == node)]
        (folder / f"rows-{node}.csv").write_text("\n".join(lines) + "\n")


def reverse_rows(folder):
    for path in (folder / f"rows-{CHANGED}.csv", folder / f"{CHANGED}.csv"):
        header, *rows = path.read_text().splitlines()
        path.write_text("\n".join([header, *reversed(rows)]) + "\n")


def make_tables(folder, name, model=""):
    """Return the tables of a recipe's plan, with full batches and without held-out rows."""
    recipe = get_recipe(name)
    tables = tomllib.loads(recipes.write_plan(folder, name, model).read_text())
    if "batch_size" in tables.get("learner", {}):
        tables["learner"] |= {"batch_size": FULL_BATCH}
        tables["learner"].pop("drop_last", None)
    if recipe.protocol["name"] == "boosting":  # all rows have the same score until the second round
        tables["protocol"]["rounds"] = 8

    if not recipe.is_vertical:
        sites = {node: {"path": str(folder / f"rows-{node}.csv")} for node in NODES[: recipe.nodes]}
        tables["data"] = {"source": "csv:?target=y", "sites": sites, "test": get_test_share(name)}
    return tables


def get_test_share(name):
    return 0.25 if name in ("cross_site", "evaluate", "retraining") else 0.0


def may_refuse(name):
    return name.startswith(MAY_REFUSE) or get_recipe(name).is_vertical


def list_numbers(result):
    """Return a model's weights, or the numbers in a result's table."""
    if isinstance(result, Params):
        return result.flat
    if not isinstance(result, Tabular):
        return np.zeros(0)

    cells = [cell for row in csv.reader(io.StringIO(to_csv(result))) for cell in row]
    numbers = np.genfromtxt([cell for cell in cells if cell], delimiter="\t", ndmin=1)
    return np.sort(numbers)  # aligned rows have a secret order


def measure_loss(folder, model):
    """Return a softmax model's loss on all sites' rows."""
    rows = hs.data.load(f"csv:{folder}/rows3.csv?target=y&party=site")
    return hs.learners.Softmax().evaluate(model, Examples(rows.x, rows.y))["loss"]


def assert_as_good(folder, name, results, expected):
    if name in COMPARED_BY_LOSS:
        for party, model in expected.items():
            assert measure_loss(folder, results[party]) < 1.03 * measure_loss(folder, model), party
        return

    tolerance = get_recipe(name).tolerance
    assert results.keys() == expected.keys()
    for party, result in results.items():
        if get_recipe(name).is_vertical and party == CHANGED:
            continue  # its result may name its rows by position

        numbers = list_numbers(result)
        if tolerance is None:
            assert np.isfinite(numbers).all()
        else:
            np.testing.assert_allclose(numbers, list_numbers(expected[party]), atol=10 * tolerance, err_msg=party)


@pytest.mark.parametrize("name", NAMES)
def test_simulation_resumes_rightly_or_refuses(name, tmp_path):
    write_tables(tmp_path)
    text = plans.to_toml(make_tables(tmp_path, name, get_recipe(name).model))
    inputs = recipes.simulate_inputs(tmp_path, name)

    def simulate(**options):
        plan, _ = plans.parse(text, TABLES)
        return hs.simulate(plan, load_role_data(plan), inputs=inputs, progress=False, **options)

    expected = simulate().raise_if_failed()

    def interrupt(record):
        if record.round >= 3:  # the checkpoint is that of round 2, the first in which trees have scores
            raise KeyboardInterrupt

    simulate(folder=tmp_path / "run", trackers=[CallbackTracker(interrupt)])
    reverse_rows(tmp_path)
    try:
        resumed = simulate(folder=tmp_path / "run", resume=True, resume_despite=("data",))
    except ResumeError as error:
        refusal = str(error)
    else:
        assert_as_good(tmp_path, name, resumed.raise_if_failed().results, expected.results)
        return

    assert may_refuse(name) and "simulate the plan again" in refusal, refusal


class Stall:
    """Counts what the programs report. Past a party's limit, its next message is lost, with all that it does afterwards."""

    def __init__(self, monkeypatch):
        self.reset()
        apply_report = Supervisor._apply_report

        def apply_until_stalled(supervisor, program, message, log):
            if program.party == self.party:
                self.has_begun |= isinstance(message, Sent) and self.counts[self.party, self.kind] >= self.limit
                if self.has_begun:
                    return False

            self.counts[program.party, type(message)] += 1
            return apply_report(supervisor, program, message, log)

        monkeypatch.setattr(Supervisor, "_apply_report", apply_until_stalled)

    def reset(self, party="", kind=Sent, limit=0):
        self.party = party
        self.kind = kind
        self.limit = limit
        self.counts = Counter()
        self.has_begun = False

    def arm(self, interruption):
        """Choose a point in the middle of a run like the one that was just counted."""
        # A run is stopped between two rounds, since clients would otherwise train their personal layers twice in one.
        checkpoints = self.counts["server", Saved]
        if interruption == "resume" and checkpoints > 2:
            self.reset("server", Saved, checkpoints // 2 + 1)
        else:
            self.reset(CHANGED, Sent, (self.counts[CHANGED, Sent] - 1) // 2)


async def start_node(fed, node, name):
    """Start a node whose owner lets runs continue on changed data, so that only their state can stand against it."""
    sources = {key: table["source"] for key, table in recipes.get_bindings(fed.folder, node).items()}
    data = {key: Binding(source, on_change="continue") for key, source in sources.items() if not key.startswith("rows")}
    data["rows"] = Binding(
        f"csv:{fed.folder}/rows-{node}.csv?target=y", test=get_test_share(name), on_change="continue"
    )

    policy = replace(
        ANYTHING, allowed_imports=tuple(POLICY["allowed_imports"]), max_deadline=3600.0, allow_evaluation=True
    )
    fed.workers[node] = InlineWorkers(loading.load_serialized)
    await fed.start_node(node, NodeSettings(data=data, policy=policy))


async def prepare_submission(fed, name):
    """Run the recipes on which one builds, and return its plan and the other fields of its submission."""
    model = ""
    if get_recipe(name).model:
        text, fields = await prepare_submission(fed, get_recipe(name).model)
        model = await fed.submit(text, **fields)
        await fed.end(model)

    tables = make_tables(fed.folder, name, model)
    del tables["data"]
    fields = tables.pop("deployment") | {"data": "rows"}
    fields["roles"] = {role: api.RolePlacement(**placed) for role, placed in fields.get("roles", {}).items()}
    plan, _ = plans.parse(plans.to_toml(tables), {})
    return plan.for_parties(get_recipe(name).nodes).to_toml(), fields


async def read_results(fed, run, text):
    """Wait for a run to complete, and return its parties' results."""
    view = await fed.end(run)
    assert view.status == "completed", (view.cause, view.remedy)

    stored = [("server", fed.hub.runs.table.get(run).result, fed.hub)]
    stored += [(party, body, node) for node in fed.nodes.values() for party, body in node.runs.results(run).items()]
    plan, _ = plans.parse(text, {})
    kinds = tuple(set(list_result_messages(plan.protocol.roles(plan.learner, plan.aggregation).values())))

    results = {}
    for party, body, machine in stored:
        if body is not None:
            result = decode(body.inline or bytes(machine.spool.map(body.blob)), Result)
            results[party] = decode(result.frame, kinds) if result.frame else result.params
    return results


@pytest.mark.essential(cover=[stable_protocol])
@pytest.mark.grid(cover=["name", "interruption"])
@pytest.mark.parametrize("interruption", ["resume", "restart"])
@pytest.mark.parametrize("name", [name for name in NAMES if name not in recipes.DEPLOYED_ELSEWHERE])
def test_node_continues_rightly_or_refuses(name, interruption, tmp_path, monkeypatch):
    write_tables(tmp_path)
    stall = Stall(monkeypatch)

    async def run_interrupted(fed, text, fields):
        stall.arm(interruption)
        run = await fed.submit(text, **fields)
        await fed.until(lambda: stall.has_begun, "the run is halfway")

        if interruption == "resume":
            if recipes.get_family(get_recipe(name).protocol["name"]) == "decentralized" and name != "gosgd":
                # A stop loses the messages in flight, and a peer that lags behind would then mix without its neighbour.
                await fed.until(lambda: stall.counts[NODES[0], Saved] >= stall.counts[CHANGED, Saved])

            fed.hub.runs.stop(run, "the test")
            await fed.until(lambda: fed.nodes[CHANGED].runs.state(run) == "ended")
        else:
            await fed.stop_node(CHANGED)

        stall.reset()
        reverse_rows(tmp_path)
        if interruption == "resume":
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
        else:
            await start_node(fed, CHANGED, name)
        return run

    async def scenario():
        async with federation(tmp_path, rename_parties(iris.__wrapped__(3), NODES), start=()) as fed:
            await fed.stop_hub()
            settings = HubSettings()
            await fed.start_hub(
                replace(settings, policy=replace(settings.policy, allowed_imports=tuple(POLICY["allowed_imports"])))
            )
            for node in NODES[: get_recipe(name).nodes]:
                await start_node(fed, node, name)

            text, fields = await prepare_submission(fed, name)
            stall.reset()
            expected = await read_results(fed, await fed.submit(text, **fields), text)

            run = await run_interrupted(fed, text, fields)
            view = await fed.end(run)
            if view.status == "failed" and get_recipe(name).model and stall.counts[CHANGED, Sent]:
                # The state of the earlier run that is its input needs the old rows, so a new run must refuse them too.
                new_run = await fed.end(await fed.submit(text, **fields))
                assert (new_run.status, new_run.party, new_run.cause) == ("failed", CHANGED, view.cause)
                return

            if view.status == "failed" and may_refuse(name):
                assert not stall.counts[CHANGED, Sent], f"the site has computed on the new rows: {view.cause}"
                if "submit the plan again" in view.remedy:
                    assert "hansa resume" not in view.remedy
                    return

                # The only other advice is to resume, and it must work.
                assert "hansa resume" in view.remedy, (view.cause, view.remedy)
                await fed.caller.ask(api.ResumeRun(run), api.Submitted)

            assert_as_good(tmp_path, name, await read_results(fed, run, text), expected)

    drive(scenario(), PATIENCE)
