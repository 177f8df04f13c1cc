"""A node compares a finished model with training alone, for its owner and for nobody else."""

import asyncio
import contextlib
import json
import re
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import r2_score, roc_auc_score

import hansa as hs
from hansa.cli.federation.runs import fetch
from hansa.console.app import Console
from hansa.console.hub_runs import HubRuns
from hansa.console.member import Member
from hansa.console.sessions import Sessions
from hansa.data.site.binding import Binding
from hansa.deployment.audit_log.reader import summary
from hansa.deployment.node import owner_socket
from hansa.deployment.outputs import own_comparison
from hansa.deployment.outputs.download import download
from hansa.deployment.wire import api
from hansa.deployment.worker import own_comparison as worker
from hansa.deployment.worker.data import loading
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.process import Workers
from tests.console.asgi_client import HOST, Browser
from tests.deployment.federation import ANYTHING, drive
from tests.deployment.table_sites import start_sites

pytestmark = pytest.mark.slow

SITES = ("north", "south", "west")
PRIVACY = (
    '[privacy]\nunit = "example"\nepsilon = 4.0\ndelta = 1e-5\n[codebook]\ny = { categories = ["0", "1"] }\n'
    + "".join(f"{column} = {{ range = [-4, 4] }}\n" for column in "abc")
)


def make_plan(learner="boosted_trees", more="", protocol="fedavg"):
    if learner == "mlp":
        more = f'loss = "auto"\n{more}'
    if learner == "boosted_trees":
        protocol = "boosting"
        more = f'max_depth = 2\n[[aggregation]]\nname = "secure_sum"\n{more}'
    return f'[protocol]\nname = "{protocol}"\nrounds = 3\n[learner]\nname = "{learner}"\n{more}'


def write_sites(folder, classes=2, change_north=lambda table: table, **settings):
    rng = np.random.default_rng(0)
    for site in SITES:
        table = pd.DataFrame(rng.normal(size=(250, 3)), columns=list("abc"))
        signal = table.sum(axis=1) + rng.normal(size=250)
        table["y"] = np.digitize(signal, [0, 1.5][: classes - 1]) if classes else signal
        (change_north(table) if site == "north" else table).to_csv(folder / f"{site}.csv", index=False)
    return {site: Binding(f"csv:{folder / site}.csv", options={"target": "y"}, **settings) for site in SITES}


class Owner:
    """The owner of the node north, after a run."""

    def __init__(self, fed, run):
        self.fed = fed
        self.run = run
        self.node = fed.nodes["north"]
        self.home = fed.folder / "north"
        self.notices = []
        self.fetches = 0

    async def fetch(self):
        self.fetches += 1
        self.folder = self.fed.folder.parent / f"fetch-{self.fetches}"
        await asyncio.to_thread(download, self.home, self.node.credentials, self.run, self.folder, print)
        return await asyncio.to_thread(
            own_comparison.add_comparison, self.home, self.run, self.folder, self.notices.append
        )


def after_run(tmp_path, bindings, plan, scenario=Owner.fetch, code=(), **submission):
    async def whole():
        async with start_sites(tmp_path, bindings, policy=replace(ANYTHING, allowed_imports=code)) as fed:
            text = hs.plan.parse(plan, {})[0].for_parties(len(SITES)).to_toml()
            view = await fed.end(await fed.submit(text, **submission))
            assert view.status == "completed", view.cause

            owner = Owner(fed, view.run)
            await fed.until(lambda: owner.node.runs.is_completed(view.run), "north sees the end")
            async with owner_socket.listening(owner.home, owner.node, owner.node.log):
                return await scenario(owner)

    return drive(whole())


def spy(monkeypatch, module, name):
    """Return the list that receives the arguments and the result of each call."""
    calls = []
    function = getattr(module, name)

    def record(*arguments, **keywords):
        calls.append((arguments, function(*arguments, **keywords)))
        return calls[-1][1]

    monkeypatch.setattr(module, name, record)
    return calls


@pytest.mark.parametrize(
    ("learner", "classes", "is_private"),
    [
        ("boosted_trees", 2, False),
        ("boosted_trees", 0, False),
        ("boosted_trees", 2, True),
        ("softmax", 3, False),
        ("softmax", 2, True),
        ("linear", 0, False),
        ("mlp", 2, False),
        ("mlp", 0, False),
    ],
)
def test_both_models_are_scored_on_the_rows_that_the_run_held_out(tmp_path, monkeypatch, learner, classes, is_private):
    loads = spy(monkeypatch, loading, "load")
    trainings = spy(monkeypatch, worker, "train_alone")
    scorings = spy(monkeypatch, worker, "score_pair")

    own = after_run(tmp_path, write_sites(tmp_path, classes), make_plan(learner, PRIVACY if is_private else ""))

    assert own.state == "done", own.reason
    (in_run,) = [shard for (binding, *_), shard in loads if binding.source.endswith("north.csv")]
    (((_, _, train, *_), _),) = trainings
    (((*_, test), scores),) = scorings
    np.testing.assert_array_equal(train.x, in_run.train.x)
    np.testing.assert_array_equal(test.x, in_run.test.x)

    for assessment, output in ((own.result.federated, scores.federated), (own.result.alone, scores.alone)):
        if classes:
            expected = roc_auc_score(test.y, output[:, 1] if classes == 2 else output, multi_class="ovr")
            assert assessment.metrics["roc_auc"] == pytest.approx(expected, abs=0.005)
        else:
            assert assessment.metrics["r2"] == pytest.approx(r2_score(test.y, output), abs=1e-6)
    assert own.result.alone.beats_constant
    assert ("without differential privacy" in " ".join(own.result.notes)) == is_private


