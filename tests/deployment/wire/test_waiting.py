"""What a run is said to be waiting for."""

import pytest

from hansa.core.codes import encode_code
from hansa.deployment.wire.api import Participant, RunView
from hansa.deployment.wire.reasons import AwaitingApproval, Busy, LoadingData, OnStandby
from hansa.deployment.wire.waiting import Wait, describe_wait, find_waits

APPROVE = AwaitingApproval("0123456789abcdef")


def make_participant(party, host, answer, code, connected):
    return Participant(party, host, answer, str(code), connected, b"" if isinstance(code, str) else encode_code(code))


def view(status, **nodes):
    participants = tuple(make_participant(name, name, *state) for name, state in nodes.items())
    return RunView("0" * 16, "hearts", "ada", status, "", "", "", None, 5, 0.0, None, None, "", participants)


@pytest.mark.parametrize(
    ("state", "text"),
    [
        (("pending", APPROVE, True), "approval by the owner of south"),
        (("pending", Busy(), True), "south, which is busy with another run"),
        (("pending", LoadingData(), True), "south, which is loading its data"),
        (("", "", True), "south, which is checking the plan"),
        (("", "", False), "south, which is offline"),
        (("accepted", OnStandby(), False), "south, which is offline"),
    ],
)
def test_a_joining_run_names_only_the_undecided_node(state, text):
    run = view("joining", north=("accepted", "", True), east=("refused", "no", False), south=state)
    assert describe_wait(run) == f"waiting for {text}"


def test_nodes_are_grouped_by_reason_with_approvals_first():
    run = view("joining", a=("", "", False), b=("pending", APPROVE, True), c=("pending", APPROVE, True))
    assert find_waits(run) == [Wait("approval", ("b", "c")), Wait("offline", ("a",))]
    assert describe_wait(run) == "waiting for approval by the owners of b and c; and for a, which is offline"


def test_the_progress_of_embedding_nodes_is_one_range():
    nodes = {"a": ("pending", LoadingData(40), True), "b": ("pending", LoadingData(), True)}
    run = view("joining", **nodes, c=("pending", LoadingData(90), False))
    assert describe_wait(run) == (
        "waiting for c, which is offline; and for a and b, which are loading their data (embedding: 0% to 40% done)"
    )


def test_a_role_is_named_by_its_node():
    run = RunView(
        "0" * 16, "boost", "ada", "joining", "", "", "", None, 5, 0.0, None, None, "",
        (make_participant("guest", "ward", "pending", APPROVE, True),),
    )  # fmt: skip
    assert describe_wait(run) == "waiting for approval by the owner of ward"


def test_other_statuses():
    online, offline, left_out = ("accepted", "", True), ("accepted", "", False), ("", "", False)
    assert describe_wait(view("queued", a=("", "", True))) == "waiting for a free run slot at the hub"
    assert describe_wait(view("running", a=online, b=left_out)) == ""
    assert describe_wait(view("running", a=online, b=offline)) == "b is offline"
    assert describe_wait(view("failed", a=("pending", APPROVE, True))) == ""
