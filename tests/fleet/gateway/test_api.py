"""The public API over real connections: every answer, and that a bad request leaves its round unharmed."""

import contextlib
import io
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

import msgspec
import numpy as np
import pytest

from hansa.core.party.intake import OpenRound, ReportVerdict
from hansa.deployment.process.logs import write_logs
from hansa.device.task import NEVER, Envelope, Model
from hansa.fleet.gateway.bodies import TaskAnswer
from hansa.fleet.gateway.metrics import scrape_gateway
from tests.fleet.gateway.running import (
    RUN,
    Answer,
    Gateway,
    authorize,
    get_report_path,
    make_body,
    make_id,
    run_gateway,
    wait_until,
)
from tests.fleet.intake.rounds import POPULATION, make_model, make_round, make_vector

pytestmark = pytest.mark.slow

CHECK_IN = f"/v1/populations/{POPULATION}/check-in"
MODEL = f"/v1/populations/{POPULATION}/model"


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[Gateway]:
    with run_gateway(tmp_path, verdict_timeout=30.0) as running:
        yield running


def upload_with_verdict(
    gateway: Gateway, opened: OpenRound, index: int, verdict: ReportVerdict, subject: str = ""
) -> Answer:
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(gateway.upload, opened, index, subject=subject)
        (arrival,) = gateway.intake.wait_for_reports(opened.round, 30, 10)
        assert (arrival.report_id, arrival.sealed_seed) == (make_id(index), make_body(index)[:80])
        gateway.intake.record_verdicts(opened.round, {arrival.report_id: verdict})
        return answer.result()


@contextlib.contextmanager
def begin_upload(gateway: Gateway, opened: OpenRound, index: int, subject: str = "slow") -> Iterator[socket.socket]:
    """Send the headers and the first 100 bytes of a report."""
    body = make_body(index)
    head = (
        f"PUT {get_report_path(opened, index)} HTTP/1.1\r\nHost: gateway\r\nContent-Length: {len(body)}\r\n"
        f"Authorization: {authorize(subject)['Authorization']}\r\n\r\n"
    )
    with socket.create_connection(("127.0.0.1", gateway.port), timeout=30) as connection:
        connection.sendall(head.encode() + body[:100])
        yield connection


def list_spool(gateway: Gateway) -> list[Path]:
    return list(gateway.home.glob("devices/rounds/*/*"))


def test_check_ins_get_the_slots_and_then_wait(gateway: Gateway) -> None:
    assert gateway.check_in("a").outcome == (200, "no_round")
    opened = gateway.open_round(round=2, slots=2)

    assert gateway.check_in("tired", {RUN: 3}).outcome == (200, "resting")
    assert gateway.check_in("done", {RUN: NEVER}).outcome == (200, "resting")
    answer = msgspec.json.decode(gateway.check_in("a", {RUN: 2, "other": NEVER}).body, type=TaskAnswer)
    assert answer.task == Envelope(RUN, opened.task, dict(opened.signatures))
    assert answer.retry_after >= 1

    outcomes = [gateway.check_in(subject).outcome[1] for subject in ("a", "a", "b", "c", "a")]
    assert outcomes == ["task", "task", "task", "full", "task"]


def test_model_and_blobs_are_cacheable_and_resumable(gateway: Gateway) -> None:
    assert gateway.request("GET", MODEL, headers=authorize("a")).outcome == (404, "no_model")
    gateway.open_round()
    model, parameters = make_model(0)

    assert gateway.request("GET", MODEL).outcome == (401, "invalid_token")
    answer = gateway.request("GET", MODEL, headers=authorize("a"))
    assert msgspec.json.decode(msgspec.json.decode(answer.body, type=Envelope).payload, type=Model) == model
    revalidation = {**authorize("a"), "If-None-Match": answer.headers["ETag"]}
    assert gateway.request("GET", MODEL, headers=revalidation).status == 304

    path = f"/v1/blobs/{model.parameters.sha256}"
    whole = gateway.request("GET", path)
    assert whole.body == parameters
    assert "immutable" in whole.headers["Cache-Control"]
    assert gateway.request("GET", path, headers={"If-None-Match": whole.headers["ETag"]}).status == 304
    assert gateway.request("HEAD", path).headers["Content-Length"] == "200"

    for requested, expected in (("10-", parameters[10:]), ("3-6", parameters[3:7]), ("-5", parameters[-5:])):
        part = gateway.request("GET", path, headers={"Range": f"bytes={requested}"})
        assert (part.status, part.body) == (206, expected)
    assert part.headers["Content-Range"] == "bytes 195-199/200"
    assert gateway.request("GET", path, headers={"Range": "bytes=200-"}).outcome == (416, "invalid_range")
    assert gateway.request("GET", path, headers={"Range": "bytes=9-", "If-Range": '"other"'}).body == parameters

    missing = gateway.request("GET", f"/v1/blobs/{sha256(b'').hexdigest()}")
    assert (missing.outcome, missing.headers["Cache-Control"]) == ((404, "unknown_blob"), "no-store")
    assert gateway.request("GET", "/v1/blobs/..%2Fintake.db").outcome == (400, "malformed")


