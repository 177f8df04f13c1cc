"""SecAgg's messages, in protocol order; :mod:`hansa.aggregation.secure.secagg` has the programs."""

from __future__ import annotations

from typing import Final

from hansa.aggregation.secure.plaintext_input import PlaintextInput
from hansa.core.message import CONTROL
from hansa.core.protocol import Numbered
from hansa.core.tensor import Tensor


class Keys(Numbered, frozen=True):
    """A client's ephemeral public keys, signed for this round and model."""

    tag = "hansa.secure-sum.keys/1"
    discloses = "two ephemeral public keys"
    content_kind = "control"

    masking: bytes
    sealing: bytes
    signature: bytes


class KeyRoster(Numbered, frozen=True):
    """All clients' public keys and signatures, as parallel lists."""

    tag = "hansa.secure-sum.roster/1"
    discloses = "the round's participants and their public keys"
    content_kind = "control"

    names: list[str]
    masking: list[bytes]
    sealing: list[bytes]
    signatures: list[bytes]


class Shares(Numbered, frozen=True):
    """A client's Shamir shares, each encrypted to its holder."""

    tag = "hansa.secure-sum.shares/1"
    discloses = "encrypted Shamir shares, which the server relays and cannot decrypt"
    content_kind = "control"

    sealed: dict[str, bytes]
    digests: dict[str, bytes]
    commitment: bytes


class Delivery(Numbered, frozen=True):
    """The encrypted shares addressed to one client, and the names of all dealers."""

    tag = "hansa.secure-sum.delivery/1"
    discloses = "the list of dealers, and the encrypted shares for this client"
    content_kind = "control"

    dealers: list[str]
    sealed: dict[str, bytes]
    digests: dict[str, bytes]


class Masked(Numbered, frozen=True):
    """A client's masked update, or its masked integers in an exact sum, and its masked metadata words."""

    tag = "hansa.secure-sum.masked/2"
    discloses = "a masked vector, pseudorandom as long as the collusion threshold holds"
    summand_form = "masked"
    plaintext_form = PlaintextInput
    has_emulated_phases = True

    vector: Tensor
    numbers: bytes


class Survivors(Numbered, frozen=True):
    """The clients whose masked updates are in the sum."""

    tag = "hansa.secure-sum.survivors/1"
    discloses = "the survivor list"
    content_kind = "control"

    names: list[str]


class Witnessed(Numbered, frozen=True):
    """A client's signature for the consistency check, over the roster, the dealers and the survivors."""

    tag = "hansa.secure-sum.witnessed/1"
    discloses = "a signature on the survivor list"
    content_kind = "control"

    signature: bytes


class Witnesses(Numbered, frozen=True):
    """The consistency-check signatures, which show each client that enough others received the same lists."""

    tag = "hansa.secure-sum.witnesses/1"
    discloses = "the clients' signatures on the survivor list"
    content_kind = "control"

    signatures: dict[str, bytes]


class Opened(Numbered, frozen=True):
    """One unmasking share per dealer: of its self-mask seed if it survived, of its masking key if it dropped out."""

    tag = "hansa.secure-sum.opened/1"
    discloses = "shares that together unmask the sum, but no individual vector"
    content_kind = "control"

    shares: dict[str, bytes]


# The messages of sums that need every party; :mod:`hansa.aggregation.secure.session` has the programs.


class SessionKey(Numbered, frozen=True):
    """A client's public key for a new session, and whether it has seen this request before, signed for this round and model."""

    tag = "hansa.secure-sum.session-key/1"
    discloses = "a public key for this run"
    content_kind = "control"

    key: bytes
    is_repeat: bool
    signature: bytes


class SessionRoster(Numbered, frozen=True):
    """All clients' :class:`SessionKey` messages as parallel lists, and whether a client had already sent a masked input."""

    tag = "hansa.secure-sum.session-roster/1"
    discloses = KeyRoster.discloses
    content_kind = "control"

    names: list[str]
    keys: list[bytes]
    repeats: list[bool]
    signatures: list[bytes]
    is_renewal: bool


class Remasked(Numbered, frozen=True):
    """Like :class:`Masked`, after a renewal. Its own class tells it from a duplicate of the client's first answer."""

    tag = "hansa.secure-sum.remasked/1"
    discloses = Masked.discloses
    summand_form = "masked"

    vector: Tensor
    numbers: bytes


class RenewKeys(Numbered, frozen=True):
    """The request for a :class:`SessionKey`, because another client could not use the session."""

    tag = "hansa.secure-sum.renew-keys/1"
    discloses = "that the parties must agree on new keys"
    plain_contents = (CONTROL,)


SESSION_MESSAGES: Final = (SessionKey, SessionRoster, Remasked, RenewKeys)
