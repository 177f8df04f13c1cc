"""Exact sums of the parties' vectors, computed through an aggregation pipeline designed for means of updates.

A pipeline returns a mean, and secure aggregation quantizes its inputs. :class:`ExactSum` undoes both, in one of three
ways, which the clients and the server derive from the same arguments:

- *Integers*: SecAgg sums integers directly, in one 64-bit word each (:mod:`hansa.aggregation.secure.integer_sum`).
- *Limbs*: for any other secure sum without DP noise, each value is split into several small integers, which survive
  the quantization (:mod:`hansa.aggregation.statistics.limb_encoding`). The mean is rescaled to a sum and decoded.
- *Floats*: in plaintext or under DP noise, the vector is sent as it is, and the mean is rescaled to a sum.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import Any, Final, final

import numpy as np
from msgspec import structs

from hansa.aggregation.clipping import Clip
from hansa.aggregation.robust.rule import Rule
from hansa.aggregation.statistics.limb_encoding import PRECISION_BITS, LimbEncoding, check_magnitudes
from hansa.aggregation.weighted_mean import WeightedMean
from hansa.core.capabilities import get_stage_facts
from hansa.core.params import Layout, Params
from hansa.core.party import Party
from hansa.core.pipeline import ClientStage, Pipeline, stages
from hansa.core.pipeline_typing import is_verified
from hansa.core.privacy.events import Mechanism, is_mechanism
from hansa.core.protocol import NOTHING, Aggregation, CollectRequest, RoundContext, StageState
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.core.update import Mean, Noised, Update, get_mean
from hansa.crypto.secagg.thresholds import NO_RECOVERY
from hansa.errors import ConfigError, DataError

_DEFAULT_WORD_BITS: Final = 32
"""The word size that is assumed for a secure aggregation that does not derive from ``SecureSumBase``."""


def is_noisy(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether the pipeline contains a DP mechanism."""
    return any(map(is_mechanism, stages(aggregation)))