def test_comparison_is_made_once_on_request_and_stays_at_the_site(tmp_path, monkeypatch, capsys):
    trainings = spy(monkeypatch, worker, "train_alone")
    loads = spy(monkeypatch, loading, "load")

    async def scenario(owner):
        (in_run,) = [shard for (binding, *_), shard in loads if binding.source.endswith("north.csv")]
        assert not trainings and not (owner.home / "comparisons").exists()
        sent = summary(owner.node.audit.path)
        monkeypatch.setattr("hansa.deployment.client.credentials_at", lambda _: owner.node.credentials)

        await asyncio.to_thread(fetch, owner.run, tmp_path / "first", owner.home)
        printed = capsys.readouterr().out
        await asyncio.to_thread(fetch, owner.run, tmp_path / "second", owner.home, json=True)
        alone = json.loads(capsys.readouterr().out)["own_comparison"]["result"]["alone"]["metrics"]["roc_auc"]

        assert len(trainings) == 1
        assert f"AUC {alone:.4f}" in printed and f"{len(in_run.test)} held-out rows of this site" in printed
        page = (tmp_path / "first" / "report.html").read_text()
        assert f"AUC {alone:.4f}" in page and "This comparison is local" in page

        traces = [
            repr(alone).encode(),
            f"AUC {alone:.4f}".encode(),
            np.array(alone, ">f8").tobytes(),
            b"comparison-state",
        ]
        files = [path for path in owner.fed.folder.rglob("*") if path.is_file()]
        holders = [path for path in files if any(trace in path.read_bytes() for trace in traces)]
        assert holders == [owner.home / "comparisons" / owner.run / "own-comparison.json"]
        assert sent and summary(owner.node.audit.path) == sent

        owner.node.retention.forget(owner.run, {})
        await owner.fed.until(lambda: not holders[0].exists(), "the comparison goes with its run")

    after_run(tmp_path, write_sites(tmp_path), make_plan(), scenario)


@pytest.mark.parametrize("settings", [{}, {"on_change": "continue"}])
def test_changed_rows_are_not_scored(tmp_path, settings):
    async def scenario(owner):
        path = tmp_path / "north.csv"
        original = path.read_text()
        header, *rows = original.splitlines()
        for changed in (rows[1:], rows[::-1]):
            path.write_text("\n".join([header, *changed]))
            own = await owner.fetch()
            assert own.result is None and "changed since the run" in own.reason
            assert "changed since the run" in (owner.folder / "report.html").read_text()

        path.write_text(original)
        assert (await owner.fetch()).state == "done"

    after_run(tmp_path, write_sites(tmp_path, **settings), make_plan("softmax"), scenario)


def test_rows_that_changed_during_the_run_are_not_scored(tmp_path, monkeypatch):
    load = loading.load

    def load_fewer_rows(binding, *arguments, **keywords):
        pd.read_csv(tmp_path / "north.csv")[:200].to_csv(tmp_path / "north.csv", index=False)
        return load(binding, *arguments, **keywords)

    monkeypatch.setattr(loading, "load", load_fewer_rows)
    own = after_run(tmp_path, write_sites(tmp_path, on_change="continue"), make_plan("softmax"))

    assert own.result is None and "changed during the run" in own.reason


@pytest.mark.parametrize("learner", ["boosted_trees", "softmax"])
@pytest.mark.parametrize(
    ("change", "note"), [(lambda table: table[table.y == 0], "same class"), (lambda table: table[:30], "10 people")]
)
def test_small_site_is_told_that_its_rows_cannot_decide(tmp_path, learner, change, note):
    own = after_run(tmp_path, write_sites(tmp_path, change_north=change), make_plan(learner))

    assert own.result.verdict == "unclear" and note in own.result.notes[0]


@pytest.mark.parametrize(("protocol", "server"), [("fedavg", "north"), ("ditto", "hub"), ("fedper", "hub")])
def test_a_model_that_only_this_node_has_is_compared(tmp_path, protocol, server):
    own = after_run(tmp_path, write_sites(tmp_path), make_plan("mlp", protocol=protocol), server=server)

    assert own.state == "done", own.reason
    assert ("personalized" in own.result.notes[-1]) == (protocol != "fedavg")


def own_error(targets, predictions):
    return float(np.mean(targets != predictions))


