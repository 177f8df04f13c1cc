"""The parties hold a coordinator to its plan, even if it does not run Hansa's server program."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa.aggregation import Contribution
from hansa.analytics import Analysis, Histogram
from hansa.analytics.disclosure.output_checks import PublicState
from hansa.analytics.rounds.messages import Question
from hansa.analytics.rounds.setup import CHECKER_ROUNDS
from hansa.core.disclosure import DisclosureRules, OutputChecker
from hansa.core.examples import Examples
from hansa.core.protocol import Withdraw
from hansa.core.rng import Key
from hansa.deployment.audit_log.reader import records
from hansa.deployment.guard.policy import RunRequest, check
from hansa.deployment.guard.policy.table import Required
from hansa.driver.base import make_roles
from hansa.driver.client import SETTINGS
from hansa.driver.flower import FlowerServer
from hansa.driver.messages import EvaluateCall, FlowerMessage, PartyMetrics, SumMetrics, wrap_bytes
from hansa.errors import DeadlineExpired, MessageRefused, PolicyRefused, RunError
from hansa.horizontal import TrainTask
from hansa.horizontal.engine.single_client import MODEL_REQUEST
from hansa.learners import Softmax
from hansa.learners.flower.learner import Flower
from hansa.privacy import PrivacyBudget
from hansa.simulation.simulate import try_simulate
from hansa.testing.fake_party import FakeParty
from hansa.testing.interception import Timeline, tampered
from tests.deployment.federation import drive
from tests.driver.in_process import COORDINATOR, OWNER, POLICY, read_review, table_federation

DATA = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=4)
NAMES = list(DATA.names)
MODEL = Softmax().init(Key.root(0), DATA.example)
OTHER_MODEL = MODEL.replaced(MODEL.flat + 1)
CLASSES = Histogram("target", (0.5, 1.5))
CHECKED_QUERY = range(5, 5 + 2 + 2 * CHECKER_ROUNDS)
"""The query's wire numbers under a secure sum, where they have room for the output checker."""


def call_each_once(fed):
    model = fed.train(fed.initial_model()).model
    fed.evaluate(model)
    fed.query("classes")
    return model


def make_plan(privacy=None, **settings):
    return hs.Plan(hs.Driven(main=f"{__name__}:call_each_once", **settings), Softmax(), privacy=privacy)


def make_full_plan(visibility):
    """Return a plan whose wire numbers are 1 for the round, 2 for the evaluation, and from 3 on for the query."""
    return make_plan(rounds=1, evaluations=1, queries={"classes": CLASSES}, visibility=visibility)


def train(round, model=MODEL, quorum=4, **settings):
    shared = {SETTINGS: wrap_bytes(json.dumps(settings).encode())}
    return TrainTask(round, model, shared, seconds=10.0, quorum=quorum)


def evaluate(number, model=MODEL):
    return EvaluateCall(number, 0, model, b"{}")


def ask(number, *, tallies=False, quorum=4, parties=4):
    requested = tuple(support.name for support in CLASSES.supports(CLASSES.first())) if tallies else ()
    state = PublicState(CLASSES.first(), requested=requested, spelling_rules=())
    return Question(number, state.to_tensors(), seconds=10.0, quorum=quorum, parties=parties)


class Client:
    """One party, with the test in the place of the coordinator."""

    def __init__(self, plan):
        self.role = plan.protocol.roles(plan.learner, plan.aggregation)["client"]
        self.shard = DATA.shard(0)
        self.saved = None
        self.attempt = 1
        self.refusal = ""

    def answer(self, call):
        """Return the class names of the party's replies. A secure sum ends after its first message, ``Keys``."""
        roster = {"client": NAMES, "server": ["server"]}
        me = FakeParty(NAMES[0], received=[("server", call)], data=self.shard, roster=roster, saved=self.saved)
        me.agreement = bytes([self.attempt]) * 32

        self.refusal = ""
        try:
            me.run(self.role.program)
        except MessageRefused as error:
            self.refusal = str(error)
        except DeadlineExpired:  # the party waits for the next phase of a secure sum
            pass

        self.saved = me.saved
        return [type(message).__name__ for _, message in me.sent if not isinstance(message, Withdraw)]


