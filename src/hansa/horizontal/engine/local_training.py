"""A client's local computation: its training passes in a round, and its personalized model."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.core.capabilities import Feature, check_work, get_capabilities
from hansa.core.capabilities.features import list_features
from hansa.core.extra_tensors import SentExtra
from hansa.core.learner import Learner, LocalWork, has_local_statistics
from hansa.core.model.roles import has_local_tensors, list_local
from hansa.core.params import Params
from hansa.core.party import Party, fit_key
from hansa.core.patterns.cohort import Cohort
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, PlanError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Pass, Slots
from hansa.horizontal.engine.extra_tensors import prepare_extras
from hansa.horizontal.engine.personal_layers import PERSONAL_KEY, insert_personal, make_personal_mask, split_personal
from hansa.horizontal.engine.tuning import select_tuning_fit

STATISTICS_STEPS: Final = 50
"""Steps to estimate running statistics. At the usual momentum of 0.1, 0.5% of their initial values remains."""


def add_local_tensors(algorithm: Algorithm, learner: Learner) -> Algorithm:
    """Return ``algorithm`` with the tensors whose role is local among its personal layers.

    Raises:
        PlanError: the algorithm's clients train other models than the one that they receive.
    """
    if not has_local_tensors(learner):
        return algorithm
    if algorithm.has_single_client_coordinates:
        raise PlanError(["clustered models cannot have local tensors; remove 'local' from the learner's roles"])
    return dataclasses.replace(
        algorithm, personal_layers=lambda layout: algorithm.personal_layers(layout) | list_local(learner, layout)
    )


def guard_work(algorithm: Algorithm, learner: Learner) -> Algorithm:
    """Return ``algorithm`` with hooks that raise ``ConfigError`` if they ask for work that the learner would ignore.

    A plan is checked against what its algorithm declares, so this matters only if that declaration is incomplete.
    """

    def check(work: LocalWork) -> None:
        try:
            check_work(learner, work)
        except ConfigError as error:
            features = ", ".join(f"Feature.{feature.name}" for feature in list_features(work))
            raise ConfigError(
                f"{error}. To have such a plan rejected before round 1, list {features} in the algorithm's requirements()"
            ) from error

    def guard(make_work: Callable[[ClientRound], LocalWork]) -> Callable[[ClientRound], LocalWork]:
        def make_checked_work(local: ClientRound) -> LocalWork:
            work = make_work(local)
            check(work)
            return work

        return make_checked_work

    def make_checked_passes(local: ClientRound) -> Sequence[Pass]:
        assert algorithm.passes is not None
        passes = algorithm.passes(local)
        for local_pass in passes:
            if local_pass.fit is None and algorithm.fit is None:
                check(local_pass.work)
        return passes

    reaches_learner = algorithm.fit is None and not algorithm.has_default_work
    return dataclasses.replace(
        algorithm,
        work=guard(algorithm.work) if reaches_learner else algorithm.work,
        passes=None if algorithm.passes is None else make_checked_passes,
        tune=None if algorithm.tune is None else guard(algorithm.tune),
    )


def _insert_local(algorithm: Algorithm, learner: Learner, local: ClientRound) -> ClientRound:
    """Return ``local`` with the client's own values of local tensors in the received model.

    The global model holds only their initial values, to which a proximal term would otherwise pull them back.
    """
    params = local.params
    layout = local.params.layout
    names = list_local(learner, layout)
    if not names:
        return local

    mask = make_personal_mask(layout, algorithm.personal_layers(layout), has_local_statistics(learner, params))
    assert mask is not None, "the algorithm's layers include the local tensors"
    own = insert_personal(params, local.client_state, mask)
    flat = params.flat.copy()
    for name, view in layout.views(flat).items():
        if name in names:
            view[...] = own[name]

    return replace(local, params=params.replaced(flat))


async def train(
    algorithm: Algorithm, learner: Learner, me: Party, local: ClientRound, *, late: bool = False
) -> tuple[Update, Slots]:
    """Return the update and the client state of :func:`train_with_extras`."""
    update, state, _ = await train_with_extras(algorithm, learner, me, local, late=late)
    return update, state


async def train_with_extras(
    algorithm: Algorithm, learner: Learner, me: Party, local: ClientRound, *, late: bool = False
) -> tuple[Update, Slots, Sequence[SentExtra]]:
    """Run the algorithm's local passes; return the update to send, the client state to store and the extra tensors to send.

    The pass that produces the update uses the round's default key, so it sees the same minibatches as FedAvg.

    Args:
        algorithm, learner, me, local: the components and inputs of the round.
        late: whether the client trains only to personalize. The round number is then dropped, because a per-round
            schedule may have decayed the learning rate to 0.
    """
    if PERSONAL_KEY in local.client_state:
        local = _insert_local(algorithm, learner, local)

    params = local.params
    key = fit_key(me, learner, local.round)
    if algorithm.models_to_score is not None:
        local = await _add_losses(algorithm.models_to_score, learner, me, local)

    local_statistics = has_local_statistics(learner, params)
    mask = make_personal_mask(params.layout, algorithm.personal_layers(params.layout), local_statistics)
    received = params.flat
    if mask is not None and (
        local_statistics or algorithm.personal_layers(params.layout) - list_local(learner, params.layout)
    ):
        received = insert_personal(params, local.client_state, mask).flat

    passes = [Pass(algorithm.work(local))] if algorithm.passes is None else algorithm.passes(local)
    changes: dict[str, Array] = {}
    personal: dict[str, Array] = {}
    extras: Sequence[SentExtra] = ()

    end = received
    sent = None
    last = len(passes) - 1
    for index, local_pass in enumerate(passes):
        if local_pass.follows:
            start = end
        elif local_pass.work.initial_params is None:
            start = received
        else:
            start = local_pass.work.initial_params

        work = replace(
            local_pass.work,
            round=0 if late else local_pass.work.round,
            statistics=local_statistics,
            initial_params=None if start is params.flat else start,
        )
        pass_key = key if local_pass.sends else key.child("pass", index)
        data = me.data.train
        if data.site is not None and not local_pass.sends:  # each pass has its own optimizer state
            data = data.at(dataclasses.replace(data.site, folder=data.site.folder / f"pass-{index}"))

        update: Update = await me.compute(local_pass.fit or algorithm.fit or learner.fit, params, data, work, pass_key)
        if work.reports_gradient:
            update, gradient = _split_gradient(update, params.size, mask)
            local = replace(local, gradient=gradient) if local_pass.sends else local

        if mask is not None or (index < last and passes[index + 1].follows):
            # Only when needed: a plain round never materializes this vector.
            end = start + update.delta.array

        if local_pass.sends:
            if algorithm.extras:
                trained_model = params.replaced(start + update.delta.array)
                extras = await prepare_extras(algorithm, me, local, trained_model, update)

            if local_pass.follows and params.layout.buffers:
                # Earlier passes moved the statistics too, and the server adds the update to those that it sent.
                delta = update.delta.array.copy()
                trained = params.layout.trained
                delta[trained:] += (start - received)[trained:]
                update = Update(Tensor(delta), update.weight, update.scalars)

            sent = update
            if mask is not None:
                sent, personal = split_personal(update, end, mask)

        if local_pass.name:
            changes[local_pass.name] = update.delta.array

    assert sent is not None, "one pass sends"
    if extras:
        local = replace(local, extras={each.extra.name: each.values.reshape(each.extra.shape) for each in extras})

    sent, state = algorithm.report(replace(local, pass_updates=changes) if changes else local, sent)
    return sent, {**state, **personal}, extras


def list_cohort_works(
    algorithm: Algorithm, cohort: Cohort, round: int, params: Params, shared: Slots
) -> list[LocalWork] | None:
    """Return the work that :func:`train` passes to ``fit`` for each client, or None if it would do more than that.

    Requires :attr:`Algorithm.trains_plainly`, and clients without state or local running statistics.
    """
    if algorithm.has_default_work:
        return [algorithm.work(ClientRound(round, params, shared, {}))] * len(cohort.names)

    works = []
    for name, data in zip(cohort.names, cohort.train, strict=True):
        draw = partial(cohort.derive_key, name, "algorithm", round)
        work = algorithm.work(ClientRound(round, params, shared, {}, data=data, draw=draw, party=name))
        if work.reports_gradient or work.statistics or work.initial_params is not None:
            return None
        works.append(work)

    return works


def _split_gradient(update: Update, size: int, personal: Array | None) -> tuple[Update, Array]:
    """Separate the model update from the mean gradient that follows it, and zero that of the personal layers."""
    delta, gradient = np.split(update.delta.array, [size])
    gradient = gradient if personal is None else np.where(personal, 0, gradient)
    return Update(Tensor(delta), update.weight, update.scalars), gradient


def make_client_round(me: Party, round: int, params: Params, shared: Slots, own: Slots) -> ClientRound:
    """Build a client's :class:`ClientRound`, with its training data, random key and name."""
    return ClientRound(
        round, params, shared, own, data=me.data.train, draw=partial(me.rng, "algorithm", round), party=me.name
    )


