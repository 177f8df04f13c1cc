"""DP-SGD with shared noise: the steps that the sites take together within one round.

With own noise, each of n sites protects its update alone, so their mean has n times the variance that a trusted curator would
need. Here each step is one secure sum, to which a site adds only its share (:mod:`hansa.aggregation.dp.noise_share`):

1. The sites sum their public numbers of examples, and the server announces the mean. Each site then trains as if it had that
   many, so all have the same sampling rate, steps and noise multiplier. A site checks the multiplier against its own budget.
2. In each step, a site Poisson-samples its own examples and sums their clipped gradients. The server returns the mean of these
   sums with the noise, and each site's own optimizer takes the step. All sites therefore keep the same model.
3. The sites send their updates as in any round. These follow from the noisy sums alone, so they need no noise.

Source: Fang et al., "Decentralised, collaborative, and privacy-preserving machine learning for multi-hospital data",
eBioMedicine, 2024 (DeCaPH). In the paper the noise is continuous, no site colludes, and the sites take turns to lead.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, final

import numpy as np
from msgspec.structs import replace

from hansa.aggregation.dp.noise_share import NoiseShare
from hansa.aggregation.dp.shared_sum import SharedSum
from hansa.core.learner import Learner, LocalWork, SupportsDP, example_release
from hansa.core.learner.work import ShareStep
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, broadcast, fit_key
from hansa.core.patterns.nested_party import NestedParty
from hansa.core.privacy.allowance import NUMBERS_PER_ROUND
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.protocol import Excused, Role, StageState, Withdraw
from hansa.core.protocol.role import accept_messages
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import MessageRefused, RunError
from hansa.horizontal.engine.algorithm import ClientRound, Slots
from hansa.horizontal.engine.party_state import PartyState
from hansa.horizontal.engine.stepped_training import SteppedTraining, StepSum
from hansa.privacy.dp_sgd import DPSGDConfig
from hansa.privacy.opacus_config import TrainsWithOpacus

_SIZES: Final = "@shared noise/sizes"
"""The entry of a client's state with its own number of examples and the announced mean, both as in its first round."""
_MULTIPLIER_MARGIN: Final = 1.001
"""The server announces slightly more noise than it has calibrated, because a site's accountant may round differently."""
_SUMMAND: Final = "the clipped gradients of each training step, with its share of the noise"


class StepSchedule(Message, frozen=True):
    """The ``examples`` from which every site derives the round's sampling rate and steps, and the noise multiplier."""

    tag = "hansa.step-schedule/1"
    discloses = "the mean of the sites' public numbers of examples, and the noise multiplier"

    round: int
    examples: int
    multiplier: float


class StepResult(Message, frozen=True):
    """The means over all sites of one step's noisy sums and of their numbers of examples."""

    tag = "hansa.step-result/1"
    discloses = "the sum of all sites' clipped gradients in one step of DP-SGD, with all their shares of the noise"

    round: int
    gradients: Tensor
    examples: float


class StepsAbandoned(Message, frozen=True):
    """Takes the place of a schedule or a result if a sum has failed."""

    tag = "hansa.steps-abandoned/1"
    discloses = "that a site is missing from a sum, so that the round ends"

    round: int


def view_step(me: Party, round: int, step: int) -> Party:
    """Return a view of ``me`` through which to carry out the sum of one step, counted from 0.

    Each view derives other secrets, and gives its messages higher numbers than those of the sums before it, so that no two
    sums can be confused. The sum of the round's updates takes the index after the last step.
    """
    return NestedParty(me, offset=round * NUMBERS_PER_ROUND + step)


