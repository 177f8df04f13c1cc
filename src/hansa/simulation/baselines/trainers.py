"""Train and evaluate the baseline models: with the plan's learner, or as single-party runs of a protocol such as boosting."""

from __future__ import annotations

import typing
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeAlias, final

import numpy as np
import numpy.typing as npt
from msgspec import structs

from hansa.core.capabilities import Feature, get_capabilities, list_requirements
from hansa.core.examples import Examples, Shard, attach_site, make_empty_like
from hansa.core.learner import BatchLearner, Learner
from hansa.core.metric_names import select_split
from hansa.core.params import Params
from hansa.core.protocol import get_protocol_facts
from hansa.core.rng import Key
from hansa.core.site import SupportsSite, uses_site
from hansa.data import FederatedData
from hansa.data.federated import Origin
from hansa.data.lazy.parties import LocalParties
from hansa.errors import HansaError
from hansa.learners.alone import LocalModel, derive_local_key, train_alone
from hansa.learners.metrics import split_count, values
from hansa.learners.training.local_models import (
    MAX_ROUNDS_FACTOR,
    SoloTrainer,
    TrainsAlone,
    remove_dp_sgd,
    split_validation,
)
from hansa.plan import Plan
from hansa.simulation.removed_parties import split_off_removed
from hansa.simulation.run import Run
from hansa.simulation.settings import Simulation
from hansa.simulation.sites import SitedData, Sites, open_sites

SimulateAlone: TypeAlias = Callable[[Plan, FederatedData], Run]

_MIN_POOLED_ROUNDS: Final = 5
"""The rounds for which the pooled model trains before a rising validation loss may stop it."""
_MAX_PARTIES_PER_BATCH: Final = 100
_POOLED: Final = -1
"""Stands for the pooled model where the index of a party is expected."""


@final
@dataclass(frozen=True)
class Trained:
    """What is known of one baseline model.

    Args:
        by_party: its metrics on the test rows of parties, by their index.
        central: its metrics on the central test set; empty if it was not evaluated there.
        rounds: the number of rounds for which it trained.
        is_validated: whether that number was chosen on validation rows.
        failure: why it could not be trained; empty if it was.
        params: a local model itself, until it has been compared with the run's.
    """

    by_party: Mapping[int, Mapping[str, float]] = field(default_factory=dict)
    central: Mapping[str, float] = field(default_factory=dict)
    rounds: int = 0
    is_validated: bool = False
    failure: str = ""
    params: Params | None = None


class BaselineTrainer(typing.Protocol):
    """Trains the two kinds of baseline."""

    def train_local(self, parties: Sequence[int], tested_centrally: Collection[int]) -> Iterator[tuple[int, Trained]]:
        """Yield each party's local model, scored on its own test rows and, for some, on the central test set."""
        ...

    def train_pooled(self, train: Examples, parties: Sequence[int]) -> Trained:
        """Return the model of the pooled rows, scored on each party's test rows and on the central test set."""
        ...


def is_read_by_programs(data: FederatedData) -> bool:
    """Return whether each party's own program reads its data, which therefore cannot be pooled."""
    return isinstance(data, LocalParties) and not getattr(data.shard(0).train, "has_loader", True)


def describe_failure(error: Exception) -> str:
    """Return why a model could not be trained or scored. A learner runs the user's code, which may raise any error."""
    return str(error) if isinstance(error, HansaError) else f"{type(error).__name__}: {error}"


def _get_origin(data: FederatedData) -> Origin:
    """Return how the test rows were split, which data without its unlearned parties no longer says."""
    whole, _ = split_off_removed(data)
    return whole.origin


def get_party_learner(plan: Plan, party: str) -> Learner:
    """Return the learner with which a party trains: the plan's, unless the protocol gives the party another."""
    for requirements in list_requirements(plan.protocol):
        learner: Learner | None = requirements.further_learners.get(f"learners.{party}")
        if learner is not None:
            return learner
    return plan.learner


def evaluate(learner: Learner, params: Params, test: Examples) -> dict[str, float]:
    """Return a model's metrics; empty if there are no test rows."""
    if not test.total:
        return {}
    metrics, count = split_count(learner.evaluate(params, test), test)
    return values(metrics) if count else {}


