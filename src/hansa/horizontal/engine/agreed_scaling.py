"""Federated standardization and mean imputation: one exact sum of moments before round 1.

For each numeric column, and for a regression target, a site sends the count n, the sum S and the sum of squares Q of its
training rows. From their totals the server computes

    mean = S / n        std = sqrt(Q / n - mean^2)

and stores them in the model (:mod:`hansa.core.model.scaling`). The sums and this formula are evaluated without rounding, so
a large offset, as of a timestamp, cancels no digits. Sample weights are not applied, and one-hot features are not scaled.

*Disclosure*: with ``secure_sum`` the server learns the totals, and with ``mean`` each site's moments. Everyone who gets the
model learns the means and standard deviations, and which columns have empty cells. A site sends zeros for a column that fails its output checker, so a total may
come from a single site. No noise covers any of this, and a plan with differential privacy never asks for it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, Final, final

import numpy as np

from hansa.aggregation.statistics.exact_sum import ExactSum, make_summation
from hansa.aggregation.statistics.wide_sums import LIMBS, sum_squares_to_limbs, sum_to_limbs, to_fraction
from hansa.core.disclosure.supports import Variation
from hansa.core.examples import Examples, LocalData, Shard
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.model.scaling import UNSCALED, Scaling, fill_gaps
from hansa.core.params import Params
from hansa.core.party import Party, broadcast, get_initial_model
from hansa.core.protocol import NOTHING, Aggregation, Protocol, Role, Withdraw, sent_by
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.terms import Terms, share_of
from hansa.data.signature.affine import list_columns
from hansa.errors import PolicyRefused, join_names

_SAMPLE_SIZE: Final = 30
"""The number of clients that stand for a larger population, unless the plan's cohort is larger still."""
_LARGEST: Final = 2.0**40
"""A bound on a site's counts and limbs."""
_ROUNDING_NOISE: Final = 2.0**-46
"""A column is constant if its standard deviation is at most this fraction of its mean."""

# A column's row of the sum. A hub does not know the sites' codebooks, so they also say whether the column lacks a scale, and
# which fill value is declared for it.
_LACKS_SCALE, _HAS_FILL, _HAS_GAPS, _COUNT = range(4)
_SUM, _SQUARES, _FILL = (slice(4 + index * LIMBS, 4 + (index + 1) * LIMBS) for index in range(3))
_WIDTH: Final = 4 + 3 * LIMBS


class MomentsTask(Message, frozen=True):
    """The invitation to the sum of moments. Its parameters follow from the plan and the roster."""

    tag = "hansa.moments-task/1"
    discloses = (
        "nothing; a party answers with the count, sum and sum of squares of each numeric column of its training rows,"
        " and whether it has empty cells, through the plan's aggregation"
    )

    round: int = 0


@final
@dataclass(frozen=True)
class ScalingAgreement:
    """Both sides of the agreement that a protocol's :attr:`~hansa.core.protocol.Protocol.scaling_request` asks for."""

    protocol: Protocol
    learner: Learner
    aggregation: Aggregation[Any, Any]

    def extend_roles(self, roles: Mapping[str, Role]) -> Mapping[str, Role]:
        """Return the roles ``server`` and ``client`` of the horizontal engine, with the messages of the agreement."""
        if not self.protocol.scaling_request.reads_rows:
            return roles

        server = roles["server"]
        client = roles["client"]
        contributions = make_summation(self.aggregation, self.protocol.terms()).messages
        return {
            "server": replace(server, receives={**server.receives, **sent_by("client", kinds=contributions)}),
            "client": replace(
                client,
                program=replace(client.program, agreement=self),  # type: ignore[type-var]
                receives={**client.receives, MomentsTask: ("server",)},
                invitations=(*client.invitations, MomentsTask),
            ),
        }

    async def make_model(self, me: Party, clients: Sequence[str], rng: Key) -> tuple[Params, dict[str, str]]:
        """Return the run's initial model with its scaling, and notes for the record of round 0."""
        request = self.protocol.scaling_request
        example = fill_gaps(me.data.test) if request.reads_rows else me.data.test
        params = get_initial_model(me, self.learner, rng, example)
        if params.layout.scaling or isinstance(example, LocalData) or len(example.shape) != 1:
            return params, {}

        # A model that is trained further must keep the units in which it has learned.
        is_fresh = "model" not in me.inputs
        scaling = Scaling()
        if request.reads_rows:
            totals = await self._collect(me, clients, example.shape[0])
            scaling = _compute_scaling(totals, request.standardizes and is_fresh, request.imputes)
        if request.target != UNSCALED and is_fresh and example.base[1].dtype.kind == "f":
            scaling = scaling._replace(target=request.target)

        if not scaling.mean.size and scaling.target == UNSCALED:
            return params, {}
        return scaling.attach(params), _describe_hidden(scaling, me.data.features)

    async def contribute(self, me: Party, server: str) -> None:
        """Send this site's moments."""
        request = self.protocol.scaling_request
        with_target = request.standardizes and request.target == UNSCALED and hasattr(self.learner, "rescale_outputs")
        try:
            moments = _compute_moments(me.data, with_target)
            await self._make_sum(me, me.data.train.shape[0]).contribute(me, server, moments.ravel())
        except Exception as error:
            await me.send(server, Withdraw(0, type(error).__name__))
            raise

    async def _collect(self, me: Party, clients: Sequence[str], features: int) -> Array:
        """Return the total of the clients' :func:`_compute_moments`."""
        exact_sum = self._make_sum(me, features)
        candidates = self.protocol.terms().named or clients
        sample = me.rng("moments").generator().choice(len(candidates), exact_sum.parties, replace=False)
        invited = [candidates[index] for index in sorted(sample.tolist())]

        await broadcast(me, invited, MomentsTask())
        totals, _, _ = await exact_sum.collect(me, invited, NOTHING)
        return np.rint(totals).reshape(-1, _WIDTH)

    def _make_sum(self, me: Party, features: int) -> ExactSum:
        terms = self.protocol.terms()
        trainers = len(me.roster["client"]) - self.protocol.evaluation.n_held_out  # type: ignore[attr-defined]
        parties = len(terms.named) if terms.named else min(trainers, max(terms.cohort or 0, _SAMPLE_SIZE))
        return ExactSum(
            aggregation=make_summation(self.aggregation, Terms(1, terms.timeout, parties, terms.quorum)),
            round=0,
            size=(features + 1) * _WIDTH,
            parties=parties,
            quorum=share_of(parties, terms.quorum) if self.aggregation.is_secure else 1,
            seconds=terms.timeout or math.inf,
            largest=_LARGEST,
            told=NOTHING,
            integers=True,
        )


