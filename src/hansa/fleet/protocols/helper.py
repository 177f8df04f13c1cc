"""The helper's programs: one runs a round and stores its release, and another sends what was stored.

A program's state is on disk before the next program begins. No crash can therefore make the helper release a round a second
time, with other reports or other noise.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from hashlib import sha256
from typing import Any, Final, final

import msgspec
import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.party.intake import Arrival, ReportVerdict
from hansa.core.protocol import Withdraw
from hansa.core.tensor import Tensor
from hansa.crypto.zk.pine import Pine
from hansa.device.report import digest_task, expand_helper_share, get_modulus, open_seed, sum_masks
from hansa.device.task import SERVER, TASK_LABEL, Task, Work
from hansa.errors import ConfigError, DeadlineExpired, RunError, SealError
from hansa.fleet.protocols.messages import (
    GATEWAY,
    RECOVERY_SECONDS,
    Arrivals,
    Closing,
    MaskRelease,
    ProofVerdicts,
    ProvenArrival,
    ProvenArrivals,
    ReleaseRequest,
    Selection,
    SignedTask,
    Tally,
    TaskRequest,
    Verdicts,
)
from hansa.fleet.protocols.noise import draw_noise
from hansa.fleet.protocols.settings import FleetProtocol, FleetTerms
from hansa.fleet.protocols.verification import choose_pine

_NO_MASKS: Final = Tensor(np.zeros(0, np.uint32))
_OPENING_SECONDS: Final = 60.0
"""The least time that gateways get to announce that they hold a round open, if its reports have no proofs."""


class HelperState(Message, frozen=True):
    """The helper's state after a round.

    Args:
        agreement: that of the attempt in which the round ran.
        size, graphs: the length of the run's reports, and the digest of its model's graphs. No round may change them.
        noise: the state of the noise stage. Under DP-FTRL it holds the noise of earlier rounds.
        release: the round's release.
    """

    tag = "hansa.fleet.helper-state/1"
    discloses = "nothing: it stays with the helper"

    agreement: bytes
    size: int
    graphs: bytes
    noise: dict[str, Tensor]
    release: MaskRelease

    @property
    def round(self) -> int:
        """The last round that the helper has finished."""
        return self.release.round


_INITIAL_STATE: Final = HelperState(agreement=b"", size=0, graphs=b"", noise={}, release=MaskRelease(0, 0, _NO_MASKS))


async def run_helper(terms: FleetTerms, me: Party) -> None:
    """Answer one request of the server: run a round, or send the release of the last one."""
    _, request = await me.recv((TaskRequest, ReleaseRequest), within=None)
    state = me.saved if isinstance(me.saved, HelperState) else _INITIAL_STATE

    if isinstance(request, ReleaseRequest):
        if request.round == state.round:
            await me.send(SERVER, state.release)
        return

    # A helper that restarts just after storing a release gets that round's request again, and the server needs no answer.
    if request.round <= state.round and state.agreement == me.agreement:
        return

    try:
        work = _check_request(terms, me, state, request)
    except RunError as error:
        await me.send(SERVER, Withdraw(request.round, error.what))
        raise

    await me.save(await _run_round(terms, me, state, request.round, work))


def _check_request(terms: FleetTerms, me: Party, state: HelperState, request: TaskRequest) -> Work:
    """Return the work of a request that the plan allows.

    Raises:
        RunError: the plan does not allow it.
    """

    def reject(reason: str) -> RunError:
        return RunError(reason, party=me.name, round=request.round, remedy="submit the plan as a new run")

    if request.round <= state.round:
        raise reject(f"round {request.round} has already run, and a second task would allow a second release")
    if request.round > terms.protocol.most_rounds:
        raise reject(f"the plan allows only {terms.protocol.most_rounds} rounds")
    if request.previous_round > state.round:
        raise reject(
            f"the helper has lost its state since round {request.previous_round}, and with it the noise so far"
        )

    try:
        work = msgspec.json.decode(request.work, type=Work)
        terms.check_size(work.size)
    except (msgspec.DecodeError, ConfigError) as error:
        raise reject(f"the task is invalid: {error}") from None

    if not terms.protocol.allows_work(work, terms.clip.clip_norm):
        raise reject("the task's statistics or clip norm differ from the plan's")
    if state.graphs not in (b"", _digest_graphs(work)):
        raise reject("the model's graphs differ from those of the earlier rounds")
    if state.size not in (0, work.size):
        raise reject(f"reports had {state.size} elements so far, and would now have {work.size}")
    if 0 < me.max_message_bytes < 4 * work.size:
        raise reject(f"a sum of {work.size} elements exceeds the helper's limit on a message's size")
    return work


def _digest_graphs(work: Work) -> bytes:
    graphs = None if work.model is None else work.model.graphs
    return sha256(msgspec.json.encode(graphs)).digest()


async def _run_round(terms: FleetTerms, me: Party, state: HelperState, round: int, work: Work) -> HelperState:
    """Issue a round's task, take its reports, and return the state with its release."""
    proof = terms.describe_proof(work.size)
    model_protocol = 1 if work.model is None else work.model.protocol

    # The key dies with this program, so nobody can open the round's seeds later.
    key = X25519PrivateKey.from_private_bytes(me.secret("report key", round))
    task = Task(
        version=1,
        population=terms.protocol.population,
        round=round,
        seconds=terms.protocol.deadline,
        privacy=terms.privacy,
        summands=terms.summands,
        report_key=key.public_key().public_bytes_raw(),
        work=work,
        protocol=max(model_protocol, 1 if proof is None else 2),
        proof=proof,
    )
    payload = msgspec.json.encode(task)
    await me.send(SERVER, SignedTask(round, payload, await me.sign(TASK_LABEL, payload)))

    batch = _Batch(key, digest_task(payload), choose_pine(me, task), capacity=terms.protocol.cohort)
    await _take_reports(me, round, batch, terms.protocol)

    accepted = {gateway: batch.list_ids(gateway) for gateway in me.roster[GATEWAY]}
    for gateway, report_ids in accepted.items():
        await me.send(gateway, Closing(round, report_ids))
    await me.send(SERVER, Tally(round, {gateway: len(report_ids) for gateway, report_ids in accepted.items()}))

    seeds = batch.list_seeds(await _receive_selection(me, round))
    release = MaskRelease(round, len(seeds), _NO_MASKS)
    noise_state = state.noise
    if len(seeds) >= terms.protocol.min_reports:
        modulus = get_modulus(task)
        masks = await me.compute(sum_masks, seeds, work.size, modulus)
        noise, noise_state = draw_noise(terms, me, round, work.size, state.noise)
        release = MaskRelease(round, len(seeds), Tensor(((masks - noise) % modulus).astype(np.uint32)))

    return HelperState(me.agreement, work.size, _digest_graphs(work), noise_state, release)


