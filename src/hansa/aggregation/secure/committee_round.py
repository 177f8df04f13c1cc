"""The steps that both schemes of :func:`~hansa.aggregation.encrypted_sum` take with their committee of key holders.

A round starts with an exchange of ephemeral public keys, under which key shares are sealed. Before a holder helps to
decrypt, it signs the survivor list, and waits until enough holders have signed the same one. The server therefore
obtains only one sum. This is the consistency check of Bonawitz et al., "Practical Secure Aggregation for
Privacy-Preserving Machine Learning", CCS 2017.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final

from hansa.aggregation.secure.messages import Witnessed, Witnesses
from hansa.aggregation.secure.plaintext_sum import gather_plaintext
from hansa.aggregation.secure.secure_sum_base import (
    COUNT_WORD,
    ClientInbox,
    EncodedInput,
    M,
    S,
    SecureSumBase,
    ServerRound,
    Take,
    check_consistency,
    check_roster,
)
from hansa.core.message import encode
from hansa.core.party import Party
from hansa.core.protocol import Collected, Numbered, RoundContext
from hansa.core.tensor import Array
from hansa.core.update import Mean
from hansa.crypto.he.rlwe import Level
from hansa.crypto.secagg.key_committee import KeyHolders
from hansa.crypto.secagg.pairwise_masks import check_group
from hansa.crypto.secagg.thresholds import survivor_threshold
from hansa.errors import MessageError, QuorumNotReached, RunError

_KEYS_LABEL: Final = "encrypted-sum/keys/2"
_SURVIVORS_LABEL: Final = "encrypted-sum/survivors"


class SealingKey(Numbered, frozen=True):
    """A client's ephemeral public key, signed for this round and model."""

    tag = "hansa.encrypted-sum.key/1"
    discloses = "an ephemeral public key"
    content_kind = "control"

    sealing: bytes
    signature: bytes


class KeyList(Numbered, frozen=True):
    """All clients' public keys; the first clients in the list are the key holders."""

    tag = "hansa.encrypted-sum.keys/1"
    discloses = "the round's participants and their public keys"
    content_kind = "control"

    names: list[str]
    sealing: list[bytes]
    signatures: list[bytes]


class CommitteeSum(SecureSumBase[S]):
    """Base class of a secure sum that a committee of the clients decrypts."""

    key_holders: int | None
    security: Level

    def holders(self, occasion: RoundContext, keys: KeyList) -> KeyHolders:
        """Return the round's key committee, bound to this key roster and round context."""
        binding = blake2b(occasion.binding() + encode(keys), digest_size=32, person=b"hansa.encrypted").digest()
        count = min(len(keys.names), self.key_holders or len(keys.names))

        return KeyHolders(
            parties=tuple(keys.names),
            sealing=tuple(keys.sealing),
            count=count,
            binding=binding,
            corrupt=self.max_colluding_fraction,
            cohort=max(occasion.cohort, len(keys.names)),
        )

    def fewest(self, holders: KeyHolders) -> int:
        """Return the minimum number of survivors, such that the sum includes more than half of the honest clients."""
        return survivor_threshold(len(holders.parties), holders.cohort, self.max_colluding_fraction)


