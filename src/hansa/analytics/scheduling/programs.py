"""The programs with which the server and the parties run a compound query; see :mod:`hansa.analytics.scheduling.batch`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from hansa.aggregation.statistics.exact_sum import ExactSum
from hansa.aggregation.statistics.word_sum import MAX_PARTIES, WordSum
from hansa.analytics.disclosure.footprints import derive_key
from hansa.analytics.disclosure.near_sums import Outcome
from hansa.analytics.disclosure.output_checks import POSITION, PublicState
from hansa.analytics.rounds.exchange import ask_and_sum, make_sum
from hansa.analytics.rounds.messages import Question
from hansa.analytics.rounds.party import PartyRows, send_vector
from hansa.analytics.rounds.setup import QuerySetup
from hansa.analytics.scheduling import batch
from hansa.analytics.scheduling.parts import PartName
from hansa.analytics.scheduling.schedule import CompoundCheckpoint, PartRun, Schedule
from hansa.analytics.scheduling.views import ViewCache
from hansa.core.party import Party
from hansa.core.patterns.progress import add_notes
from hansa.core.protocol import OBSERVER, Aggregation, Progress
from hansa.core.round_notes import RoundNote
from hansa.core.tensor import Tensor
from hansa.errors import MessageRefused, RunError

EXCHANGES_PER_ROUND: Final = 4
"""A part's round has at most its tallies, a consent and its sums, and the first round begins with a further consent."""
_SUMS_WORDS: Final = "@sums words"
"""The entry of a question's state that asks for a :class:`WordSum`."""


async def run_server(
    me: Party,
    setup: QuerySetup,
    aggregation: Aggregation[Any, Any],
    *,
    deadline: float,
    quorum: int,
    max_exchanges: int,
) -> tuple[Outcome, list[str]]:
    """Run exchanges until the query has its answer, and return that with the parties that it covers.

    Args:
        me: the server.
        setup: the compound query.
        aggregation: the plan's aggregation.
        deadline: the timeout of an exchange, in seconds.
        quorum: the number of parties that must answer the first exchange. Those that do must answer all others.
        max_exchanges: the number of exchanges that the parties have agreed to.

    Raises:
        RunError: the query has no answer, or a party drops out. In the second case the run can be resumed.
    """
    checkpoint = await _start_or_resume(me)

    while True:
        checkpoint = replace(checkpoint, run=checkpoint.run.copy())
        parties = checkpoint.parties
        schedule = Schedule(setup, checkpoint.run, parties, quorum)
        running = schedule.list_requests()
        if checkpoint.run.failure is not None:
            raise checkpoint.run.failure.to_error()
        if checkpoint.run.answer is not None:
            return Outcome(checkpoint.run.answer, checkpoint.run.footprints), parties

        number = checkpoint.round + 1
        if number > max_exchanges:
            name = type(setup.query).__name__
            raise RunError(f"{name} has no answer after {max_exchanges} exchanges", remedy="ask for fewer groups")

        # The first exchange only asks for consent, so the query can still start again without a party.
        requests = [request for _, request in running]
        state = batch.encode_requests(requests)
        if setup.is_secure and len(parties) <= MAX_PARTIES:
            state[_SUMS_WORDS] = Tensor(np.array(True))

        question = Question(
            round=number,
            state=state,
            seconds=deadline,
            quorum=quorum if number == 1 else len(parties),
            told=dict(aggregation.get_broadcast_settings(checkpoint.memory)),
            parties=len(parties),
        )
        summation = _make_sum(aggregation, question, requests)
        exchange = await ask_and_sum(
            me, parties, question, summation, checkpoint.memory, tells_positions=True, ignores_quorum=number > 1
        )

        note = ""
        if len(exchange.contributors) < len(parties):
            note = f"the query restarts with {len(exchange.contributors)} of {len(parties)} sites"
            checkpoint = replace(checkpoint, run=_make_record(), parties=exchange.contributors)
        else:
            totals = batch.split_total(requests, exchange.total, len(parties))
            for (run, request), total in zip(running, totals, strict=True):
                schedule.record(run, request, total)

        metrics: dict[str, float] = {"parties": len(exchange.contributors), "queries": len(requests)}
        await me.send(OBSERVER, add_notes(Progress(number, metrics), [RoundNote("", note)]))
        checkpoint = replace(checkpoint, round=number, memory=dict(exchange.memory))
        await me.save(checkpoint)


async def answer_question(
    me: Party, server: str, question: Question, setup: QuerySetup, aggregation: Aggregation[Any, Any]
) -> None:
    """Contribute a party's vector to one exchange."""
    requests = batch.decode_requests(setup, question.state)
    position = int(question.state[POSITION].array)
    if not 0 <= position < question.parties:
        raise MessageRefused(f"the server gives this party the position {position} among {question.parties}")
    if any(request.state.requested for request in requests) and not setup.pools_tallies:
        raise MessageRefused("the server asks for tallies, which only a secure sum without noise may carry")

    has_footprints = any(request.setup.plan_footprints(request.state) for request in requests)
    key = await derive_key(me) if has_footprints else None
    data = PartyRows(me.data, me.name, position, key=key)
    views = me.cache.setdefault("analytics/views", ViewCache())
    vector = await me.compute(batch.compute_vector, setup, data, requests, question.parties, views)
    summation = _make_sum(aggregation, question, requests)
    await send_vector(me, server, summation, vector)


def _make_sum(
    aggregation: Aggregation[Any, Any], question: Question, requests: Sequence[batch.Request]
) -> ExactSum | WordSum:
    """Return the summation of an exchange. Its masks are bound to the question's state, and so to the encoding."""
    segments = batch.list_segments(requests, question.parties)
    size = sum(segment.size for segment in segments)

    summation = make_sum(aggregation, question, size, batch.choose_range(requests), has_noise=False)
    return WordSum(summation, segments) if _SUMS_WORDS in question.state else summation


async def _start_or_resume(me: Party) -> CompoundCheckpoint:
    """Return the checkpoint from which the server continues, and save it if this attempt is new."""
    checkpoint = me.saved
    if not isinstance(checkpoint, CompoundCheckpoint):
        checkpoint = CompoundCheckpoint(0, _make_record(), list(me.roster["client"]), {}, me.agreement)
        await me.save(checkpoint)
        return checkpoint

    if checkpoint.agreement != me.agreement:
        # A party answers each number once, and the interrupted attempt may have used the next.
        checkpoint = replace(checkpoint, round=checkpoint.round + 1, agreement=me.agreement)
        await me.save(checkpoint)
    return checkpoint


def _make_record() -> PartRun:
    state = PublicState({}, asks_for_coding=True).to_tensors()
    return PartRun(PartName("", b""), state=state)
