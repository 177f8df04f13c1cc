"""A model that is kept or used outlasts retention, its owner can delete it, and a fetched part can be loaded again."""

import asyncio
import contextlib
import time
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

import hansa as hs
from hansa.core.message import decode, encode
from hansa.core.site import LOG_FOLDER
from hansa.deployment.machine.notification_settings import Notifications
from hansa.deployment.machine.settings import HubLimits, HubSettings, NodeLimits
from hansa.deployment.node import fetched_parts, owner_socket
from hansa.deployment.node.stored_run_handlers import delete_run
from hansa.deployment.operations.notifications.notifier import Notifier
from hansa.deployment.outputs.download import download
from hansa.deployment.wire import api
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import ConfigError
from hansa.vertical import PredictionAnswer, PredictionRequest, PredictionService, SecureBoost, VerticalRegression
from tests.deployment.federation import ANYTHING, PLAN, TWO, drive, federation

pytestmark = pytest.mark.slow

HOUR = 3600.0
SHORT_HUB = HubSettings(limits=HubLimits(retention=HOUR))
SHORT_NODE = NodeLimits(max_concurrent_runs=8, retention=HOUR)
ROLES = {"guest": api.RolePlacement(("node-0",)), "host": api.RolePlacement(("node-1",))}
TOY = {"scheme": "okamoto-uchiyama", "security_level": "toy"}
REGRESSION = VerticalRegression(epochs=1, **TOY)
TREES = hs.learners.GradientBoosting(rounds=2, max_depth=2, min_samples_leaf=5)


class Clock:
    def __init__(self):
        self.offset = 0.0

    def __call__(self):
        return time.time() + self.offset


def horizontal(protocol="fedavg", rounds=1):
    return PLAN.format(name=protocol).replace("rounds = 3", f"rounds = {rounds}").replace("cohort = 4", "cohort = 2")


async def complete(fed, plan, **fields):
    run = await fed.submit(plan, **fields)
    view = await fed.end(run)
    assert view.status == "completed", view.cause
    await wait_for_end(fed, run)
    return run


async def wait_for_start(fed, run):
    def has_started():
        record = fed.hub.runs.table.get(run)
        assert record.ended is None, record.cause
        return all(run in node.active for node in fed.nodes.values())

    await fed.until(has_started, "the run begins")


async def wait_for_end(fed, run):
    await fed.until(lambda: all(node.runs.state(run) == "ended" for node in fed.nodes.values()), "the nodes know")


def sweep(fed, run):
    """Apply every machine's retention, and return the machines that still store a run."""
    for machine in (fed.hub, *fed.nodes.values()):
        machine.retention.sweep()
    holders = {name for name, node in fed.nodes.items() if node.runs.state(run)}
    return holders | ({"hub"} if fed.hub.runs.table.get(run) else set())


@contextlib.asynccontextmanager
async def vertical_federation(folder, protocol=REGRESSION, **options):
    """Yield a federation of a guest and a host, and the run that has trained their model."""
    x = np.random.default_rng(0).normal(size=(40, 4))
    labels = (x.sum(axis=1) > 0).astype(np.int64)
    ids = np.arange(40)
    tables = {"node-0": hs.data.arrays(x[:, :2], labels, ids=ids), "node-1": hs.data.arrays(x[:, 2:], None, ids=ids)}

    async with federation(folder, TWO, start=(), **options) as fed:
        for name, table in tables.items():
            shard = hs.data.Columns({name: table}).shard(0)
            fed.workers[name] = InlineWorkers(partial(lambda shard, *_: shard, shard))
            await fed.start_node(name)
        yield fed, await complete(fed, hs.Plan(protocol, name="model").to_toml(), roles=ROLES)


async def serve(fed, days=0.0):
    run = await fed.submit(hs.Plan(PredictionService(days=days), inputs={"model": "run:model"}).to_toml(), roles=ROLES)
    for node in fed.nodes.values() if days else ():
        await fed.until(lambda node=node: node.runs.state(run) == "pending" and node.runs.review(run), "it is asked")
        node.offers.approve(run)
    await wait_for_start(fed, run)
    return run