CALLS = [
    pytest.param("replies", train(1), "Contribution", id="train"),
    pytest.param("replies", evaluate(2), "PartyMetrics", id="evaluate"),
    pytest.param("replies", ask(3), "Contribution", id="query"),
    pytest.param("sums", train(1), "Keys", id="secure-train"),
    pytest.param("sums", evaluate(2), "MetricNames", id="secure-evaluate"),
    pytest.param("sums", ask(CHECKED_QUERY[-1], tallies=True), "Keys", id="secure-query"),
]


@pytest.mark.parametrize(("visibility", "call", "reply"), CALLS)
def test_party_answers_each_declared_call_once_and_no_further_one(visibility, call, reply):
    client = Client(make_full_plan(visibility))
    assert client.answer(call) == [reply]
    assert client.answer(call) == []

    for number in (call.round + 1, 0, 1000):
        assert client.answer(structs.replace(call, round=number)) == []
        assert "than the plan" in client.refusal


@pytest.mark.parametrize(("visibility", "call", "reply"), CALLS)
def test_new_attempt_may_take_up_the_interrupted_call_once(visibility, call, reply):
    client = Client(make_full_plan(visibility))
    client.answer(call)
    client.attempt += 1

    assert client.answer(call) == [reply]
    assert client.answer(call) == []


@pytest.mark.parametrize(
    ("first", "changed"),
    [
        (train(1), train(1, OTHER_MODEL)),
        (train(1), train(1, steps=1)),
        (evaluate(2), evaluate(2, OTHER_MODEL)),
        (ask(CHECKED_QUERY[0], tallies=True), ask(CHECKED_QUERY[0])),
    ],
)
def test_resuming_buys_no_new_call(first, changed):
    client = Client(make_full_plan("sums"))
    client.answer(first)
    client.attempt += 1

    assert client.answer(changed) == []
    assert "has changed" in client.refusal


def test_new_attempt_cannot_return_to_an_earlier_round():
    client = Client(make_plan(rounds=2))
    assert client.answer(train(1)) == client.answer(train(2)) == ["Contribution"]

    client.attempt += 1
    assert client.answer(train(1)) == []


@pytest.mark.parametrize(
    "call",
    [
        train(1, quorum=3),
        ask(CHECKED_QUERY[0], tallies=True, quorum=3),
        ask(CHECKED_QUERY[0], tallies=True, parties=8),
        train(1, batch_size=1),
    ],
)
def test_party_refuses_other_terms_than_the_plans(call):
    client = Client(make_full_plan("sums"))
    assert client.answer(call) == []
    assert client.refusal


def test_query_needs_all_parties_even_if_training_does_not():
    client = Client(make_plan(rounds=1, evaluations=1, queries={"classes": CLASSES}, visibility="sums", quorum=0.75))
    assert client.answer(train(1, quorum=3)) == ["Keys"]
    assert client.answer(ask(CHECKED_QUERY[0], tallies=True, quorum=3)) == []


def test_request_for_the_plain_model_has_no_effect_under_sums():
    task = structs.replace(train(1), told=dict(MODEL_REQUEST))
    assert Client(make_full_plan("sums")).answer(task) == ["Keys"]


def test_party_trains_only_in_its_turns_under_sums():
    client = Client(make_plan(rounds=4, cohort=3, visibility="sums"))
    replies = [client.answer(train(round, quorum=3)) for round in range(1, 5)]
    assert sorted(replies) == [[], ["Keys"], ["Keys"], ["Keys"]]


def test_metrics_are_summed_once():
    client = Client(make_full_plan("sums"))
    client.answer(evaluate(2))

    assert client.answer(SumMetrics(2, ["loss"])) == ["Keys"]
    assert client.answer(SumMetrics(2, ["loss"])) == []


def test_new_attempt_may_take_up_the_sum_of_metrics():
    client = Client(make_full_plan("sums"))
    client.answer(evaluate(2))
    client.answer(SumMetrics(2, ["loss"]))

    client.attempt += 1
    assert client.answer(SumMetrics(2, ["loss"])) == ["Keys"]