def select_test_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics of the central test set, without their ``test_`` prefix."""
    return select_split(metrics, "test")


def average_metrics(evaluations: Sequence[tuple[Mapping[str, float], int]]) -> dict[str, float]:
    """Return each metric's weighted mean over the evaluations that report it."""
    reports: dict[str, list[tuple[float, int]]] = {}
    for metrics, weight in evaluations:
        if weight:
            for name in metrics:
                reports.setdefault(name, []).append((metrics[name], weight))

    means = {}
    for name, pairs in reports.items():
        weighted_sum = sum(value * weight for value, weight in pairs)
        means[name] = weighted_sum / sum(weight for _, weight in pairs)
    return means


@final
@dataclass(frozen=True)
class LearnerBaselines:
    """Trains the baselines with the plan's learner.

    Args:
        plan, data, settings: those of the run.
        central_test: the central test set.
        initial: the run's initial model.
        on_round: as in :class:`SoloTrainer`.
    """

    plan: Plan
    data: FederatedData
    central_test: Examples
    initial: Params
    settings: Simulation
    on_round: Callable[[str], None]

    def train_local(self, parties: Sequence[int], tested_centrally: Collection[int]) -> Iterator[tuple[int, Trained]]:
        """Yield each party's local model. Parties with the plan's learner train in batches."""
        shared_trainer = self._make_trainer(self.plan.learner, self.initial)
        batched = []
        for index in parties:
            learner = get_party_learner(self.plan, self.data.names[index])
            if learner is self.plan.learner:
                batched.append(index)
            else:
                initial = learner.init(self._derive_key(index).child("init"), self.data.example)
                yield from self._train_batch(self._make_trainer(learner, initial), [index], tested_centrally).items()

        # A learner with sites may keep a program running for each party of a batch.
        learner = shared_trainer.learner
        batch_size = 1
        if isinstance(learner, BatchLearner) and not uses_site(learner):
            batch_size = min(learner.clients_per_batch(self.initial), _MAX_PARTIES_PER_BATCH)

        for start in range(0, len(batched), batch_size):
            yield from self._train_batch(shared_trainer, batched[start : start + batch_size], tested_centrally).items()

    def train_pooled(self, train: Examples, parties: Sequence[int]) -> Trained:
        """Return the pooled model. A round covers all parties' rows, so it never needs more rounds than the plan has."""
        trainer = self._make_trainer(self.plan.learner, self.initial)
        shard = Shard(train, self.central_test)
        try:
            chosen_rounds = self._choose_rounds(
                trainer, {_POOLED: shard}, at_least=_MIN_POOLED_ROUNDS, limit=trainer.rounds
            )
            rounds = chosen_rounds.get(_POOLED, trainer.rounds)
            with self._open_sites(trainer) as sites:
                shard = self._attach_site(sites, _POOLED, shard)
                (model,) = trainer.train([shard.train], [self._derive_key(_POOLED)], [rounds])

                def score(test: Examples) -> dict[str, float]:
                    return evaluate(trainer.learner, model, _move_to_site(test, shard, rounds))

                by_party = {index: score(self.data.shard(index).test) for index in parties}
                return Trained(by_party, score(self.central_test), rounds, is_validated=bool(chosen_rounds))
        except Exception as error:
            return Trained(failure=describe_failure(error))

    def _make_trainer(self, learner: Learner, initial: Params) -> SoloTrainer:
        rounds = self.plan.protocol.final_training.terms().rounds or 1
        return SoloTrainer(remove_dp_sgd(learner), self.plan.protocol, initial, rounds, self.on_round)

    def _derive_key(self, index: int) -> Key:
        if index == _POOLED:
            return Key.root(self.plan.seed).child("baselines").child("central")
        return derive_local_key(self.plan.seed, index)

    def _train_batch(
        self, trainer: SoloTrainer, parties: Sequence[int], tested_centrally: Collection[int]
    ) -> dict[int, Trained]:
        """Train some parties together. One that cannot train alone must not cost the others, or the run, their results."""
        try:
            return self._train_together(trainer, parties, tested_centrally)
        except Exception as error:
            if len(parties) == 1:
                return {parties[0]: Trained(failure=describe_failure(error))}

        results: dict[int, Trained] = {}
        for index in parties:
            results |= self._train_batch(trainer, [index], tested_centrally)
        return results

    def _train_together(
        self, trainer: SoloTrainer, parties: Sequence[int], tested_centrally: Collection[int]
    ) -> dict[int, Trained]:
        shards = {index: self.data.shard(index) for index in parties}

        # The user's own code may have a schedule that ends with the plan's last round.
        limit = trainer.rounds if uses_site(trainer.learner) else MAX_ROUNDS_FACTOR * trainer.rounds
        chosen_rounds = self._choose_rounds(trainer, shards, at_least=trainer.rounds, limit=limit)
        rounds = {index: chosen_rounds.get(index, trainer.rounds) for index in parties}

        results = {}
        with self._open_sites(trainer) as sites:
            shards = {index: self._attach_site(sites, index, shard) for index, shard in shards.items()}
            trains = [shard.train for shard in shards.values()]
            keys = [self._derive_key(index) for index in parties]
            models = trainer.train(trains, keys, list(rounds.values()))

            for (index, shard), model in zip(shards.items(), models, strict=True):
                scores = evaluate(trainer.learner, model, shard.test.after_round(rounds[index]))
                central = {}
                if index in tested_centrally:
                    central = self._evaluate_centrally(trainer.learner, model, shard, sites, rounds[index])
                results[index] = Trained(
                    {index: scores}, central, rounds[index], is_validated=index in chosen_rounds, params=model
                )
        return results

    def _choose_rounds(
        self, trainer: SoloTrainer, shards: Mapping[int, Shard], at_least: int, limit: int
    ) -> dict[int, int]:
        """Return the best number of rounds for each of the shards that can hold out validation rows."""
        # The user's own evaluation may ignore the rows that it is given, and read the test rows.
        learner = trainer.learner
        if uses_site(learner) and Feature.TRAINING_LOSS not in get_capabilities(learner).features:
            return {}

        splits = {}
        for index, shard in shards.items():
            # The pooled rows are neither in the order of time, nor always indices into the source.
            origin = None if index == _POOLED else _get_origin(self.data)
            split = split_validation(shard.train, self._derive_key(index).child("validation"), origin)
            if split is not None:
                splits[index] = Shard(*split)
        if not splits:
            return {}
        if limit == 1:
            return dict.fromkeys(splits, 1)

        try:
            return self._validate(trainer, splits, at_least, limit)
        except ValueError:
            # Holding rows out may leave a last batch of one example, which BatchNorm cannot normalize.
            if len(shards) > 1:
                raise
            ((index, shard),) = splits.items()
            shortened = shard.train.subset(np.arange(len(shard.train) - 1))
            return self._validate(trainer, {index: Shard(shortened, shard.test)}, at_least, limit)

    def _validate(self, trainer: SoloTrainer, splits: Mapping[int, Shard], at_least: int, limit: int) -> dict[int, int]:
        """Return the best number of rounds for each split, whose test rows are the validation rows."""
        with self._open_sites(trainer) as sites:
            sited = [self._attach_site(sites, index, split) for index, split in splits.items()]
            keys = [self._derive_key(index) for index in splits]
            rounds = trainer.choose_rounds([(split.train, split.test) for split in sited], keys, at_least, limit)
        return dict(zip(splits, rounds, strict=True))

    @contextmanager
    def _open_sites(self, trainer: SoloTrainer) -> Iterator[Sites | None]:
        """Yield new, temporary sites, so that no training continues the state of another."""
        with open_sites(self.plan, self.settings, None, resume=False) as sites:
            try:
                yield sites
            finally:
                if trainer.learner is not self.plan.learner and isinstance(trainer.learner, SupportsSite):
                    trainer.learner.close()

    def _attach_site(self, sites: Sites | None, index: int, shard: Shard) -> Shard:
        if sites is None:
            return shard
        if index == _POOLED:
            return attach_site(shard, sites.make_site("baseline"))
        site = replace(sites.make_site(self.data.names[index]), partition=(index, len(self.data)))
        return attach_site(shard, site)

    def _evaluate_centrally(
        self, learner: Learner, model: Params, shard: Shard, sites: Sites | None, rounds: int
    ) -> dict[str, float]:
        """Score a local model on the central test set or, if the parties' programs read the data, at every party."""
        if not is_read_by_programs(self.data):
            return evaluate(learner, model, _move_to_site(self.central_test, shard, rounds))

        parties = self.data if sites is None else SitedData(self.data, sites)
        evaluations = []
        for evaluator in range(len(parties)):
            test = parties.shard(evaluator).test
            if shard.train.site and test.site and test.site.folder != shard.train.site.folder:
                # The model includes its local tensors, which are in the trainer's state.
                shard.train.site.copy_states(test.site)
            if len(test):
                evaluations.append(split_count(learner.evaluate(model, test.after_round(rounds)), test))

        return values(average_metrics(evaluations))


