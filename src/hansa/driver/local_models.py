"""What is derived from a party's training outside the driver's calls: its personalized model, and its honest update."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from hansa.core.learner import Learner
from hansa.core.learner.optional import keeps_statistics
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import Role, RoundContext
from hansa.core.update import Update
from hansa.driver.client import SETTINGS, make_algorithm
from hansa.driver.local_settings import decode_settings
from hansa.driver.messages import ClientState
from hansa.horizontal.engine.algorithm import ClientRound
from hansa.horizontal.engine.client import compute_stateless_update, extract_shared_state
from hansa.horizontal.engine.local_training import assemble_model


def add_personal_model(client: Role, learner: Learner) -> Role:
    """Return the client role with a personalized model, if the learner keeps some tensors with each party."""
    algorithm = make_algorithm(learner)
    if not (algorithm.may_personalize or keeps_statistics(learner)):
        return client

    def assemble(server: Any, state: ClientState) -> Params | None:
        # A driver need not return a model, nor ask every party to train.
        if server is None or not server.params.size or state.training is None:
            return None

        slots = {name: tensor.array for name, tensor in state.training.slots.items()}
        model = assemble_model(algorithm, learner, ClientRound(state.training.round, server.params, {}, slots))
        return None if model is server.params else model

    return replace(client, personal=assemble)


async def compute_honest_update(learner: Learner, me: Party, context: RoundContext) -> Update:
    """Return a party's update as a simulated attacker estimates it, with the settings that the driver sent the attacker."""
    encoded = extract_shared_state(context)[SETTINGS].tobytes()
    settings = decode_settings(encoded, learner, is_training=True)

    configured = settings.configure(learner)
    algorithm = make_algorithm(configured, work=lambda local: settings.make_work(local.round))
    return await compute_stateless_update(algorithm, configured, me, context)
