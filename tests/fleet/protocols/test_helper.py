"""The helper against a server and gateways that lie."""

import math
from dataclasses import replace
from functools import partial

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import helper_sum
from hansa.core.party.intake import Arrival
from hansa.core.protocol import Withdraw
from hansa.device.report import decode_sum, digest_task, make_report
from hansa.device.statistics import Mean
from hansa.device.task import Blob, ExampleTensor, GraphInterface, Graphs, LocalTraining, Model, Task, Work
from hansa.errors import RunError
from hansa.fleet.protocols import messages
from hansa.fleet.protocols.helper import run_helper
from hansa.fleet.protocols.settings import FleetTerms
from hansa.horizontal import Fleet
from hansa.testing import FakeParty

ROSTER = {"server": ["server"], "helper": ["helper"], "gateway": ["east", "west"]}
# These gateways send no proofs; test_verification.py has the reports that carry them.
FLEET = Fleet(
    population="phones", rounds=2, cohort=4, quorum=0.75, train=False, differential_privacy=False, verify_norms=False
)
TERMS = FleetTerms.of(FLEET, hs.clip(1.0) | helper_sum())


METRICS = (Mean("loss", 0.0, 10.0, source="model"), Mean("accuracy", 0.0, 1.0, source="model"))


def make_request(round=1, statistics=METRICS, graph=b"graph", clip_norm=None):
    tensor = ExampleTensor("float32", ())
    graphs = Graphs(Blob.of(graph), Blob.of(graph), GraphInterface(1, tensor, tensor))
    model = Model("phones", round - 1, Blob.of(bytes(8)), graphs, LocalTraining("sgd", (0.1,)))
    work = Work(model, clip_norm, statistics, 1.0)
    return messages.TaskRequest(round, msgspec.json.encode(work), previous_round=0)


class Round:
    """One round in which ``deliver`` maps five reports, each of the vector (0.5, 0, 0, 0), to their deliveries."""

    def __init__(self, deliver, selection=("east", "west"), saved=None, request=None):
        self.deliver = deliver
        self.selection = list(selection)
        self.reports = []
        received = [("server", request or make_request())]
        self.helper = FakeParty("helper", received=received, answer=self.answer, roster=ROSTER, saved=saved)

    def answer(self, to, message):
        if isinstance(message, messages.SignedTask):
            task = msgspec.json.decode(message.task, type=Task)
            vector = np.array([0.5, 0, 0, 0])
            self.reports = [make_report(task, digest_task(message.task), vector, bytes([i] * 32)) for i in range(5)]
            arrivals = [Arrival(report.id, report.sealed_seed, report.id) for report in self.reports]
            return [(gateway, messages.Arrivals(message.round, batch)) for gateway, batch in self.deliver(arrivals)]
        if isinstance(message, messages.Tally):
            return [("server", messages.Selection(message.round, self.selection))]
        return []

    def run(self):
        self.helper.run(partial(run_helper, TERMS))
        return self

    @property
    def verdicts(self):
        answers = [message for _, message in self.helper.sent if isinstance(message, messages.Verdicts)]
        return [verdict for answer in answers for verdict in answer.verdicts]

    def unmask(self, count):
        masked = sum(report.masked for report in self.reports[:count])
        return decode_sum(masked - self.helper.saved.release.masks.array, TERMS.summands)


def test_a_report_counts_once_at_whichever_gateway():
    round = Round(lambda arrivals: [("east", arrivals[:3]), ("west", arrivals[:1]), ("east", arrivals[:1])]).run()

    assert round.verdicts == ["accepted", "accepted", "accepted", "duplicate", "accepted"]
    np.testing.assert_allclose(round.unmask(3), [1.5, 0, 0, 0], atol=1e-6)


class SlowHelper(FakeParty):
    """A helper at which each message arrives a whole deadline after the previous one."""

    elapsed = 0.0

    def now(self):
        return self.elapsed

    async def recv(self, kind, **options):
        received = await super().recv(kind, **options)
        self.elapsed += FLEET.deadline
        return received


@pytest.mark.parametrize(
    ("script", "n_accepted"),
    [
        ("east 0 1 2 3", 3),
        ("0 1 2 3", 1),  # no gateway has said that it holds the round open
        ("east 0 east 1 2", 1),  # it has lost the round
        ("west 0 west 1 2", 1),
    ],
)
def test_a_round_stays_open_for_its_minimum_batch_while_a_gateway_holds_it(script, n_accepted):
    def deliver(arrivals):
        return [("east", [arrivals[int(step)]]) if step.isdigit() else (step, []) for step in script.split()]

    round = Round(deliver)
    round.helper = SlowHelper("helper", received=[("server", make_request())], answer=round.answer, roster=ROSTER)

    assert round.run().verdicts == ["accepted"] * n_accepted
    assert bool(round.helper.saved.release.masks.array.size) == (n_accepted == 3)


