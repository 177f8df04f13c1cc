"""Training again on all rows, once the held-out rows have chosen the number of rounds and scored the model.

A split by time gives an honest score, but the scored model has never seen the latest rows, which are the most like those that
it is to predict. A run with ``refit`` therefore has two trainings under one approval:

1. The usual one. Its reports, and so all figures of the run, describe its model, which the run keeps as its *best* model.
2. One from the start on the training and the held-out rows, for as many rounds as the first has kept. It evaluates nothing,
   and its model is the run's result.

Each role runs its usual program for both. The second training has its own range of round numbers on the wire, and its own
secrets and saved state; see :class:`~hansa.core.patterns.nested_party.NestedParty`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, final

import numpy as np
from msgspec import structs

from hansa.aggregation.statistics.exact_sum import is_noisy
from hansa.core.disclosure.tallies import count_people
from hansa.core.examples import Examples, Shard, join_examples, make_empty_like
from hansa.core.introspection import get_field_values
from hansa.core.learner import Learner, TreeLearner, get_full_model, uses_dp_sgd
from hansa.core.learner.optional import keeps_statistics
from hansa.core.message import Message, decode, encode
from hansa.core.model.roles import has_local_tensors
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.patterns.nested_party import NestedParty
from hansa.core.patterns.progress import add_notes, attach_assessments, list_assessments
from hansa.core.pipeline import Pipeline
from hansa.core.protocol import OBSERVER, Aggregation, Progress, Role
from hansa.core.round_notes import RoundNote
from hansa.core.site import uses_site
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.horizontal.engine.early_stopping import Best, EarlyStopping
from hansa.horizontal.engine.evaluation import Evaluation
from hansa.horizontal.engine.valuation import MakeRoles, vary

DIFFERENCING: Final = (
    "The run trains a second time with the held-out rows, so the difference between its two sets of totals describes those"
    " rows, and can rest on fewer people than either set."
)
_CAVEAT: Final = (
    "these figures describe the model that did not train on the held-out rows; the run's result is trained again on all"
    " rows, for the same number of rounds"
)
_ROUNDS_PER_TRAINING: Final = 2**32
_CACHE_KEY: Final = "refit/all rows"


class RefitState(Message, frozen=True):
    """A party's saved state, with that of the current training inside.

    Args:
        inner: the encoded state of the current training; None before it has saved one.
        refit_rounds: at the server, the rounds of the second training; 0 during the first.
        round, params: at the server, the first training's latest round and model.
    """

    tag = "hansa.refit-state/1"
    discloses = "nothing: it stays with the party"

    inner: Tensor | None
    refit_rounds: int = 0
    round: int = 0
    params: Params | None = None


def explain_no_refit(protocol: Any, learner: Learner, aggregation: Aggregation[Any, Any]) -> str:
    """Return what rules out a second training, as a clause; empty if nothing does."""
    settings = get_field_values(protocol)
    if uses_dp_sgd(learner) or is_noisy(aggregation) or protocol.dp_claims or settings.get("allowance") is not None:
        return "its differential privacy covers only one training"
    if protocol.attribution is not None:
        return "its attribution values the sites by the held-out rows"
    if protocol.evaluation.held_out is not None or protocol.evaluation.n_held_out:
        return "it holds out a fold or sites"
    if settings.get("broadcast") is not None:
        return "a compressed broadcast does not say to which training it belongs"
    if uses_site(learner) or has_local_tensors(learner) or keeps_statistics(learner):
        return "its learner keeps state at the sites"
    return ""


def add_refit_rounds(terms: Terms) -> Terms:
    """Return the terms of a run with two trainings, given those of one. A policy counts the rounds of both."""
    return terms if terms.rounds is None else structs.replace(terms, rounds=2 * terms.rounds, reports=terms.rounds)


def add_refit(
    protocol: Any, learner: Learner, aggregation: Aggregation[Any, Any], make_roles: MakeRoles
) -> Mapping[str, Role]:
    """Return the roles of a protocol with ``refit``; ``make_roles`` returns those of one without.

    Raises:
        ConfigError: the plan cannot train twice.
    """
    obstacle = explain_no_refit(protocol, learner, aggregation)
    if obstacle:
        raise ConfigError(f"refit: the plan cannot train again on all rows, because {obstacle}; remove refit")

    single = vary(protocol, refit=False)
    if isinstance(aggregation, Pipeline):
        aggregation = replace(aggregation, terms=single.terms())

    roles = make_roles(single, learner, aggregation)
    programs = _Programs(single, learner, aggregation, make_roles, roles)

    wrapped = {}
    for name, role in roles.items():
        program = programs.serve if name == "server" else partial(programs.answer, name)
        wrapped[name] = replace(role, program=program, also_saves=(*role.also_saves, RefitState))

    wrapped["server"] = replace(wrapped["server"], best=programs.get_scored_model)
    return wrapped


@final
@dataclass(frozen=True)
class _Programs:
    """The programs of both trainings. ``protocol`` and ``roles`` are those of the first."""

    protocol: Any
    learner: Learner
    aggregation: Aggregation[Any, Any]
    make_roles: MakeRoles
    roles: Mapping[str, Role]

    async def serve(self, me: Party) -> Params:
        """Run the server's program. Its last saved state has the protocol's own class, as later runs expect."""
        # A resumed run may be in the first training, in the second, or finished.
        state: Any = me.saved or RefitState(None)
        if isinstance(state, RefitState) and not state.refit_rounds:
            state = await self._train_and_evaluate(me, state)
        if isinstance(state, RefitState):
            state = await self._train_on_all_rows(me, state)

        return get_full_model(self.learner, state.params, me.data.test)

    async def _train_and_evaluate(self, me: Party, state: RefitState) -> RefitState:
        async def save(inner: Any) -> None:
            await me.save(RefitState(_pack(inner), round=inner.round, params=inner.params))

        async def report(progress: Progress) -> None:
            await me.send(OBSERVER, _add_caveat(progress))

        saved = _unpack(state.inner, self.roles["server"])
        view = NestedParty(me, span=_ROUNDS_PER_TRAINING, saved=saved, on_save=save, on_report=report)
        await self.roles["server"].program(view)

        last: Any = view.saved
        state = RefitState(None, refit_rounds=max(last.kept_round, 1), round=last.round, params=last.params)
        await me.save(state)
        return state

    async def _train_on_all_rows(self, me: Party, state: RefitState) -> Message:
        async def save(inner: Message) -> None:
            await me.save(structs.replace(state, inner=_pack(inner)))

        no_evaluation = Evaluation(every=0, parties=0, keep_best=False)
        protocol = vary(self.protocol, rounds=state.refit_rounds, evaluation=no_evaluation, stop=EarlyStopping())
        role = self.make_roles(protocol, self.learner, self.aggregation)["server"]

        view = _view_second_training(me, saved=_unpack(state.inner, role), on_save=save)
        await role.program(view)

        last: Any = view.saved
        scored = Best(
            value=0.0, round=state.round, model=state.params
        )  # a best model needs some value, which nothing reads
        final_state: Message = structs.replace(last, round=state.round, best=scored)
        await me.save(final_state)
        return final_state

    def get_scored_model(self, state: Any, example: Examples) -> Params | None:
        """Return the model of the first training from the server's last state; None before the run has ended."""
        if isinstance(state, RefitState) or state.best.model is None:
            return None
        return get_full_model(self.learner, state.best.model, example)

    async def answer(self, name: str, me: Party) -> None:
        """Run an invited role's program, in the training to which the invitation's round belongs."""
        role = self.roles[name]
        invitations: Any = role.invitations
        invitation = await me.recv(invitations, within=None)

        is_second = invitation[1].round >= _ROUNDS_PER_TRAINING
        if not is_second:
            if not isinstance(me.saved, RefitState):  # a party never returns to the first training
                view = NestedParty(
                    me, span=_ROUNDS_PER_TRAINING, invitation=invitation, saved=me.saved, on_save=me.save
                )
                await role.program(view)
            return

        async def save(inner: Message) -> None:
            await me.save(RefitState(_pack(inner)))

        saved = _unpack(me.saved.inner, role) if isinstance(me.saved, RefitState) else None
        view = _view_second_training(me, invitation=invitation, saved=saved, on_save=save)
        if role.owns_data:
            view.data = self._get_all_rows(me)
        await role.program(view)

    def _get_all_rows(self, me: Party) -> Shard:
        """Return the party's data for the second training. It is kept, because trees cache values by their examples."""
        source, all_rows = me.cache.get(_CACHE_KEY, (None, None))
        if source is not me.data.train:
            all_rows = _join_held_out_rows(me.data, self.learner)
            me.cache[_CACHE_KEY] = (me.data.train, all_rows)

        shard: Shard = all_rows
        return shard


