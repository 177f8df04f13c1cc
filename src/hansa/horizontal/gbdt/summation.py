"""The server's state in horizontal GBDT, and the sum over the clients from which all its steps are built.

A boosting round consists of many sums, about one per level of its trees. Messages are therefore numbered by sum: a
request's ``round`` is its sequence number, ``state.sums + 1``, and its ``number`` is the boosting round. Each step of the
server takes the state and returns the next one, because every sum advances that count.

Any sum may lose a client. The step that asked for it then returns None in place of its result, with a state that lacks
the client, and the setup or the boosting round starts again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, NamedTuple, final

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace as replaced

from hansa.aggregation.contributions import rule_out_lower_quorum
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import share_of
from hansa.crypto.secagg.thresholds import NO_RENEWAL, RenewalNeeded
from hansa.errors import QuorumNotReached
from hansa.horizontal.engine.early_stopping import Best
from hansa.horizontal.gbdt import single_answers
from hansa.horizontal.gbdt.compact import MASK_KEY
from hansa.horizontal.gbdt.pooled_checks import CHECKS_KEY, PooledChecks
from hansa.horizontal.gbdt.proposal_state import ProposalState
from hansa.horizontal.gbdt.setup import SETUP_KEYS, Setup
from hansa.horizontal.gbdt.tasks import SumTask, make_exact_sum
from hansa.learners.boosting.grower import PRECISION

CHANCES_KEY: Final = "setup/chances"
"""The entry of the checkpoint's ``memory`` that holds each feature's chance of a random split."""
EVIDENCE_KEY: Final = "setup/evidence"
"""With guided splits, what the trees so far have shown of each feature."""
INDICATOR_GROUPS_KEY: Final = "setup/indicator groups"
"""The checkpoint's entry with the first feature and the width of each one-hot encoded column."""
_OWN_KEYS: Final = (
    INDICATOR_GROUPS_KEY,
    *SETUP_KEYS,
    CHECKS_KEY,
    MASK_KEY,
    CHANCES_KEY,
    EVIDENCE_KEY,
    single_answers.KEY,
)
"""The entries of the checkpoint's ``memory`` that do not belong to the aggregation's stages."""


class GroveState(Message, frozen=True, omit_defaults=True):
    """The server's checkpoint after a boosting round.

    Args:
        round: the boosting round.
        params: the model.
        best: the best result so far.
        sums: the sequence number of the last aggregation request.
        parties: the clients that have answered every request so far.
        step: the fixed-point unit of the gradients, as in :class:`LeafTask`.
        memory: the state of the aggregation's stages, :attr:`setup`, :attr:`checks` and the agreed forms of the answers.
        agreement: identifies the run and the attempt.
        binned: whether the bin edges have been computed.
        proposals: the further state of a training with proposed trees, from its first round on.
    """

    tag = "hansa.grove-state/1"
    discloses = "nothing: it stays with the server"

    round: int
    params: Params
    best: Best
    sums: int
    parties: list[str]
    # Stored checkpoints have these four fields, and a lambda keeps a field in the encoding despite omit_defaults.
    step: float = field(default_factory=lambda: 2.0**-PRECISION)
    memory: dict[str, Tensor] = field(default_factory=lambda: {})  # noqa: PIE807
    agreement: bytes = field(default_factory=lambda: b"")
    binned: bool = field(default_factory=lambda: False)
    proposals: ProposalState | UnsetType = UNSET

    @property
    def kept_round(self) -> int:
        """The round whose model this state holds. Proposed trees go back to an earlier one when they stop."""
        if self.proposals is UNSET or not self.proposals.is_finished or self.proposals.kept is None:
            return self.round
        return self.proposals.kept.round

    @property
    def setup(self) -> Setup | None:
        """The other results of the setup; None with DP."""
        return Setup.from_tensors(self.memory)

    @property
    def checks(self) -> PooledChecks:
        """What the clients' nodes asked of the server in the setup."""
        return PooledChecks.from_tensors(self.memory)

    @property
    def stage_memory(self) -> dict[str, Tensor]:
        """The state of the aggregation's stages."""
        return {key: tensor for key, tensor in self.memory.items() if key not in _OWN_KEYS}


class TaskHeader(NamedTuple):
    """The leading fields of every request: those of :class:`SumTask`, in their order."""

    round: int
    seconds: float
    quorum: int
    parties: int
    told: dict[str, Tensor]


@final
@dataclass(frozen=True)
class Summation:
    """Sends a request to the remaining clients, and sums their answers exactly.

    Args:
        me: the server.
        aggregation: the plan's aggregation, which may be secure.
        deadline: the timeout of each sum, in seconds.
        quorum: the minimum fraction of the training clients that must answer.
        n_clients: their number.
    """

    me: Party
    aggregation: Aggregation[Any, Any]
    deadline: float
    quorum: float
    n_clients: int

    def make_task_header(self, state: GroveState) -> TaskHeader:
        """Return the leading fields of the next request."""
        quorum = share_of(self.n_clients, self.quorum)
        if state.sums and self.aggregation.is_secure:
            # A sum that lacks a client of an earlier sum would reveal that client's values by differencing.
            quorum = len(state.parties)

        told = dict(self.aggregation.get_broadcast_settings(state.stage_memory))
        if MASK_KEY in state.memory:
            told[MASK_KEY] = state.memory[MASK_KEY]

        if state.binned and single_answers.KEY in state.memory:
            told[NO_RENEWAL] = state.memory[single_answers.KEY]

        return TaskHeader(
            round=state.sums + 1,
            seconds=self.deadline,
            quorum=quorum,
            parties=len(state.parties),
            told=told,
        )

    async def aggregate(self, state: GroveState, task: SumTask, size: int) -> tuple[Array | None, GroveState]:
        """Return the sum of the answers to ``task`` (None after a dropout), and the state with the responders.

        ``size`` is the number of values in each answer.
        """
        await broadcast(self.me, state.parties, task)
        exact_sum = make_exact_sum(self.aggregation, task, size)
        try:
            total, responders, memory = await exact_sum.collect(self.me, state.parties, state.stage_memory)
        except RenewalNeeded:  # a client has lost its session keys in a restart
            told = {key: tensor for key, tensor in task.told.items() if key != NO_RENEWAL}
            return await self.aggregate(state, replaced(task, round=task.round + 1, told=told), size)
        except QuorumNotReached as error:
            error.set_round(state.round + 1)
            if state.sums and self.aggregation.is_secure:
                rule_out_lower_quorum(error)
            raise

        setup = {key: tensor for key, tensor in state.memory.items() if key in _OWN_KEYS}
        after = replaced(state, sums=task.round, parties=responders, memory={**memory, **setup})

        if len(responders) != len(state.parties):
            return None, after
        return total, after
