"""Under DP, a hub receives the same from a node for neighbouring CSV files, apart from the noised values."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import msgspec
import pytest

from hansa.aggregation import Contribution
from hansa.aggregation.statistics.agreed_scaling import SiteMoments
from hansa.core.message import decode
from hansa.core.protocol import Withdraw
from hansa.deployment.guard.egress import NodeEgress
from hansa.deployment.worker.data import binding, loading
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.review import measuring
from hansa.errors import DataError, RunError
from hansa.learners.evaluation.site_evaluation import SiteEvaluation
from tests.deployment.federation import ANYTHING, DATA, drive, federation

pytestmark = [pytest.mark.slow, pytest.mark.essential]

FEDAVG = 'protocol = { name = "fedavg", rounds = 1, cohort = 1 }\n'
DP_SGD = 'learner = { name = "softmax", dp_sgd = { noise_multiplier = 1.0 } }\n'
NOISE = """aggregation = [
    { name = "clip", clip_norm = 1.0 }, { name = "mean", weights = "uniform" }, { name = "gaussian", noise_multiplier = 1.0 },
]
"""
QUERY = 'protocol = { name = "analysis", query = { name = "histogram", column = "dose", edges = [0.5] }%s }\n'
CODEBOOK = 'codebook.city.categories = ["ghent", "oslo"]\ncodebook.label.categories = ["ill", "well"]\n'
# Under DP-SGD, no site may fill a gap with its own mean. A plan gives a public range, or has such rows skipped.
DOSE_RANGE = "codebook.dose.range = [0, 1]\n"
NO_FILLING = 'preparation.missing = "error"\n'
ROWS = [f"{number / 60},{('ghent', 'oslo')[number % 3 > 0]},{('ill', 'well')[number % 2]}" for number in range(60)]
INVALID_ROWS = ["secret,oslo,ill", ",oslo,ill", "inf,oslo,ill", "0.5,secret,ill", "0.5,oslo,secret", "0.5,oslo,"]
SAME_SIZE = [*ROWS[: -len(INVALID_ROWS)], *INVALID_ROWS]  # DP-SGD treats the size of a table as public


@contextlib.asynccontextmanager
async def observed_node(folder, monkeypatch, policy=ANYTHING):
    """Yield a function that runs a plan on a node's rows, and returns all that the node sends and the hub records."""
    sent, send_control, send = [], NodeEgress.send_to_hub, NodeEgress.send

    def record_control(self, message):
        if hasattr(message, "run"):  # the others concern the hub's audit log, on their own schedule
            sent.append(msgspec.structs.replace(message, run="run"))
        send_control(self, message)

    def record(self, spec, sender, receiver, body):
        message = decode(body.inline, (Contribution, SiteEvaluation, SiteMoments, Withdraw))
        is_update = isinstance(message, Contribution)
        sent.append((message.delta.shape, message.weight, dict(message.scalars)) if is_update else message)
        send(self, spec, sender, receiver, body)

    monkeypatch.setattr(NodeEgress, "send_to_hub", record_control)
    monkeypatch.setattr(NodeEgress, "send", record)
    async with federation(folder / "homes", start=[], policy=policy) as fed:
        await fed.stop_hub()
        await fed.start_hub(replace(fed.hub_settings, data={}))
        fed.workers["node-0"] = InlineWorkers(loading.load_serialized)
        bound = binding.Binding(f"csv:{folder / 'table.csv'}?target=label")
        await fed.start_node("node-0", replace(fed.settings("node-0"), data={DATA: bound}))

        async def observe(plan, rows):
            (folder / "table.csv").write_text("\n".join(["dose,city,label", *rows]))
            sent.clear()
            run = await fed.submit(plan, parties=["node-0"])
            view = await fed.end(run)
            await fed.until(lambda: fed.nodes["node-0"].runs.state(run) != "started")
            events = [(event.kind, event.party, event.text.replace(run, "run")) for event in await fed.events(run)]
            return view.status, view.cause, [*sent], sorted(events)

        yield observe


@pytest.mark.parametrize(
    ("plan", "neighbours"),
    [
        (FEDAVG + DP_SGD + CODEBOOK + DOSE_RANGE, [SAME_SIZE]),
        (FEDAVG + DP_SGD + NO_FILLING, [SAME_SIZE]),
        (QUERY % ", record_level_dp = { epsilon = 1.0 }" + CODEBOOK, [ROWS + INVALID_ROWS, ROWS[1:]]),
        (FEDAVG + 'learner = { name = "softmax" }\n' + NOISE + CODEBOOK, [ROWS + INVALID_ROWS, ["3e38,oslo,ill"]]),
    ],
    ids=["dp-sgd", "dp-sgd, inferred names", "query", "client-level"],
)
@pytest.mark.filterwarnings("ignore:.*codebook do(es)? not list:UserWarning")
def test_hub_receives_the_same_for_neighbouring_files(tmp_path, monkeypatch, plan, neighbours):
    async def scenario():
        async with observed_node(tmp_path, monkeypatch) as observe:
            return [await observe(plan, rows) for rows in (ROWS, *neighbours)]

    expected, *others = drive(scenario())
    assert expected[0] == "completed", expected
    assert all(
        message == SiteEvaluation(1, {}, 0, min_rows=ANYTHING.min_rows)
        for message in expected[2]
        if isinstance(message, SiteEvaluation)
    )
    for other in others:
        assert other == expected


def test_requested_client_metrics_are_reported(tmp_path, monkeypatch):
    async def scenario():
        async with observed_node(tmp_path, monkeypatch) as observe:
            return await observe(
                FEDAVG.replace(" }", ", evaluation.parties_every = 1 }") + DP_SGD + DOSE_RANGE, ROWS * 3
            )

    assert any(isinstance(message, SiteEvaluation) and message.examples for message in drive(scenario())[2])


def test_dp_withholds_error_texts_that_other_runs_report(tmp_path, monkeypatch):
    learners = (DP_SGD + DOSE_RANGE, 'learner = { name = "softmax" }')

    def fail(*_):
        raise RunError("a row holds 'secret'")

    async def scenario():
        async with observed_node(tmp_path, monkeypatch) as observe:
            return [await observe(FEDAVG + learner, ROWS) for learner in learners]

    monkeypatch.setattr("hansa.learners.numpy.learner.NetworkLearner.fit_many", fail)
    private, plain = map(repr, drive(scenario()))
    assert "RunError" in private and "secret" not in private and "secret" in plain


def test_node_with_a_budget_needs_declared_names(tmp_path, monkeypatch):
    plan = FEDAVG + 'learner = { name = "softmax" }\nprivacy = { unit = "example", epsilon = 1.0 }\n'

    async def scenario():
        async with observed_node(tmp_path, monkeypatch, replace(ANYTHING, max_epsilon={"*": 9.0})) as observe:
            return [await observe(text, ROWS) for text in (plan, plan + CODEBOOK + DOSE_RANGE)]

    inferred, declared = drive(scenario())
    assert inferred[0] == "failed" and "ghent" not in repr(inferred)
    assert declared[0] == "completed"
    with pytest.raises(
        DataError, match=r'classes = \["ill", "well"\]\ncodebook."city".categories = \["ghent", "oslo"\]'
    ):
        measuring.measure(binding.Binding(f"csv:{tmp_path / 'table.csv'}?target=label"), declared_only=True)


def test_worker_process_accepts_the_screening_entries(tmp_path):
    async def scenario():
        async with federation(tmp_path, processes=True, start=["node-0"]) as fed:
            return await fed.run(FEDAVG + DP_SGD, parties=["node-0"])

    assert drive(scenario()).size == 15