def has_robust_rule(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether the pipeline ends in a Byzantine-robust rule."""
    return any(isinstance(stage, Rule) for stage in stages(aggregation))


def find_clip_norm(aggregation: Aggregation[Any, Any]) -> float:
    """Return the norm to which each party's vector is clipped before any noise is added; infinity if it is not."""
    return min((stage.clip_norm for stage in stages(aggregation) if isinstance(stage, Clip)), default=math.inf)


def make_summation(aggregation: Aggregation[Any, Any], terms: Terms) -> Aggregation[Any, Any]:
    """Return the aggregation for metrics, moments and queries: a plain sum that is secure if the plan's aggregation is.

    The plan's own stages are meant for model updates, and would clip, compress or filter such numbers.
    """
    if not aggregation.is_secure:
        return WeightedMean()

    from hansa.aggregation.secure.secagg import SecureSum  # it imports cryptography

    # The other secure sums are bound to the cohort of the training, so SecAgg replaces them here, with their threshold.
    secure_sum: Any = next(stage for stage in stages(aggregation) if isinstance(stage, Aggregation))
    if not isinstance(secure_sum, SecureSum):
        fraction = secure_sum.max_colluding_fraction
        secure_sum = SecureSum(max_colluding_fraction=fraction, complete_graph=True, two_parties=terms.cohort == 2)

    unweighted = replace(secure_sum, weights="uniform", max_weight=None, follows_algorithm=False)

    # An exact sum is encoded to fit the clip norm, so any norm will do.
    return Pipeline((Clip(1.0), unweighted), terms)


def require_linear(name: str, aggregation: Aggregation[Any, Any]) -> None:
    """Check that an aggregation computes the plain sum of its inputs, up to DP noise.

    Args:
        name: the protocol that needs the sums, for errors.
        aggregation: the plan's aggregation.

    Raises:
        ConfigError: a stage alters the inputs, is not linear, or reveals the sums to all parties.
    """
    for stage in stages(aggregation):
        if isinstance(stage, ClientStage) and not isinstance(stage, Clip | Mechanism):
            raise ConfigError(f"{name}: '{type(stage).__name__}' would change the sums that it needs")

    if is_verified(aggregation):
        raise ConfigError(
            f"{name}: sums over few rows reveal individual rows, and with 'verifiable_sum' all parties would see them;"
            " end with 'secure_sum'"
        )
    if has_robust_rule(aggregation) or aggregation.group_size is not None:
        raise ConfigError(
            f"{name}: a robust rule does not add up all parties' values, so the result would be wrong;"
            " end with 'mean' or 'secure_sum'"
        )


@final
@dataclass(frozen=True)
class ExactSum:
    """One exact sum over the parties; the clients and the server construct it with the same arguments.

    *Guarantees*: the result is the sum of the parties' vectors, up to rounding in the last digits and the plan's DP noise.
    With noise, each vector is first clipped to the plan's clip norm.

    Args:
        aggregation: the plan's aggregation.
        round: the index of this sum, unique within the run.
        size: the length of the vector.
        parties: the number of invited parties.
        quorum: the minimum number of responses.
        seconds: the timeout.
        largest: a strict upper bound on the magnitude of each party's values.
        told: the public state that the sum is bound to, including that of the pipeline's stages. A server that sent
            different values to different parties cannot unmask their secure sum.
        precision: the number of bits below ``largest`` that a secure sum keeps.
        integers: whether all values are integers.
        has_noise: whether those integers include the party's share of DP noise.
        may_omit_recovery: whether SecAgg may omit its dropout recovery if the quorum needs every party. It then takes two
            round trips instead of five. A sum with session keys never has that recovery.
    """

    aggregation: Aggregation[Any, Any]
    round: int
    size: int
    parties: int
    quorum: int
    seconds: float
    largest: float
    told: StageState
    precision: int = field(default=PRECISION_BITS, kw_only=True)
    integers: bool = field(default=False, kw_only=True)
    has_noise: bool = field(default=False, kw_only=True)
    may_omit_recovery: bool = field(default=False, kw_only=True)

    async def contribute(self, me: Party, to: str, vector: Array) -> None:
        """Contribute this party's vector, float64 of shape (size,).

        Raises:
            DataError: a value is too large, or the vector exceeds the clip norm of a plan without DP noise.
        """
        if self._integer_pipeline is not None:
            from hansa.aggregation.secure.integer_sum import Integers  # it imports cryptography

            check_magnitudes(vector, self.largest)
            integers = Integers(vector, self.has_noise)
            await self._integer_pipeline.contribute(me, to, self._make_context(me), integers, NOTHING)
            return

        if self._encoding is not None:
            # A secure sum divides its input by the clip norm, so this passes the limbs to it unscaled.
            vector = self._encoding.encode(vector) * self._clip_norm

        # Under DP the pipeline clips, because an error would reveal the exact norm.
        if math.isfinite(self._clip_norm) and not is_noisy(self.aggregation):
            _require_unclipped(vector, self._clip_norm)

        update = Update(Tensor(vector), self._weight, {})
        await self.aggregation.contribute(me, to, self._make_context(me), update, NOTHING)

    async def collect(
        self, me: Party, parties: Sequence[str], state: StageState
    ) -> tuple[Array, list[str], StageState]:
        """Return the sum, its contributors, and the pipeline's state for the next round."""
        dtype = "float64" if self._integer_pipeline is None else "int64"
        request = CollectRequest(
            invited=dict.fromkeys(parties, self.round),
            deadline=me.now() + self.seconds,
            quorum=self.quorum,
            enough=len(parties),
            size=self._length,
            dtype=dtype,
            occasion=self._make_context(me),
            cohort=len(parties),
        )
        aggregation = self._integer_pipeline or self.aggregation
        collected = await aggregation.collect(me, request, state)

        contributors = set(collected.contributors)
        ordered_contributors = [name for name in parties if name in contributors]
        return self._recover_sum(collected.value), ordered_contributors, collected.memory

    def compute_noise_variance(self, me: Party, contributors: int, *, cohort: int = 0) -> float | None:
        """Return the variance of the plan's DP noise on an element of the sum; None if a stage does not declare its own.

        ``cohort`` is the number of invited clients, if those are not all.
        """
        variance = 0.0
        for stage in filter(is_mechanism, stages(self.aggregation)):
            compute_variance = get_stage_facts(stage).compute_noise_variance
            if compute_variance is None:
                return None

            context = structs.replace(self._make_context(me), cohort=cohort or len(me.roster["client"]))
            honest = self.aggregation.count_honest(context)
            variance += find_clip_norm(self.aggregation) ** 2 * compute_variance(self.size, contributors, honest)
        return variance

    @cached_property
    def _integer_pipeline(self) -> Pipeline | None:
        """The plan's pipeline without its clipping, if that leaves a SecAgg that can sum the values as ``int64``."""
        pipeline = self.aggregation
        if not (self.integers and isinstance(pipeline, Pipeline) and pipeline.is_secure):
            return None

        from hansa.aggregation.secure.secagg import SecureSum  # it imports cryptography

        may_overflow = self.parties * self.largest > 2.0**63
        if may_overflow or not all(isinstance(stage, Clip | SecureSum) for stage in pipeline.parts):
            return None
        return pipeline.without_stages

    @cached_property
    def _encoding(self) -> LimbEncoding | None:
        """The limb encoding that makes a secure sum exact; None for plaintext, integer and noisy sums."""
        if not self._is_exact_and_secure or self._integer_pipeline is not None:
            return None

        from hansa.aggregation.secure.secure_sum_base import SecureSumBase  # it imports cryptography

        secure_sums = [stage for stage in stages(self.aggregation) if isinstance(stage, SecureSumBase)]
        bits = secure_sums[0].bits if secure_sums else _DEFAULT_WORD_BITS
        return LimbEncoding(self.size, self.parties, bits, self.largest, precision=self.precision)

    @cached_property
    def _is_exact_and_secure(self) -> bool:
        """Whether the sum is secure and has no DP noise, so that its quantization error must be avoided."""
        return self.aggregation.is_secure and not is_noisy(self.aggregation)

    @property
    def _length(self) -> int:
        """The length of the vector that the pipeline sums."""
        return self.size if self._encoding is None else self._encoding.length

    @cached_property
    def _weight(self) -> float:
        """Every party's weight. A secure sum divides it by ``max_weight``, and a quotient below 1 would lose bits."""
        return max(get_stage_facts(stage).max_weight or 1.0 for stage in stages(self.aggregation))

    @cached_property
    def _clip_norm(self) -> float:
        """The plan's clip norm, or infinity."""
        bound = self.aggregation.bound if isinstance(self.aggregation, Pipeline) else None
        return math.inf if bound is None else bound

    @cached_property
    def _placeholder(self) -> Params:
        """What stands for the model in the round context, since a sum has none."""
        if self._is_exact_and_secure:
            # Every party hashes the context's model, and no stage needs its shape, so a single number is enough.
            return _wrap_length(self._length)
        return Params(np.zeros(self._length), Layout(("sums",), ((self._length,),), "float64"))

    def _make_context(self, me: Party) -> RoundContext:
        """Return the round context that the pipeline expects."""
        # The number of parties sets the radix of the limbs. A party that was told another number would contribute at
        # another scale, by which the server could separate its values. The usual number needs no entry.
        told = self.told
        if self._encoding is not None and self.parties != len(me.roster.get("client", ())):
            told = {**told, "parties": Tensor(np.array([self.parties], np.int64))}

        needs_every_party = self.quorum >= self.parties
        if self.may_omit_recovery and needs_every_party and self._is_exact_and_secure:
            told = {**told, NO_RECOVERY: Tensor(np.ones(1, np.int64))}

        return RoundContext(
            round=self.round,
            agreement=me.agreement,
            params=self._placeholder,
            seconds=self.seconds,
            quorum=self.quorum,
            scalars=(),
            told=told,
        )

    def _recover_sum(self, value: Mean[Any] | Noised) -> Array:
        """Return the sum of the parties' vectors from the pipeline's mean; the inverse of :meth:`contribute`."""
        mean = get_mean(value)
        if self._integer_pipeline is not None:
            return mean.delta  # The integer pipeline does not divide.

        if mean.share:  # each party's weight in the mean is known
            total = mean.delta / mean.share
        else:
            total = mean.delta * (mean.weight / self._weight)

        if self._encoding is None:
            return total
        return self._encoding.decode(total / self._clip_norm)


@lru_cache(maxsize=256)
def _wrap_length(length: int) -> Params:
    return Params.of({"length": np.array([length])}, dtype="float64")


def _require_unclipped(vector: Array, bound: float) -> None:
    """Check that the plan's clipping would leave a party's vector unchanged.

    Raises:
        DataError: its norm exceeds the clip norm.
    """
    norm = float(np.linalg.norm(vector))
    if norm > bound * (1 + 1e-9):
        raise DataError(
            f"this party's sums have norm {norm:.3g}, above the plan's clip norm of {bound:g}; raise clip_norm"
        )
