"""A revoked member can rejoin under its name, from its old home or a new one. The last operator cannot be revoked."""

from __future__ import annotations

import dataclasses
import json
import time
from pathlib import Path

import pytest

pytest.importorskip("grpc", reason="needs the extra 'site'")

from hansa.deployment.identity import read_invitation
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.errors import ConfigError, IdentityError
from tests.deployment.federation import TWO, drive, federation

NAME = "node-0"


@pytest.mark.slow
@pytest.mark.parametrize("home_is_lost", [True, False])
def test_revoked_node_can_rejoin_and_run(tmp_path: Path, home_is_lost: bool) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            plan = PLAN
            first = await fed.submit(plan)
            assert (await fed.end(first)).status == "completed"
            # The first run advanced both sequence numbers; a new home restarts at 1.
            assert fed.hub.mailbox.sent(NAME, "") > 0 and fed.hub.mailbox.lanes(NAME, 10)[""] > 0
            home = fed.nodes[NAME].credentials.home
            await fed.stop_node(NAME)
            await fed.caller.ask(api.Revoke(NAME), api.Done)
            token = (await fed.caller.ask(api.Invite(NAME), api.Invited)).token
            if home_is_lost:
                home.rename(tmp_path / "lost")
            invitation = dataclasses.replace(read_invitation(token), addresses=(str(fed.address),))
            await hub_client.join(home, invitation, time.time())
            for name in set(fed.names) - {NAME} if home_is_lost else ():
                # The other owners remove the old pin, as they would after verifying the new keys.
                await fed.stop_node(name)
                file = fed.folder / name / "identity" / "pins.json"
                pins = json.loads(file.read_text())
                pins.pop(NAME, None)
                file.write_text(json.dumps(pins))
                await fed.start_node(name)
            await fed.start_node(NAME)
            second = await fed.end(await fed.submit(plan))
            assert second.status == "completed", second.cause
            assert next(seat.answer for seat in second.participants if seat.party == NAME) == "accepted"

    drive(scenario())


def test_last_operator_cannot_be_revoked(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            (only,) = [member.name for member in fed.hub.members.all() if member.kind == "operator"]
            with pytest.raises(ConfigError, match="the only operator"):
                await fed.caller.ask(api.Revoke(only), api.Done)
            async with fed.person("second", "operator") as second:
                await second.ask(api.Revoke(only), api.Done)
                with pytest.raises(ConfigError, match="the only operator"):
                    await second.ask(api.Revoke("second"), api.Done)
                with pytest.raises(IdentityError, match="revoked"):
                    await fed.caller.ask(api.ListRuns(), api.RunList)

    drive(scenario())


PLAN = """
name = "again"
seed = 7
[protocol]
name = "fedavg"
rounds = 1
cohort = 2
[learner]
name = "softmax"
optimizer = { name = "sgd", learning_rate = 0.05 }
"""