async def _add_losses(
    judges: Callable[[ClientRound], Sequence[Array]], learner: Learner, me: Party, local: ClientRound
) -> ClientRound:
    """Return ``local`` with the training losses of the models that ``judges`` returns."""
    return replace(local, losses=[await _compute_loss(learner, me, local, flat) for flat in judges(local)])


async def _compute_loss(learner: Learner, me: Party, local: ClientRound, flat: Array) -> float:
    """Return the mean loss of the model ``flat`` on the client's training data."""
    params = local.params
    model = params if flat is params.flat else params.replaced(flat)  # identical objects are evaluated in one batch
    metrics = await me.compute(learner.evaluate, model, me.data.train.after_round(local.round - 1))
    if "loss" not in metrics:
        raise ConfigError("the algorithm needs each party's loss, but the learner's evaluation returns no 'loss'")

    return float(metrics["loss"])


async def personalize(algorithm: Algorithm, learner: Learner, me: Party, local: ClientRound) -> Params:
    """Return the client's personalized model, derived from the global model.

    A client that has not participated yet trains as in a round and discards the resulting state. One round is too short
    for its local running statistics to converge, so it estimates them in extra steps.
    """
    params = local.params
    state = local.client_state
    local_statistics = has_local_statistics(learner, local.params)
    mask = make_personal_mask(params.layout, algorithm.personal_layers(params.layout), local_statistics)
    needs_statistics = mask is not None and PERSONAL_KEY not in state and bool(mask[params.layout.trained :].any())

    if algorithm.personal is not None and algorithm.models_to_score is not None:
        local = await _add_losses(algorithm.models_to_score, learner, me, local)
    elif algorithm.personalizes(params.layout) and not state:
        _, state = await train(algorithm, learner, me, local, late=True)

    model = assemble_model(algorithm, learner, replace(local, client_state=state))
    work = None if algorithm.tune is None else algorithm.tune(local)
    if work is None and needs_statistics:
        # A learner that ignored the learning rate of 0 would train the model as well.
        capabilities = get_capabilities(learner)
        offered = {*capabilities.features, *capabilities.assumed}
        can_estimate = local_statistics or {Feature.INITIAL_PARAMS, Feature.LR_SCALE} <= offered
        if can_estimate:
            work = LocalWork(steps=STATISTICS_STEPS, lr_scale=0.0)

    if work is None:
        return model

    work = replace(work, statistics=True, initial_params=None if model is params else model.flat)
    fit = select_tuning_fit(algorithm, learner)
    update: Update = await me.compute(fit, params, me.data.train, work, me.rng("tune", local.round))
    return model + update.delta.array


def fine_tune(algorithm: Algorithm, learner: Learner, local: ClientRound, rng: Key) -> Params:
    """Return the global model after :attr:`Algorithm.tune`, as :func:`personalize` does for a stateless client.

    Args:
        algorithm: must define ``tune``.
        learner: runs the fine-tuning.
        local: the global model and the client's examples.
        rng: the client's ``"tune"`` key for the round.
    """
    assert algorithm.tune is not None, "checked by the caller"
    work = replace(algorithm.tune(local), statistics=True)
    fit = select_tuning_fit(algorithm, learner)
    return local.params + fit(local.params, local.data, work, rng).delta.array


def assemble_model(algorithm: Algorithm, learner: Learner, local: ClientRound) -> Params:
    """Return the global model combined with the client's personal layers and state."""
    params = local.params
    mask = make_personal_mask(
        params.layout, algorithm.personal_layers(params.layout), has_local_statistics(learner, params)
    )
    if mask is not None:
        params = insert_personal(params, local.client_state, mask)

    if algorithm.personal is None:
        return params
    return params.replaced(algorithm.personal(replace(local, params=params)))
