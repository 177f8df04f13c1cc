"""Federated analytics on a fleet: means and histograms in one round, through the same private reports as training."""

from __future__ import annotations

import math
import unicodedata
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import pairwise
from typing import Any, ClassVar, Final, Literal, final

import numpy as np

from hansa.core.capabilities import ClientWeights, Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.patterns.progress import add_notes
from hansa.core.privacy.threat_model import Harm, Leak, ThreatModel
from hansa.core.protocol import OBSERVER, Aggregation, Progress, Role
from hansa.core.round_notes import make_notes
from hansa.core.tensor import Array
from hansa.device.statistics import Categories, Histogram, Mean, Statistic
from hansa.device.task import Work
from hansa.errors import ConfigError, QuorumNotReached, RunError
from hansa.fleet.protocols.estimates import Estimate, estimate_statistics
from hansa.fleet.protocols.messages import DEVICE
from hansa.fleet.protocols.roles import make_roles
from hansa.fleet.protocols.rounds import ALERT, run_round
from hansa.fleet.protocols.settings import DEVICE_LIMITS, FleetProtocol, FleetTerms
from hansa.fleet.protocols.simulated_devices import check_columns
from hansa.privacy.budget import spent

THREAT_MODEL: Final = ThreatModel(
    "A task can ask only for the measurements that the app gives its SDK, and the SDK bounds and encrypts them itself. A"
    " gateway sees each request's address, token and timing, and which recent runs the device has joined. Whoever serves an"
    " app's code can replace its SDK, which no protocol prevents." + DEVICE_LIMITS,
    reveals=(Leak("a gateway sees each device's address and timing", Harm.SITE),),
)


class FleetAnswer(Message, frozen=True):
    """The result of :class:`FleetStatistics`: the estimates from ``reports`` devices."""

    tag = "hansa.fleet.answer/1"
    discloses = "the means and histograms, with any DP noise, to the owner of the run"
    holds: ClassVar[str] = "answer"

    reports: int
    estimates: list[Estimate]

    def table(self) -> Mapping[str, Array]:
        """Return one row for each estimate. A value that noise dominates is NaN."""
        return {
            "name": np.array([estimate.name for estimate in self.estimates]),
            "bin": np.array([estimate.bin for estimate in self.estimates]),
            "value": np.array([estimate.value for estimate in self.estimates], np.float64),
            "standard_error": np.array([estimate.standard_error for estimate in self.estimates], np.float64),
            "devices": np.array([estimate.devices for estimate in self.estimates]),
        }

    def group_values(self) -> dict[str, dict[str, float]]:
        """Return each mean, and each histogram's shares by bin, under a title. A value that noise dominates is NaN."""
        groups: dict[str, dict[str, float]] = {}
        for estimate in self.estimates:
            title = f"shares of {estimate.name}" if estimate.bin else f"mean of {estimate.name}"
            value = math.nan if estimate.value is None else estimate.value
            groups.setdefault(title, {})[estimate.bin or estimate.name] = value
        return groups

    @property
    def sentences(self) -> list[str]:
        """Return one line for each estimate."""
        lines = [f"{self.reports:,} devices reported. Each counts once, and a standard error covers only the DP noise."]
        for estimate in self.estimates:
            subject = f"share of {estimate.name} {estimate.bin}" if estimate.bin else f"mean of {estimate.name}"
            if estimate.value is None:
                lines.append(
                    f"{subject}: withheld, because too few devices have this measurement to outweigh the noise"
                )
            else:
                lines.append(f"{subject}: {estimate.value:.4g} (standard error {estimate.standard_error:.2g})")
        return lines

    def __str__(self) -> str:
        return "\n".join(self.sentences)


