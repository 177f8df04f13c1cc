"""Verifiable secure aggregation: pairwise masks, Pedersen commitments and zero-knowledge norm proofs.

**Experimental**: no cryptographer has reviewed this construction.

1. The clients exchange ephemeral public keys.
2. Each client commits to its encoded update x_i, proves that its L2 norm is within the clip norm (and optionally an
   L-infinity bound), and sends only the signed digest of the commitment.
3. Once it has all digests, each client sends its commitment, its proof and x_i under pairwise masks. The server
   verifies the proofs and adds the masked vectors.
4. The server publishes the sum. Each client verifies it against the commitments and acknowledges it.

A commitment is an elliptic-curve point, so the code calls it ``point``. Unlike SecAgg, the protocol cannot recover from
a dropout after step 1.

:mod:`hansa.crypto.zk.committed_sum` and :mod:`hansa.crypto.zk.norm_proof` give the exact statements and their sources.
The masks in step 3 depend on the digests, so they cancel only if the server sent the same digests to all clients.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Any, ClassVar, Final, Literal, NoReturn, final

import numpy as np

from hansa.aggregation.secure.fixed_point import FixedPoint, bound_rounded_norm
from hansa.aggregation.secure.messages import KeyRoster, Keys
from hansa.aggregation.secure.plaintext_input import ROUNDING_LABEL, PlaintextInput
from hansa.aggregation.secure.plaintext_sum import gather_plaintext
from hansa.aggregation.secure.secure_sum_base import (
    HEADER_WORDS,
    NORM_TOLERANCE,
    ClientInbox,
    EncodedInput,
    SecureInput,
    SecureSumBase,
    ServerRound,
    check_roster,
    encode_weight,
)
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, StageFacts, WeightHandling
from hansa.core.message import Message, encode
from hansa.core.party import Party, broadcast
from hansa.core.pipeline import Adaptive, Pipeline, Projection
from hansa.core.pipeline_typing import Verified
from hansa.core.privacy.threat_model import Harm, Leak, ThreatModel
from hansa.core.protocol import Aggregation, Collected, Excused, Numbered, RoundContext, Withdraw
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.core.update import Bounded, Mean
from hansa.crypto.primitives.key_agreement import PrivateKey, public_key
from hansa.crypto.primitives.prg import add_keystream
from hansa.crypto.primitives.secret_record import Secret
from hansa.crypto.zk.committed_sum import CommittedSum
from hansa.crypto.zk.norm_proof import NormProof, max_proof_size, proof_seconds
from hansa.crypto.zk.pedersen import is_commitment
from hansa.errors import AuditError, ConfigError, IdentityError, RunError

THREAT_MODEL: Final = ThreatModel(
    "A malicious server and the corrupt clients learn who participated, and the sum of the honest clients' updates in"
    " each roster. The server chooses the rosters, so it isolates an update if all but one of a smallest roster collude."
    " A client rejects a roster with fewer than two more clients than 20% of the plan's cohort, or below the plan's"
    " quorum unless cohorts have no fixed size. A sum that a client accepts is the sum of all vectors committed to it. A"
    " server that can guess the honest clients' sum exactly can, with one corrupt client, show them different sums."
    " No client can choose its vector as a function of the others'. An honest server accepts no update outside the"
    " bounds; the other clients do not see the proofs, and trust the server for this. Clients do not verify that the"
    " next model follows from the sum. Reported losses are not proved. A corrupt client can abort a round: it is"
    " identified if it drops out or has no valid proof, but not if it sends a vector other than the one it committed"
    " to. All clients see the sum, so central DP noise added afterwards would not protect them from each other. A"
    " server that sends the same model in two rounds and omits one client from the second obtains that client's update"
    " by differencing; so can a client that aborts a round after seeing its sum, if the round is skipped and the next"
    " cohort differs in one client. An eavesdropper who records a round and later breaks X25519 could remove its masks.",
    reveals=(Leak("every site sees the same sums as the server", Harm.INFERENCE, when=lambda run: run.is_exact),),
)

# Each phase's deadline as a fraction of the round.
_KEYS_END: Final = 0.5  # includes training
_COMMIT_END: Final = 0.75  # includes proving
_PROOFS_END: Final = 0.8
_CHECK_END: Final = 1.0  # includes all verification
_TIME_MARGIN: Final = 5.0
"""The minimum round duration as a multiple of the proving and verification time: each gets at least a fifth."""
_ROUNDING_TAIL: Final = 12.0
"""The tail parameter of the norm bound after stochastic rounding, for a failure probability below 10^-31."""
_MIN_LINF_FRACTION: Final = 1e-3
"""The minimum L-infinity bound as a fraction of the clip norm; a smaller one leaves too few quantization levels."""
_KEYS_LABEL = "proven-sum/keys/2"
_DIGEST_LABEL = "proven-sum/digest"


class Committed(Numbered, frozen=True):
    """The digest of a client's commitment, signed for this round and roster."""

    tag = "hansa.proven-sum.committed/1"
    discloses = "a digest that binds the client to its update and reveals nothing about it"

    digest: bytes
    signature: bytes