def _move_to_site(test: Examples, trained_on: Shard, rounds: int) -> Examples:
    """Return test rows at the site where a model was trained, which holds the tensors that are not in the model."""
    site = trained_on.test.site
    return test if site is None else test.at(site).after_round(rounds)


@final
@dataclass(frozen=True)
class ProtocolBaselines:
    """Trains the baselines of a protocol that is :class:`TrainsAlone`. The pooled one is a run with a single party.

    Args:
        plan, data: those of the run.
        central_test: the central test set.
        model: the run's model, which tells the task and the classes.
        last_round: the round with which the run ended.
        simulate_alone: simulates a plan.
    """

    plan: Plan
    data: FederatedData
    central_test: Examples
    model: Params
    last_round: int
    simulate_alone: SimulateAlone

    def train_local(self, parties: Sequence[int], tested_centrally: Collection[int]) -> Iterator[tuple[int, Trained]]:
        """Yield each party's local model."""
        for index in parties:
            try:
                trained = self._train_party(index, is_tested_centrally=index in tested_centrally)
            except HansaError as error:
                trained = Trained(failure=str(error))
            yield index, trained

    def train_pooled(self, train: Examples, parties: Sequence[int]) -> Trained:
        """Return the pooled model with as many rounds as the run, whose model it equals if the protocol is lossless.

        Proposed trees need other sites' rows to confirm them. Their pooled model is therefore trained as a local one is.
        """
        rounds = self.last_round
        try:
            if get_protocol_facts(self.plan.protocol).starts_additive:
                model, rounds, _ = self._train_validated(
                    train, Key.root(self.plan.seed).child("baselines").child("pooled")
                )
            else:
                model = self._train(train, rounds)
        except HansaError as error:
            return Trained(failure=str(error))

        learner = self.plan.learner
        by_party = {index: evaluate(learner, model, self.data.shard(index).test) for index in parties}
        return Trained(by_party, evaluate(learner, model, self.central_test), rounds)

    def _train_party(self, index: int, is_tested_centrally: bool) -> Trained:
        shard = self.data.shard(index)
        learner = self.plan.learner
        local = self._train_validated(shard.train, derive_local_key(self.plan.seed, index))

        scores = evaluate(learner, local.params, shard.test)
        central = evaluate(learner, local.params, self.central_test) if is_tested_centrally else {}
        return Trained({index: scores}, central, local.rounds, is_validated=local.is_validated, params=local.params)

    def _train_validated(self, train: Examples, key: Key) -> LocalModel:
        protocol = self.plan.protocol
        return train_alone(
            self.plan.learner,
            self.model,
            train,
            key,
            rounds=protocol.final_training.terms().rounds or 1,
            origin=_get_origin(self.data),
            starts_additive=get_protocol_facts(protocol).starts_additive,
            additive_bends=get_protocol_facts(protocol).additive_bends,
        )

    def _train(self, train: Examples, rounds: int) -> Params:
        assert isinstance(self.plan.protocol, TrainsAlone)
        protocol: Any = self.plan.protocol.alone()
        plan = Plan(replace(protocol, rounds=rounds), self.plan.learner, seed=self.plan.seed, is_resolved=True)
        run = self.simulate_alone(plan, _OneParty(self.data, train, make_empty_like(train)))
        if run.status == "interrupted":  # the simulator has caught the interrupt, which is meant for all baselines
            raise KeyboardInterrupt

        model = run.raise_if_failed().params
        assert model is not None, "a completed run of such a protocol has a model"
        return model


@final
class _OneParty(FederatedData):
    """Some rows of federated data as a single party. It keeps the classes of all parties, which its rows may lack."""

    def __init__(self, data: FederatedData, train: Examples, test: Examples) -> None:
        self._shard = structs.replace(data.shard(0), train=train, test=test)
        self._example = data.example
        self.names = ("one",)
        self.classes = data.classes
        self.features = data.features
        self.codes = data.codes

    def shard(self, party: int) -> Shard:
        return self._shard

    @property
    def sizes(self) -> npt.NDArray[np.int64]:
        return np.array([len(self._shard.train)], np.int64)

    @property
    def central_test(self) -> Examples:
        return self._shard.test

    @property
    def example(self) -> Examples:
        return self._example
