"""Until a run is approved, nothing that a node sends depends on its rows."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace

import numpy as np
import pytest

from hansa.deployment.guard import offers
from hansa.deployment.guard.egress import NodeEgress
from hansa.deployment.machine.settings import NodeLimits, NodeSettings
from hansa.deployment.node.review.sections import review_run
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import ANYTHING, DATA, drive, federation
from tests.deployment.node.slow_data import delay_loading

pytestmark = [pytest.mark.slow, pytest.mark.essential]

MANUAL = replace(ANYTHING, approval="manual", min_batch_size=4)
SURNAMES = ["Adler", "Berg", "Costa", "Dahl"]
FEDAVG = 'protocol = { name = "fedavg", rounds = 1, cohort = 1 }\n'
MISSPELT = 'protocol = { name = "analysis", query = { name = "statistics", columns = ["agee"] } }\n'
STATISTICS = MISSPELT.replace("agee", "age")


def make_table(seed: int) -> str:
    """Return a table whose size, oldest patient, surnames, classes and gaps all vary with the seed."""
    rng = np.random.default_rng(seed)
    size = 40 + seed
    ages = rng.integers(30, 90, size).astype(str).tolist()
    ages[0] = "97" if seed % 2 else "50"
    if seed % 3 == 2:
        ages[1] = ""

    surnames = rng.choice(SURNAMES[: 3 + seed % 2], size)
    outcomes = rng.choice(["no", "yes", "unsure"][: 2 + seed % 2], size)
    return "\n".join(["age,surname,died", *map(",".join, zip(ages, surnames, outcomes, strict=True))])


def list_plans() -> list[str]:
    """Return plans that each ask a question about the rows."""
    softmax = 'learner = { name = "softmax", batch_size = 8 }\n'
    private = 'learner = { name = "softmax", batch_size = 8, dp_sgd = { noise_multiplier = 1.0 } }\n'
    codebooks = [
        f"codebook.age.deviation = {96.5 / 3.4028234e38}",
        'codebook.surname.categories = ["Adler", "Berg", "Costa"]',
        'codebook.died.categories = ["no", "yes"]',
    ]
    queries = [
        'name = "regression", columns = ["age"], target = "surname", family = "logistic", event_value = "dahl"',
        'name = "regression", columns = ["age"], target = "died", family = "logistic"',
        'name = "statistics", columns = ["age"]',
    ]

    plans = [FEDAVG + learner + codebook for learner in (softmax, private) for codebook in codebooks]
    plans += [FEDAVG + softmax.replace("8", str(size)) for size in (4, 5, 7, 16)]
    plans += [f'protocol = {{ name = "analysis", query = {{ {query} }} }}' for query in queries]

    definitions = [
        'cohort.oldest = "age = 97"',
        'cohort.others = "age <> 97"',
        "cohort.family = \"surname = 'Dahl' AND died = 'unsure'\"",
        'variables.age = "age + 1e6 * (age = 97)"',
        'variables.age = "weight / 2"',
    ]
    plans += [plan + definition for plan in (STATISTICS, FEDAVG + softmax) for definition in definitions]
    return [*plans, FEDAVG + softmax + 'target = "surname"', MISSPELT]


@contextlib.asynccontextmanager
async def observed_node(folder, monkeypatch, policy):
    """Yield a federation with one node that has a single run slot, the node, and the list of what it sends about runs."""
    sent = []
    send_to_hub = NodeEgress.send_to_hub

    def record(self, message):
        if hasattr(message, "run"):  # the others concern the hub's audit log, on their own schedule
            sent.append(message)
        send_to_hub(self, message)

    monkeypatch.setattr(NodeEgress, "send_to_hub", record)
    (folder / "table.csv").write_text(make_table(0))
    data = {DATA: Binding(f"csv:{folder / 'table.csv'}?target=died")}
    async with federation(folder / "homes", start=[]) as fed:
        settings = NodeSettings(data=data, policy=policy, limits=NodeLimits(max_concurrent_runs=1))
        yield fed, await fed.start_node("node-0", settings), sent


def test_hub_sees_the_same_for_all_tables_of_one_schema(tmp_path, monkeypatch):
    require_same_transcripts(tmp_path, monkeypatch, MANUAL, list_plans())


def test_hub_sees_the_same_until_the_owner_of_an_automatic_node_approves_definitions(tmp_path, monkeypatch):
    plans = [plan for plan in list_plans() if "cohort." in plan or "variables." in plan]
    require_same_transcripts(tmp_path, monkeypatch, replace(ANYTHING, expressions="approved"), plans)


def require_same_transcripts(tmp_path, monkeypatch, policy, plans):
    """Check that a node asks its owner about each plan, and sends the same whichever table it has."""
    measurements = []
    measure = InlineWorkers.measure

    async def count_measurement(self, data):
        try:
            return await measure(self, data)
        finally:
            measurements.append(data)

    monkeypatch.setattr(InlineWorkers, "measure", count_measurement)

    async def observe(fed, node, sent, plan):
        sent.clear()
        measurements.clear()
        run = await fed.submit(plan, parties=["node-0"])
        await fed.until(lambda: sent and measurements, "the node has answered and read its data")
        await fed.view(run)  # the round trip lets the node send whatever follows from the data
        transcript = [repr(message).replace(run, "RUN") for message in sent]

        if node.runs.state(run) == "pending":
            await fed.caller.ask(api.StopRun(run), api.Done)
        await fed.end(run)
        await fed.until(lambda: node.runs.state(run) != "pending")
        return transcript

    async def scenario():
        async with observed_node(tmp_path, monkeypatch, policy) as observed:
            transcripts = []
            for seed in range(4):
                (tmp_path / "table.csv").write_text(make_table(seed))
                transcripts.append({plan: await observe(*observed, plan) for plan in plans})
            return transcripts

    first, *others = drive(scenario())
    telling_plans = [plan for plan in first if any(other[plan] != first[plan] for other in others)]
    assert not telling_plans, f"{len(telling_plans)} of {len(first)} plans tell the tables apart"
    assert all("hansa approve RUN" in answer for (answer,) in first.values())


def test_slow_review_sends_nothing_and_takes_no_slot(tmp_path, monkeypatch):
    monkeypatch.setattr(offers, "READING_NOTICE", 0.0)

    async def scenario():
        loaded = delay_loading(monkeypatch)
        async with observed_node(tmp_path, monkeypatch, MANUAL) as (fed, node, sent):
            runs = [await fed.submit(MISSPELT, parties=["node-0"]) for _ in range(3)]
            await fed.until(lambda: len(node.offers.pending()) == 3)
            await asyncio.sleep(0.01)
            assert [answer.reason for answer in sent] == [f"hansa approve {run}" for run in runs]
            assert all(offer.facts.data.is_loading for offer in node.offers.pending())

            # A rejection ends the review in progress, and an approval does not have to wait for the review.
            node.offers.refuse(runs[0], "no")
            node.offers.approve(runs[1])
            assert sent[-1].reason == "busy loading its data"
            loaded.set()
            assert "cannot be used with this plan" in (await fed.end(runs[1])).cause

            await fed.until(lambda: node.runs.review(runs[2]))
            (offer,) = node.offers.pending()
            (findings,) = (section for section in review_run(offer) if section.key == "findings")
            assert findings.tone == "bad" and "'agee'" in findings.items[0].text
            assert node.runs.review(runs[0]) is None

    drive(scenario())


def test_every_problem_gives_one_refusal_that_counts_as_a_query(tmp_path, monkeypatch):
    policy = replace(ANYTHING, min_batch_size=4, max_queries={"*": 2})
    ragged = FEDAVG + 'learner = { name = "softmax", batch_size = 39 }\n'  # the table has 40 rows

    async def scenario():
        async with observed_node(tmp_path, monkeypatch, policy) as (fed, node, sent):
            node.settings = replace(node.settings, data={DATA: replace(node.settings.data[DATA], test=0.0)})
            for plan in (MISSPELT, ragged, MISSPELT):
                await fed.end(await fed.submit(plan, parties=["node-0"]))
            return [answer.reason for answer in sent]

    misspelt, too_small, over_limit = drive(scenario())
    assert misspelt == too_small and "cannot be used with this plan" in misspelt
    assert "max_queries = 2" in over_limit
