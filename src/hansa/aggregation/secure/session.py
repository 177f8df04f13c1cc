"""Secure sums in one round trip, with pairwise keys that are agreed once per run.

A sum that needs every party of a role has fixed members and no dropouts to recover from. The first such sum begins with
a signed X25519 key exchange, which gives each pair of clients a key k_uv. These keys are the *session*. From then on,
client u answers a request at once with

    y_u = x_u + sum_{v > u} PRG(PRF(k_uv, c)) - sum_{v < u} PRG(PRF(k_uv, c))

where c is the binding of the round context: the run, attempt, sum number, request and model. The derivation of k_uv
covers the roster. No key is ever shared, so the server learns the sum over all members or nothing.

A mask must never hide two inputs. A client therefore records each c beside its session, in the volatile
:attr:`~hansa.core.party.Party.cache`, so that a crash or a restore loses both together. If it has no session, or has seen
c before, it answers with a new public key. The server then has all clients *renew* their keys within the same sum, which
is why a client waits until the server excuses it.

In a renewal, a client masks its input a second time, and a server that lied about the need for it obtains two sums. Three
rules keep it from learning anything by their difference:

- Both sums have the same members, the whole role. A sum over fewer parties uses keys of its own.
- A client signs whether it has seen c before, since its input may have changed. Nobody masks a second time with such a peer.
- A crash erases that knowledge. Inputs with shares of DP noise, which differ every time, therefore never use a session.

A protocol that can ask for the same inputs again may rule out a renewal, with the entry ``NO_RENEWAL`` in ``told``. Each
client then sends one message, its masked input or else its new public key, and waits for nothing. If a key arrives, or the
masks do not cancel, the server has no sum, and the protocol repeats its request under a new number and without that entry.
Such a client does only a part of what it would do otherwise, so the server can learn nothing more.

Sources: Kursawe, Danezis and Kohlweiss, "Privacy-Friendly Aggregation for the Smart-Grid", PETS 2011 (the low-overhead
protocol), and Ács and Castelluccia, "I Have a DREAM!", Information Hiding 2011, derive each round's masks from pairwise
keys. Pasquini, Francati and Ateniese (CCS 2022) bind masks to the model. The renewal is Hansa's own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final, TypeAlias, final

import msgspec
import numpy as np

from hansa.aggregation.secure.fixed_point import add_packed, pack_in_place
from hansa.aggregation.secure.integer_sum import WORD_BITS
from hansa.aggregation.secure.messages import Masked, Remasked, RenewKeys, SessionKey, SessionRoster
from hansa.aggregation.secure.secure_sum_base import (
    COUNT_WORD,
    ClientInbox,
    EncodedInput,
    ServerRound,
    check_roster,
    validate_masked,
)
from hansa.aggregation.secure.streamed_input import StreamedInput
from hansa.core.message import encode
from hansa.core.party import Party, broadcast, get_secure_sum_emulation
from hansa.core.party.interface import Brief
from hansa.core.protocol import Excused, RoundContext
from hansa.core.tensor import Array, Tensor
from hansa.crypto.primitives.key_agreement import PrivateKey, public_key
from hansa.crypto.primitives.prg import add_keystreams, subkey
from hansa.crypto.secagg.pairwise_masks import MAX_COMPLETE_GRAPH
from hansa.crypto.secagg.thresholds import NO_RENEWAL, RenewalNeeded
from hansa.errors import RunError

MASKS_REMAIN: Final = "the masks do not cancel: a client masked with keys that are not in its roster"

_KEY_LABEL: Final = "secure-sum/session-key"

# The entries of a client's cache. They are bytes, so that a simulation's checkpoint keeps them.
_SESSION_ENTRY: Final = "secure sum/session"
_SEEN_ENTRY: Final = "secure sum/seen"
_SEEN_BYTES: Final = 8
"""The length of the prefix by which a binding is recorded. A collision only makes a new request look like a repeated one."""
_MAX_BRIEF_MASK_WORDS: Final = 1 << 19
"""The total length of a client's masks up to which adding them takes only milliseconds."""

# The deadlines of the phases that may follow the first, as fractions of the round.
_RENEWAL_END: Final = 0.8
_MASKED_INPUT_END: Final = 1.0

Encoder: TypeAlias = Callable[[], tuple[EncodedInput, int] | StreamedInput]
"""Returns a new copy of a client's encoded input and the bit width of its codes, or else a stream; the same each time."""


@final
@dataclass(frozen=True, repr=False)
class _Session:
    """A client's result of a key exchange.

    Args:
        members: the names in the roster, sorted.
        pair_keys: k_uv for each peer, and whether this client subtracts their mask. An emulated sum has none.
    """

    members: list[str]
    pair_keys: list[tuple[bytes, bool]]


