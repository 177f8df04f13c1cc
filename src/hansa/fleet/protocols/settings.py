"""The settings that all fleet protocols have, and the terms that follow from them and from the plan's aggregation."""

from __future__ import annotations

import math
import re
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, final

from msgspec import structs

from hansa.aggregation.clipping import Clip
from hansa.aggregation.dp.dp_ftrl import DPFTRL
from hansa.aggregation.dp.gaussian import Gaussian
from hansa.aggregation.secure.helper_sum import HelperSum
from hansa.aggregation.weighted_mean import WeightedMean
from hansa.config import schema, validation
from hansa.config.schema import ASIDE
from hansa.config.settings import coerce_fields
from hansa.core.party import Party
from hansa.core.pipeline import stages
from hansa.core.pipeline_typing import compose
from hansa.core.privacy.allowance import Allowance
from hansa.core.privacy.construction import PINE
from hansa.core.privacy.events import is_mechanism
from hansa.core.protocol import Aggregation, FleetFacts, Protocol, ProtocolFacts
from hansa.core.terms import Terms, share_of
from hansa.crypto.zk.field32 import MODULUS
from hansa.crypto.zk.pine import MAX_NORM_BOUND, choose_chunk_lengths
from hansa.device.policy import DEFAULT_PERIOD_DAYS, DEFAULT_TOTAL_EPSILON
from hansa.device.report import get_rounding_margin
from hansa.device.task import NormProof, Privacy, Work
from hansa.errors import ConfigError
from hansa.fleet.protocols.messages import DEVICE, RECOVERY_SECONDS
from hansa.privacy.accountant import account, reduce_to_gaussian
from hansa.privacy.budget import PrivacyBudget

DEFAULT_BUDGET: Final = PrivacyBudget(epsilon=8.0, delta=1e-8)
"""The budget of a plan that sets neither one nor a noise stage. Its delta is small enough for millions of devices."""
DEVICE_LIMITS: Final = (
    f" ε covers one run. Unless the app sets other limits, its SDK allows ε = {DEFAULT_TOTAL_EPSILON:g} for all runs in any"
    f" {DEFAULT_PERIOD_DAYS:g} days, so **the budget renews**, and data that stays on a device for longer is revealed further."
    " A device that declines a task tells the gateway why, for example that it has no data or no budget left."
)
"""What the threat model of every fleet protocol says about a device's budget."""

_POPULATION_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}")
_DEFAULT_CLIP_NORM: Final = 1.0
_DELTA_WITHOUT_BUDGET: Final = 1e-5
"""The delta at which every privacy statement accounts for a noise stage without a budget."""
_NOISE_HEADROOM: Final = 50
"""The room in a fixed-point sum for the noise, in standard deviations of a round's fresh noise."""
_MIN_ROUNDING_MARGIN: Final = 0.5


