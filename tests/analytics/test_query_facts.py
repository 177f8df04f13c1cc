"""A user's query need not declare facts."""

import copy
from dataclasses import dataclass, replace

import pytest

from hansa import analytics
from hansa.analytics import QueryFacts
from hansa.analytics.options import Groupable, Weightable
from hansa.core.query_facts.lookup import get_query_facts
from hansa.errors import ConfigError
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
    """Remove the facts that relax a rule. They must be declared, and are never inherited."""
    return replace(facts, list_centred_covariates=None, block_settings=())


@pytest.mark.parametrize("query", BUILT_IN, ids=lambda query: type(query).__name__)
def test_a_subclass_inherits_all_facts_that_relax_no_rule(query):
    variants = [query]
    if isinstance(query, Groupable):
        variants.append(replace(query, by="group"))
    if isinstance(query, Weightable):
        variants.append(replace(query, weights="weight"))

    for variant in variants:
        subclass = copy.copy(variant)
        object.__setattr__(subclass, "__class__", type("Subclass", (type(variant),), {"__module__": __name__}))
        inherited = get_query_facts(subclass)
        declared = drop_relaxations(variant.facts())

        assert replace(inherited, list_covariates=None) == replace(declared, list_covariates=None)
        assert (inherited.list_covariates is None) == (declared.list_covariates is None)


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


def test_a_query_without_a_base_class_has_its_usual_settings():
    @dataclass(frozen=True)
    class Own:
        columns: tuple[str, ...] = ("age", "dose")
        by: str = "ward"

    expected = QueryFacts(analysed_columns=("age", "dose", "ward"), listed_columns=("age", "dose"), group_column="ward")
    assert get_query_facts(Own()) == expected


def test_columns_that_the_policy_would_not_see_are_rejected():
    class Hiding(Plugin):
        formula_columns = ("income",)

    with pytest.raises(ConfigError, match="'formula_columns', which Hansa does not read"):
        get_query_facts(Hiding(("age",)))