class Digests(Numbered, frozen=True):
    """All clients' signed commitment digests."""

    tag = "hansa.proven-sum.digests/1"
    discloses = "the digest of each client's commitment"

    digests: dict[str, bytes]
    signatures: dict[str, bytes]


class Proven(Numbered, frozen=True):
    """A client's masked update and metadata words, its commitment to the update, and the norm proof."""

    tag = "hansa.proven-sum.proven/1"
    discloses = "a masked vector, a hiding commitment, and a zero-knowledge proof of the update's norm bounds"
    summand_form = "masked"
    plaintext_form = PlaintextInput

    vector: Tensor
    numbers: bytes
    point: bytes
    proof: bytes


class Published(Numbered, frozen=True):
    """The sum of the clients' encoded updates, and their commitments."""

    tag = "hansa.proven-sum.published/1"
    discloses = "the sum of all updates, and hiding commitments to the individual ones"

    total: Tensor
    points: dict[str, bytes]


class Checked(Numbered, frozen=True):
    """A client's acknowledgement that the published sum matches the commitments."""

    tag = "hansa.proven-sum.checked/1"
    discloses = "an acknowledgement that the client verified the sum"


@final
@dataclass(frozen=True, slots=True, repr=False)
class Secrets(Secret):
    """A client's per-round secrets, 32 bytes each.

    Args:
        masking, blinding: the private keys from which the pairwise masks and the blinding factor are derived.
        rounding: the randomness for stochastic rounding.
        coins: the prover's randomness.
    """

    masking: bytes
    blinding: bytes
    rounding: bytes
    coins: bytes


@final
class Session:
    """The public parameters of one verifiable sum, which the clients and the server derive identically.

    Args:
        occasion: the round context.
        roster: the clients' public keys.
        size: the dimension of an update.
        largest: the L-infinity bound as a fraction of the clip norm, or None.

    Attributes:
        binding: a digest of the round context and the roster, to which all later signatures, keys and proofs are bound.
        committed: the commitment scheme of this sum.
        bound: the proof system for the norm bounds.
    """

    def __init__(self, occasion: RoundContext, roster: KeyRoster, size: int, largest: float | None = None) -> None:
        self.roster = roster
        self.scalars = occasion.scalars
        self.binding = blake2b(occasion.binding() + encode(roster), digest_size=32, person=b"hansa.proven-sum").digest()
        self.committed = CommittedSum(self.binding.hex(), occasion.round, tuple(roster.names), size)

        # The bounds to prove are in fixed-point units, in which the clip norm is ``levels``.
        levels = FixedPoint(32, len(roster.names)).steps
        l2_bound = math.ceil(bound_rounded_norm(levels * (1 + NORM_TOLERANCE), size, _ROUNDING_TAIL))
        linf_bound = _encode_linf_bound(largest, len(roster.names))
        self.bound = NormProof(self.committed, l2_bound, linf_bound)

    def commit_and_prove(
        self, stage: SecureSumBase[Bounded], me: str, secrets: Secrets, value: Bounded
    ) -> tuple[bytes, bytes]:
        """Return a client's commitment to its update, and the proof of its norm bounds."""
        vector = self._encode_input(stage, secrets, value).codes.view(np.int32).astype(np.int64)
        keys = self._derive_pairwise_keys(me, secrets.blinding, self.roster.sealing, self.binding, "proven-sum/blind")
        point = self.committed.commit(me, vector, keys)
        return point, self.bound.prove(me, point, vector, keys, secrets.coins)

    def mask_input(
        self, stage: SecureSumBase[Bounded], me: str, secrets: Secrets, value: Bounded, digests: Mapping[str, bytes]
    ) -> tuple[Tensor, bytes]:
        """Encode and mask a client's input. The masks cancel only among clients that received the same ``digests``."""
        encoded = self._encode_input(stage, secrets, value)
        mask_binding = blake2b(self.binding + repr(sorted(digests.items())).encode(), digest_size=32).digest()
        keys = self._derive_pairwise_keys(me, secrets.masking, self.roster.masking, mask_binding, "proven-sum/mask")

        # One client of each pair adds their mask and the other subtracts it, so that it cancels in the sum.
        for peer, key in keys.items():
            add_keystream(encoded, key, subtract=me > peer)

        return Tensor(encoded.codes), encoded.words.tobytes()

    def _encode_input(self, stage: SecureSumBase[Bounded], secrets: Secrets, value: Bounded) -> EncodedInput:
        """Encode a client's input, and clamp it to the L-infinity bound if there is one.

        The rounding is seeded by ``secrets``, so the commitment and the masked input get the same vector.
        """
        encoded = stage.numbers(value, len(self.roster.names), self.scalars, secrets.rounding)
        linf_bound = self.bound.largest
        if linf_bound is None:
            return encoded

        clamped = encoded.codes.view(np.int32).clip(-linf_bound, linf_bound)
        return encoded._replace(codes=clamped.view(np.uint32))

    def _derive_pairwise_keys(
        self, me: str, secret: bytes, public: Sequence[bytes], binding: bytes, label: str
    ) -> dict[str, bytes]:
        """Derive a client's pairwise key with each other client."""
        peers = [(name, key) for name, key in zip(self.roster.names, public, strict=True) if name != me]
        private_key = PrivateKey(secret)
        return {name: private_key.agree(key, binding, f"{label}/{sorted((me, name))}") for name, key in peers}