@dataclass(frozen=True, kw_only=True)
class FleetProtocol(Protocol):
    """The settings common to the protocols that run on a fleet of devices.

    Args:
        population: the name under which the devices check in, such as ``"keyboards"``.
        cohort: the number of reports at which a round ends.
        over_selection: the gateways hand the task to this multiple of ``cohort``, since some devices never report. They hand
            out more while the round does not fill.
        deadline: the seconds after which a round ends with the minimum batch. With fewer reports, it stays open.
        quorum: the minimum batch size, as a fraction of the cohort. The helper releases no smaller sum.
        differential_privacy: whether a plan without ``[privacy]`` and without a noise stage gets the budget ε = 8, δ = 1e-8.
            Devices join a run without DP only if their app allows it.
        verify_norms: whether each report carries a proof (PINE) that its norm is in bounds, without which one faulty device
            can outweigh its cohort.
        allowance: the privacy budget. It is set from the plan's budget and never appears here in a plan file.
    """

    population: str
    cohort: int
    over_selection: float = 1.3
    deadline: float = 600.0
    quorum: float = 0.8
    differential_privacy: bool = True
    verify_norms: bool = True
    allowance: Allowance | None = field(default=None, repr=False, metadata={ASIDE: True})

    def __post_init__(self) -> None:
        coerce_fields(self)
        name = type(self).__name__
        if not _POPULATION_PATTERN.fullmatch(self.population):
            raise ConfigError(
                f"{name}: population is part of a URL, so it must be at most 63 lowercase letters, digits, '-' and '_',"
                f" not {self.population!r}"
            )

        validation.count(f"{name}.cohort", self.cohort)
        validation.positive(f"{name}.deadline", self.deadline)
        if not 1 <= self.over_selection < math.inf:
            raise ConfigError(f"{name}: over_selection must be at least 1, not {self.over_selection}")
        if not 0 < self.quorum <= 1:
            raise ConfigError(f"{name}: quorum must be a fraction of the cohort in (0, 1], not {self.quorum}")
        if self.min_reports < 2:
            raise ConfigError(f"{name}: a sum of one report would reveal it; raise the cohort or the quorum")

    @property
    @abstractmethod
    def planned_rounds(self) -> int:
        """The number of rounds, unless the privacy budget ends the run earlier."""

    @property
    @abstractmethod
    def separation(self) -> int:
        """The minimum separation, in rounds, between a device's participations."""

    @abstractmethod
    def allows_work(self, work: Work, clip_norm: float) -> bool:
        """Return whether this is what the plan asks of devices, for whichever model the work has."""

    @property
    def most_rounds(self) -> int:
        """The number of rounds, capped by the privacy budget."""
        if self.allowance is None:
            return self.planned_rounds
        return min(self.planned_rounds, self.allowance.rounds)

    @property
    def min_reports(self) -> int:
        """The minimum batch size."""
        return share_of(self.cohort, self.quorum)

    @property
    def turns(self) -> int:
        """The number of consecutive rounds that need different devices."""
        return min(self.separation, self.most_rounds)

    @property
    def min_devices(self) -> int:
        """The number of devices that a run needs if every round ends with its minimum batch."""
        return self.min_reports * self.turns

    @property
    def recommended_devices(self) -> int:
        """The number of devices that a run needs if every invited device reports, even too late, and then rests."""
        return share_of(self.cohort, self.over_selection) * self.turns

    @property
    def skips_rounds(self) -> bool:
        """Whether the run goes on after a round with too few reports."""
        return False

    @property
    def waits_for_quorum(self) -> bool:
        """Whether a round stays open past its deadline until it has the minimum batch.

        A device spends its budget when it reports, so discarding a small batch would waste that.
        """
        return True

    def get_closing_timeout(self, me: Party) -> float:
        """Return the seconds for which the server and the gateways wait for the helper to close a round."""
        # A simulation invites its devices only once, and so has nobody to wait for.
        waits = self.waits_for_quorum and DEVICE not in me.roster
        return math.inf if waits else self.deadline + RECOVERY_SECONDS

    def terms(self) -> Terms:
        return Terms(
            rounds=self.most_rounds,
            timeout=self.deadline,
            cohort=self.cohort,
            quorum=self.quorum,
            sampling="turns",
            skips=self.skips_rounds,
            min_parties=0,
            device_separation=self.separation,
        )

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            lowest_quorum=self.quorum,
            cohort=self.cohort,
            over_selection=self.over_selection,
            constructions=(PINE,) if self.verify_norms else None,
            fleet=FleetFacts(population=self.population, uses_dp=self.differential_privacy),
        )

    def within(self, allowance: Allowance | None) -> FleetProtocol:
        """Return a copy that enforces this privacy budget."""
        return replace(self, allowance=allowance)

    def fill_defaults(self, aggregation: Aggregation[Any, Any], privacy: Any) -> Mapping[str, Any]:
        """Return the aggregation with clipping and secure aggregation, and the default budget if the plan has no DP."""
        parts = [HelperSum() if _is_plain_mean(stage) else stage for stage in stages(aggregation)]
        if isinstance(parts[0], HelperSum):
            parts.insert(0, Clip(_DEFAULT_CLIP_NORM))
        _check_stages(self, parts)

        has_dp = privacy is not None or any(map(is_mechanism, parts))
        if has_dp and not self.differential_privacy:
            raise ConfigError(
                f"{type(self).__name__}: differential_privacy = false contradicts the plan's [privacy] table or noise stage;"
                " remove one of them"
            )
        _, secure_sum, *_ = parts
        if secure_sum.server_noise and not self.differential_privacy:
            raise ConfigError(
                f"{type(self).__name__}: differential_privacy = false contradicts server_noise; remove one of them"
            )
        if self.differential_privacy and not has_dp:
            privacy = DEFAULT_BUDGET

        return {"aggregation": compose(parts), "privacy": privacy}

    def forecast(self, parties: int) -> str:
        """Check that a simulation with this many devices can fill its rounds."""
        needed = self.min_devices
        if parties < needed:
            requirement = f"a round needs {self.min_reports} reports"
            remedy = "Lower cohort"
            if needed > self.min_reports:
                requirement += f", and a device reports once in {self.separation} rounds"
                remedy += " or min_separation"
            if parties >= self.min_reports:
                remedy += f", for example to min_separation = {max(parties // self.cohort, 1)}"

            raise ConfigError(
                f"{type(self).__name__}: {requirement}, which takes {needed} devices; the data has {parties}. {remedy}"
            )

        # A simulation shares its devices out among the rounds, whereas a gateway takes them as they come.
        if parties < self.cohort * (self.turns - 1) + self.min_reports:
            return (
                f"warning: a deployment with only {parties:,} devices can stall, because its first rounds use them up;"
                " lower cohort or min_separation"
            )
        return ""


def _is_plain_mean(stage: object) -> bool:
    return stage in (WeightedMean(), WeightedMean("uniform"))


