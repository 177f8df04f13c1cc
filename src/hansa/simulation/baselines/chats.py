"""What a rehearsal says of a language model: how well it answers held-out chats, beside its base and its baselines.

Each training takes minutes, so there is no pooled model, and only a few sites train alone.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from statistics import fmean
from typing import Final, cast, final

import numpy as np

from hansa.artifacts.model_artifact import is_self_contained
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo, Tracker
from hansa.core.chat_scores import ChatComparison, ChatScores
from hansa.core.learner import uses_dp_sgd
from hansa.core.params import Params
from hansa.core.plurals import format_count
from hansa.data import FederatedData
from hansa.data.neighbours import list_public_sizes
from hansa.errors import ConfigError, RunError
from hansa.learners.torch.adapter_settings import estimate_people_needed, without_dp
from hansa.learners.torch.chat_scoring import (
    ChatModel,
    ChatSample,
    compare_scores,
    list_chats,
    sample_chats,
    score_answers,
)
from hansa.learners.torch.learner import Torch
from hansa.plan import Plan
from hansa.privacy.budget import PrivacyBudget
from hansa.simulation.baselines.trainers import LearnerBaselines, describe_failure
from hansa.simulation.baselines.training import COMPARE_CHATS, get_test_set, spread_evenly
from hansa.simulation.run import Run
from hansa.simulation.settings import Simulation

_SITES_ALONE: Final = 3
_MAX_LOST_SHARE: Final = 0.25
"""How much of the lead over the base DP may cost, before the private model counts as learning less."""
_CRITICAL_Z: Final = 1.96

_BASE: Final = "base"
_FEDERATED: Final = "federated"
_PLAIN: Final = "federated without DP"
_PRIVATE: Final = "federated with DP"
_NOT_COVERED: Final = (
    "These exact figures are the rehearsal's own: epsilon does not cover them, and nodes do not send them"
)


@final
@dataclass(frozen=True)
class ChatBaselines:
    """Scores a completed run's language model, and trains the models to compare it with.

    Args:
        run, data, settings: the run, with its data and settings.
        initial: the run's initial model.
        repeat: simulates another plan on the same data and inputs, with a tracker.
        on_progress: as for :func:`~hansa.simulation.baselines.training.train_baselines`.
    """

    run: Run
    data: FederatedData
    initial: Params
    settings: Simulation
    repeat: Callable[[Plan, Tracker], Run]
    on_progress: Callable[[int, int, str], None]

    def compare(self) -> ChatComparison | None:
        """Return the comparison; None unless the run has a complete model and held-out chats."""
        plan = self.run.plan
        if self.run.params is None or not is_self_contained(plan, self.run.params):
            return None

        sample = sample_chats(list_chats(get_test_set(self.data)))
        if not sample.chats:
            return None

        own_name = _PRIVATE if plan.dp_unit else _FEDERATED
        own_model = ChatModel(plan.learner, self.run.params)
        sites = self._select_sites()

        models: dict[str, Callable[[Callable[[str], None]], ChatModel]] = {_BASE: lambda _: own_model.base}
        models |= {f"{self.data.names[site]} alone": partial(self._train_alone, site) for site in sites}
        if plan.dp_unit and self.settings.baselines:
            models[_PLAIN] = self._train_without_dp
        models[own_name] = lambda _: own_model

        scores = {}
        notes = []
        for done, (name, get_model) in enumerate(models.items()):
            show_step = partial(self._show_step, done, len(models), name)
            try:
                model = get_model(show_step)
                show_step("answering")
                scores[name] = score_answers(model, sample)
            except Exception as error:  # the run is complete, and must not lose its results
                notes.append(f"The model '{name}' has no scores: {describe_failure(error)}")
        self.on_progress(len(models), len(models), "")

        if {_BASE, _PLAIN, _PRIVATE} <= scores.keys() and learns_less(
            sample, base=scores[_BASE], plain=scores[_PLAIN], private=scores[_PRIVATE]
        ):
            notes.append(explain_shortfall(plan, list_public_sizes(self.data)))
        return compare_scores(scores, sample, [*notes, *self._describe_method(len(sites))])

    def _show_step(self, done: int, total: int, model: str, step: str) -> None:
        self.on_progress(done, total, f"{model}: {step}")

    def _select_sites(self) -> list[int]:
        """Return the sites that train alone."""
        if not self.settings.baselines:
            return []
        return spread_evenly(np.flatnonzero(self.data.sizes).tolist(), self.settings.baseline_parties or _SITES_ALONE)

    def _train_alone(self, site: int, show_step: Callable[[str], None]) -> ChatModel:
        plan = _remove_dp(self.run.plan)
        trainer = LearnerBaselines(plan, self.data, self.data.central_test, self.initial, self.settings, show_step)
        ((_, trained),) = trainer.train_local([site], tested_centrally=())
        if trained.params is None:
            raise RunError(trained.failure)
        return ChatModel(plan.learner, trained.params)

    def _train_without_dp(self, show_step: Callable[[str], None]) -> ChatModel:
        plan = _remove_dp(self.run.plan)
        if plan.dp_unit:
            raise ConfigError("the plan's aggregation states its own noise; to compare, simulate it without that stage")

        run = self.repeat(plan, _RoundProgress(show_step))
        if run.status == "interrupted":  # the simulator has caught the interrupt, which is meant for all baselines
            raise KeyboardInterrupt

        params = run.raise_if_failed().params
        assert params is not None, "the same protocol has just given a model"
        return ChatModel(plan.learner, params)

    def _describe_method(self, sites_alone: int) -> list[str]:
        plan = self.run.plan
        notes = []
        if sites_alone:
            notes.append("A site alone trains without DP, and answers the chats of all sites")
        else:
            others = "a site alone, and the model without DP" if plan.dp_unit else "a site alone"
            notes.append(f"To score {others} too, add --set simulation.baselines=true")

        if plan.inputs:
            notes.append("All adapters had a warm start; if that was trained on these chats, their scores are too high")
        if self.run.attack_effect is not None and sites_alone:
            notes.append("Only the run's own model was attacked")
        if plan.dp_unit:
            notes.append(_NOT_COVERED)
        return notes


@final
@dataclass(frozen=True)
class _RoundProgress:
    """A tracker that shows the rounds of a baseline's run."""

    show_step: Callable[[str], None]

    def begin(self, info: RunInfo) -> None:
        self.show_step("training")

    def round(self, record: RoundRecord) -> None:
        self.show_step(f"training, round {record.round}")

    def end(self, end: RunEnd) -> None:
        pass


