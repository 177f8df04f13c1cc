"""One exchange: the server sends a question, and the plan's aggregation adds up the parties' vectors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from hansa.aggregation.contributions import rule_out_lower_quorum
from hansa.aggregation.statistics.exact_sum import ExactSum
from hansa.aggregation.statistics.word_sum import WordSum
from hansa.analytics.disclosure.output_checks import POSITION
from hansa.analytics.rounds.messages import Question
from hansa.analytics.rounds.setup import SumRange
from hansa.core.party import Party, broadcast
from hansa.core.protocol import Aggregation, StageState
from hansa.core.tensor import Array, Tensor
from hansa.errors import QuorumNotReached


class Exchange(NamedTuple):
    """The outcome of one sum over the parties: the total, its contributors, and the aggregation's state.

    ``noise_variance`` is that of the aggregation's DP noise on an element of the total; None if it is unknown.
    """

    total: Array
    contributors: list[str]
    memory: StageState
    noise_variance: float | None


def make_sum(
    aggregation: Aggregation[Any, Any],
    question: Question,
    size: int,
    sum_range: SumRange,
    *,
    has_noise: bool,
) -> ExactSum:
    """Return the exact summation for a question's exchange. ``has_noise`` says that its total carries DP noise."""
    # The sum is bound to all public state, so a server that sends different states to the parties cannot unmask it.
    public_state = dict(question.told)
    for name, value in question.state.items():
        if name != POSITION:
            public_state[f"state/{name}"] = value

    return ExactSum(
        aggregation,
        round=question.round,
        size=size,
        parties=question.parties,
        quorum=question.quorum,
        seconds=question.seconds,
        largest=sum_range.largest,
        told=public_state,
        precision=sum_range.precision,
        may_omit_recovery=not has_noise,
    )


async def ask_and_sum(
    me: Party,
    parties: Sequence[str],
    question: Question,
    summation: ExactSum | WordSum,
    memory: StageState,
    *,
    tells_positions: bool,
    ignores_quorum: bool = False,
) -> Exchange:
    """Run the server's side of an exchange.

    With ``tells_positions``, each party learns its index in ``parties``. ``ignores_quorum`` says that the question needs
    all of them, whatever the plan's quorum.
    """
    if tells_positions:
        for position, party in enumerate(parties):
            await me.send(party, replace(question, state={**question.state, POSITION: Tensor(np.array(position))}))
    else:
        await broadcast(me, parties, question)

    try:
        total, contributors, next_memory = await summation.collect(me, parties, memory)
    except QuorumNotReached as error:
        if ignores_quorum:
            rule_out_lower_quorum(error)
        raise

    return Exchange(total, contributors, next_memory, summation.compute_noise_variance(me, len(contributors)))