@final
@dataclass(frozen=True)
class SharedSteps:
    """Both sides of a round's steps, for a ``learner`` whose DP-SGD is calibrated to the plan's budget."""

    learner: Learner
    sums: SharedSum

    def extend_roles(self, roles: Mapping[str, Role]) -> Mapping[str, Role]:
        """Return the roles with the messages of the steps."""
        client = accept_messages(roles["client"], (StepSchedule, StepResult, StepsAbandoned), "server")
        return self.sums.extend_roles({**roles, "client": client}, _SUMMAND)

    async def serve(self, me: Party, round: int, params: Params) -> Party:
        """Run the server's side, once the clients are invited. Return the view in which it must collect their updates.

        Raises:
            QuorumNotReached: a site is missing from a sum.
        """
        clients = me.roster["client"]
        view = me
        try:
            (total_size,) = await self.sums.collect(me, round, size=1, hints={})
            examples = max(1, math.ceil(total_size / self.sums.sites))
            event = await me.compute(self._calibrate, examples)
            schedule = StepSchedule(round, examples, event.multiplier * _MULTIPLIER_MARGIN)
            await broadcast(me, clients, schedule)

            share = self.sums.make_share(schedule.multiplier, params.layout.trained, self._clip_norm)
            for step in range(event.steps):
                view = view_step(me, round, step)
                total = await self.sums.collect(view, round, share.size + 1, _make_hints(schedule))
                await broadcast(view, clients, self._decode(round, share, total, params))
        except RunError:
            await broadcast(view, clients, StepsAbandoned(round))
            raise

        return view_step(me, round, event.steps)

    async def train(
        self, me: Party, server: str, local: ClientRound, work: LocalWork, save: Callable[[Slots], Awaitable[None]]
    ) -> tuple[Update, Slots, Party] | None:
        """Run a client's side. Return its update, its state, and the view in which it must contribute that update.

        The result is None if the server has abandoned the round.

        Args:
            me, server, local, work: the client, its server, and the inputs of its training.
            save: records that the client has answered this round, with its state.

        Raises:
            MessageRefused: the server asks for steps that the privacy budget does not cover.
        """
        round = local.round
        earlier_sizes = _find_earlier_sizes(me)
        own_size = self._count_examples(me) if earlier_sizes is None else int(earlier_sizes[0])
        await self.sums.contribute(me, server, round, np.array([own_size], np.int64), hints={})

        schedule = await self._receive(me, server, round, StepSchedule)
        if not isinstance(schedule, StepSchedule):
            return None

        view = view_step(me, round, 0)
        training = SteppedTraining(partial(self._fit, me, local, work, schedule.examples))
        try:
            steps = await self._check_schedule(me, schedule, earlier_sizes)
            state = {**local.client_state, _SIZES: np.array([own_size, schedule.examples], np.int64)}
            await save(state)  # before the first release, so that a restart cannot forget the round

            share = self.sums.make_share(schedule.multiplier, local.params.layout.trained, self._clip_norm)
            shared: tuple[StepSum, ...] = ()
            for step in range(steps):
                key = view.secret("noise share", round)
                codes = await me.compute(self._encode_step, training, shared, share, schedule, key)
                await self.sums.contribute(view, server, round, codes, _make_hints(schedule))

                result = await self._receive(view, server, round, StepResult)
                if not isinstance(result, StepResult):
                    return None

                view = view_step(me, round, step + 1)
                shared = (*shared, _read_result(result, share.size))

            update = await me.compute(self._finish, training, shared)
        except Exception as error:
            # The caller withdraws too, but under the round's number, and the server now reads only that of the current step.
            await view.send(server, Withdraw(round, type(error).__name__))
            raise
        finally:
            training.close()

        return update, state, view

    @property
    def _clip_norm(self) -> float:
        assert isinstance(self.learner, SupportsDP)
        assert isinstance(self.learner.private, DPSGDConfig)
        return self.learner.private.max_grad_norm

    @property
    def _reads_own_data(self) -> bool:
        """Whether the learner is a script. Its sampling rate is in the plan, and only the script knows its size."""
        return isinstance(self.learner, TrainsWithOpacus)

    def _count_examples(self, me: Party) -> int:
        return 1 if self._reads_own_data else me.data.train.public_size

    def _calibrate(self, examples: int) -> DPSGDEvent:
        """Return the steps of one round, and the noise with which all rounds keep the budget."""
        event = example_release(self.learner, examples)
        assert event is not None
        return event

    async def _check_schedule(self, me: Party, schedule: StepSchedule, earlier_sizes: Array | None) -> int:
        """Check that the site's own accountant confirms a schedule, and return its number of steps."""
        # The calibration assumes that all rounds are alike.
        if schedule.examples < 1 or (earlier_sizes is not None and schedule.examples != earlier_sizes[1]):
            raise MessageRefused(
                "the sites' total number of examples is not that of the first round, to which the shared noise is calibrated;"
                " submit the plan again"
            )

        event = await me.compute(self._calibrate, schedule.examples)
        if not event.multiplier <= schedule.multiplier <= 2 * event.multiplier:
            raise MessageRefused(
                f"the server asks for the noise multiplier {schedule.multiplier:.4g}, but the budget needs {event.multiplier:.4g}"
            )
        return event.steps

    async def _receive(self, me: Party, server: str, round: int, kind: type[StepSchedule | StepResult]) -> Message:
        """Return the server's answer to the latest sum: a message of this kind, or :class:`StepsAbandoned`."""
        while True:
            # The server's timeout may have begun later than the site's.
            _, message = await me.recv((kind, StepsAbandoned, Excused), within=2 * self.sums.seconds, sender=server)
            if message.round == round and not isinstance(message, Excused):
                answer: Message = message
                return answer

    def _fit(self, me: Party, local: ClientRound, work: LocalWork, examples: int, share_step: ShareStep) -> Update:
        data = local.data if self._reads_own_data else local.data.with_public_size(examples)
        key = fit_key(me, self.learner, local.round)
        return self.learner.fit(local.params, data, replace(work, share_step=share_step), key)

    def _encode_step(
        self,
        training: SteppedTraining,
        shared: tuple[StepSum, ...],
        share: NoiseShare,
        schedule: StepSchedule,
        key: bytes,
    ) -> Array:
        """Return the site's integers for the next step: its noisy sum, followed by its public number of examples."""
        own = training.advance(shared)
        if not isinstance(own, StepSum):
            raise RunError(f"the training ended after {len(shared)} steps with shared noise, but the round has more")
        if not self._reads_own_data and own.examples != schedule.examples:
            raise RunError("the learner samples its batches at another rate than the shared noise is calibrated to")
        if own.gradients.size > share.size:
            raise RunError(
                "the training has more parameters than the model that the sites exchange",
                remedy="with shared noise, send every tensor that is trained",
            )

        # The model may have tensors that the training leaves alone.
        vector = np.zeros(share.size)
        vector[: own.gradients.size] = own.gradients
        return np.append(share.encode(vector, key), int(own.examples))

    def _finish(self, training: SteppedTraining, shared: tuple[StepSum, ...]) -> Update:
        update = training.advance(shared)
        if not isinstance(update, Update):
            raise RunError(f"the training asks for more than the round's {len(shared)} steps with shared noise")
        return update

    def _decode(self, round: int, share: NoiseShare, total: Array, params: Params) -> StepResult:
        """Return a step's result, given the sum of what :meth:`_encode_step` returns."""
        sites = self.sums.sites
        gradients = share.decode(total[:-1]) / sites
        dtype = np.float64 if params.flat.dtype == np.float64 else np.float32
        return StepResult(round, Tensor(gradients.astype(dtype)), float(total[-1]) / sites)


def _find_earlier_sizes(me: Party) -> Array | None:
    """Return the entry ``_SIZES`` as it was saved. The round's own state may lack it, because a server can roll that back."""
    sizes = me.saved.slots.get(_SIZES) if isinstance(me.saved, PartyState) else None
    return None if sizes is None else sizes.array


def _make_hints(schedule: StepSchedule) -> StageState:
    """Return what a step's sum is bound to, so that a server which sends the sites different schedules cannot unmask it."""
    return {"schedule": Tensor(np.array([schedule.examples, schedule.multiplier], np.float64))}


def _read_result(result: StepResult, size: int) -> StepSum:
    if result.gradients.shape != (size,) or result.gradients.dtype.kind != "f" or not 0 < result.examples < math.inf:
        raise MessageRefused("the server's result of a step does not fit the model")
    return StepSum(result.gradients.array, result.examples)
