"""Retries, backoff, resumed downloads and TLS, against a mock gateway."""

import datetime as dt
import ipaddress
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from hansa.device import Backoff, RequestFailed
from hansa.device.gateway_client import MAX_WAIT_SECONDS, GatewayClient
from hansa.device.task import Blob
from hansa.errors import ConfigError
from tests.device.documents import POPULATION
from tests.device.mock_gateway import Answer, MockGateway, make_error, serve

CONTENT = bytes(range(200))


def make_client(gateway: MockGateway, delays: list[float], attempts: int = 8) -> GatewayClient:
    return GatewayClient(gateway.url, POPULATION, Backoff(attempts=attempts), lambda delay: bool(delays.append(delay)))


def test_upload_is_repeated_identically_with_growing_delays(gateway: MockGateway) -> None:
    delays: list[float] = []
    tokens = iter("abcde")
    gateway.faults["tasks"] = [
        make_error(404, "unknown_task"),
        Answer(502, b"<html>Bad Gateway</html>"),
        make_error(429, "rate_limited", retry_after="100"),
        Answer(200, b'{"status"', missing=5),
    ]

    assert make_client(gateway, delays).upload(lambda: next(tokens), bytes(32), bytes(16), CONTENT) == "accepted"

    assert len({(request.path, request.body) for request in gateway.requests}) == 1
    assert [request.headers["Authorization"] for request in gateway.requests] == [f"Bearer {name}" for name in "abcde"]
    for delay, (low, high) in zip(delays, [(0.5, 1), (1, 2), (102, 104), (4, 8)], strict=True):
        assert low <= delay <= high


@pytest.mark.parametrize(
    ("status", "code", "n_requests"), [(503, "busy", 3), (409, "token_used", 1), (422, "undecryptable", 1)]
)
def test_only_transient_errors_are_repeated(gateway: MockGateway, status: int, code: str, n_requests: int) -> None:
    gateway.faults["tasks"] = [make_error(status, code)] * 5

    with pytest.raises(RequestFailed) as raised:
        make_client(gateway, [], attempts=3).upload(lambda: "token", bytes(32), bytes(16), CONTENT)
    assert (raised.value.code, len(gateway.requests)) == (code, n_requests)


def test_delays_have_jitter_and_a_bound() -> None:
    delays = {Backoff().draw_delay(failures=10_000, max_seconds=60) for _ in range(50)}
    assert len(delays) == 50 and min(delays) >= 30 and max(delays) <= 60


def test_failed_check_ins_back_off_until_one_succeeds(gateway: MockGateway, tmp_path: Path) -> None:
    device = gateway.make_device(tmp_path, backoff=Backoff())
    gateway.faults["check-in"] = [
        Answer(200, b"<html>Log in</html>"),
        make_error(401, "invalid_token"),
        make_error(503, "busy", "30"),
    ]
    gateway.retry_after = 1e300
    outcomes = [device.run_once() for _ in range(4)]

    gateway.faults["check-in"] = [make_error(503, "busy")]
    outcomes.append(device.run_once())

    assert [outcome.code for outcome in outcomes] == ["unreachable", "invalid_token", "busy", "no_round", "busy"]
    ranges = [(0.5, 1), (1, 2), (32, 34), (MAX_WAIT_SECONDS, MAX_WAIT_SECONDS), (0.5, 1)]
    for outcome, (low, high) in zip(outcomes, ranges, strict=True):
        assert low <= outcome.retry_after <= high


def test_failing_token_callback_is_an_outcome(gateway: MockGateway, tmp_path: Path) -> None:
    def get_token() -> str:
        raise ConnectionError("the backend is down")

    assert gateway.make_device(tmp_path, token=get_token).run_once().code == "token_unavailable"
    with pytest.raises(ConfigError, match="token"):
        gateway.make_device(tmp_path, token=lambda: b"bytes").run_once()


@pytest.mark.parametrize("honours_range", [True, False])
def test_interrupted_download_continues(gateway: MockGateway, honours_range: bool) -> None:
    blob = Blob.of(CONTENT)
    gateway.blobs[blob.sha256] = CONTENT
    gateway.faults["blobs"] = [Answer(200, CONTENT[:50], missing=150)]
    if not honours_range:
        gateway.faults["blobs"].append(Answer(200, CONTENT))

    assert make_client(gateway, []).download(blob) == CONTENT
    assert [request.headers.get("Range") for request in gateway.requests] == [None, "bytes=50-"]
    assert not any("Authorization" in request.headers for request in gateway.requests)


def test_token_does_not_follow_a_redirect(gateway: MockGateway) -> None:
    with serve() as other:
        other.publish()
        gateway.faults["model"] = [Answer(302, b"", (("Location", f"{other.url}/v1/populations/{POPULATION}/model"),))]

        assert make_client(gateway, []).fetch_model(lambda: "token") == other.model
        assert "Authorization" not in other.requests[0].headers


def test_private_ca_must_be_named(tmp_path: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=gateway")
    now = dt.datetime.now(dt.UTC)
    hour = dt.timedelta(hours=1)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - hour, now + hour)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False)
        .sign(key, hashes.SHA256())
    )

    pem = serialization.Encoding.PEM
    (tmp_path / "ca.pem").write_bytes(certificate.public_bytes(pem))
    (tmp_path / "key.pem").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "ca.pem", tmp_path / "key.pem")

    with serve(tls) as gateway:
        assert gateway.make_device(tmp_path, ca_file=tmp_path / "ca.pem").run_once().code == "no_round"
        assert "private CA" in gateway.make_device(tmp_path).run_once().message
        with pytest.raises(ConfigError, match=r"key\.pem"):
            gateway.make_device(tmp_path, ca_file=tmp_path / "key.pem")
