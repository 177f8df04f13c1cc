"""The messages and states in a checkpoint of 0.8.0 become those that today's programs send and save."""

import numpy as np
import pytest
from msgspec.structs import replace

from hansa.analytics.rounds.messages import Inquiry
from hansa.analytics.scheduling.schedule import CompoundCheckpoint
from hansa.core.message import Message, decode, encode, fields_of
from hansa.core.params import Params
from hansa.core.patterns.progress import AssessedProgress, PooledProgress
from hansa.core.protocol import Progress
from hansa.core.tensor import Tensor
from hansa.horizontal import SiteEvaluation
from hansa.horizontal.engine.scoring import EvaluateTask
from hansa.incentives.retraining import ValuationState
from hansa.migrations.protocol_messages import find_counted_name, upgrade_message, upgrade_snapshot
from hansa.simulation.engine.checkpoint import LENGTH_PREFIX_BYTES, Snapshot, Standing
from hansa.simulation.engine.journal import Journal, JournalMismatch
from hansa.vertical.inference.service_state import ServiceState
from hansa.vertical.linear.he_messages import Begin, CoordinatorKey
from tests.releases.harness import HERE, read_json

FLAG = Tensor(np.array(True))
OWN_STATE = {"@spelling rules": Tensor(np.zeros(0, np.int64)), "edges": Tensor(np.arange(3.0))}


class Scores(Message, frozen=True):
    tag = "hansa.scores/1"

    round: int
    metrics: dict[str, float]
    examples: int


class FormerInquiry(Message, frozen=True):
    tag = "hansa.inquiry/1"

    round: int
    state: dict[str, Tensor]
    parties: list[str]
    layout: int


class FormerCompoundCheckpoint(Message, frozen=True):
    tag = "hansa.compound-checkpoint/1"

    round: int
    run: dict
    parties: list[str]
    memory: dict[str, Tensor]
    agreement: bytes


def make_state(protocol):
    return {**OWN_STATE, "@parties have 0.5": FLAG, "@peers protocol": Tensor(np.array(protocol))}


def upgrade(message, kind):
    return decode(upgrade_message(encode(message)), kind)


@pytest.mark.parametrize(("state", "kept"), [(make_state(7), set(OWN_STATE)), ({"edges": FLAG}, {"edges"})])
def test_query_of_0_8_continues(state, kept):
    inquiry = upgrade(FormerInquiry(2, state, ["a"], layout=2), Inquiry)
    assert (inquiry.round, set(inquiry.state)) == (2, kept)


def test_compound_query_loses_the_release_of_its_machines():
    part = {"step": {"name": "ages", "inputs": b""}, "state": make_state(7)}
    run = {"step": {"name": "", "inputs": b""}, "parts": [part], "peers_have_0_5": True, "peers_protocol": 7}
    checkpoint = upgrade(FormerCompoundCheckpoint(2, run, ["a"], {}, b""), CompoundCheckpoint)

    assert set(checkpoint.run.parts[0].state) == set(OWN_STATE)


@pytest.mark.parametrize(
    ("tag", "kind", "dropped"),
    [
        ("hansa.progress/2", Progress, ()),
        ("hansa.progress/3", Progress, ()),
        ("hansa.pooled-progress/2", PooledProgress, ()),
        ("hansa.pooled-progress/3", PooledProgress, ()),
        ("hansa.assessed-progress/2", AssessedProgress, ()),
        ("hansa.regression-begin/1", Begin, ("count_features",)),
        ("hansa.coordinator-key/1", CoordinatorKey, ("count_features",)),
        ("hansa.service-state/1", ServiceState, ()),
        ("hansa.truncated-valuation-state/1", ValuationState, ("evidence",)),
    ],
)
def test_recorded_frame_of_a_former_class_keeps_its_values(tag, kind, dropped):
    for frame in map(bytes.fromhex, read_json(HERE / "frames" / "0.8.0.json")[tag]):
        converted = upgrade_message(frame)
        decode(converted, kind)

        stored = {name: value for name, value in fields_of(frame).items() if value and name not in dropped}
        assert stored.items() <= fields_of(converted).items()


def test_evaluate_task_loses_only_its_mark():
    task = EvaluateTask(1, Params.of({"weight": np.ones(2)}), {"@typed": FLAG, "momentum": FLAG})
    assert set(upgrade(task, EvaluateTask).shared) == {"momentum"}


def make_snapshot(program, traffic, frames):
    empty = {field: [] for field in ("refused", "unread", "ready", "results", "later", "down")}
    counters = dict.fromkeys(("sequence", "order", "begun", "stale", "number"), 0)
    snapshot = Snapshot(
        digest="",
        clock=0.0,
        starter="server",
        sizes=[len(frame) for frame in frames],
        states={},
        standing=[program],
        finished={},
        traffic=traffic,
        **empty,
        **counters,
    )
    header = encode(snapshot)
    return b"".join([len(header).to_bytes(LENGTH_PREFIX_BYTES, "little"), header, *frames])


def test_snapshot_has_site_evaluations_in_place_of_scores():
    sent = [("server", b"hansa.scores/1 96"), ("observer", b"hansa.progress/3 208")]
    waits = "PeerModel or SiteEvaluation or PeerScores or Withdraw"
    program = Standing("a", 1, 0.0, -1, [], sent, False, [], waits, 0, None, -1)
    traffic = {"Scores": (2, 192), "SiteEvaluation": (1, 300)}
    stored = make_snapshot(program, traffic, [encode(Scores(3, {"loss": 0.5}, 7))])

    converted = replace(
        program, sent=[("server", b""), ("observer", b"")], waits="PeerModel or SiteEvaluation or Withdraw"
    )
    evaluation = SiteEvaluation(3, {"loss": 0.5}, 7)
    expected = make_snapshot(converted, {"SiteEvaluation": (3, 492)}, [encode(evaluation)])
    assert upgrade_snapshot(memoryview(stored)) == expected
    assert upgrade_snapshot(memoryview(expected)) == expected

    # The replay accepts the evaluation at its new size, but no further message.
    journal = Journal(1, 0.0, None, [], converted.sent)
    journal.rewind()
    assert journal.swallow("server", evaluation, 112) and journal.swallow("observer", Progress(3, {}), 192)
    with pytest.raises(JournalMismatch):
        journal.swallow("server", evaluation, 112)


def test_stored_traffic_counts_a_class_under_its_former_name():
    assert find_counted_name("TreeRules", {"Scores", "Masked"}) == "Scores"
    assert find_counted_name("TreeRules", {"SiteEvaluation"}) == "TreeRules"