@final
@dataclass(frozen=True)
class VerifiableSum(SecureSumBase[Bounded], Verified):
    """Verifiable secure aggregation with zero-knowledge proofs of each update's norm. See :func:`verifiable_sum`.

    Args:
        linf_bound: the L-infinity bound to which each update is clamped; None for the L2 clip norm alone.
    """

    linf_bound: float | None = None
    max_colluding_fraction: float = field(default=0.2, init=False, repr=False)
    bits: int = field(default=32, init=False, repr=False)
    weights: Literal["uniform", "examples"] = field(default="uniform", init=False, repr=False)
    max_weight: float | None = field(default=None, init=False, repr=False)

    ordering_hint: ClassVar[str] = (
        "each client proves that its update is within the clip norm, so a clip must come first, with no noise or"
        " encoding after it"
    )
    noise_hint: ClassVar[str] = (
        "a client's noise would break the norm bound that it proves, and all parties see the sum before the server could"
        " add any"
    )
    called: ClassVar[str] = "verifiable_sum"
    sums_statistics: ClassVar[bool] = False  # no proof would cover them
    effect: ClassVar[str] = (
        "verifiable secure aggregation: no party sees another's update, {collusion} with"
        " the server. Each client proves to the server that its update is within the clip norm (L-infinity bound:"
        " {linf_bound}) and verifies the sum, which all clients see"
    )

    def __post_init__(self) -> None:
        coerce_fields(self, "linf_bound")
        SecureSumBase.__post_init__(self)
        is_commitment(b"")  # a missing library should fail at plan time, not in the first round

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        """Check that the proved norm bounds a client's effect on the model, and that ``linf_bound`` suits the clip norm."""
        SecureSumBase.check(self, terms, before=before)
        for stage in before:
            if isinstance(stage, Adaptive):
                raise ConfigError(
                    "verifiable_sum: the bound of 'adaptive_clip' depends on values that no proof covers, so one client"
                    " could raise it; use 'clip'"
                )
            if isinstance(stage, Projection) and not (stage.linear and stage.bound_after(1.0) == 1.0):
                raise ConfigError(
                    f"verifiable_sum: after '{type(stage).__name__}', one client's contribution to the model can exceed"
                    " the proved clip norm; remove it, or use random_k(fraction, error_feedback = true), which preserves the bound"
                )

        bound = Pipeline((*before, self)).bound
        if self.linf_bound is None or bound is None:
            return
        if not _MIN_LINF_FRACTION * bound <= self.linf_bound < bound:
            raise ConfigError(
                f"verifiable_sum: linf_bound must be below the clip norm of {bound:g}, and at least a thousandth of it,"
                f" not {self.linf_bound:g}"
            )

    def check_size(self, size: int, parties: int, seconds: float) -> None:
        """Check that the proofs for ``parties`` updates of ``size`` coordinates fit into a round of ``seconds``."""
        per_coordinate = self.linf_bound is not None
        proof_time = proof_seconds(size, parties, each=per_coordinate)
        max_size = max_proof_size(each=per_coordinate)
        if size > max_size:
            raise ConfigError(
                f"verifiable_sum: the proofs for {size:,} coordinates would take about {proof_time:,.0f} s per round; the"
                f" maximum is {max_size:,}. Train an adapter, or put random_k(fraction, error_feedback = true) before it"
            )
        if _TIME_MARGIN * proof_time > seconds:
            raise ConfigError(
                f"verifiable_sum: the proofs of {parties} clients for {size:,} coordinates take about {proof_time:.1f} s,"
                f" too long for a round of {seconds:g} s; set its deadline to {math.ceil(_TIME_MARGIN * proof_time)} s or more"
            )

    def share(self, bound: float) -> float | None:
        """Return the L-infinity bound as a fraction of the clip norm ``bound``."""
        return None if self.linf_bound is None else self.linf_bound / bound

    def requirements(self) -> Requirements:
        return Requirements(weight_handling=WeightHandling("uniform", reason="no proof covers a reported weight"))

    def facts(self) -> StageFacts:
        return replace(super().facts(), rejects_noise=self.noise_hint)

    @property
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes that the clients send to the aggregator."""
        return (Keys, Committed, Proven, Checked, Withdraw)

    @property
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes that the aggregator sends to the clients."""
        return (KeyRoster, Digests, Published, Excused)

    async def take_part(self, me: Party, answers: ClientInbox, occasion: RoundContext, value: SecureInput) -> None:
        """Run a client's side of one round."""
        round = occasion.round
        server = answers.aggregator
        secrets = Secrets(
            masking=me.secret("masking", round),
            blinding=me.secret("blinding", round),
            rounding=me.secret(ROUNDING_LABEL, round),
            coins=me.secret("proof", round),
        )

        # 1. Exchange keys. The blinding key takes the place of SecAgg's sealing key in the messages.
        masking_key = public_key(secrets.masking)
        blinding_key = public_key(secrets.blinding)
        signature = await me.sign(_KEYS_LABEL, occasion.binding() + masking_key + blinding_key)
        await me.send(server, Keys(round, masking_key, blinding_key, signature))

        roster = await answers.next(KeyRoster)
        check_roster(
            me,
            occasion,
            label=_KEYS_LABEL,
            names=roster.names,
            signatures=roster.signatures,
            keys=(roster.masking, roster.sealing),
            local_keys=(masking_key, blinding_key),
            min_size=self.min_summands(occasion),
        )

        # 2. Commit to the update, and prove its bounds.
        assert isinstance(value, Bounded)
        linf_fraction = self.share(value.bound)
        session = Session(occasion, roster, size=value.update.delta.array.size, largest=linf_fraction)
        point, proof = await me.compute(session.commit_and_prove, self, me.name, secrets, value)
        digest = session.committed.digest(me.name, point)
        await me.send(server, Committed(round, digest, await me.sign(_DIGEST_LABEL, session.binding + digest)))

        # 3. Once everyone has committed, send the masked update.
        committed = await answers.next(Digests)
        _check_digests(me, round, session, committed)
        vector, words = await me.compute(session.mask_input, self, me.name, secrets, value, committed.digests)
        await me.send(server, Proven(round, vector, words, point, proof))

        # 4. Verify the sum against the commitments.
        published = await answers.next(Published)
        try:
            await me.compute(session.committed.verify, published.total.array, published.points, committed.digests)
        except AuditError as error:
            _reject(me, round, str(error))
        await me.send(server, Checked(round))

    async def sum_up(self, steps: ServerRound) -> Collected[Mean[Bounded]]:
        """Run the server's side of one round."""
        request = steps.request
        self.check_size(request.size, len(request.invited), steps.context.seconds)
        if self.is_emulated_directly(steps.me):
            return await self._emulate(steps)
        return await _Server(self, steps).run()

    async def _emulate(self, steps: ServerRound) -> Collected[Mean[Bounded]]:
        """Compute the same mean from plaintext inputs, in a simulation. Clipped updates always have valid proofs."""
        plaintext = await gather_plaintext(self, steps, _KEYS_END)
        roster = plaintext.roster
        survivors = plaintext.select_survivors(roster)
        steps.require(survivors, len(roster))

        assert steps.request.bound is not None
        max_code = _encode_linf_bound(self.share(steps.request.bound), len(roster))
        return await plaintext.average(survivors, max_code=max_code)