@pytest.mark.parametrize(
    ("settings", "patience"),
    [({"verify_norms": True}, math.inf), ({}, 60.0), ({"verify_norms": True, "missed_quorum": "stop"}, 1.0)],
)
def test_a_round_waits_past_its_deadline_for_a_gateway_to_open_it(settings, patience):
    waits = []

    class WaitingHelper(SlowHelper):
        async def recv(self, kind, **options):
            waits.append(options["within"])
            return await super().recv(kind, **options)

    terms = FleetTerms.of(replace(FLEET, deadline=1.0, **settings), TERMS.aggregation)
    answer = Round(lambda _: []).answer
    helper = WaitingHelper("helper", received=[("server", make_request())], answer=answer, roster=ROSTER)
    helper.run(partial(run_helper, terms))

    _for_request, for_gateway, *_ = waits
    assert for_gateway == patience


def test_a_seed_opens_under_no_other_id():
    def deliver(arrivals):
        copies = [Arrival(bytes([i] * 16), arrivals[0].sealed_seed, bytes([i] * 16)) for i in range(3)]
        return [("east", [arrivals[0], *copies])]

    round = Round(deliver).run()
    assert round.verdicts == ["accepted", "undecryptable", "undecryptable", "undecryptable"]
    assert round.helper.saved.release.masks.array.size == 0


def test_a_report_of_an_earlier_round_does_not_open():
    first = Round(lambda arrivals: [("east", arrivals[:3])]).run()
    replayed = [Arrival(report.id, report.sealed_seed, report.id) for report in first.reports[:3]]

    second = Round(lambda _: [("east", replayed)], saved=first.helper.saved, request=make_request(2)).run()
    assert second.verdicts == ["undecryptable"] * 3


def test_a_token_admits_one_report_and_a_full_round_none():
    def deliver(arrivals):
        same_token = Arrival(arrivals[4].report_id, arrivals[4].sealed_seed, arrivals[0].token_tag)
        return [("east", [arrivals[0], same_token, *arrivals[1:]])]

    assert Round(deliver).run().verdicts == ["accepted", "token_used", "accepted", "accepted", "accepted", "late"]


@pytest.mark.parametrize("selection", [["west"], ["west", "west", "west"], []])
def test_the_server_cannot_select_a_smaller_batch(selection):
    round = Round(lambda arrivals: [("east", arrivals[:3]), ("west", arrivals[3:4])], selection).run()
    assert round.helper.saved.release.masks.array.size == 0


def test_the_reports_of_a_lost_gateway_are_left_out():
    round = Round(lambda arrivals: [("east", arrivals[:3]), ("west", arrivals[3:4])], ["east"]).run()
    np.testing.assert_allclose(round.unmask(3), [1.5, 0, 0, 0], atol=1e-6)


def test_a_release_is_stored_before_it_is_sent_and_a_round_never_runs_twice():
    first = Round(lambda arrivals: [("east", arrivals[:4])]).run()
    state = first.helper.saved
    assert not any(isinstance(message, messages.MaskRelease) for _, message in first.helper.sent)

    assert Round(lambda arrivals: [("east", arrivals[:3])], saved=state).run().helper.sent == []
    repeated = Round(list, saved=state, request=messages.ReleaseRequest(1)).run()
    assert repeated.helper.sent == [("server", state.release)]


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (make_request(round=3), "only 2 rounds"),
        (make_request(round=2, statistics=METRICS[:1]), "elements"),
        (make_request(round=2, statistics=(METRICS[0], Mean("age", 0.0, 100.0))), "statistics"),
        (make_request(round=2, clip_norm=1.0), "clip norm"),
        (make_request(round=2, graph=b"another"), "graphs"),
        (messages.TaskRequest(2, b"{}", 0), "invalid"),
    ],
)
def test_a_request_outside_the_plan_is_refused(request_, reason):
    state = Round(lambda arrivals: [("east", arrivals[:4])]).run().helper.saved
    round = Round(list, saved=state, request=request_)

    with pytest.raises(RunError, match=reason):
        round.run()
    assert [type(message) for _, message in round.helper.sent] == [Withdraw]


def test_a_new_attempt_that_asks_for_a_finished_round_is_told_so():
    state = Round(lambda arrivals: [("east", arrivals[:4])]).run().helper.saved
    round = Round(list, saved=msgspec.structs.replace(state, agreement=b"the first attempt"))

    with pytest.raises(RunError, match="has already run"):
        round.run()
    assert [type(message) for _, message in round.helper.sent] == [Withdraw]
