"""Carries whole Flower messages between a ``ServerApp`` and the parties' ``ClientApp``s, without reading them."""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from hansa.client.flower_app import CLIENT_APP_RAISED
from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.patterns.phase import at_least, gather
from hansa.core.protocol import GONE, Role, Withdraw, sent_by
from hansa.core.rng import Key
from hansa.driver.client import claim_number
from hansa.driver.coordinator import Coordinator
from hansa.driver.limits import Limits
from hansa.driver.messages import ClientState, CoordinatorState, FlowerMessage, FlowerReply, wrap_bytes
from hansa.driver.metric_sums import bind_to_call
from hansa.driver.replies import list_failures, note_failures
from hansa.learners.flower.learner import Flower

_NODE_UNAVAILABLE: Final = 5
"""A value of Flower's ``ErrorCode``."""
_MAX_REASON_CHARS: Final = 200


def make_relay_roles(
    limits: Limits, learner: Flower, server: Callable[[Party], Coroutine[Any, Any, Any]]
) -> dict[str, Role]:
    """Return the roles of a run whose ``ServerApp`` sees each reply."""
    return {
        "server": Role(
            server, sent_by("client", kinds=(FlowerReply, Withdraw)), starts=True, saves=CoordinatorState, result=Params
        ),
        "client": Role(
            partial(_answer_message, limits, learner),
            sent_by("server", kinds=(FlowerMessage,)),
            invitations=(FlowerMessage,),
            multi_party=True,
            owns_data=True,
            saves=ClientState,
            row_dependence="none",
        ),
    }


async def relay(
    coordinator: Coordinator,
    envelopes: Mapping[str, Mapping[str, Any]],
    contents: Sequence[bytes],
    seconds: float,
    begins_training: bool,
) -> dict[str, bytes | tuple[int, str]]:
    """Send one message to each of some parties, and return each reply's content, or its error's code and reason.

    Args:
        coordinator: the server role.
        envelopes: by party, its message's type, group and ID, and the index of its content.
        contents: the distinct encoded records.
        seconds: the app's timeout. A party that misses it, or the plan's deadline, has no entry in the result.
        begins_training: whether the messages open a new round of the run's record.
    """
    me = coordinator.me
    number = coordinator.count_round()
    if begins_training:
        await coordinator.begin_record()

    seconds = float(min(seconds, coordinator.limits.deadline))
    present = [name for name in envelopes if name in me.roster["client"]]
    for name in present:
        fields = {**envelopes[name], "content": wrap_bytes(contents[envelopes[name]["content"]])}
        await me.send(name, FlowerMessage(number, seconds=seconds, **fields))

    outcomes: dict[str, bytes | tuple[int, str]] = {}

    def take(sender: str, reply: FlowerReply) -> None:
        outcomes[sender] = reply.error or reply.content.array.tobytes()

    until = me.now() + seconds
    arrived = await gather(me, FlowerReply, present, round=number, until=until, take=take, has_quorum=at_least(1))

    absent = {name: GONE for name in envelopes if name not in me.roster["client"]} | dict(arrived.refused)
    outcomes |= {name: (_NODE_UNAVAILABLE, reason) for name, reason in absent.items()}

    errors = {name: outcome[1][:_MAX_REASON_CHARS] for name, outcome in outcomes.items() if isinstance(outcome, tuple)}
    failures = list_failures(list(envelopes), outcomes.keys() - errors.keys(), errors)
    coordinator.add_notes(*note_failures(failures))
    if begins_training:
        coordinator.record({"contributors": float(len(envelopes) - len(failures))})
    return outcomes


async def _answer_message(limits: Limits, learner: Flower, me: Party) -> None:
    """Pass one message to the party's ``ClientApp``, and send its reply."""
    server, message = await me.recv(FlowerMessage, within=None)
    number = message.round
    is_first_message = me.saved is None
    digest = bind_to_call(replace(message, message_id=""))
    if not await claim_number(me, server, "Flower", number, limits.train_numbers, digest):
        return

    # The simulator's virtual clock does not see how long the app takes. The first message is exempt, since it imports the app.
    is_timed = _is_simulated(me.data.train) and not is_first_message
    try:
        reply = await me.compute(partial(_deliver, learner, is_timed), me.data.train, message, me.rng("flower", number))
    except Exception as error:
        # An exception's text may quote the party's data, so it leaves only a simulated party.
        detail = str(error) if _is_simulated(me.data.train) else "its owner finds the cause in the log"
        failure = (CLIENT_APP_RAISED, f"{type(error).__name__}: {detail}")
        await me.send(server, FlowerReply(number, wrap_bytes(b""), failure))
        raise

    if reply is not None:
        await me.send(server, reply)


def _deliver(learner: Flower, is_timed: bool, data: Examples, message: FlowerMessage, rng: Key) -> FlowerReply | None:
    """Return the app's reply; None if it is timed, and misses the message's timeout."""
    started = time.monotonic()
    content = message.content.array.tobytes()
    reply, error = learner.deliver(
        data, message.round, message.message_type, message.group_id, message.message_id, content, rng
    )

    if is_timed and time.monotonic() - started > message.seconds:
        return None
    return FlowerReply(message.round, wrap_bytes(reply), error)


def _is_simulated(data: Examples) -> bool:
    return data.site is not None and data.site.run.is_simulated