def _encode_linf_bound(fraction: float | None, parties: int) -> int | None:
    """Return in fixed-point units the L-infinity bound that is this fraction of the clip norm; None for no bound."""
    if fraction is None:
        return None
    return int(FixedPoint(32, parties).steps * fraction)


def _check_digests(me: Party, round: int, session: Session, message: Digests) -> None:
    """Check that the server sent a signed digest of exactly each client in the roster.

    Raises:
        RunError: it did not.
    """
    names = set(session.roster.names)
    if message.digests.keys() != names or message.signatures.keys() != names:
        _reject(me, round, "the digests do not match the roster")

    for name, signature in message.signatures.items():
        try:
            me.verify(name, _DIGEST_LABEL, session.binding + message.digests[name], signature)
        except IdentityError:
            _reject(me, round, f"'{name}' did not sign its digest for this sum")


def _reject(me: Party, round: int, reason: str) -> NoReturn:
    raise RunError(f"server message rejected: {reason}", party=me.name, round=round)


def verifiable_sum(*, linf_bound: float | None = None) -> Aggregation[Bounded, Mean[Bounded]]:
    """Average the clients' updates by secure aggregation, with zero-knowledge norm proofs and a verifiable sum.

    **Experimental**: no cryptographer has reviewed the proofs.

    With ``linf_bound``, each client also clamps every coordinate to that magnitude and proves this L-infinity bound, which
    limits its influence on any single coordinate of the sum.

    *Guarantees*:

    - A malicious server and its accomplices learn only the sum of two or more honest clients' updates, if they are at
      most 20% of the cohort, or two fewer than the plan's quorum. The server chooses who is in the sum, so tolerating
      all but two clients needs ``quorum = 1`` and no client sampling.
    - The server accepts no update above the clip norm, apart from rounding (0.1% for up to 1,000 clients), and none
      with a coordinate above ``linf_bound``. The soundness error is below 2^-126 per hash query.
    - Each client verifies that the published sum is the sum of all committed updates. Otherwise it withdraws, and an
      honest server then outputs no sum.

    A client that drops out after the key exchange, or sends no valid proof, aborts the round with ``QuorumNotReached``.
    All clients see the sum, so plans that add noise afterwards are rejected, as are analytics and boosted trees, whose
    sums reveal individual rows. The module's threat model has the exact terms.

    The cost grows with the dimension of the updates; :class:`~hansa.crypto.NormProof` gives the maximum. A round too
    short for the proofs is rejected with an estimate of the time needed.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.verifiable_sum()
    >>> limited = hs.clip(1.0) | hs.verifiable_sum(linf_bound=0.05)

    Args:
        linf_bound: the L-infinity bound, in the units of the parameters. It makes proofs five times as expensive.

    Raises:
        ConfigError: ``linf_bound`` is not a number.
        MissingExtra: the elliptic-curve library is not installed.
    """
    return VerifiableSum(linf_bound=linf_bound)


