"""Webhook notifications are signed, survive outages and restarts, and hold no data."""

import asyncio
import base64
import contextlib
import hmac
import json
import threading
import time
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from hansa.deployment import daemon
from hansa.deployment.machine.notification_settings import Notifications
from hansa.deployment.machine.settings import HubSettings, parse
from hansa.deployment.operations.notifications import posting, webhook
from hansa.deployment.operations.notifications.notifier import Notifier
from hansa.errors import ConfigError
from tests.deployment.federation import ANYTHING, TWO, drive, federation
from tests.deployment.hub.runs import FEDAVG

KEY = bytes(range(32))
SECRET = "whsec_" + base64.b64encode(KEY).decode()


@pytest.fixture
def receiver(monkeypatch):
    """A loopback endpoint that verifies signatures. It answers with ``status``, once ``gate`` is set."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body, headers = self.rfile.read(int(self.headers["content-length"])), self.headers
            signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
            assert headers["webhook-signature"] == "v1," + base64.b64encode(hmac.digest(KEY, signed, "sha256")).decode()
            status = server.status
            server.requests.append((status, headers["webhook-id"], json.loads(body)))
            server.gate.wait(60)
            self.send_response(status)
            self.send_header("content-length", "0")
            self.end_headers()

        def log_message(self, *_):
            pass

    monkeypatch.setenv("WEBHOOK_SECRET", SECRET)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.status, server.requests, server.gate = 204, [], threading.Event()
        server.gate.set()
        server.settings = Notifications(f"http://127.0.0.1:{server.server_port}/hook", secret_variable="WEBHOOK_SECRET")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.gate.set()
        server.shutdown()


@contextlib.asynccontextmanager
async def notifying(machine, home):
    notifier = Notifier(machine, home)
    task = asyncio.ensure_future(notifier.run())
    try:
        yield notifier
    finally:
        task.cancel()
        await asyncio.wait([task])


def test_signature_matches_the_reference_vector_of_standard_webhooks():
    key = base64.b64decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")
    signature = posting.sign([key, KEY], "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, b'{"test": 2432232314}')
    assert signature.split()[0] == "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=" and len(signature.split()) == 2


@pytest.mark.slow
def test_end_of_a_run_names_the_command_that_releases_a_held_model(receiver, tmp_path, monkeypatch):
    async def scenario():
        async with federation(tmp_path, TWO, hub=HubSettings(notifications=receiver.settings)) as fed:
            monkeypatch.setattr(fed.hub.fleet_releases, "is_held", lambda _: True)
            async with notifying(fed.hub, tmp_path):
                run = await fed.submit(FEDAVG)
                command = f"hansa fleet release {run[:6]}"
                await fed.until(lambda: any(command in body["text"] for *_, body in receiver.requests), "it is named")

    drive(scenario())


@pytest.mark.slow
def test_hub_and_node_report_approval_and_end_while_the_receiver_hangs(receiver, tmp_path):
    receiver.gate.clear()

    async def scenario():
        async with federation(tmp_path, TWO, hub=HubSettings(notifications=receiver.settings), start=["node-0"]) as fed:
            settings = fed.settings("node-1", replace(ANYTHING, approval="manual"))
            node = await fed.start_node("node-1", replace(settings, notifications=receiver.settings))
            async with notifying(fed.hub, tmp_path), notifying(node, tmp_path):
                run = await fed.submit(FEDAVG, name="<!channel> hearts")
                await fed.until(lambda: len(receiver.requests) == 2, "both report the approval")
                assert all(
                    "hansa_approvals_pending 1.0" in daemon.lifecycle.scrape_metrics(machine)
                    for machine in (fed.hub, node)
                )
                node.offers.approve(run)
                assert (await fed.end(run)).status == "completed"
                receiver.gate.set()
                await fed.until(lambda: len(receiver.requests) == 4, "both report the end")
                await fed.until(
                    lambda: not webhook.count_queued(fed.hub.database) + webhook.count_queued(node.database)
                )
            for machine in (fed.hub, node):
                assert "hansa_approvals_pending 0.0" in daemon.lifecycle.scrape_metrics(machine)
                assert machine.metrics.run_finished.value("completed") > 0
            return run

    run = drive(scenario())
    payloads = {(body["data"]["machine"], body["type"]): body for _, _, body in receiver.requests}
    for machine in ("hub", "node-1"):
        common = {
            "federation": "trial",
            "machine": machine,
            "run": run,
            "name": "??channel? hearts",
            "submitter": "operator",
        }
        assert payloads[machine, "approval.pending"]["data"] == {**common, "node": "node-1"}
        assert payloads[machine, "run.finished"]["data"] == {**common, "status": "completed"}
        assert f"hansa pending {run[:6]}" in payloads[machine, "approval.pending"]["text"]


def test_expiring_certificate_is_reported_once_despite_an_outage_and_a_crash(receiver, tmp_path, monkeypatch):
    monkeypatch.setattr(webhook, "RETRY_DELAYS", (0.01, 3600.0))
    receiver.status, offset = 503, 0.0

    async def scenario():
        nonlocal offset
        hub = HubSettings(notifications=receiver.settings)
        async with federation(tmp_path, TWO, hub=hub, start=[], clock=lambda: time.time() + offset) as fed:
            async with notifying(fed.hub, tmp_path) as notifier:
                notifier.check_certificates()
                assert not webhook.count_queued(fed.hub.database)
                offset = 22 * 3600.0  # the nodes' certificates last a day
                notifier.check_certificates()
                assert fed.hub.metrics.certificates_expiring.value("node") == 2
                await fed.until(lambda: fed.hub.database.read("SELECT attempts FROM notifications") == [(2,), (2,)])
            await fed.stop_hub(crash=True)
            receiver.status = 200
            await fed.start_hub()
            async with notifying(fed.hub, tmp_path) as notifier:
                await fed.until(lambda: not webhook.count_queued(fed.hub.database), "all are delivered")
                notifier.check_certificates()
                assert not webhook.count_queued(fed.hub.database)

    drive(scenario())
    assert len({message_id for _, message_id, _ in receiver.requests}) == 2
    assert sorted(body["data"]["member"] for status, _, body in receiver.requests if status == 200) == list(TWO.names)


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ('url = "https://chat.example.org/TOKEN"', "line 2: .*either secret_file or secret_variable"),
        ('url = "chat.example.org/TOKEN"\nsecret_file = "s"', "line 2: .*invalid URL"),
        ('events = ["run.started"]', "run.finished"),
    ],
)
def test_invalid_settings_are_rejected_without_quoting_the_url(table, message, tmp_path):
    with pytest.raises(ConfigError, match=message) as error:
        parse(HubSettings, f"[notifications]\n{table}\n", tmp_path / "hub.toml")
    assert "TOKEN" not in str(error.value)


@pytest.mark.parametrize("text", [None, "", "whsec_c2hvcnQ=", "correct horse", "wh\u00e9"])
def test_unusable_secret_is_rejected(text, tmp_path):
    settings = Notifications("https://chat.example.org", secret_file="secret")
    if text is not None:
        (tmp_path / "secret").write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError, match="openssl rand"):
        settings.read_secrets(tmp_path)
    (tmp_path / "secret").write_text(f"{SECRET}\n{SECRET}\n")
    assert settings.read_secrets(tmp_path) == [KEY, KEY]