def _join_held_out_rows(shard: Shard, learner: Learner) -> Shard:
    """Return a shard that trains on its held-out rows too, as far as the site's rules allow.

    The server can subtract the totals of one training from those of the other, so these rows must pass the rules themselves.
    """
    from hansa.data.training_check import check_table, is_checked  # it imports the plan, which imports this module

    held_out = shard.test
    checker = shard.output_checker
    if checker is not None and count_people(held_out.persons, np.ones(len(held_out), bool)) < checker.min_rows:
        held_out = make_empty_like(held_out)

    as_training = structs.replace(shard, train=held_out)
    if is_checked(as_training) and not isinstance(learner, TreeLearner):
        # A program does not know the codebook, so it treats every column as declared, and rare levels are checked too.
        all_columns = (shard.recipe or {})["columns"]
        held_out = check_table(as_training, declared=all_columns).train

    return structs.replace(shard, train=join_examples(shard.train, held_out), test=make_empty_like(shard.test))


def _view_second_training(me: Party, **options: Any) -> NestedParty:
    return NestedParty(me, offset=_ROUNDS_PER_TRAINING, span=_ROUNDS_PER_TRAINING, **options)


def _add_caveat(progress: Progress) -> Progress:
    """Return a report of the first training whose assessments, if it has any, say which model they describe."""
    assessments = [structs.replace(each, caveats=[*each.caveats, _CAVEAT]) for each in list_assessments(progress)]
    if progress.round == 0:
        progress = add_notes(progress, [RoundNote("refit", _CAVEAT)])
    return attach_assessments(progress, assessments)


def _pack(state: Message) -> Tensor:
    return Tensor(np.frombuffer(encode(state), np.uint8))


def _unpack(frame: Tensor | None, role: Role) -> Message | None:
    return None if frame is None else decode(frame.array.data, role.state_kinds, own=True)
