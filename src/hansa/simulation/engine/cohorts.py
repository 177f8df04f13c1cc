"""The vectorized round: a broadcast, the cohort's training and its replies, without a coroutine per party.

It applies if nothing else can happen before the last reply is sent: the broadcast is all that is due, every receiver is
idle and trains in no virtual time, and the sender waits for all replies. A network may lose or delay the replies. Batches, log, saved states and counters are then the same
as with coroutines, and no checkpoint falls inside. If a party of a batch fails, the parties of that batch run their
coroutines on the results already computed, so errors have one implementation.

The scheduler asks :func:`plan_round` whether a delivery begins such a round. If so, it trains the cohort in batches, and
calls :func:`send_replies` for each. A *seat* is a party's name, role and index within that role.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from hansa.core.examples import Examples
from hansa.core.message import Message, list_wire_sizes
from hansa.core.party import BatchReceiver
from hansa.core.patterns.cohort import Cohort, CohortProgram, CohortStep
from hansa.simulation.engine.party import SimulatedParty
from hansa.simulation.engine.runtime import Incoming, Runtime, Seat

LoadTrain: TypeAlias = Callable[[str, Sequence[int]], Sequence[Examples]]
"""Returns the training examples of some parties, given their role and their indices."""


@dataclass(frozen=True, slots=True)
class CohortRound:
    """A broadcast whose receivers can be run together.

    Args:
        inviter, receiver: the party that sent the broadcast, and its consumer of the replies.
        seats, cohort: the invited parties, in order.
        step: what each of them does.
    """

    inviter: SimulatedParty
    receiver: BatchReceiver
    seats: Sequence[Seat]
    cohort: Cohort
    step: CohortStep


def plan_round(
    runtime: Runtime,
    running: dict[str, SimulatedParty],
    load_train: LoadTrain,
    first: Seat,
    invitation: Incoming,
    first_number: int,
) -> CohortRound | None:
    """Return the vectorized round that the delivery of ``invitation`` to ``first`` begins, or None. Changes nothing.

    Args:
        runtime: the run's state.
        running: the parties whose programs are running, by name.
        load_train: returns the training examples of some parties, given their role and their indices.
        first: the first receiver. The deliveries to the others are still in ``runtime.ready``.
        invitation: the broadcast's sender and message.
        first_number: the id of the first receiver's program. The others follow in order.
    """
    sender, message = invitation
    _, role, _ = first
    inviter = running.get(sender)
    program = runtime.roles[role].program

    # The receivers must run a vectorizable program when invited, and no computed result may be waiting for delivery.
    if not isinstance(program, CohortProgram) or runtime.roles[role].starts or runtime.results:
        return None

    # The failure of a sole self-starting party ends the run, so it cannot leave a cohort half finished.
    if inviter is None or inviter.journal is not None or not inviter.role.starts or inviter.role.multi_party:
        return None

    # The inviter must be waiting in a receive that takes replies in batches.
    if inviter.kind is None or inviter.receiver is None or not program.can_vectorize(message):
        return None

    # The broadcast must be all that is due: each event's target is a seat, and all share one payload object.
    seats: list[Seat] = [first, *[event[1] for event in runtime.ready if event[2] is invitation]]
    names = [seat[0] for seat in seats]  # unpacking would cost an allocation per client
    if len(seats) != len(runtime.ready) + 1 or not inviter.receiver.awaits_all(names):
        return None

    # No receiver may be running, be recorded, or start from an input.
    if any(table and not table.keys().isdisjoint(names) for table in (running, runtime.recorded, runtime.inputs)):
        return None

    network = runtime.network
    if network is not None and not (network.down.isdisjoint(names) and all(map(network.computes_instantly, names))):
        return None

    try:
        cohort = build_cohort(runtime, load_train, seats, first_number)
        step = program.vectorize(message, cohort)
    except Exception:  # the coroutines raise it again, at the party that causes it
        return None

    # The step must use the learner that the simulator trains in batches.
    if step is None or step.training.learner is not runtime.batching.batched:
        return None
    return CohortRound(inviter, inviter.receiver, seats, cohort, step)


def build_cohort(runtime: Runtime, load_train: LoadTrain, seats: Sequence[Seat], first_number: int | None) -> Cohort:
    """Return the cohort of some parties of one role.

    ``first_number`` is the id of the first party's program, which the others follow in order; None if the ids are not known.
    """
    names, roles, indices = zip(*seats, strict=True)
    role = roles[0]

    def derive_secret(position: int, label: str, *indices: int) -> bytes:
        if first_number is None:
            raise LookupError("a party's secrets are known only once its program has started")
        return runtime.derive_secret(names[position], first_number + position, label, indices)

    return Cohort(
        names=names,
        train=load_train(role, indices),
        saved=list(map(runtime.states.get, names)),
        agreement=runtime.agreement,
        key=runtime.key,
        population=runtime.rosters[role],
        derive_secret=derive_secret,
        secure_sum_emulation=runtime.secure_sum_emulation,
        output_checker=runtime.output_checker,
    )


def send_replies(runtime: Runtime, round: CohortRound, start: int, outcomes: list[Any]) -> Sequence[Message]:
    """Save the states and log the replies of one batch; return the replies, or nothing if coroutines must send them.

    The batch begins at position ``start`` of the cohort. A network schedules the deliveries; without one, the caller does.
    """
    # An outcome is a party's result or its exception. Testing each distinct type is faster than testing each outcome.
    if any(issubclass(kind, Exception) for kind in set(map(type, outcomes))):
        return ()

    step = round.step
    names = round.cohort.names[start : start + len(outcomes)]
    inviter, inviter_role, _ = round.inviter.seat

    try:
        replies = step.make_replies(start, outcomes)
        sizes = list_wire_sizes(replies)
    except Exception:  # as in plan_round
        return ()

    # The coroutines also handle a reply that the inviter's role does not accept.
    _, cohort_role, _ = round.seats[0]
    if inviter_role not in runtime.accepting(cohort_role, type(replies[0])):
        return ()

    if step.make_state is not None:
        for name in names:
            runtime.states[name] = step.make_state()

    runtime.log.note_many(runtime.clock, names, [inviter] * len(names), replies, sizes)
    if runtime.network is not None:
        for name, reply, size in zip(names, replies, sizes, strict=True):
            runtime.transmit(round.inviter.seat, (name, reply), size)
    return replies
