"""What a node tells the hub about a failure, and which messages it seals."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hansa.deployment.guard.egress import ActiveRun, NodeEgress
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.wire.packets import MAX_PROGRESS, Report, Trouble
from hansa.deployment.wire.worker_messages import Body, Failed

SPEC = RunSpec("run", 1, "", {}, frozenset(), {})


@pytest.fixture
def node():
    """Return an egress, with mocks of everything that it writes to."""
    parts = {name: Mock() for name in ("sealed_channel", "mailbox", "runs", "audit", "log", "metrics", "key")}
    egress = NodeEgress("north", {"run": ActiveRun(SPEC, {}, {})}, **parts)
    sent = []
    egress.send_to_hub = sent.append
    return SimpleNamespace(egress=egress, sent=sent, **parts)


@pytest.mark.parametrize("receiver", ["east", "west"])  # they sort before and after "hub"
def test_message_to_another_node_is_sealed(node, receiver):
    spec = SimpleNamespace(run="run", hosts={receiver: receiver})

    node.egress.send(spec, "north", receiver, Body("update", 1, b"x"))

    ciphertext = node.sealed_channel.seal.return_value
    node.mailbox.put.assert_called_once_with("hub", "run", "north", receiver, ciphertext, sealed=True)


@pytest.mark.parametrize(
    ("dp_unit", "party", "kind", "private", "is_withheld"),
    [
        ("example", "north", "ValueError", False, True),
        ("example", "north", "ConfigError", False, False),
        ("example", "server", "ValueError", False, False),
        ("", "north", "ValueError", False, False),
        ("", "north", "ValueError", True, True),
    ],
)
def test_error_that_may_depend_on_the_rows_is_withheld(node, dp_unit, party, kind, private, is_withheld):
    node.runs.described.return_value = SimpleNamespace(dp_unit=dp_unit, owns_data=lambda name: name == "north")
    failed = Failed(kind, "age 97", traceback="", time=0.0, private=private, detail=b"age 97")

    node.egress.trouble(SPEC, party, failed, fatal=True)

    (trouble,) = node.sent
    assert ("age 97" not in trouble.cause) == is_withheld
    assert (trouble.detail == b"") == is_withheld
    assert node.audit.append.call_args.kwargs["cause"] == trouble.cause


@pytest.mark.parametrize(("size", "expected"), [(MAX_PROGRESS, Report), (MAX_PROGRESS + 1, Trouble)])
def test_oversized_progress_report_does_not_leave(node, size, expected):
    node.mailbox.frame.return_value = bytes(size)

    node.egress.report(SPEC, "north", Body("progress", size))

    assert [type(message) for message in node.sent] == [expected]


@pytest.mark.parametrize(("attempt", "has_lane"), [(2, False), (1, True)], ids=["further attempt", "restart"])
def test_update_log_continues_from_the_audit_log(node, monkeypatch, attempt, has_lane):
    monkeypatch.setattr("hansa.deployment.guard.egress.entries", lambda *_: {("run", "north"): [b"earlier"]})
    node.mailbox.has_lane.return_value = has_lane

    assert node.egress._recover_entries(SimpleNamespace(run="run", attempt=attempt), "north") == [b"earlier"]