async def _take_reports(me: Party, round: int, batch: _Batch, protocol: FleetProtocol) -> None:
    """Decide on the gateways' reports until the batch is full or the deadline has passed.

    A smaller batch than ``min_reports`` would be discarded, so it stays open for as long as any gateway holds the round open.
    """
    deadline = closing = me.now() + protocol.deadline
    if protocol.get_closing_timeout(me) == math.inf:
        # A slow or offline gateway cannot hold the round yet. With proofs, the helper waits until one does.
        closing = math.inf if protocol.verify_norms else max(deadline, me.now() + _OPENING_SECONDS)

    holding: set[str] = set()
    counted = set(me.roster[GATEWAY])
    while not batch.is_full:
        is_short = bool(holding) and len(batch.list_seeds(counted)) < protocol.min_reports
        if not is_short and me.now() >= closing:
            return

        try:
            patience = math.inf if is_short else closing - me.now()
            gateway, arrivals = await me.recv((Arrivals, ProvenArrivals), within=patience)
        except DeadlineExpired:
            return

        if arrivals.round != round:  # the gateway was offline when its round ended
            await me.send(gateway, Closing(arrivals.round, []))
            continue

        closing = deadline
        if not arrivals.reports:
            if gateway in holding:  # it has lost the round
                counted.discard(gateway)
            holding = (holding | {gateway}) & counted
            continue

        await me.send(gateway, await batch.decide(me, gateway, arrivals))