class CommitteeClient:
    """A client's side of one round.

    Attributes:
        holders: the key committee, which exists once :meth:`exchange_keys` has returned.
    """

    holders: KeyHolders

    def __init__(self, stage: CommitteeSum[Any], me: Party, inbox: ClientInbox, context: RoundContext) -> None:
        self.stage = stage
        self.me = me
        self.inbox = inbox
        self.context = context
        self.round = context.round

    async def send(self, message: Numbered) -> None:
        """Send a message to the server."""
        await self.me.send(self.inbox.aggregator, message)

    def reject(self, reason: str) -> RunError:
        """Build the error with which this client leaves the round."""
        return RunError(reason, party=self.me.name, round=self.round)

    async def exchange_keys(self, local_key: bytes) -> None:
        """Send this client's ephemeral public key, and check the roster that the server returns."""
        signature = await self.me.sign(_KEYS_LABEL, self.context.binding() + local_key)
        await self.send(SealingKey(self.round, local_key, signature))

        keys = await self.inbox.next(KeyList)
        check_roster(
            self.me,
            self.context,
            label=_KEYS_LABEL,
            names=keys.names,
            signatures=keys.signatures,
            keys=(keys.sealing,),
            local_keys=(local_key,),
            min_size=self.stage.min_summands(self.context),
        )

        # `witnesses` is the number of holders that must sign the survivor list, which grows with the colluding clients.
        self.holders = self.stage.holders(self.context, keys)
        if self.holders.witnesses > self.holders.count:
            raise self.reject(f"key roster rejected: all {self.holders.count} key holders could collude")

    def check_survivors(self, names: Sequence[str], allowed: Iterable[str]) -> None:
        """Raise ``SealError`` unless ``names`` are enough of the ``allowed`` clients, and include this one."""
        min_size = max(self.stage.fewest(self.holders), self.context.quorum)
        check_group(self.me.name, names, allowed, min_size, "survivors")

    async def confirm_survivors(self, survivors: Iterable[str], binding: bytes) -> None:
        """Sign the survivor list and a 32-byte ``binding``, and return once enough holders have signed the same.

        The sums for two different lists would reveal their difference, so a holder must not decrypt before this.
        """
        statement = binding + blake2b(repr(sorted(survivors)).encode(), digest_size=32).digest()
        await self.send(Witnessed(self.round, await self.me.sign(_SURVIVORS_LABEL, statement)))

        signatures = (await self.inbox.next(Witnesses)).signatures
        check_consistency(
            self.me,
            self.round,
            label=_SURVIVORS_LABEL,
            statement=statement,
            signatures=signatures,
            signers=self.holders.names,
            threshold=self.holders.witnesses,
        )