@pytest.mark.parametrize(
    "requests",
    [[["loss", "loss:total"]], [["loss"], ["loss:total"]], [["loss:total"], ["loss:total"], ["loss"]]],
    ids=str,
)
def test_metric_is_summed_with_one_weighting_in_a_run(requests):
    plan = make_plan(evaluations=3, visibility="sums")
    limits = plan.protocol._make_limits(plan.learner, plan.aggregation, evaluations=3, sums_train_metrics=True)
    client = Client(plan)
    client.role = make_roles(limits, server=None)["client"]

    replies = []
    for number, names in enumerate(requests, start=1):
        client.answer(evaluate(number))
        replies.append(client.answer(SumMetrics(number, names)))

    assert replies == [["Keys"]] * (len(requests) - 1) + [[]]
    assert "both the mean and the total" in client.refusal


@pytest.mark.parametrize(("min_rows", "is_released"), [(5, True), (100, False)])
def test_summed_training_metrics_pass_the_output_checker(min_rows, is_released):
    plan = make_plan(rounds=1)  # without a secure sum, this party can finish the round alone
    limits = plan.protocol._make_limits(plan.learner, plan.aggregation, evaluations=0, sums_train_metrics=True)
    checker = OutputChecker(min_rows, DisclosureRules(check_training=True))

    client = Client(plan)
    client.role = make_roles(limits, server=None)["client"]
    client.shard = structs.replace(client.shard, output_checker=checker)
    client.answer(train(1))

    assert ("loss" in client.saved.held.metrics) == is_released


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["client", "example"])
def test_dp_allows_no_evaluation_no_query_and_no_repetition(unit):
    client = Client(make_plan(PrivacyBudget(epsilon=3.0, unit=unit), rounds=2, cohort=4))
    assert not {EvaluateCall, SumMetrics, Question} & set(client.role.receives)
    assert client.answer(train(1))

    client.attempt += 1
    assert client.answer(train(1)) == []


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"steps": 1000}, {"epochs": 2}])
def test_dp_sgd_allows_no_further_steps(settings):
    client = Client(make_plan(PrivacyBudget(epsilon=3.0, unit="example"), rounds=2, cohort=4))
    assert client.answer(train(1, **settings)) == []
    assert "DP-SGD" in client.refusal


def run_with_one_party_singled_out(plan, kind, changes):
    """Change the first party's calls of one kind. Return the run's status, and all that the server received afterwards."""

    def rewrite(sender, receiver, message):
        if receiver == NAMES[0] and isinstance(message, kind):
            return structs.replace(message, **changes)
        return message

    timeline = Timeline()
    protocol = timeline.watch(tampered(plan.protocol, rewrite))
    try:
        status = try_simulate(replace(plan, protocol=protocol), DATA).status
    except RunError:
        status = "failed"

    effects = [effect for effect in timeline.effects if effect.party == "server"]
    start = next(index for index, effect in enumerate(effects) if isinstance(effect.value, kind))
    return status, {type(effect.value).__name__ for effect in effects[start:] if effect.kind == "received"}


@pytest.mark.slow
def test_coordinator_receives_no_single_reply_under_sums():
    status, received = run_with_one_party_singled_out(make_full_plan("sums"), TrainTask, {})
    assert status == "completed"
    assert received == {"SessionKey", "Masked", "MetricNames"}


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        (TrainTask, {"shared": train(1, lr_scale=1000.0).shared}),
        (TrainTask, {"params": OTHER_MODEL}),
        (EvaluateCall, {"params": OTHER_MODEL}),
        (SumMetrics, {"names": ["loss"]}),
    ],
)
def test_sum_cannot_be_formed_if_one_party_got_another_call(kind, changes):
    status, received = run_with_one_party_singled_out(make_full_plan("sums"), kind, changes)
    assert status == "failed"

    expected = {
        TrainTask: {"SessionKey"},  # the first sum fails in its key exchange
        EvaluateCall: {"MetricNames", "Masked", "SessionKey"},  # the masks remain, and the renewal fails
        SumMetrics: {"Masked"},  # the vectors differ in length
    }
    assert received == expected[kind]


@pytest.mark.parametrize("min_rows", [1, 5])
def test_analysis_binds_its_sums_to_the_number_of_parties(min_rows):
    """That number sets the scale of a summand, by which the server could separate one party's from the others'."""
    plan = hs.Plan(Analysis(query=CLASSES, min_rows=min_rows), aggregation=hs.clip(1.0) | hs.secure_sum())
    status, received = run_with_one_party_singled_out(plan, Question, {"parties": 5})
    assert status == "failed"
    assert "Masked" not in received