def _compute_moments(shard: Shard, with_target: bool) -> Array:
    """Return a site's integers, one row for each feature and a last one for the target; zeros if its data is no table."""
    train = shard.train.drop_zero_weights()
    moments = np.zeros((train.shape[0] + 1, _WIDTH))
    recipe = shard.recipe
    if recipe is None or "reading" not in recipe:
        return moments

    x = train.x
    is_standardized = "mean" in recipe or "parties" in recipe
    for column in () if is_standardized else list_columns(recipe):
        row = moments[column.start]
        mean = column.code.get("mean", 0.0)
        std = column.code.get("deviation", 1.0)
        if (mean, std) == UNSCALED and (column.is_ordinal or not column.categories):
            row[:] = _sum_column(x[:, column.start], train, shard)

        row[_HAS_GAPS] = np.isnan(x[:, column.start]).any()
        if not column.categories and ("fill" in column.code or (mean, std) != UNSCALED):
            row[_HAS_FILL] = 1
            row[_FILL] = sum_to_limbs(np.array([(column.code.get("fill", mean) - mean) / std]))

    if with_target and train.y.dtype.kind == "f" and train.y.ndim == 1:
        moments[-1] = _sum_column(train.y, train, shard)
    return moments


def _sum_column(values: Array, train: Examples, shard: Shard) -> Array:
    """Return the row of a column that lacks a scale, with the moments that the site's output checker releases."""
    values = values.astype(np.float64)
    present = values[~np.isnan(values)]
    row = np.zeros(_WIDTH)
    row[_COUNT] = len(present)
    row[_SUM] = sum_to_limbs(present)
    row[_SQUARES] = sum_squares_to_limbs(present)

    if shard.output_checker is not None:
        support: Variation[Any] = Variation(
            name="column", covers=("moments",), labels=("column",), values=lambda _: values[:, None], is_required=False
        )
        try:
            row[:] = shard.output_checker.release({"moments": row[None]}, [support], train).sums["moments"]
        except PolicyRefused:  # the site is too small for exact statistics, but it may still train
            row[:] = 0

    row[_LACKS_SCALE] = 1
    return row


def _compute_scaling(totals: Array, standardizes: bool, imputes: bool) -> Scaling:
    """Return the scaling for the total of the sites' moments. A column without a known spread is hidden from the model."""
    if not totals.any():
        return Scaling()

    mean, std, fill = np.array([_read_column(row) for row in totals]).T
    if not standardizes:
        mean[:], std[:] = UNSCALED
    if not imputes:
        fill[:] = np.nan

    target = (mean[-1], std[-1] if math.isfinite(std[-1]) else 1.0)
    return Scaling(mean[:-1], std[:-1], fill[:-1], target, has_gaps=totals[:-1, _HAS_GAPS] > 0)


def _read_column(row: Array) -> tuple[float, float, float]:
    """Return the mean, standard deviation and fill value of one row of the total."""
    count = max(int(row[_COUNT]), 1)
    mean = to_fraction(row[_SUM]) / count
    std = math.sqrt(max(to_fraction(row[_SQUARES]) / count - mean**2, Fraction()))
    if std <= _ROUNDING_NOISE * abs(mean):
        std = math.inf if row[_LACKS_SCALE] else 1.0

    fill = to_fraction(row[_FILL]) / int(row[_HAS_FILL]) if row[_HAS_FILL] else mean
    return float(mean), std, float(fill)


def _describe_hidden(scaling: Scaling, features: Sequence[str]) -> dict[str, str]:
    """Return a note that names the features which the model ignores, or numbers them if the server has no names."""
    hidden = np.flatnonzero(np.isinf(scaling.std)).tolist()
    if not hidden:
        return {}

    names = join_names([repr(features[index]) if features else f"feature {index + 1}" for index in hidden])
    return {
        "scaling": f"the model ignores {names}, in which too few of any site's rows differ; to use such a column, give it a"
        " mean and a std in the codebook"
    }