class CommitteeServer:
    """The server's side of one round.

    Each ``_accept_*`` method, here and in a subclass, handles one client's message of a step. It records the message, or
    returns the reason for rejecting it. An argument ``end`` is a step's deadline, as a fraction of the round.

    Attributes:
        keys: each client's public key.
        holders: the key committee, which exists once :meth:`form_committee` has returned. ``holders.witnesses`` of them
            must sign the survivor list, and ``holders.threshold`` of them decrypt.
        signatures: each holder's signature on the survivor list.
        decryption_shares: what each holder has contributed to the decryption of the sum.
    """

    holders: KeyHolders

    def __init__(self, stage: CommitteeSum[Any], steps: ServerRound) -> None:
        self.stage = stage
        self.steps = steps
        self.keys: dict[str, SealingKey] = {}
        self.signatures: dict[str, bytes] = {}
        self.decryption_shares: dict[str, Array] = {}

    async def emulate(self, end: float, order: Callable[[list[str]], list[str]]) -> Collected[Mean[Any]]:
        """Compute the mean from plaintext inputs, in a simulation. ``order`` puts the key holders first in a roster."""
        steps = self.steps
        plaintext = await gather_plaintext(self.stage, steps, end)
        self._choose_holders(KeyList(steps.round, names=order(plaintext.roster), sealing=[], signatures=[]))

        survivors = plaintext.select_survivors(plaintext.roster)
        steps.require(survivors, self.stage.fewest(self.holders))
        self.list_live_holders(frozenset(survivors))
        return await plaintext.average(survivors)

    async def collect_keys(self, end: float) -> list[str]:
        """Collect the clients' public keys, and return their senders."""
        request = self.steps.request
        return await self.steps.run_phase(
            end, SealingKey, list(request.invited), self._accept_key, enough=lambda: len(self.keys) >= request.enough
        )

    def form_committee(self, roster: list[str]) -> KeyList:
        """Make the first clients of ``roster`` the key holders, and return the message that says so."""
        messages = [self.keys[name] for name in roster]
        keys = KeyList(
            round=self.steps.round,
            names=roster,
            sealing=[message.sealing for message in messages],
            signatures=[message.signature for message in messages],
        )
        self._choose_holders(keys)
        return keys

    def _choose_holders(self, keys: KeyList) -> None:
        """Set the key committee, and abort the round unless it is certain to include an honest client."""
        self.holders = self.stage.holders(self.steps.context, keys)
        if self.holders.witnesses > self.holders.count:
            raise self.steps.abort(f"all {self.holders.count} key holders could collude; raise key_holders")

    async def collect_inputs(self, end: float, kind: type[M], waiting: Sequence[str], take: Take[M]) -> list[str]:
        """Run a step whose dropouts are left out of the sum, and return the other clients."""
        holders = self.holders
        min_survivors = self.stage.fewest(holders)

        def has_threshold(names: Sequence[str]) -> bool:
            n_holders = len(set(names) & set(holders.names))
            return len(names) >= min_survivors and n_holders >= holders.witnesses

        survivors = await self.steps.run_phase(end, kind, waiting, take, has_threshold=has_threshold)
        self.steps.require(survivors, min_survivors)
        return survivors

    def list_live_holders(self, survivors: Container[str]) -> list[str]:
        """Return the key holders among the survivors, and abort the round if they are too few to decrypt."""
        needed = self.holders.witnesses
        live_holders = [name for name in self.holders.names if name in survivors]
        if len(live_holders) < needed:
            raise self.steps.abort(f"{len(live_holders)} key holders remain, but {needed} are required")
        return live_holders

    async def collect_witnesses(self, end: float, live_holders: Sequence[str]) -> Witnesses:
        """Collect enough of the holders' signatures on the survivor list, and return the message that shows them."""

        def is_consistent() -> bool:
            return len(self.signatures) >= self.holders.witnesses

        await self.steps.confirm(end, Witnessed, live_holders, self._accept_signature, is_consistent)
        return Witnesses(self.steps.round, self.signatures)

    def can_decrypt(self) -> bool:
        """Return whether enough holders have contributed to the decryption."""
        return len(self.decryption_shares) >= self.holders.threshold

    async def recover_mean(
        self,
        survivors: list[str],
        decrypt: Callable[[Mapping[str, Array]], Awaitable[EncodedInput]],
        collect_remaining: Callable[[], Awaitable[None]],
        share_name: str,
    ) -> Collected[Mean[Any]]:
        """Decrypt the survivors' sum and return their mean. If that fails, retry without each holder in turn.

        Args:
            survivors: the clients in the sum.
            decrypt: decrypts with some holders' shares. Invalid shares give a wrong count word, or raise ``MessageError``.
            collect_remaining: collects the shares of all holders that have not yet sent theirs.
            share_name: what the round's record calls a holder's share.

        Raises:
            QuorumNotReached: no attempt decrypts the sum.
        """
        steps = self.steps

        async def decrypt_without(suspect: str | None) -> Collected[Mean[Any]] | None:
            shares = {name: share for name, share in self.decryption_shares.items() if name != suspect}
            if len(shares) < self.holders.threshold:
                return None
            try:
                total = await decrypt(shares)
            except MessageError:
                return None
            if total.words[COUNT_WORD] != len(survivors):
                return None

            if suspect is not None:
                steps.refused[suspect] = f"a wrong {share_name}"
            mean = self.stage.mean(steps, [(total, len(self.holders.parties))], len(survivors))
            return Collected(mean, survivors, steps.refused, notes=steps.notes)

        if collected := await decrypt_without(None):
            return collected

        # One of the holders so far may have sent a wrong share. Replacing it needs those of the other holders too.
        suspects = list(self.decryption_shares)
        with suppress(QuorumNotReached):  # some holders may have dropped out
            await collect_remaining()

        for suspect in suspects:
            if collected := await decrypt_without(suspect):
                return collected

        raise steps.abort("a client shared a key other than its encryption key, or key holders sent wrong sums")

    def _accept_key(self, sender: str, message: SealingKey) -> str | None:
        signed = self.steps.context.binding() + message.sealing
        reason = self.steps.validate_keys(sender, _KEYS_LABEL, signed, message.signature, (message.sealing,))
        if reason is None:
            self.keys[sender] = message
        return reason

    def _accept_signature(self, sender: str, message: Witnessed) -> str | None:
        self.signatures[sender] = message.signature
        return None