def test_bad_reports_are_rejected_and_leave_the_round_unharmed(gateway: Gateway) -> None:
    opened = gateway.open_round()
    assert upload_with_verdict(gateway, opened, 1, "accepted").outcome == (200, "accepted")

    assert gateway.upload(opened, 1).outcome == (200, "duplicate")
    assert gateway.upload(opened, 1, body=make_body(9)).outcome == (200, "duplicate")
    assert gateway.upload(opened, 2, subject="device-1").outcome == (409, "token_used")
    assert gateway.upload(opened, 3, body=make_body(3)[:-1]).outcome == (400, "truncated")
    assert gateway.upload(opened, 3, body=make_body(3) + bytes(3_000_000)).outcome == (413, "too_large")
    assert gateway.upload(opened, 3, body=iter([make_body(3)[:40]])).outcome == (400, "truncated")  # chunked
    assert gateway.upload(opened, 3, body=iter([make_body(3), b"!"])).outcome == (413, "too_large")
    assert gateway.upload(make_round(7), 3).outcome == (404, "unknown_task")
    other_audience = authorize("device-3", "watches")
    assert gateway.request("PUT", get_report_path(opened, 3), make_body(3), other_audience).status == 401

    assert upload_with_verdict(gateway, opened, 4, "undecryptable").outcome == (422, "undecryptable")
    assert upload_with_verdict(gateway, opened, 5, "duplicate").outcome == (200, "duplicate")
    assert upload_with_verdict(gateway, opened, 6, "token_used").outcome == (409, "token_used")
    assert upload_with_verdict(gateway, opened, 7, "late").outcome == (410, "late")
    assert upload_with_verdict(gateway, opened, 8, "accepted", subject="device-4").outcome == (200, "accepted")

    total = gateway.intake.close_round(1)
    assert total.count == 2
    np.testing.assert_array_equal(total.masked_sum, make_vector(1) + make_vector(8))
    expected = {"truncated": 2, "too_large": 2, "token_used": 2, "undecryptable": 1, "duplicate": 1}
    assert {cause: total.counters[f"reports_rejected_{cause}"] for cause in expected} == expected

    assert gateway.upload(opened, 9).outcome == (410, "late")
    assert gateway.upload(opened, 1).outcome == (200, "duplicate")
    assert len(list_spool(gateway)) == 1  # the sum

    metrics = scrape_gateway(gateway.home, 0.0)
    assert 'hansa_gateway_reports_total{cause="",outcome="accepted",population="phones"} 2.0' in metrics
    assert 'hansa_gateway_reports_total{cause="truncated",outcome="rejected",population="phones"} 2.0' in metrics
    assert 'hansa_gateway_epsilon{population="phones"} 8.0' in metrics
    assert gateway.request("GET", "/metrics").outcome == (404, "not_found")


def test_waiting_and_arriving_uploads_are_late_when_the_round_closes(gateway: Gateway) -> None:
    opened = gateway.open_round()
    with ThreadPoolExecutor(1) as pool, begin_upload(gateway, opened, 2) as arriving:
        waiting = pool.submit(gateway.upload, opened, 1)
        assert gateway.intake.wait_for_reports(1, 30, 10)
        assert gateway.intake.close_round(1).count == 0
        assert waiting.result().outcome == (410, "late")

        arriving.sendall(make_body(2)[100:])
        assert arriving.recv(4096).startswith(b"HTTP/1.1 410")
    assert not list_spool(gateway)


def test_a_round_is_confirmed_only_while_it_is_open(gateway: Gateway) -> None:
    path = f"/v1/rounds/{sha256(gateway.open_round().task).hexdigest()}"
    assert gateway.request("GET", path).status == 204
    assert gateway.request("GET", "/v1/rounds/other").outcome == (404, "unknown_task")

    gateway.intake.close_round(1)
    wait_until(lambda: gateway.request("GET", path).status != 204)
    assert gateway.request("GET", path).outcome == (410, "late")


def test_declines_show_while_the_round_is_open_and_in_its_record(gateway: Gateway) -> None:
    gateway.open_round()
    path = f"/v1/populations/{POPULATION}/declines/"
    assert gateway.request("POST", path + "budget_exhausted").status == 401
    assert gateway.request("POST", path + "invented", headers=authorize("a")).outcome == (400, "malformed")
    assert gateway.request("POST", path + "budget_exhausted", headers=authorize("a")).status == 204

    series = f'hansa_gateway_declines_total{{population="{POPULATION}",reason="budget_exhausted"}} 1.0'
    wait_until(lambda: series in scrape_gateway(gateway.home, 0))
    assert gateway.intake.close_round(1).counters["declined_budget_exhausted"] == 1


