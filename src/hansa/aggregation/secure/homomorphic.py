"""The stage ``encrypted_sum``: secure aggregation by additively homomorphic encryption with threshold decryption.

It has two schemes, :mod:`packed Paillier <hansa.aggregation.secure.paillier_sum>` and
:mod:`RLWE <hansa.aggregation.secure.rlwe_sum>`. In both, a committee of the clients holds shares of the key.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from importlib import import_module
from types import ModuleType
from typing import Any, ClassVar, Final, Literal, TypeAlias, final, get_args

from hansa.aggregation.secure import rlwe_sum
from hansa.aggregation.secure.committee_round import CommitteeSum
from hansa.aggregation.secure.secure_sum_base import ClientInbox, S, SecureInput, SecureSumBase, ServerRound
from hansa.config.extras import from_site, require
from hansa.core.durations import Workload
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, Collected, RoundContext
from hansa.core.stated_settings import records_own_arguments
from hansa.core.terms import Terms
from hansa.core.update import Mean
from hansa.crypto.he.rlwe import MAX_MODULUS_BITS, Level
from hansa.crypto.secagg.key_committee import signature_quorum
from hansa.crypto.secagg.thresholds import MIN_CLIENTS, count_corrupt
from hansa.errors import ConfigError

Scheme: TypeAlias = Literal["paillier", "rlwe"]

THREAT_MODEL: Final = ThreatModel(
    statements=(
        ThreatStatement(
            "Under RLWE, the server may be malicious, whichever roster it sends"
            " (:mod:`hansa.crypto.secagg.thresholds`).",
            when=lambda run: run.component.scheme != "paillier",
        ),
        ThreatStatement(
            "Under Paillier, the server must be semi-honest: one that deviates from the protocol can read a client's"
            " update, with the help of any one other client.",
            when=lambda run: run.component.scheme == "paillier",
        ),
        ThreatStatement(
            "The server may collude with up to a fraction ``max_colluding_fraction`` of the plan's cohort (at least"
            " one client), key holders or not."
        ),
        ThreatStatement(
            "Under Paillier, the dealer must not be among them: that is the roster's first client by name, which"
            " makes each round's key and seals a share of it for each key holder. The dealer can derive the key again"
            " until its run ends, but receives no ciphertext. The dealer and the server together can read every"
            " update of that round, which also voids distributed DP, and the server can make a later client the"
            " dealer by leaving out earlier ones, as far as the quorum allows.",
            when=lambda run: run.component.scheme == "paillier",
        ),
        ThreatStatement(
            "The server never holds the key, and learns who participated and the sum over the honest survivors: more"
            " than half of the roster's honest clients, and at least two."
        ),
        ThreatStatement(
            "Under RLWE, it may equivocate, but cannot collect enough signatures for two sums of one roster.",
            when=lambda run: run.component.scheme != "paillier",
        ),
        ThreatStatement(
            "If the quorum allows, it can split the honest clients into disjoint rosters and learn the sum of each."
            " This assumes that the enrolling operator issued each party its own certificate. A corrupt client can"
            " shift the sum by any vector undetected; only accidental corruption is detected. A corrupt client can"
            " also abort a round. Only differential privacy limits what the sum itself reveals. Weights, losses and"
            " running statistics are summed in limbs, whose carries are masked only weakly; distributed DP sends none"
            " of them. Clients do not verify client sampling. An eavesdropper who records a round and later breaks"
            " X25519 could recover its keys."
        ),
        ThreatStatement(
            "Factoring a round's Paillier modulus would reveal its updates too.",
            when=lambda run: run.component.scheme == "paillier",
        ),
    ),
    reveals=(
        Leak(
            f"{THE_SERVER} can read each site's own contribution if it colludes with the site that makes the key, or"
            " deviates from the protocol with any site's help",
            Harm.SITE,
            when=lambda run: run.noise != "own" and run.component.scheme == "paillier",
        ),
    ),
)

MAX_COHORT: Final = 100
"""The maximum number of clients in one sum: the server relays one key share per client and key holder."""


@final
@dataclass(frozen=True)
class EncryptedSum(CommitteeSum[S]):
    """Secure aggregation by additively homomorphic encryption with threshold decryption. See :func:`encrypted_sum`."""

    key_holders: int | None = None
    security: Level = "128-bit"
    scheme: Scheme = field(default="paillier", kw_only=True)

    called: ClassVar[str] = "encrypted_sum"
    effect: ClassVar[str] = (
        "secure aggregation: the server adds encrypted updates and cannot decrypt an individual one, {collusion}"
    )

    def __post_init__(self) -> None:
        SecureSumBase.__post_init__(self)
        if self.key_holders is not None and self.key_holders < MIN_CLIENTS:
            raise ConfigError(f"encrypted_sum: key_holders must be at least {MIN_CLIENTS}, not {self.key_holders}")
        if self.security not in MAX_MODULUS_BITS:
            raise ConfigError(
                f"encrypted_sum: security must be one of {', '.join(MAX_MODULUS_BITS)}, not {self.security!r}"
            )
        if self.scheme not in get_args(Scheme):
            raise ConfigError(f"encrypted_sum: scheme must be 'paillier' or 'rlwe', not {self.scheme!r}")
        if self.scheme == "paillier":
            require("encrypted_sum with Paillier encryption", [from_site("gmpy2")])

    def describe_collusion(self, cohort: int | None) -> str:
        clause = f"{SecureSumBase.describe_collusion(self, cohort)} with it"
        if self.scheme != "paillier":
            return clause
        return (
            f"{clause}; but the server must follow the protocol (semi-honest), and together with the first party by name,"
            " which makes the key, it could read every update"
        )

    @property
    def carries_extras(self) -> bool:
        return True

    @property
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes that the clients send to the aggregator."""
        return tuple(self._load_scheme().MESSAGES)

    @property
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes that the aggregator sends to the clients."""
        return tuple(self._load_scheme().ANSWERS)

    @property
    def plain_bits(self) -> int:
        """The bit width of a plaintext word under RLWE."""
        return rlwe_sum.get_plain_bits(self)

    @property
    def dimension(self) -> int:
        """The length of a key under RLWE."""
        return rlwe_sum.get_dimension(self)

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        SecureSumBase.check(self, terms, before=before)
        cohort = len(terms.named) if terms.named is not None else terms.cohort
        if cohort is None:
            return
        if cohort > MAX_COHORT:
            raise ConfigError(
                f"encrypted_sum: a cohort of {cohort} is too large for one sum; lower it to {MAX_COHORT},"
                " or use secure_sum, which splits it into groups"
            )

        committee_size = min(cohort, self.key_holders or cohort)
        if signature_quorum(committee_size, cohort, self.max_colluding_fraction) > committee_size:
            raise ConfigError(
                f"encrypted_sum: {committee_size} key holders among {cohort} clients could all collude; set key_holders ="
                f" {count_corrupt(cohort, self.max_colluding_fraction) + 1} or more"
            )

    async def take_part(self, me: Party, answers: ClientInbox, occasion: RoundContext, value: SecureInput) -> None:
        """Run a client's side of one round."""
        await self._load_scheme().Client(self, me, answers, occasion).run(value)

    async def sum_up(self, steps: ServerRound) -> Collected[Mean[S]]:
        """Run the server's side of one round."""
        collected: Collected[Mean[S]] = await self._load_scheme().Server(self, steps).run()
        return collected

    def estimate_seconds(self, workload: Workload) -> float:
        """Return the CPU time of the cryptography in a whole run on this machine, summed over all parties."""
        seconds: float = self._load_scheme().estimate_round_seconds(self, workload.clients, workload.parameters)
        return workload.rounds * seconds

    def _load_scheme(self) -> ModuleType:
        """Return the scheme's module. Paillier's is imported only when it is used, because it needs gmpy2."""
        return import_module("hansa.aggregation.secure.paillier_sum") if self.scheme == "paillier" else rlwe_sum