def _remove_dp(plan: Plan) -> Plan:
    """Return the plan without its budget and DP-SGD, whose optimizer suits only clipped gradients."""
    if not plan.dp_unit:
        return plan

    return replace(
        plan,
        privacy=None,
        learner=without_dp(cast(Torch, plan.learner)) if uses_dp_sgd(plan.learner) else plan.learner,
        protocol=plan.get_original("protocol").within(None),
        aggregation=plan.get_original("aggregation"),
    )


def learns_less(
    sample: ChatSample, *, base: Sequence[ChatScores], plain: Sequence[ChatScores], private: Sequence[ChatScores]
) -> bool:
    """Return whether DP clearly costs a large part of what training adds to the base, in exact match or token overlap."""
    for read in (attrgetter("exact_match"), attrgetter("token_overlap")):
        lead = fmean(map(read, plain)) - fmean(map(read, base))
        loss = fmean(map(read, plain)) - fmean(map(read, private))

        # One person's chats are alike, so the paired test sums their differences. Without a true difference, each sum
        # is as likely to have the other sign, and the variance of the total is the sum of their squares.
        by_person: dict[str, float] = defaultdict(float)
        for chat, plain_score, private_score in zip(sample.chats, plain, private, strict=True):
            by_person[chat.person] += read(plain_score) - read(private_score)
        is_significant = sum(by_person.values()) > _CRITICAL_Z * math.hypot(*by_person.values())

        if lead > 0 and loss > _MAX_LOST_SHARE * lead and is_significant:
            return True
    return False


def explain_shortfall(plan: Plan, people_by_site: Sequence[int]) -> str:
    """Return the sentence on a private model that learns less, with the number of people that it takes if that is known."""
    finding = "The private model learns clearly less than the one without DP"
    budget = plan.privacy
    if not isinstance(budget, PrivacyBudget) or budget.unit != "example":
        return finding

    people = sum(people_by_site)
    needed = estimate_people_needed(budget.epsilon, budget.delta, len(people_by_site), budget.noise == "shared")
    present = format_count(people, "person", "people")
    if people < needed:
        return (
            f"{finding}, because there are too few people: the sites train on {present}, and at epsilon"
            f" {budget.epsilon:g} it takes about {needed:,}"
        )
    return f"{finding}: at epsilon {budget.epsilon:g}, this task needs more than the {present} that the sites train on"


COMPARE_CHATS.provide(lambda *arguments: ChatBaselines(*arguments).compare())