async def _receive_selection(me: Party, round: int) -> list[str]:
    """Return the gateways that the server selects; none if it never does."""
    # The server itself may wait that long for a gateway, and then be restarted.
    deadline = me.now() + 2 * RECOVERY_SECONDS
    while True:
        try:
            _, message = await me.recv((Selection, Arrivals, ProvenArrivals), within=deadline - me.now())
        except DeadlineExpired:
            return []

        # Arrivals that crossed the closing need no answer, because the gateway counts them as late.
        if isinstance(message, Selection) and message.round == round:
            return message.gateways


@final
class _Batch:
    """The accepted reports of a round. Each report ID and each admission token counts once, at whichever gateway.

    Args:
        key, task_digest: open the reports' seeds.
        pine: verifies their norms, if they have proofs.
        capacity: the number of reports that fills the batch.
    """

    def __init__(self, key: X25519PrivateKey, task_digest: bytes, pine: Pine | None, capacity: int) -> None:
        self._key = key
        self._task_digest = task_digest
        self._pine = pine
        self._capacity = capacity
        self._gateways: dict[bytes, str] = {}  # by report ID
        self._seeds: dict[bytes, bytes] = {}  # by report ID
        self._token_tags: set[bytes] = set()

    @property
    def is_full(self) -> bool:
        """Whether further reports are late."""
        return len(self._seeds) >= self._capacity

    async def decide(self, me: Party, gateway: str, arrivals: Arrivals | ProvenArrivals) -> Verdicts:
        """Return the verdicts on a gateway's reports, and add those that are accepted."""
        kind = Verdicts if self._pine is None else ProofVerdicts
        verify_key = arrivals.verify_key if isinstance(arrivals, ProvenArrivals) else b""
        verdicts: list[Any] = [await self._decide(me, gateway, arrival, verify_key) for arrival in arrivals.reports]
        return kind(arrivals.round, [arrival.report_id for arrival in arrivals.reports], verdicts)

    async def _decide(self, me: Party, gateway: str, arrival: Arrival, verify_key: bytes) -> ReportVerdict:
        report_id = arrival.report_id
        if report_id in self._gateways:
            # A gateway that has restarted asks again for its own reports.
            return "accepted" if self._gateways[report_id] == gateway else "duplicate"
        if self.is_full:
            return "late"
        if arrival.token_tag in self._token_tags:
            return "token_used"

        public_share = prepare_share = b""
        if isinstance(arrival, ProvenArrival):
            public_share, prepare_share = arrival.public_share, arrival.prepare_share

        try:
            seed = open_seed(self._key, self._task_digest, report_id, arrival.sealed_seed, public_share)
        except SealError:
            return "undecryptable"

        if self._pine is not None:
            shares = (public_share, expand_helper_share(seed), prepare_share)
            if not await me.compute(self._pine.decide, verify_key, report_id, *shares):
                return "invalid_proof"

        self._gateways[report_id] = gateway
        self._seeds[report_id] = seed
        self._token_tags.add(arrival.token_tag)
        return "accepted"

    def list_ids(self, gateway: str) -> list[bytes]:
        """Return the IDs of the reports that a gateway has delivered."""
        return [report_id for report_id, sender in self._gateways.items() if sender == gateway]

    def list_seeds(self, gateways: Iterable[str]) -> list[bytes]:
        """Return the seeds of the reports that these gateways have delivered, each once."""
        selected = set(gateways)
        return [self._seeds[report_id] for report_id, sender in self._gateways.items() if sender in selected]