@final
@dataclass(frozen=True, kw_only=True)
class FleetStatistics(FleetProtocol):
    """Compute means and histograms over anonymous devices, with secure aggregation and DP by default.

    An app gives its SDK measurements by name. A simulated device measures the columns of its examples, and their
    ``target``. Every device counts once, with the mean or the distribution of its own values. All statistics share one
    report, so the noise on each grows with the square root of their number.

    >>> protocol = FleetStatistics(population="stations", cohort=500, means={"pm25": (0, 500)}, histograms={"wind": ("N", "S")})
    >>> [statistic.size for statistic in protocol.statistics]
    [2, 3]

    Args:
        means: for each measurement to average, the range to which its values are clamped. The noise grows with its width.
        histograms: for each measurement, the increasing edges of its bins, or its categories.

    The other arguments are those of :class:`~hansa.fleet.protocols.settings.FleetProtocol`.
    """

    means: Mapping[str, tuple[float, float]] = field(default_factory=dict, hash=False)
    histograms: Mapping[str, tuple[float, ...] | tuple[str, ...]] = field(default_factory=dict, hash=False)

    contributes: ClassVar[str] = "measurements"

    def __post_init__(self) -> None:
        FleetProtocol.__post_init__(self)
        if not self.statistics:
            raise ConfigError(
                "FleetStatistics: name a measurement in means or histograms, such as means = { age = [0, 100] }"
            )

    @cached_property
    def statistics(self) -> tuple[Statistic, ...]:
        """What the devices measure."""
        means = [_make_mean(_compose(name), bounds) for name, bounds in self.means.items()]
        histograms = [_make_histogram(_compose(name), bins) for name, bins in self.histograms.items()]
        return (*means, *histograms)

    @property
    def work(self) -> Work:
        """What the task asks of the devices."""
        return Work(model=None, clip_norm=None, statistics=self.statistics, statistics_share=1.0)

    def allows_work(self, work: Work, clip_norm: float) -> bool:
        return work == self.work

    @property
    def planned_rounds(self) -> int:
        return 1

    @property
    def separation(self) -> int:
        return 1

    @property
    def uses(self) -> frozenset[Literal["learner", "aggregation"]]:
        return frozenset(("aggregation",))

    def requirements(self) -> Requirements:
        return Requirements(
            data_options=("missing", "split_by", "test"),
            needs_arrays="reads the columns of each device's examples",
            weights=ClientWeights("uniform"),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        terms = FleetTerms.of(self, aggregation)
        if terms.clip.clip_norm != 1:
            raise ConfigError(
                "FleetStatistics: the ranges and bins bound each report, so clip_norm has no effect; set it to 1"
            )

        server = Role(partial(_serve, self, terms), receives={}, starts=True, saves=FleetAnswer, result=FleetAnswer)
        return make_roles(terms, learner, server)


def _compose(text: str) -> str:
    """Return a text in Unicode NFC, as tables are read. With a decomposed accent, it would match no device's value."""
    return unicodedata.normalize("NFC", text)


def _make_mean(name: str, bounds: tuple[float, float]) -> Mean:
    low, high = bounds
    if not -math.inf < low < high < math.inf:
        raise ConfigError(f"FleetStatistics: the range of {name!r} must be two increasing numbers, not {list(bounds)}")
    return Mean(name, float(low), float(high))


def _make_histogram(name: str, bins: tuple[Any, ...]) -> Histogram | Categories:
    categories = tuple(_compose(item) for item in bins if isinstance(item, str))
    if bins and len(set(categories)) == len(bins):
        return Categories(name, categories)

    are_edges = all(isinstance(item, int | float) and math.isfinite(item) for item in bins)
    if bins and are_edges and all(low < high for low, high in pairwise(bins)):
        return Histogram(name, tuple(float(edge) for edge in bins))

    raise ConfigError(
        f"FleetStatistics: the histogram of {name!r} needs increasing edges or distinct categories, not {list(bins)}"
    )


async def _serve(protocol: FleetStatistics, terms: FleetTerms, me: Party) -> FleetAnswer:
    """Run the server's program, and return the estimates."""
    if isinstance(me.saved, FleetAnswer):
        return me.saved

    if DEVICE in me.roster:
        protocol.forecast(len(me.roster[DEVICE]))
        check_columns(me.data.features, protocol.statistics)

    work = protocol.work
    terms.check_size(work.size)
    outcome = await run_round(terms, me, round=1, previous_round=0, work=work, served=None)
    if ALERT in outcome.notes:
        raise RunError(outcome.notes[ALERT], party=me.name, round=1, remedy="submit the plan again")
    if outcome.total is None:
        raise QuorumNotReached(
            f"the round had {outcome.count} of the {protocol.min_reports} reports that the helper needs",
            party=me.name,
            round=1,
            remedy="lower cohort or raise deadline, and submit the plan again",
        )

    metrics = {**outcome.metrics, "contributors": float(outcome.count)}
    if terms.allowance is not None:
        metrics["epsilon"] = await me.compute(spent, terms.allowance, 1)
        metrics["epsilon_limit"] = terms.allowance.epsilon

    await me.send(OBSERVER, add_notes(Progress(1, metrics), make_notes(outcome.notes)))

    answer = FleetAnswer(outcome.count, estimate_statistics(work, outcome.total, terms.noise_multiplier))
    await me.save(answer)
    return answer