async def score(fed, service):
    request = PredictionRequest(1, [[str(row)] for row in range(40)])
    frame = await fed.nodes["node-0"].owner_requests.ask(service, request.tag, encode(request))
    answer = decode(frame, PredictionAnswer)
    assert not answer.problem
    return answer.values.array.tolist()


async def stop(fed, run):
    await fed.caller.ask(api.StopRun(run), api.Done)
    await wait_for_end(fed, run)


def test_vertical_model_is_served_after_the_retention_period(tmp_path):
    clock = Clock()

    async def scenario():
        async with vertical_federation(tmp_path, hub=SHORT_HUB, limits=SHORT_NODE, clock=clock) as (fed, training):
            first = await serve(fed)
            expected = await score(fed, first)
            await stop(fed, first)

            clock.offset += 2 * HOUR
            assert not sweep(fed, first)
            assert sweep(fed, training) == {"hub", "node-0", "node-1"}
            assert await score(fed, await serve(fed)) == expected

    drive(scenario())


@pytest.mark.parametrize(
    ("protocol", "server", "holders"),
    [
        ("fedavg", "hub", set()),
        ("fedavg", "node-1", {"hub", "node-1"}),
        ("ditto", "hub", {"hub", "node-0", "node-1"}),
    ],
)
def test_retention_keeps_exactly_the_models_on_nodes(tmp_path, protocol, server, holders):
    clock = Clock()

    async def scenario():
        async with federation(tmp_path, TWO, hub=SHORT_HUB, limits=SHORT_NODE, clock=clock) as fed:
            run = await complete(fed, horizontal(protocol), server=server)
            clock.offset += 2 * HOUR
            assert sweep(fed, run) == holders

    drive(scenario())


def test_input_stays_while_its_user_runs_or_can_resume(tmp_path):
    clock = Clock()
    everywhere = {"hub", "node-0", "node-1"}

    async def scenario():
        async with federation(tmp_path, TWO, hub=SHORT_HUB, limits=SHORT_NODE, clock=clock) as fed:
            first = await complete(fed, horizontal())
            second = await fed.submit(horizontal(rounds=10_000) + f'[inputs]\nmodel = "run:{first}"\n')
            await wait_for_start(fed, second)

            clock.offset += 2 * HOUR
            assert sweep(fed, first) == everywhere
            with pytest.raises(ConfigError, match=f"is an input of run {second}"):
                await fed.caller.ask(api.ForgetRun(first), api.Done)
            with pytest.raises(ConfigError, match=f"is an input of run {second}"):
                await delete_run(fed.nodes["node-0"], first)
            with pytest.raises(ConfigError, match="has not ended"):
                await delete_run(fed.nodes["node-0"], second)

            await stop(fed, second)
            assert sweep(fed, first) == everywhere

            clock.offset += 2 * HOUR
            assert not sweep(fed, first)

    drive(scenario())


def test_owner_deletes_one_run_and_learns_what_that_frees(tmp_path):
    plan = horizontal().replace('name = "softmax"', 'name = "mlp"\nhidden = [300, 300]')

    def measure(home):
        return sum(
            path.stat().st_size for name in ("spool", LOG_FOLDER) for path in (home / name).rglob("*") if path.is_file()
        )

    async def scenario():
        async with federation(tmp_path, TWO) as fed:
            node, home = fed.nodes["node-1"], tmp_path / "node-1"
            first, second = [await complete(fed, plan, server="node-1") for _ in range(2)]
            (home / LOG_FOLDER / first).mkdir(parents=True)
            (home / LOG_FOLDER / first / "train.log").write_bytes(bytes(5000))
            for reference, problem in (("trial", "2 runs on this node match"), ("", "no run"), ("other", "no run")):
                with pytest.raises(ConfigError, match=problem):
                    await delete_run(node, reference)

            await fed.caller.ask(api.ForgetRun(first), api.Done)  # The node does not need the hub's record.
            before = measure(home)
            deleted = await delete_run(node, first[:8])
            assert deleted.freed["logs and other files"] == 5000 and deleted.freed["model"] > 300 * 300 * 4
            assert sum(deleted.freed.values()) == pytest.approx(before - measure(home), rel=0.01)
            assert not node.runs.state(first) and node.runs.results(second) and fed.nodes["node-0"].runs.state(first)

    drive(scenario())


