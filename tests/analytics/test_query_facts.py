"""Queries declare the facts that earlier releases read from their attributes, and plugins need not declare any."""

from dataclasses import dataclass, replace

import pytest

from hansa import analytics
from hansa._compat.facts.queries import derive_query_facts
from hansa.analytics import QueryFacts
from hansa.analytics.options import Groupable, Weightable
from hansa.core.query_facts.lookup import get_query_facts
from tests.reporting.queries import QUERIES

BUILT_IN = [
    *(query for query, _ in QUERIES.values()),
    analytics.Regression(formula="log(y) ~ a * C(b) + ns(c, 3)", cluster="ward"),
    analytics.Regression(("a", "b"), "y", "poisson", exposure="years", offset="base"),
    analytics.Regression(("a", "b"), "y", likelihood_ratio_tests=("a",)),
    analytics.Statistics(("a", "b")).leave_out("a"),
    analytics.Cox(("a",), "days", event="died", entry="start", strata=("site", "ward")),
    analytics.Survival("days", (1.0, 2.0), event="died", by="arm", entry="start", strata=("site", "ward")),
    analytics.Balance("arm", ("a",), outcome="y"),
    analytics.DataQuality(("a",)),
    analytics.Validation(analytics.Regression(("a",), "y"), by="site"),
    analytics.Quantiles(("a",), low=(0.0,), high=(1.0,)).adapt_to_noise(),
]


def drop_relaxations(facts):
    """Remove the facts that relax a rule in runs without earlier releases. They must be declared, and are never derived."""
    return replace(facts, list_centred_covariates=None, block_settings=())


@pytest.mark.parametrize("query", BUILT_IN, ids=lambda query: type(query).__name__)
def test_declared_facts_equal_those_that_earlier_releases_derive(query):
    # The columns decide the layout of the sums, so a difference would break a run with a machine of such a release.
    variants = [query]
    if isinstance(query, Groupable):
        variants.append(replace(query, by="group"))
    if isinstance(query, Weightable):
        variants.append(replace(query, weights="weight"))

    for variant in variants:
        for part in (variant, *analytics.Analysis(query=variant).subqueries):
            assert drop_relaxations(get_query_facts(part)) == derive_query_facts(part)


@dataclass(frozen=True)
class Plugin(analytics.Statistics):
    outcome: str = "died"


def test_a_subclass_keeps_the_settings_that_it_adds():
    assert get_query_facts(Plugin(("age",))).analysed_columns == ("age", "died")


def test_a_declaration_of_a_plugin_wins():
    class Declaring(Plugin):
        def facts(self):
            return QueryFacts(analysed_columns=("dose",))

    assert get_query_facts(Declaring(("age",))) == QueryFacts(analysed_columns=("dose",))


@pytest.mark.parametrize("member", [("a",), lambda self: "text", lambda self, topic: None])
def test_unrelated_members_are_ignored(member):
    class Unrelated(Plugin):
        facts = member
        strata = 3

    assert get_query_facts(Unrelated(("age",))).analysed_columns == ("age", "died")


def test_a_delegating_wrapper_has_the_facts_of_its_query():
    inner = analytics.Regression(formula="y ~ log(a)")

    class Wrapper:
        def __getattr__(self, name):
            return getattr(inner, name)

    assert get_query_facts(Wrapper()) == drop_relaxations(inner.facts())
