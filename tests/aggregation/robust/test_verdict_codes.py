"""Each protocol that reports verdicts sends their codes, and uses version 2 of its report only if there are any."""

from dataclasses import dataclass

import pytest

import hansa as hs
from hansa.aggregation.robust import Filter
from hansa.core.message import encode
from hansa.core.patterns.progress import decode_progress, read_codes
from hansa.core.protocol import OBSERVER, Quarantined
from hansa.distillation import FedMD
from hansa.simulation.engine.message_log import MessageLog

CODE = Quarantined(since_round=1, strikes=3.25)


@dataclass(frozen=True)
class ExcludeInSecondRound(Filter):
    """Excludes client-0 in round 2, with a code."""

    def flaws(self, vectors, context):
        return [str(reason) for reason in self.find_exclusions(vectors, context)]

    def find_exclusions(self, vectors, context):
        return [CODE if party == "client-0" and context.round == 2 else "" for party in context.parties]

    def learn(self, context, verdicts, aggregate):
        return {}


@pytest.mark.parametrize(
    ("protocol", "metrics", "name"),
    [
        (hs.FedAvg(rounds=2, cohort=5), ("accuracy",), "hansa.progress/1"),
        (hs.FedAvg(rounds=2, cohort=5), ("pooled_roc_auc",), "hansa.assessed-progress/1"),
        (hs.FedBuff(rounds=2, concurrency=5, buffer_size=5), ("accuracy",), "hansa.progress/1"),
        (FedMD(rounds=2, synthetic_examples=20), ("accuracy",), "hansa.progress/1"),
    ],
    ids=["fedavg", "fedavg with pooled counts", "fedbuff", "fedmd"],
)
def test_report_carries_the_codes_of_its_verdicts(protocol, metrics, name, monkeypatch):
    reports = {}
    note = MessageLog.note

    def record_report(log, time, sender, to, message, nbytes):
        if to == OBSERVER:
            reports[message.round] = decode_progress(encode(message))
        note(log, time, sender, to, message, nbytes)

    monkeypatch.setattr(MessageLog, "note", record_report)
    plan = hs.Plan(protocol, hs.learners.Softmax(metrics=metrics), ExcludeInSecondRound() | hs.median())
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=5)
    hs.simulate(plan, data)

    assert reports[1].verdicts and not read_codes(reports[1])
    assert reports[2].tag == name
    assert read_codes(reports[2]) == {"client-0": CODE}
    assert reports[2].verdicts["client-0"].reason == str(CODE)
