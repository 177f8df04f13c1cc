"""Multi-person approval: every approver must sign the same offer, and a signature counts once, for that offer only."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("grpc")

import asyncio
from unittest.mock import Mock

from hansa.crypto.primitives.ssh_signature import fingerprint, read_key
from hansa.deployment.audit_log.reader import records
from hansa.deployment.guard.approvals import Approvals
from hansa.deployment.guard.policy import Policy
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.node import owner_messages, owner_socket
from hansa.deployment.process.logs import Log
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Offer
from hansa.errors import ConfigError
from tests.deployment.federation import PLAN, Federation, drive, federation
from tests.deployment.guard.approvers import BOTH, EVE, INES, JAN, public_key_line, sign


def approvals(fed: Federation) -> list[tuple[str, str, list[str]]]:
    log = records(fed.folder / "node-0" / "audit.log")
    return [
        (record.fields["by"], record.fields["key"], record.fields["missing"])
        for record in log
        if record.kind == "approved"
    ]


def test_run_needs_all_approvers_for_each_attempt(tmp_path: Path) -> None:
    def can_be_signed(node, attempt):
        """The text to sign is complete only once the node has read the data."""
        texts = [item.text for item in node.offers.pending()]
        return any(f"attempt {attempt}" in text and "data version" in text for text in texts)

    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"], policy=BOTH) as fed:
            node, plan = fed.nodes["node-0"], PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 1")
            run = await fed.submit(plan, parties=("node-0",))
            await fed.until(lambda: can_be_signed(node, attempt=1), "the data is reviewed")
            (offer,) = node.offers.pending()
            first = sign(INES, offer.text)
            assert node.offers.approve(run, first) == ("jan",)
            for signature, message in {
                "": "requires signed approval from ines and jan",
                first: "ines has already approved run .*; waiting for jan",
                sign(INES, offer.text, "file"): "wrong namespace b'file'",
                sign(EVE, offer.text): "does not belong to an approver",
                sign(JAN, offer.text.replace(run, "0" * 16)): "does not match the text",
                first.replace("A", "B"): "invalid approval signature",
                first[:100]: "not an SSH signature",
            }.items():
                with pytest.raises(ConfigError, match=message):
                    node.offers.approve(run, signature)
            decision = owner_messages.Decide(run, OidcUser("https://id.example.org", "jan", "jan", "approver"), True)
            async with owner_socket.listening(tmp_path / "node-0", node, Log("node")):
                with pytest.raises(ConfigError, match="requires signed approval"):  # single sign-on is no signature
                    await asyncio.to_thread(owner_socket.ask, tmp_path / "node-0", decision, api.Done)
            assert node.runs.state(run) == "pending"
            # A stored approval survives a crash.
            node.database.commit()
            await fed.stop_node("node-0", crash=True)
            node = await fed.start_node("node-0")
            (offer,) = node.offers.pending()
            assert [(item.name, item.key) for item in offer.approvals] == [
                ("ines", fingerprint(read_key(public_key_line(INES))))
            ]
            assert offer.missing == ("jan",)

            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await fed.until(lambda: can_be_signed(node, attempt=2), "the data is reviewed again")
            (second_offer,) = node.offers.pending()
            assert second_offer.approvals == () and second_offer.missing == ("ines", "jan")
            with pytest.raises(ConfigError, match="does not match the text"):
                node.offers.approve(run, first)
            assert node.offers.approve(run, sign(JAN, second_offer.text)) == ("ines",)
            assert node.offers.approve(run, sign(INES, second_offer.text)) == ()
            assert (await fed.end(run)).status == "completed"
            assert [(name, missing) for name, _, missing in approvals(fed)] == [
                ("ines", ["jan"]), ("jan", ["ines"]), ("ines", [])
            ]  # fmt: skip

    drive(scenario())


@pytest.mark.parametrize(
    ("approvers", "why"),
    [
        ({"ines": public_key_line(INES)}, "at least two users"),
        ({"ines": public_key_line(INES), "jan": public_key_line(INES)}, "distinct key"),
        (
            {"ines": public_key_line(INES), "jan": "ssh-rsa AAAAB3NzaC1yc2E="},
            "the key of 'jan': .* is not an SSH Ed25519",
        ),
        ({"ines": public_key_line(INES), "j\u0430n": public_key_line(JAN)}, "lower-case letters"),
    ],
)
def test_policy_rejects_invalid_approvers(approvers: dict[str, str], why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        Policy(approvers=approvers)
    with pytest.raises(ConfigError, match='requires approval = "manual"'):
        Policy(approvers=approvers, approval="automatic")


@pytest.mark.parametrize(
    ("key", "signed_attempt", "missing"), [(INES, 2, ["jan"]), (INES, 1, ["ines", "jan"]), (EVE, 2, ["ines", "jan"])]
)
def test_stored_signature_counts_only_for_its_offer_and_the_configured_key(key, signed_attempt, missing) -> None:
    runs = Mock()
    runs.review.return_value = None
    stored = Approvals("north", lambda _: BOTH.approvers, runs, float)
    offers = {attempt: Offer("run", attempt, "", "", "", "ada", "hearts", {}, {}, {}, 1.0) for attempt in (1, 2)}
    runs.approvals.return_value = [("ines", sign(key, stored.text(offers[signed_attempt])), 0.0)]

    assert stored.missing(offers[2]) == missing
