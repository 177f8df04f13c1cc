"""An owner's comparison for a language model: its answers to the site's held-out chats, and what it has memorized."""

from __future__ import annotations

from typing import cast

from hansa.core.assessment import OwnComparison
from hansa.core.chat_scores import ChatComparison
from hansa.core.examples import Shard
from hansa.core.learner import uses_dp_sgd
from hansa.core.params import Params
from hansa.core.plurals import format_count
from hansa.core.rng import Key
from hansa.deployment.worker.own_comparison import COMPARE_CHATS
from hansa.learners.alone import train_alone
from hansa.learners.torch.adapter_settings import without_dp
from hansa.learners.torch.chat_scoring import ChatModel, compare_scores, list_chats, sample_chats, score_answers
from hansa.learners.torch.learner import Torch
from hansa.learners.torch.memorization import measure_memorization
from hansa.plan import Plan


def compare_chats(plan: Plan, params: Params, shard: Shard, key: Key, is_personal: bool) -> OwnComparison:
    """Return the comparison of a run's model with its base, and with the adapter that the site trains alone from ``key``."""
    training = list_chats(shard.train)
    held_out = list_chats(shard.test)
    if not training:
        return OwnComparison("impossible", reason="this site trained on no chats or instructions of a text: source")

    # A private learner would load the base a second time, so all models use this one.
    learner = without_dp(cast(Torch, plan.learner)) if uses_dp_sgd(plan.learner) else plan.learner
    federated = ChatModel(learner, params)
    memorization = measure_memorization(federated, training, held_out)

    sample = sample_chats(held_out)
    if not sample.chats:
        chats = ChatComparison(notes=["No answers were scored, because this site had no held-out chats in the run"])
        return OwnComparison("done", chats=chats, memorization=memorization)

    # Another layout would have other frozen matrices, and so need its own copy of the base too.
    initial = params.replaced(learner.init(key.child("init"), shard.train).flat)
    rounds = plan.protocol.final_training.terms().rounds or 1
    local = train_alone(learner, initial, shard.train, key, rounds, protocol=plan.protocol)

    models = {
        "base": federated.base,
        "trained alone": ChatModel(learner, local.params),
        "personalized" if is_personal else "federated": federated,
    }
    scores = {name: score_answers(model, sample) for name, model in models.items()}

    work = f"{format_count(len(training), 'chat')} for {format_count(local.rounds, 'round')}"
    notes = [f"Alone, an adapter trained on {work}{', without differential privacy' if plan.dp_unit else ''}"]
    if plan.inputs:
        notes.append(
            "Only the federated model had a warm start; if that was trained on these chats, its score is too high"
        )
    return OwnComparison("done", chats=compare_scores(scores, sample, notes), memorization=memorization)


COMPARE_CHATS.provide(compare_chats)
