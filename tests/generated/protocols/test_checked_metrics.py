"""No protocol sends a metric that has not passed the output checker.

The type ``Released`` covers the messages with a party's evaluation; ``tests/typing/mistakes.py`` tries it. Training metrics
travel with the update instead, and a server's or guest's in its reports. So this law gives every party a checker that
releases nothing, and searches all messages for a metric.
"""

import re
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path
from unittest.mock import AsyncMock

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.core.disclosure import DisclosureRules, OutputChecker
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.core.message import decode, encode
from hansa.errors import RunError
from hansa.learners.evaluation.site_evaluation import SiteEvaluation
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.parties import Federation
from tests.generated.protocols import recipes
from tests.generated.stable import stable_protocol

STRICT = OutputChecker(10**6, DisclosureRules())
METRIC = re.compile("loss|accuracy|auc|error")
STOPPED = {"boosting": "no rows to train on"}
STOPPED |= dict.fromkeys(("retraining", "secureboost_retraining"), "no metric scores")
STOPPED["evaluate"] = "allow no result"
"""The protocols that cannot go on when all their sums or metrics are withheld, with their errors."""

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("tables")
    recipes.write_tables(path)
    return path


def find_leaks(name, folder, monkeypatch):
    """Run a recipe under the strict checker, and return each class of message with each metric that it carried."""
    plan, data = recipes.load_plan(folder, name, recipes.get_recipe(name).model)
    settings = {"inputs": recipes.simulate_inputs(folder, name)}
    if name == "prediction_service":
        settings["asked"] = {"guest": recipes.REQUESTS}

    sent = []
    note, note_many = MessageLog.note, MessageLog.note_many

    def record(log, time, sender, to, message, nbytes):
        sent.append(message)
        note(log, time, sender, to, message, nbytes)

    def record_many(log, time, senders, receivers, messages, sizes):
        sent.extend(messages)
        note_many(log, time, senders, receivers, messages, sizes)

    monkeypatch.setattr(MessageLog, "note", record)
    monkeypatch.setattr(MessageLog, "note_many", record_many)
    monkeypatch.setattr(import_module("hansa.simulation.simulate"), "choose_checker", lambda *_: STRICT)

    # A server has a checker too if it runs on a node.
    shard = Federation.shard
    monkeypatch.setattr(Federation, "shard", lambda *seat: replace(shard(*seat), output_checker=STRICT))

    # No intersection is as large as this checker asks, so a vertical run would stop before it has a metric to withhold.
    monkeypatch.setattr("hansa.vertical.psi.common_rows._require_enough_people", AsyncMock())

    with pytest.raises(RunError, match=STOPPED[name]) if name in STOPPED else nullcontext():
        hs.simulate(plan, data, progress=False, **settings)
    assert sent

    leaks = set()
    for message in sent:
        numbers = {**getattr(message, "metrics", {}), **getattr(message, "scalars", {})}
        if isinstance(message, SiteEvaluation):
            numbers |= message.flatten()
        names = [metric for metric, value in numbers.items() if value != 0]  # under DP, the loss is the constant 0
        leaks |= {(type(message).__name__, metric) for metric in names if METRIC.search(metric)}
    return leaks


@pytest.mark.slow
@pytest.mark.essential(cover=[stable_protocol])
@pytest.mark.parametrize("name", [*recipes.NAMES, "baselines"])
def test_no_metric_leaves_unchecked(name, folder, monkeypatch):
    assert not find_leaks(name, folder, monkeypatch)


@pytest.mark.parametrize(
    ("name", "check", "skip", "leak"),
    [
        (
            "top_k",
            "client_evaluation.check_metrics",
            lambda checker, metrics, examples, count, **_: (metrics, count),
            ("SiteEvaluation", "loss"),
        ),
        (
            "top_k",
            "local_training.check_training_metrics",
            lambda checker, update, *_: update,
            ("Coded", "loss"),
        ),
        # A secure sum hides each site's loss, so only the server's report shows it.
        ("fedavg", "client.check_training_metrics", lambda checker, update, *_: update, ("Progress", "train_loss")),
    ],
)
def test_sender_that_skips_the_checker_is_caught(name, check, skip, leak, folder, monkeypatch):
    assert not find_leaks(name, folder, monkeypatch)

    monkeypatch.setattr(f"hansa.horizontal.engine.{check}", skip)
    assert leak in find_leaks(name, folder, monkeypatch)


def test_vectorized_round_withholds_the_same_loss_as_the_parties(monkeypatch):
    monkeypatch.setattr(import_module("hansa.simulation.simulate"), "choose_checker", lambda *_: NEW_NODE_CHECKER)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=3), hs.learners.Softmax())
    random = np.random.default_rng(0)
    data = hs.data.from_parties(
        {f"site-{rows}": (random.normal(size=(rows, 2)), np.arange(rows) % 2) for rows in (9, 3, 20)}
    )

    vectorized = hs.simulate(plan, data, progress=False)
    one_by_one = hs.simulate(plan, data, progress=False, record=["server"])

    assert any("withheld" in name for name in vectorized.metrics)
    assert vectorized.metrics == one_by_one.metrics


def test_only_the_checker_builds_released_metrics():
    builds = re.compile(r"""(?<!class )\bReleased(\(| as )|cast\(["']?Released\b""")
    sources = {path: path.read_text(encoding="utf-8") for path in Path(hs.__file__).parent.rglob("*.py")}
    users = [path for path, text in sources.items() if "hansa.core.disclosure" in text]

    assert [path.name for path in users if builds.search(sources[path])] == ["metric_checks.py"]


def test_one_module_builds_and_sends_the_sums_of_queries():
    builds_or_sends = re.compile(r"""Released(Sums|Vector)(\(| as )|cast\(["']?Released|\.contribute\(""")
    paths = (Path(hs.__file__).parent / "analytics").rglob("*.py")

    assert [path.name for path in paths if builds_or_sends.search(path.read_text(encoding="utf-8"))] == ["party.py"]


def test_scores_still_take_and_give_a_plain_dict():
    received = decode(encode(SiteEvaluation(1, {"loss": 0.5}, 7)), SiteEvaluation)

    assert type(received.metrics) is dict
    assert received.metrics == {"loss": 0.5}