@pytest.mark.parametrize(
    ("protocol", "inline"),
    [
        (REGRESSION, 1 << 16),
        (SecureBoost(trees=TREES, security_level="toy"), 64),
        (hs.vertical.SplitLearning(epochs=1, label_defense="none"), 64),
    ],
    ids=["regression in the database", "trees in the spool", "network in the spool"],
)
def test_fetched_parts_give_the_same_scores_again(tmp_path, monkeypatch, protocol, inline):
    monkeypatch.setattr(fetched_parts, "INLINE", inline)

    def fetch(node, run, folder):
        download(tmp_path / node.name, node.credentials, run, folder, lambda _: None)
        (part,) = folder.glob("part-*")
        return part

    async def restore(name, folder):
        return await asyncio.to_thread(fetched_parts.restore_part, tmp_path / name, folder)

    async def scenario():
        async with vertical_federation(tmp_path, protocol) as (fed, training):
            service = await serve(fed)
            expected = await score(fed, service)
            await stop(fed, service)

            for name, node in list(fed.nodes.items()):
                async with owner_socket.listening(tmp_path / name, node, node.log):
                    part = await asyncio.to_thread(fetch, node, training, tmp_path / f"{name}-fetched")
                    with pytest.raises(ConfigError, match="still has run"):
                        await restore(name, part.parent)
                    assert set(node.spool.files()) == set(node.mailbox.blobs())

                    assert "model part" in (await delete_run(node, "model")).freed
                    intact = part.read_bytes()
                    part.write_bytes(intact[:-1] + bytes([intact[-1] ^ 1]))
                    with pytest.raises(ConfigError, match=r"modified|damaged"):
                        await restore(name, part.parent)

                    part.write_bytes(intact)
                    await restore(name, part.parent)
                    again = await asyncio.to_thread(fetch, node, training, tmp_path / f"{name}-again")
                    assert again.stat().st_size == len(intact) and node.runs.is_forgotten(training)

                await fed.stop_node(name)
                await fed.start_node(name)

            assert await score(fed, await serve(fed)) == expected

            guest = fed.nodes["node-0"]
            async with owner_socket.listening(tmp_path / "node-0", guest, guest.log):
                with pytest.raises(ConfigError, match="the model part of 'node-1'"):
                    await restore("node-0", tmp_path / "node-1-fetched")

    drive(scenario())


def test_owner_is_notified_once_before_the_approval_of_a_service_ends(tmp_path):
    clock = Clock()
    webhook = Notifications("http://127.0.0.1:1/never-posted", format="slack")

    def list_queued(node):
        return [body for (body,) in node.database.read("SELECT body FROM notifications") if b"service.expiring" in body]

    async def scenario():
        async with vertical_federation(tmp_path, clock=clock) as (fed, _):
            for node in fed.nodes.values():
                node.settings = replace(
                    node.settings, notifications=webhook, policy=replace(ANYTHING, approval="manual")
                )

            service = await serve(fed, days=90.0)
            for name, node in fed.nodes.items():
                notifier = Notifier(node, tmp_path / name)
                clock.offset = 75.9 * 24 * HOUR
                notifier.check_services()
                assert not list_queued(node)

                clock.offset = 76.1 * 24 * HOUR
                notifier.check_services()
                Notifier(node, tmp_path / name).check_services()  # as after a restart
                (body,) = list_queued(node)
                assert service.encode() in body and b"--serve" in body
                clock.offset = 0.0

    drive(scenario())