@records_own_arguments
def encrypted_sum(
    max_colluding_fraction: float = 0.2,
    key_holders: int | None = None,
    *,
    bits: int = 32,
    security: Level = "128-bit",
    weights: Literal["uniform", "examples"] = "uniform",
    max_weight: float | None = None,
    scheme: Scheme = "paillier",
) -> Aggregation[S, Mean[S]]:
    """Average the clients' updates under additively homomorphic encryption, with threshold decryption.

    *Guarantees*: a server that colludes with up to ``max_colluding_fraction`` of the plan's cohort learns only the sum of
    the other clients' updates. The sum is exact in fixed point. Under RLWE the server may be malicious, as with
    :func:`~hansa.aggregation.secure_sum`. **Under Paillier it must be semi-honest**, and must not collude with the first
    client by name, which makes each round's key.

    Key holders may drop out down to the number in the table. Below it the round aborts with ``QuorumNotReached``; it
    never returns a wrong sum. A single holder that returns a wrong share is identified and excluded if another can
    replace it. Other clients may drop out as long as more than half remain.

    Unlike with ``secure_sum``, a client's work barely grows with the cohort, and dropouts cost the server nothing. A
    client that is not a key holder is finished once it has sent its update. Under Paillier, a coordinate takes 8 bytes with
    32 bits, and decryption dominates the time. Under RLWE, it takes 6 bytes with 32 bits, 4 with 24, and 2.7 with 16,
    and each client also sends 8 or 16 kB per key holder.

    ========  ===========  =============  ======================
    cohort    key holders  may collude    holders that must stay
    ========  ===========  =============  ======================
    3         3            1              3
    4         4            1              3
    10        5            2              4
    10        10           2              7
    100       30           20             26
    ========  ===========  =============  ======================

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.encrypted_sum()

    Args:
        max_colluding_fraction: the fraction of the plan's cohort that may collude with the server; at least one client, unless 0.
        key_holders: the size of the key committee; all clients by default. Its members are the first responders: by
            name under Paillier, and in invitation order under RLWE.
        bits: the bits per coordinate: 16, 24 or 32.
        security: the security level: ``"128-bit"``, ``"192-bit"`` or ``"256-bit"``. Paillier keys then have 3,072, 7,680 or
            15,360 bits, and RLWE follows the Homomorphic Encryption Standard.
        weights: ``"uniform"`` gives all clients equal weight, whatever the algorithm asks for. With ``"examples"`` they
            have the weights of ``mean()``, and the server learns the total.
        max_weight: with ``"examples"``, the cap on a client's example count. Set it to about the size of the largest party,
            because the rounding error grows with it.
        scheme: ``"paillier"`` is published. ``"rlwe"`` is far faster and needs no dealer, but is Hansa's own, so new nodes
            refuse it.

    Raises:
        ConfigError: the settings are inconsistent.
    """
    return EncryptedSum(max_colluding_fraction, bits, weights, max_weight, key_holders, security, scheme=scheme)