def test_code_runs_only_while_the_policy_allows_it(tmp_path):
    name = f"{__name__}:own_error"

    async def scenario(owner):
        allowing = owner.node.settings
        owner.node.settings = replace(allowing, policy=ANYTHING)
        own = await owner.fetch()
        assert own.state == "failed" and name in own.reason

        owner.node.settings = allowing
        assert (await owner.fetch()).state == "done"

    after_run(
        tmp_path,
        write_sites(tmp_path),
        make_plan("softmax", f'metrics = ["{name}"]'),
        scenario,
        code=(name,),
        server="north",
    )


def test_fetch_does_not_wait_for_a_slow_worker_process(tmp_path, monkeypatch):
    async def scenario(owner):
        async with contextlib.AsyncExitStack() as stack:
            workers = Workers(spares=0)
            stack.push_async_callback(workers.close)
            monkeypatch.setattr(InlineWorkers, "compare_alone", workers.compare_alone)
            monkeypatch.setattr(own_comparison, "MAX_WAIT", 0.0)

            assert (await owner.fetch()).state == "running"
            assert "Training a model" in owner.notices[0]
            await owner.fed.until(lambda: owner.node.comparisons.get(owner.run).state != "running", "the worker ends")
            assert (await owner.fetch()).state == "done"

    after_run(tmp_path, write_sites(tmp_path), make_plan("softmax"), scenario)


def test_console_has_a_button_for_the_owner(tmp_path):
    def open_console(owner, **user):
        sessions = Sessions(lambda: 0.0)
        member = Member(owner.home, lambda: owner.node.credentials, **user)
        source = HubRuns(lambda: owner.node.credentials)
        console = Console(source, sessions, frozenset({HOST}), print, member=member)
        return Browser(console, sessions.open(sessions.link()))

    def press_button(browser, url):
        _, _, page = browser.ask(url)
        token = re.search(r'name="csrf" value="([^"]+)"', page)[1]
        status, _, _ = browser.ask(f"{url}/alone", "POST", f"csrf={token}".encode())
        return page, status

    async def scenario(owner):
        url = f"/runs/{owner.run}"
        browser = open_console(owner)
        page, status = await asyncio.to_thread(press_button, browser, url)
        assert "Compare with training alone" in page and "Trained alone" not in page and status == 303

        await owner.fed.until(lambda: owner.node.comparisons.get(owner.run).state == "done", "the node compares")
        assert "Trained alone" in (await asyncio.to_thread(browser.ask, url))[2]

        page, status = await asyncio.to_thread(press_button, open_console(owner, guest=lambda: "node"), url)
        assert "Trained alone" not in page and status == 403

    after_run(tmp_path, write_sites(tmp_path), make_plan("softmax"), scenario)


@pytest.mark.parametrize(
    "protocol",
    [
        'name = "secureboost"\nsecurity_level = "toy"\ntrees = { rounds = 3, learning_rate = 0.5 }',
        'name = "mpc_regression"\nepochs = 5\nattribution = { seeds = 1 }',
        'name = "split_learning"\nepochs = 5',
    ],
    ids=["trees", "regression", "network"],
)
def test_only_the_guest_of_a_vertical_run_gets_a_comparison(tmp_path, protocol):
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(600, 2)), columns=["a", "b"])
    table["y"] = (table.a + 3 * table.b > 0).astype(int)
    table[["a", "y"]].to_csv(tmp_path / "north.csv", index_label="id")
    table[["b"]][:400].to_csv(tmp_path / "south.csv", index_label="id")
    bindings = {
        "north": Binding(f"csv:{tmp_path}/north.csv?ids=id&target=y"),
        "south": Binding(f"csv:{tmp_path}/south.csv?ids=id"),
    }
    roles = {"guest": api.RolePlacement(("north",)), "host": api.RolePlacement(("south",))}

    async def scenario():
        async with start_sites(tmp_path, bindings) as fed:
            plan, _ = hs.plan.parse(f"[protocol]\n{protocol}", {})
            view = await fed.end(await fed.submit(plan.to_toml(), roles=roles))
            assert view.status == "completed", view.cause

            owner = Owner(fed, view.run)
            await fed.until(lambda: all(node.runs.is_completed(view.run) for node in fed.nodes.values()), "the end")
            assert fed.nodes["south"].comparisons.get(view.run).state == "none"
            async with owner_socket.listening(owner.home, owner.node, owner.node.log):
                # The console's button begins the comparison, and the fetch waits for it.
                await asyncio.to_thread(own_comparison.request_comparison, owner.home, owner.node.credentials, view.run)
                return await owner.fetch(), owner.folder

    own, folder = drive(scenario())

    assert own.state == "done", own.reason
    held_out = own.result.alone.rows  # a hash of each ID holds out about a fifth of the 400 common rows
    assert 60 < held_out < 100
    assert own.result.verdict == "better" and f"on {600 - held_out} rows" in own.result.notes[1]
    assert "600 (66.6%)" in (folder / "report.html").read_text()
