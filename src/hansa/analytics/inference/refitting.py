"""What the search for knots and the likelihood-ratio tests need of a regression, which expands to them."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Self

from hansa.analytics.exclusions import ExclusionRule
from hansa.analytics.formulas.parser import Term
from hansa.analytics.formulas.splines import Spline
from hansa.analytics.query import Query


class Refittable(Query):
    """A regression that can be fitted with other knots, or with fewer terms."""

    likelihood_ratio_tests: tuple[str, ...]

    @abstractmethod
    def vary(
        self,
        *,
        knots: Mapping[str, list[float]] | None = None,
        omitted: frozenset[Term] | None = None,
        exclusions: Sequence[ExclusionRule] = (),
    ) -> Self:
        """Return this query with the knots that a search has found, or without some terms but on the same rows.

        For the latter, it needs the ``exclusions`` of the full model's fit.
        """

    @abstractmethod
    def list_open_splines(self) -> list[Spline]:
        """Return the splines for which the formula leaves some knots to the pooled quantiles."""

    @abstractmethod
    def accepts_knots(self, knots: Mapping[str, Sequence[float]]) -> bool:
        """Return whether these are valid knots for each of :meth:`list_open_splines`."""

    @abstractmethod
    def find_tested_terms(self, test: str) -> frozenset[Term]:
        """Return the terms that one of ``likelihood_ratio_tests`` leaves out: those it names, and those that contain one.

        Raises:
            ConfigError: it names something that the model lacks.
        """

    @property
    @abstractmethod
    def has_coefficients(self) -> bool:
        """Whether there is anything to estimate."""