@final
class _Server:
    """The server's side of one round.

    Each ``_accept_*`` method handles one client's message of a step. It records the message in the attribute of that
    step, or returns the reason for rejecting it.

    Attributes:
        keys: each client's public keys (step 1).
        session: the sum's public parameters, which exist from the end of step 1 on.
        committed: the signed digest of each client's commitment (step 2).
        proven: each client's commitment, proof and masked input (step 3).
    """

    session: Session

    def __init__(self, stage: VerifiableSum, steps: ServerRound) -> None:
        self.stage = stage
        self.steps = steps
        self.me = steps.me
        self.keys: dict[str, Keys] = {}
        self.committed: dict[str, Committed] = {}
        self.proven: dict[str, Proven] = {}

    async def run(self) -> Collected[Mean[Bounded]]:
        """Run all phases and return the mean.

        Raises:
            QuorumNotReached: a client dropped out or sent no valid proof.
        """
        steps = self.steps
        me = self.me

        # 1. Exchange keys.
        names = await self._exchange_keys()

        # 2. Collect the digests of the commitments, and show them to everyone.
        await steps.require_all(_COMMIT_END, Committed, names, self._accept_digest)
        digests = {name: self.committed[name].digest for name in names}
        signatures = {name: self.committed[name].signature for name in names}
        await broadcast(me, names, Digests(steps.round, digests, signatures))

        # 3. Collect the masked inputs, verify their proofs, and add them up.
        await steps.require_all(_PROOFS_END, Proven, names, self._accept_proof)
        points = {name: self.proven[name].point for name in names}
        total = await self._verify_and_sum(names, points)

        # 4. Verify the sum against the commitments, as each client will, and then publish it.
        codes = Tensor(total.codes.view(np.int32))
        try:
            await me.compute(self.session.committed.verify, codes.array, points, digests)
        except AuditError as error:
            raise steps.abort(str(error)) from None

        await broadcast(me, names, Published(steps.round, codes, points))
        await steps.require_all(_CHECK_END, Checked, names, _accept_acknowledgement)

        mean = self.stage.mean(steps, [(total, len(names))], len(names))
        return Collected(mean, names, steps.refused, notes=steps.notes)

    async def _exchange_keys(self) -> list[str]:
        """Collect the clients' keys, set up the session, and broadcast the roster; return the clients in it."""
        steps = self.steps
        request = steps.request
        names = await steps.run_phase(
            _KEYS_END, Keys, list(request.invited), self._accept_keys, enough=lambda: len(self.keys) >= request.enough
        )

        adverts = [self.keys[name] for name in names]
        roster = KeyRoster(
            round=steps.round,
            names=names,
            masking=[advert.masking for advert in adverts],
            sealing=[advert.sealing for advert in adverts],
            signatures=[advert.signature for advert in adverts],
        )
        assert request.bound is not None
        linf_fraction = self.stage.share(request.bound)
        self.session = Session(steps.context, roster, size=request.size, largest=linf_fraction)
        await broadcast(self.me, names, roster)
        return names

    async def _verify_and_sum(self, names: Sequence[str], points: Mapping[str, bytes]) -> EncodedInput:
        """Verify all norm proofs, then add the masked inputs.

        Raises:
            QuorumNotReached: a proof is invalid, or the masks do not cancel.
        """
        steps = self.steps
        count = len(names)

        proofs = {name: self.proven[name].proof for name in names}
        try:
            await self.me.compute(self.session.bound.verify_all, points, proofs)
        except AuditError as error:
            raise steps.abort(str(error)) from None

        total = EncodedInput(np.zeros(steps.n_words, np.uint64), np.zeros(steps.request.size, np.uint32))
        for name in names:
            np.add(total.codes, self.proven[name].vector.array, out=total.codes)
            np.add(total.words, np.frombuffer(self.proven[name].numbers, "<u8"), out=total.words)

        # Every honest client sends the count 1 and the weight 1.
        expected_header = [count, count * encode_weight(1.0, count)]
        if total.words[:HEADER_WORDS].tolist() != expected_header:
            raise steps.abort("the masks do not cancel, or a client inflated its weight")
        return total

    def _accept_keys(self, sender: str, message: Keys) -> str | None:
        keys = message.masking, message.sealing
        signed = self.steps.context.binding() + b"".join(keys)
        reason = self.steps.validate_keys(sender, _KEYS_LABEL, signed, message.signature, keys)
        if reason is None:
            self.keys[sender] = message

        return reason

    def _accept_digest(self, sender: str, message: Committed) -> str | None:
        if len(message.digest) != len(self.session.binding):
            return f"a digest of {len(message.digest)} bytes"

        try:
            self.me.verify(sender, _DIGEST_LABEL, self.session.binding + message.digest, message.signature)
        except IdentityError as error:
            return str(error)

        self.committed[sender] = message
        return None

    def _accept_proof(self, sender: str, message: Proven) -> str | None:
        vector = message.vector
        size = self.steps.request.size
        if vector.dtype != np.uint32 or vector.shape != (size,):
            return f"a masked vector of dtype {vector.dtype} and shape {vector.shape}"
        if len(message.numbers) != 8 * self.steps.n_words:
            return f"masked metadata of {len(message.numbers)} bytes"

        self.proven[sender] = message
        return None


def _accept_acknowledgement(sender: str, message: Checked) -> str | None:
    """Accept a client's acknowledgement, which has no content to check."""
    return None
