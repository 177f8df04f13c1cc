"""With ``peers``, a node joins a secure sum only with the listed nodes and keys."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.deployment.identity.credentials import Credentials
from tests.deployment.federation import ANYTHING, drive, federation

SECURE = hs.Plan(hs.FedAvg(rounds=1, cohort=4, quorum=1.0), hs.learners.Softmax(), hs.clip(1.0) | hs.secure_sum())


def run_with_peers(folder, plan, edit):
    """Run a plan whose first node lists ``edit`` of the true fingerprints; return the run's status and its records."""

    async def scenario():
        async with federation(folder, start=()) as fed:
            keys = {name: Credentials.load(folder / name, fed.clock()).sealing.public for name in fed.names}
            policy = replace(ANYTHING, peers=edit({name: key.fingerprint for name, key in keys.items()}))
            for name in fed.names:
                await fed.start_node(name, fed.settings(name, policy if name == "node-0" else None))
            run = await fed.submit(plan.to_toml())
            view = await fed.end(run)
            return view.status, str(view) + str(await fed.events(run))

    return drive(scenario())


def omit_last(peers):
    return {name: key for name, key in peers.items() if name != "node-3"}


def test_listed_peers_complete_a_secure_sum(tmp_path):
    assert run_with_peers(tmp_path, SECURE, dict)[0] == "completed"


@pytest.mark.parametrize(
    ("edit", "reason"),
    [(omit_last, "peers does not list node-3"), (lambda peers: peers | {"node-3": "0" * 32}, "another key for node-3")],
)
def test_unlisted_node_or_key_is_rejected(tmp_path, edit, reason):
    status, records = run_with_peers(tmp_path, SECURE, edit)
    assert status != "completed" and reason in records


def test_anonymous_clients_of_plain_mean_are_not_checked(tmp_path):
    assert run_with_peers(tmp_path, hs.Plan(SECURE.protocol, SECURE.learner, hs.mean()), omit_last)[0] == "completed"
