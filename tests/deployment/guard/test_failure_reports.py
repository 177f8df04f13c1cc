"""A node tells the hub that a program failed, but no error message that may quote its data."""

import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.core.protocol import Withdraw
from hansa.deployment.audit_log.reader import records
from hansa.deployment.guard.egress import NodeEgress
from hansa.deployment.wire.worker_messages import may_quote_data
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import ConfigError, DataError, RunError
from hansa.learners import Softmax
from tests.deployment.federation import PLAN, TWO, drive, federation, iris

pytestmark = pytest.mark.essential

SECRET = "Ada Example, diagnosis C50"
FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 1\ndeadline = 600.0")


@pytest.fixture(autouse=True)
def server_keeps_waiting(monkeypatch):
    """Drop withdrawals, with which the server could end the run before node-0 has reported its failure."""
    send = NodeEgress.send

    def send_unless_withdrawal(self, spec, sender, receiver, body):
        if body.tag != Withdraw.tag:
            send(self, spec, sender, receiver, body)

    monkeypatch.setattr(NodeEgress, "send", send_unless_withdrawal)


def wrapped(cause):
    error = ConfigError(f"the model does not accept the input ({cause})")
    error.__cause__ = cause
    return error


async def report_of(fed, run):
    """Wait for node-0's failure report, check that its audit log has the same text, and return the hub's event."""
    async for event in fed.caller.events(run):
        if (event.kind, event.party) == ("trouble", "node-0"):
            record = next(record for record in records(fed.nodes["node-0"].audit.path) if record.kind == "failed")
            assert event.text.startswith(f"{record.fields['error']}: {record.fields['cause']}")
            return event.text
    raise AssertionError("node-0 reported no failure")


def test_only_messages_that_hansa_worded_without_data_are_public():
    private = (KeyError(SECRET), DataError(SECRET), wrapped(ValueError(SECRET)), wrapped(wrapped(DataError(SECRET))))
    assert all(map(may_quote_data, private))
    assert not any(map(may_quote_data, (RunError("no quorum"), wrapped(ConfigError("no such setting")))))


@pytest.mark.slow
def test_secure_query_with_small_bound_does_not_reveal_local_sums(tmp_path, logged):
    """The submitter chooses ``largest``, so it could otherwise read each party's sum from the run's events."""
    query = Analysis(query=Statistics(("petal length (cm)",)), max_abs_sum=1.0, deadline=600.0)
    plan = hs.Plan(query, aggregation=hs.clip(1.0) | hs.secure_sum(), seed=3).to_toml()

    async def scenario():
        async with federation(tmp_path, iris()) as fed:
            text = await report_of(fed, await fed.submit(plan))
            assert text == "DataError: see the log of node-0: the message may quote its data"

    drive(scenario())
    assert any("one of this party's sums is" in str(vars(entry)) for entry in logged)


@pytest.mark.parametrize("step", ["loading", "training"])
def test_library_exception_stays_on_node(tmp_path, monkeypatch, logged, step):
    def fail(*_, **__):
        raise ValueError(f"could not convert string to float: {SECRET!r}")

    async def scenario():
        async with federation(tmp_path, TWO, start=[]) as fed:
            if step == "loading":
                fed.workers["node-0"] = InlineWorkers(fail)
            else:
                monkeypatch.setattr(Softmax, "fit", fail)
            await fed.start_node("node-0")
            run = await fed.submit(FEDAVG, parties=("node-0",), least=1)
            assert "see the log of node-0" in await report_of(fed, run)
            assert SECRET not in repr((await fed.view(run), await fed.events(run)))

    drive(scenario())
    assert any(SECRET in str(vars(entry)) for entry in logged)