def test_pending_reports_survive_a_restart_and_are_bounded(tmp_path: Path) -> None:
    with run_gateway(tmp_path, verdict_timeout=0.01) as gateway:
        opened = gateway.open_round(max_pending=2)
        assert [gateway.upload(opened, index).outcome for index in (1, 1, 2)] == [(202, "pending")] * 3

        busy = gateway.upload(opened, 3)
        assert (busy.outcome, busy.headers["Retry-After"]) == ((503, "busy"), "2")
        assert gateway.check_in("a").outcome == (200, "full")

    with run_gateway(tmp_path) as gateway:
        arrivals = gateway.intake.wait_for_reports(1, 0, 10)
        gateway.intake.record_verdicts(1, {arrival.report_id: "accepted" for arrival in arrivals})
        assert gateway.upload(opened, 2).outcome == (200, "duplicate")
        np.testing.assert_array_equal(gateway.intake.close_round(1).masked_sum, make_vector(1) + make_vector(2))


def test_slow_requests_are_ended(tmp_path: Path) -> None:
    with run_gateway(tmp_path, request_timeout=0.5) as gateway:
        opened = gateway.open_round()
        with (
            begin_upload(gateway, opened, 1) as stalled,
            socket.create_connection(("127.0.0.1", gateway.port), timeout=30) as slow_headers,
        ):
            slow_headers.sendall(b"GET /healthz HTTP/1.1\r\nHo")
            response = stalled.recv(4096)
            assert response.startswith(b"HTTP/1.1 408") and b"slow_upload" in response
            assert slow_headers.recv(4096) == b""

        assert not list_spool(gateway)
        assert upload_with_verdict(gateway, opened, 1, "accepted").outcome == (200, "accepted")


def test_one_subject_cannot_hold_many_uploads_and_broken_ones_leave_nothing(gateway: Gateway) -> None:
    opened = gateway.open_round()
    with contextlib.ExitStack() as connections:
        for index in (1, 2, 3):
            connections.enter_context(begin_upload(gateway, opened, index))
        wait_until(lambda: len(list_spool(gateway)) == 3)
        assert gateway.upload(opened, 4, subject="slow").outcome == (429, "rate_limited")

    wait_until(lambda: not list_spool(gateway))
    assert upload_with_verdict(gateway, opened, 4, "accepted", subject="slow").outcome == (200, "accepted")


def test_rates_and_connections_are_limited(tmp_path: Path) -> None:
    with run_gateway(tmp_path, requests_per_minute=1, max_connections=4) as gateway:
        assert gateway.check_in("a").status == 200
        limited = gateway.check_in("a")
        assert (limited.outcome, limited.headers["Retry-After"]) == ((429, "rate_limited"), "60")
        assert gateway.check_in("b").status == 200

        with contextlib.ExitStack() as stack:
            address = ("127.0.0.1", gateway.port)
            connections = [stack.enter_context(socket.create_connection(address, timeout=10)) for _ in range(8)]
            assert connections[-1].recv(1) == b""


def test_malformed_requests_are_rejected_and_not_logged(gateway: Gateway) -> None:
    log = io.StringIO()
    with write_logs(stream=log):
        for body in (b"", b"[]", b'{"sdk": 1}', b'{"sdk": "\xff"}', b'{"sdk": "a", "x": ' + b"[" * 60_000):
            assert gateway.request("POST", CHECK_IN, body, authorize("a")).outcome == (400, "malformed")
        assert gateway.request("POST", CHECK_IN, b" " * 70_000, authorize("a")).outcome == (413, "too_large")
        assert gateway.request("POST", CHECK_IN, b"{}", {"Authorization": "Bearer \xff"}).status == 401
        assert gateway.request("GET", CHECK_IN).outcome == (405, "method_not_allowed")
        assert gateway.request("GET", "/healthz", headers={"Authorization": "x" * 10_000}).status == 400
    assert log.getvalue() == ""


def test_only_configured_origins_may_read_answers(tmp_path: Path) -> None:
    origin = "https://app.example.org"
    with run_gateway(tmp_path, allowed_origins=(origin,)) as gateway:
        preflight = gateway.request("OPTIONS", CHECK_IN, headers={"Origin": origin})
        assert (preflight.status, preflight.headers["Access-Control-Allow-Origin"]) == (204, origin)
        assert "Authorization" in preflight.headers["Access-Control-Allow-Headers"]

        error = gateway.request("POST", CHECK_IN, headers={"Origin": origin})
        assert (error.status, error.headers["Access-Control-Allow-Origin"]) == (401, origin)
        assert "Retry-After" in error.headers["Access-Control-Expose-Headers"]

        stranger = gateway.request("OPTIONS", CHECK_IN, headers={"Origin": "https://other.example.org"})
        assert "Access-Control-Allow-Origin" not in stranger.headers
        assert stranger.headers["Vary"] == "Origin"