@pytest.mark.slow
def test_nodes_refuse_a_deviating_coordinator(tmp_path, monkeypatch):
    model = Softmax().init(Key.root(0), Examples(np.zeros((2, 4), np.float32), np.arange(2)))
    replies = []

    async def ask_for_more(protocol, limits, me):
        for call in (train(1, model), evaluate(2, model), ask(3)):
            # A party ignores a repetition. Messages arrive in order, so a reply to it would precede the next refusal.
            for message in (call, call, structs.replace(call, round=call.round + 1)):
                await me.send(OWNER, message)
            for _ in range(2):
                _, reply = await me.recv((Contribution, PartyMetrics, Withdraw), within=100.0)
                replies.append((type(reply), reply.round))
        return model

    async def scenario():
        async with table_federation(tmp_path, approval="manual") as fed:
            run = await fed.submit(make_full_plan("replies").to_toml(), server=COORDINATOR)
            review = await read_review(fed, run)
            assert "Evaluations at most 1" in review["who"] and "sees each reply" in review["guarantee"]

            fed.nodes[OWNER].offers.approve(run)
            await fed.end(run)

    monkeypatch.setattr(hs.Driven, "_serve", ask_for_more)
    drive(scenario())

    assert replies[0::2] == [(Contribution, 1), (PartyMetrics, 2), (Contribution, 3)]
    assert replies[1::2] == [(Withdraw, 2), (Withdraw, 3), (Withdraw, 4)]
    sent = [record.fields["tag"] for record in records(tmp_path / OWNER / "audit.log") if record.kind == "sent"]
    assert (sent.count(Contribution.tag), sent.count(PartyMetrics.tag)) == (2, 1)


def check_policy(plan, **settings):
    check(replace(POLICY, **settings), plan, RunRequest("run", plan.digest, "ada", "iris", tuple(NAMES), server="a"))


def test_max_rounds_bounds_the_evaluations():
    check_policy(make_plan(rounds=1, evaluations=11), max_rounds=10)
    with pytest.raises(PolicyRefused, match="max_rounds = 10 does not allow 12 evaluations"):
        check_policy(make_plan(rounds=1, evaluations=12), max_rounds=10)


def test_min_parties_refuses_a_driver_that_sees_replies():
    check_policy(make_full_plan("sums"), min_parties=2)
    with pytest.raises(PolicyRefused, match=r'min_parties = 2 .* visibility = "sums"'):
        check_policy(make_full_plan("replies"), min_parties=2)


def make_flower_plan(**settings):
    apps = "tests.driver.flower.apps"
    return hs.Plan(FlowerServer(app=f"{apps}:phases", rounds=2, **settings), Flower(app=f"{apps}:client"))


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("protocols", ("driver", "fedavg")),
        ("min_parties", 2),
        ("min_quorum", 0.5),
        ("max_rounds", 1),
        ("max_epsilon", {"iris": 8.0}),
        ("require_stages", (Required("mean"),)),
    ],
)
def test_opaque_replies_pass_no_policy_that_needs_an_aggregate(setting, value):
    check_policy(make_flower_plan())
    with pytest.raises(PolicyRefused, match=setting):
        check_policy(make_flower_plan(), **{setting: value})


def test_party_relays_only_the_declared_flower_messages(monkeypatch):
    monkeypatch.setattr(Flower, "deliver", lambda *_: (b"reply", None))
    client = Client(make_flower_plan())
    replies = [client.answer(FlowerMessage(number, "query", "", "", wrap_bytes(b"x"))) for number in (1, 1, 2, 3)]
    assert replies == [["FlowerReply"], [], ["FlowerReply"], []]

    assert FlowerMessage not in Client(make_flower_plan(visibility="sums")).role.receives


@pytest.mark.slow
def test_owner_is_told_that_nothing_checks_a_flower_reply(tmp_path):
    async def scenario():
        async with table_federation(tmp_path, offers_path=True, approval="manual") as fed:
            return await read_review(fed, await fed.submit(make_flower_plan().to_toml(), server=COORDINATOR))

    review = drive(scenario())
    assert "single rows" in review["leaves"]
    assert "must be trusted" in review["guarantee"]