_SESSION_DECODER: Final = msgspec.msgpack.Decoder(_Session)


def find_session_members(me: Party, min_size: int) -> list[str] | None:
    """Return the members of a client's sum of at least ``min_size`` inputs, or None if it cannot use a session."""
    if not getattr(me, "keeps_session_keys", False):
        return None

    role = next(names for names in me.roster.values() if me.name in names)
    return sorted(role) if len(role) == min_size <= MAX_COMPLETE_GRAPH else None


async def contribute_in_session(
    me: Party,
    inbox: ClientInbox,
    context: RoundContext,
    members: list[str],
    encoder: Encoder,
    *,
    size: int | None = None,
) -> None:
    """Run a client's side of a sum over ``members``; ``size`` is the number of its codes, if the caller knows it.

    Raises:
        ExcusedFromRound: the server needs nothing more from this client.
        RunError: the server's roster does not give this client the protection that the plan specifies.
    """
    server = inbox.aggregator
    binding = context.binding()
    may_renew = NO_RENEWAL not in context.told
    session, is_repeat = _claim_session(me, binding, members)

    is_small = size is not None and size * len(members) <= _MAX_BRIEF_MASK_WORDS
    mask = Brief(_mask_if_possible) if is_small else _mask_if_possible

    # A replay finds the cache empty. All that follows therefore depends only on this result, which is journalled.
    outcome = await me.compute(mask, session, is_repeat, context.round, binding, encoder)
    has_masked = isinstance(outcome, Masked)
    is_repeat = not has_masked and bool(outcome)
    if isinstance(outcome, Masked):
        await me.send(server, outcome)
        if not may_renew:
            return

        del outcome  # it may be as large as the model
        await inbox.next(RenewKeys)

    # Every member does this before any gets the new roster, so that no two ever hold different sessions.
    me.cache.pop(_SESSION_ENTRY, None)

    secret = me.secret(f"session key/{binding.hex()}/{is_repeat}", context.round)
    key = public_key(secret)
    signed_key = _mark_key(key, is_repeat)
    advert = SessionKey(context.round, key, is_repeat, await me.sign(_KEY_LABEL, binding + signed_key))
    await me.send(server, advert)
    if not may_renew:
        return

    # A crash can lose a large masked input from the journal after it was sent. The replay then suppresses the advert in
    # its place, and the server may still ask for it.
    roster: SessionRoster | RenewKeys = await inbox.next(SessionRoster, RenewKeys)
    if isinstance(roster, RenewKeys):
        has_masked = True
        await me.send(server, advert)
        roster = await inbox.next(SessionRoster)

    is_emulated = get_secure_sum_emulation(me) is not None
    signed_keys = [_mark_key(*entry) for entry in zip(roster.keys, roster.repeats, strict=False)]
    check_roster(
        me,
        context,
        label=_KEY_LABEL,
        names=roster.names,
        signatures=roster.signatures,
        keys=(signed_keys,),
        local_keys=(signed_key,),
        min_size=len(members),
        trusts_server=is_emulated,
    )
    if has_masked and any(roster.repeats):
        reason = "this client has already masked its input, and another answers the same request for the second time"
        raise RunError(f"key roster rejected: {reason}", party=me.name, round=context.round)

    digest = blake2b(binding + encode(roster), digest_size=32, person=b"hansa.session").digest()
    session = _Session(members, [] if is_emulated else _agree_on_keys(me.name, secret, roster, digest))
    me.cache[_SESSION_ENTRY] = msgspec.msgpack.encode(session)

    vector, words = await me.compute(_mask, session, binding, encoder)
    kind = Remasked if roster.is_renewal else Masked
    await me.send(server, kind(context.round, vector, words))


def _claim_session(me: Party, binding: bytes, members: list[str]) -> tuple[_Session | None, bool]:
    """Record a binding. Return the session that may mask for it, if any, and whether it had been recorded before."""
    cache = me.cache
    seen = cache.get(_SEEN_ENTRY, b"")
    if binding[:_SEEN_BYTES] in seen:
        return None, True

    cache[_SEEN_ENTRY] = seen + binding[:_SEEN_BYTES]
    if not seen or _SESSION_ENTRY not in cache:  # keys are unsafe without the record of their use
        return None, False

    session = _SESSION_DECODER.decode(cache[_SESSION_ENTRY])
    return (session if session.members == members else None), False


def _mask_if_possible(
    session: _Session | None, is_repeat: bool, round: int, binding: bytes, encoder: Encoder
) -> Masked | Array:
    """Return the masked input. Without a session, return ``is_repeat`` as an array, which a journal can hold."""
    if session is None:
        return np.array([is_repeat], np.uint8)
    return Masked(round, *_mask(session, binding, encoder))