def _check_stages(protocol: FleetProtocol, parts: list[Any]) -> None:
    """Check that the aggregation has only the stages that devices and the helper carry out."""
    kinds = [type(part) for part in parts]
    if kinds in ([Clip, HelperSum], [Clip, HelperSum, Gaussian], [Clip, HelperSum, DPFTRL]):
        return

    names = ", ".join(schema.display_name(kind) for kind in kinds)
    raise ConfigError(
        f"{type(protocol).__name__}: devices cannot run the aggregation {names}; write clip and helper_sum, optionally"
        " followed by gaussian or dp_ftrl"
    )


@final
@dataclass(frozen=True)
class FleetTerms:
    """What every party of a fleet derives from its own copy of the plan."""

    protocol: FleetProtocol
    aggregation: Aggregation[Any, Any]
    clip: Clip
    secure_sum: HelperSum
    noise: Gaussian | DPFTRL | None

    @staticmethod
    def of(protocol: FleetProtocol, aggregation: Aggregation[Any, Any]) -> FleetTerms:
        """Return the terms of a plan with this protocol and aggregation."""
        completed = protocol.fill_defaults(aggregation, privacy=None)["aggregation"]
        clip, secure_sum, *noise = stages(completed)
        return FleetTerms(protocol, completed, clip, secure_sum, noise[0] if noise else None)

    @property
    def noise_multiplier(self) -> float:
        """The standard deviation of a round's fresh noise on the sum of the unit vectors; 0 without DP."""
        if self.noise is None:
            return 0.0

        n_draws = 2 if self.secure_sum.server_noise else 1
        return self.noise.noise_multiplier * math.sqrt(n_draws)

    @property
    def summands(self) -> int:
        """The number of unit vectors for which a 32-bit sum has room: the cohort's, and those for the noise."""
        needed = self.protocol.cohort + math.ceil(_NOISE_HEADROOM * self.noise_multiplier)
        if not self.protocol.verify_norms:
            return needed

        # The proofs' prime is a little below 2^32, and the scale is their norm bound.
        return max(needed * 2**32 // MODULUS + 1, (2**31 - 1) // MAX_NORM_BOUND)

    def describe_proof(self, size: int) -> NormProof | None:
        """Return the proof that a report of ``size`` elements must carry, if any."""
        return NormProof(*choose_chunk_lengths(size)) if self.protocol.verify_norms else None

    @cached_property
    def allowance(self) -> Allowance | None:
        """The plan's budget, or else what its noise stage spends in the planned rounds; None without DP."""
        if self.protocol.allowance is not None or self.noise is None:
            return self.protocol.allowance

        # A fleet's accounting has no amplification by sampling, so the size of the population does not enter it.
        population = 1
        terms = self.protocol.terms()
        guarantee = self.noise.guarantee()
        whole_run = terms.event(guarantee, population=population)
        one_round = structs.replace(terms, rounds=None).event(guarantee, population=population)

        return Allowance(
            epsilon=account(whole_run, _DELTA_WITHOUT_BUDGET).epsilon,
            delta=_DELTA_WITHOUT_BUDGET,
            release=one_round,
            rounds=self.protocol.most_rounds,
            population=population,
            separation=self.protocol.separation,
        )

    @cached_property
    def privacy(self) -> Privacy:
        """The terms that every task states."""
        protocol = self.protocol
        epsilon = None
        delta = None
        mu = None
        if self.allowance is not None:
            delta = self.allowance.delta
            whole_run = self.allowance.after(protocol.most_rounds)
            epsilon = account(whole_run, delta).epsilon

            # The bound is rounded up, so that a helper that restarts on another machine writes the same task. Rounding
            # must not take it past the budget, or an app whose limit equals the budget would refuse the run.
            epsilon = min(math.ceil(epsilon * 1000) / 1000, self.allowance.epsilon)

            gaussian = reduce_to_gaussian(whole_run)
            if gaussian is not None:
                mu = math.ceil(1e6 * math.sqrt(gaussian.count) / gaussian.multiplier) / 1e6

        return Privacy(
            epsilon=epsilon,
            delta=delta,
            min_separation=protocol.separation,
            max_participations=math.ceil(protocol.most_rounds / protocol.separation),
            min_reports=protocol.min_reports,
            has_independent_helper=self.secure_sum.independent_helper,
            mu=mu,
        )

    def check_size(self, size: int) -> None:
        """Check that 32 bits can hold a sum of reports with ``size`` elements, without drowning each in rounding errors.

        Raises:
            ConfigError: they cannot.
        """
        if get_rounding_margin(self.summands, size, self.protocol.verify_norms) < _MIN_ROUNDING_MARGIN:
            remedy = "set verify_norms = false" if self.protocol.verify_norms else "lower the cohort"
            raise ConfigError(
                f"{type(self.protocol).__name__}: a 32-bit sum is too coarse for {self.protocol.cohort:,} reports of"
                f" {size:,} numbers; {remedy}, or freeze a part of the model"
            )
