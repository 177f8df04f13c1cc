"""What an app's messages carry: whole records, identities, state, seeds and metrics."""

import sys
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.client.flower_app import derive_node_id, derive_run_id
from hansa.client.flower_records import decode_records, encode_records
from hansa.core.examples import LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.site import RunContext, Site
from hansa.learners import Flower
from hansa.simulation.settings import Simulation
from hansa.simulation.sites import open_sites

pytestmark = pytest.mark.slow
APP = """
import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()

def count(context):
    calls = context.state.get("seen", {"calls": 0})["calls"] + 1
    context.state["seen"] = ConfigRecord({"calls": calls})
    return calls

@app.train()
@app.evaluate()
def work(message, context):
    metrics = {"num-examples": 1, "calls": count(context), "recall": [0.25, 0.5], "noise": np.random.random()}
    arrays = ArrayRecord([array + 1 for array in message.content["arrays"].to_numpy_ndarrays()])
    metrics |= {"train_loss": 2.0, "eval_loss": 3.0}
    metrics["round"] = message.content["config"]["server-round"]
    return Message(RecordDict({"a": arrays, "m": MetricRecord(metrics), "extra": ConfigRecord()}), reply_to=message)

@app.evaluate("echo")
def echo(message, context):
    message.content["ids"] = MetricRecord({"run": context.run_id, "node": context.node_id, "calls": count(context)})
    return Message(message.content, reply_to=message)

@app.query()
def refuse(message, context):
    count(context)
    return Message(Error(7, message.metadata.group_id), reply_to=message)
"""


def make_model():
    return [np.zeros(2), np.zeros(1)]


def make_records():
    from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

    return RecordDict(
        {
            "z": ConfigRecord({"blob": b"\0\xff", "blobs": [b"", b"x"], "flag": True, "none": [], "text": "é"}),
            "m": MetricRecord({"best": float("inf"), "all": [1, 2**63]}),
            "a": ArrayRecord({"w": Array(np.arange(3, dtype="u2")), "trees": Array("", (), "opaque", b"{}")}),
        }
    )


@pytest.fixture(params=[{"app": "tiny_app_messages:app"}, {"program": "flower"}], ids=["in_process", "program"])
def learner(request, tmp_path):
    (tmp_path / "tiny_app_messages.py").write_text(APP)
    sys.path.insert(0, str(tmp_path))
    learner = Flower(initial=make_model, roles={"1": "frozen"}, **request.param)
    yield learner
    learner.close()


def make_data(folder: Path, party="north", seed=0):
    program = {"command": [sys.executable, "-m", "hansa.client.flower", "tiny_app_messages:app"], "folder": str(folder)}
    run = RunContext("run-7", {"flower": program}, folder / "logs", seed=seed)
    return LocalData(None).at(Site(party, folder / "site", partition=(0, 1), run=run))


def test_records_round_trip_and_malformed_ones_are_rejected():
    encoded = encode_records(make_records())
    assert list(decode_records(encoded).items()) == list(make_records().items())
    assert encode_records(decode_records(encoded)) == encoded

    damaged = [encoded[:length] for length in range(len(encoded))]
    damaged += [encoded.replace(b"metric", b"matrix"), encoded.replace(b'bytes/1\\"', b'bytes/0\\"')]
    for data in damaged:
        with pytest.raises(ValueError, match="malformed"):
            decode_records(data)


def test_whole_messages_carry_records_identities_errors_and_state(learner, tmp_path):
    data = make_data(tmp_path)
    content = encode_records(make_records())
    assert learner.deliver(data, 1, "query", "group", "id", content, Key.root(0)) == (b"", (7, "group"))

    encoded, error = learner.deliver(data, 5, "evaluate.echo", "", "id", content, Key.root(0))
    reply = decode_records(encoded)
    assert error is None
    assert dict(reply.pop("ids")) == {"run": derive_run_id("run-7"), "node": derive_node_id("north"), "calls": 2}
    assert reply == make_records()


def test_state_follows_every_message_and_each_loss_is_logged_once(learner, tmp_path, monkeypatch):
    warnings = []
    monkeypatch.setattr("hansa.learners.flower.learner._log.warning", lambda _, text: warnings.append(text))
    data = make_data(tmp_path)
    params = learner.init(Key.root(0), data)

    def train(round):
        return learner.fit(params, data, LocalWork(round=round), Key.root(0)).scalars["calls"]

    def evaluate(round):
        return learner.evaluate(params, data.after_round(round))["calls"]

    assert [train(1), evaluate(1), evaluate(2), train(3), evaluate(3)] == [1, 2, 3, 4, 5]
    assert [train(3), evaluate(3), evaluate(3), train(4)] == [4, 5, 5, 6]  # round 3 is replayed

    metrics = learner.with_config({"server-round": 9}).evaluate(params, data)
    assert [metrics[name] for name in ("recall_0", "recall_1", "round", "calls")] == [0.25, 0.5, 9, 7]
    for loss in ("'extra' in the ClientApp's train", "ArrayRecord 'a'", "frozen array '1'", "context.state"):
        assert sum(loss in text for text in warnings) == 1


def test_evaluation_seed_depends_on_plan_seed_party_and_round(learner, tmp_path):
    params = learner.init(Key.root(0), LocalData.empty())

    def draw(seed, party, round):
        return learner.evaluate(params, make_data(tmp_path, party, seed).after_round(round))["noise"]

    draws = [draw(0, "a", 1), draw(1, "a", 1), draw(0, "b", 1), draw(0, "a", 2)]
    assert len(set(draws)) == 4
    assert draw(0, "a", 1) == draws[0]


def test_simulated_run_id_is_new_for_each_run_and_survives_resume(tmp_path):
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), Flower(app="absent:app"))

    def read_id(folder, resume=False):
        with open_sites(plan, Simulation(), folder, resume) as sites:
            return sites.make_site("north").run.id

    ids = [read_id(None), read_id(None), read_id(tmp_path), read_id(tmp_path)]
    assert len(set(ids)) == 4
    assert read_id(tmp_path, resume=True) == ids[-1]


def test_raw_metrics_keep_the_apps_names(learner, tmp_path):
    data = make_data(tmp_path)
    raw = learner.with_raw_metrics().with_config({})
    params = raw.init(Key.root(0), data)

    trained = raw.fit(params, data, LocalWork(round=1), Key.root(0)).scalars
    assert [trained[name] for name in ("loss", "train_loss", "recall[1]")] == [2.0, 2.0, 0.5]
    assert raw.evaluate(params, data.after_round(1))["eval_loss"] == 3.0