def _mask(session: _Session, binding: bytes, encoder: Encoder) -> tuple[Tensor, bytes]:
    """Return y_u: the packed codes and the metadata words."""
    encoded = encoder()
    seeds = [(subkey(key, binding.hex()), subtracts) for key, subtracts in session.pair_keys]
    if isinstance(encoded, StreamedInput):
        return encoded.mask(seeds)

    (words, codes), bits = encoded
    add_keystreams([words, codes], seeds)
    return Tensor(pack_in_place(codes, bits)), words.tobytes()


def _mark_key(key: bytes, is_repeat: bool) -> bytes:
    """Return what a client signs, after the binding."""
    return key + bytes([is_repeat])


def _agree_on_keys(me: str, secret: bytes, roster: SessionRoster, digest: bytes) -> list[tuple[bytes, bool]]:
    """Return k_uv for each peer, and whether ``me`` subtracts their mask, as the later one in the roster does."""
    private_key = PrivateKey(secret)
    u = roster.names.index(me)
    peers = [v for v in range(len(roster.names)) if v != u]
    return [(private_key.agree(roster.keys[v], digest, f"session/{min(u, v)}/{max(u, v)}"), u > v) for v in peers]


@final
class SessionServer:
    """The server's side of one sum. It keeps nothing between sums, so its own crash leaves the session intact."""

    def __init__(self, steps: ServerRound, bits: int) -> None:
        self._steps = steps
        self._bits = bits
        self._total: EncodedInput | None = None
        self._adverts: dict[str, SessionKey] = {}

    def accept(self, sender: str, message: SessionKey | Masked) -> str | None:
        """Record a client's answer to the request or to a renewal, or return the reason for rejecting it."""
        if isinstance(message, Masked):
            return self._add(sender, message)

        self._adverts[sender] = message
        signed = self._steps.context.binding() + _mark_key(message.key, message.is_repeat)
        return self._steps.validate_keys(sender, _KEY_LABEL, signed, message.signature, [message.key])

    async def finish(self, names: list[str]) -> EncodedInput:
        """Return the sum over the clients whose answers were accepted, after a key exchange if they need one.

        Raises:
            QuorumNotReached: a client dropped out, or the masks do not cancel.
            RenewalNeeded: they need one, and the context rules it out.
        """
        steps = self._steps
        steps.require(names, len(steps.request.invited))

        # If masks remain, the signatures of a key exchange show which client has another context.
        needs_keys = bool(self._adverts) or not self._is_unmasked(names)
        if NO_RENEWAL in steps.context.told:
            if needs_keys:
                raise RenewalNeeded
        elif needs_keys:
            await self._sum_with_new_keys(names)
        else:
            await broadcast(steps.me, names, Excused(steps.round))
            await steps.me.sleep(0)  # simulated clients end now, so that no checkpoint has to hold their inputs

        if self._total is None or not self._is_unmasked(names):
            raise steps.abort(MASKS_REMAIN)
        return self._total

    def _is_unmasked(self, names: Sequence[str]) -> bool:
        return self._total is not None and bool(self._total.words[COUNT_WORD] == len(names))

    async def _sum_with_new_keys(self, names: Sequence[str]) -> None:
        """Discard the inputs so far, complete the key exchange, and add up the inputs under the new keys."""
        steps = self._steps
        self._total = None

        missing = [name for name in names if name not in self._adverts]
        await broadcast(steps.me, missing, RenewKeys(steps.round))
        renewed = await steps.answers(_RENEWAL_END, SessionKey, missing, self.accept, None)
        steps.require([name for name in names if name in renewed or name not in missing], len(names))

        adverts = [self._adverts[name] for name in names]
        roster = SessionRoster(
            round=steps.round,
            names=list(names),
            keys=[advert.key for advert in adverts],
            repeats=[advert.is_repeat for advert in adverts],
            signatures=[advert.signature for advert in adverts],
            is_renewal=bool(missing),
        )
        await broadcast(steps.me, names, roster)
        kind: type[Masked | Remasked] = Remasked if missing else Masked
        await steps.require_all(_MASKED_INPUT_END, kind, names, self._add)

    def _add(self, sender: str, message: Masked | Remasked) -> str | None:
        if self._total is None:
            codes = np.zeros(self._steps.request.size, np.uint64 if self._bits == WORD_BITS else np.uint32)
            self._total = EncodedInput(np.zeros(self._steps.n_words, np.uint64), codes)
        return add_masked(self._total, message, self._bits)


def add_masked(total: EncodedInput, message: Masked | Remasked, bits: int) -> str | None:
    """Add a masked input to ``total`` in place, or return the reason why its size or dtype is wrong."""
    reason = validate_masked(message.vector, message.numbers, total, bits)
    if reason is None:
        add_packed(total.codes, message.vector.array, bits)
        np.add(total.words, np.frombuffer(message.numbers, "<u8"), out=total.words)
    return reason
