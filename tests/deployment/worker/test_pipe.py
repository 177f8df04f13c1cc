"""A worker's reports arrive in order and in few frames, and a malformed frame is rejected."""

import asyncio
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from hansa.core.protocol import Excused
from hansa.deployment.wire.worker_messages import Began, Body, Delivery, Ended, Failed, Kept, Sent, Step, Stepped
from hansa.deployment.worker import pipe, report_buffer
from hansa.errors import MessageError

STEPS = [Began(0.0, True, b"secret"), Stepped(Step("took", 1.0, 7))]
BODY = Body("t", 1, b"1")
EXCUSED = Sent("north", Body(Excused.tag, 1, b"1"), 1.0, b"trail")


def collect_frames(turns, monkeypatch, delay=3600.0, **options):
    """Add each list of reports in an event-loop iteration of its own, and return the decoded frames."""
    monkeypatch.setattr(report_buffer, "MAX_STEP_DELAY", delay)
    frames = []

    async def report():
        buffer = report_buffer.ReportBuffer(SimpleNamespace(write=frames.append), **options)
        for reports in turns:
            for message in reports:
                buffer.add(message)
            for _ in range(3):
                await asyncio.sleep(0)

    asyncio.run(report())
    return [pipe.decode_reports(frame[8:]) for frame in frames]


def test_steps_wait_for_the_next_other_report(monkeypatch):
    rest = [Sent("server", Body("t", 1, b"1"), 1.0, b"trail"), Ended(2.0)]
    assert collect_frames([STEPS, rest, STEPS], monkeypatch) == [STEPS + rest]


def test_steps_are_written_after_the_delay(monkeypatch):
    assert collect_frames([STEPS], monkeypatch, delay=0.0) == [STEPS]


@pytest.mark.parametrize("report", [EXCUSED, Ended(1.0), Kept(Body("t", 1 << 17, None, "a" * 32), b"trail")])
def test_report_for_which_nobody_waits_is_written_with_the_next_message_or_after_the_delay(report, monkeypatch):
    sent = Sent("north", BODY, 2.0, b"trail")
    assert collect_frames([[report], [sent]], monkeypatch) == [[report, sent]]
    assert collect_frames([[report]], monkeypatch, delay=0.0) == [[report]]


@pytest.mark.parametrize(
    "report", [Ended(1.0, result=BODY), Ended(1.0, saved=BODY), Kept(Body("t", 1 << 21, None, "a" * 32), b"trail")]
)
def test_result_state_and_large_value_do_not_wait(report, monkeypatch):
    assert collect_frames([[report]], monkeypatch) == [[report]]


def test_reusable_workers_are_excused_at_once(monkeypatch):
    assert collect_frames([[EXCUSED]], monkeypatch, is_reusable=True) == [[EXCUSED]]


def test_full_buffer_is_written_at_once(monkeypatch):
    step = Stepped(Step("computed", 1.0, value=Body("t", 1 << 18, bytes(1 << 18))))
    assert collect_frames([[step, step]], monkeypatch) == [[step], [step]]


@pytest.mark.parametrize("is_closing", [False, True])
def test_frames_of_one_turn_share_a_write_unless_the_pipe_closes(is_closing):
    writes = []

    async def write():
        writer = pipe.CoalescingWriter(SimpleNamespace(write=writes.append, is_closing=lambda: is_closing))
        for frames in ([b"a", b"b"], [b"c"]):
            for frame in frames:
                writer.write(frame)
            await asyncio.sleep(0)

    asyncio.run(write())
    assert writes == ([] if is_closing else [b"ab", b"c"])


def test_numpy_scalars_become_numbers(monkeypatch):
    failed = Failed("RunError", "", "", np.float64(1.5), round=np.int64(3))
    assert collect_frames([[failed]], monkeypatch) == [[Failed("RunError", "", "", 1.5, round=3)]]


@pytest.mark.parametrize("pairs", [{}, [[99, {}]], [[3, {}]], [[3, {"time": "noon"}]], [[3]], [[1 << 63, {}]]])
def test_malformed_reports_are_rejected(pairs):
    with pytest.raises(MessageError):
        pipe.decode_reports(b"HNSR" + msgspec.msgpack.encode(pairs))


@pytest.mark.parametrize("write", [pipe.write, pipe.write_delivery])
@pytest.mark.parametrize("body", [Body("t", 1, b"1"), Body("t", 1 << 33, None, "a" * 32)])
def test_delivery_arrives_in_either_form(write, body):
    frames = []
    delivery = Delivery(1 << 40, "hôpital", body)
    write(SimpleNamespace(write=frames.append), delivery)
    assert pipe.decode_from_owner(frames[0][8:]) == delivery


@pytest.mark.parametrize("fields", [b"", b"\x80", b"\x81\xa6sender\xa1\xff", msgspec.msgpack.encode({"number": "one"})])
def test_malformed_delivery_is_rejected(fields):
    with pytest.raises(MessageError):
        pipe.decode_from_owner(b"HNSD" + fields)
