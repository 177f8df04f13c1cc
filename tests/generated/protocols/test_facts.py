"""Each protocol declares what its settings say, and a plugin of an earlier release gets its facts from its attributes."""

from dataclasses import dataclass, replace

import pytest
from msgspec import structs

import hansa as hs
from hansa import plan as plans
from hansa._compat.facts.protocols import derive_protocol_facts
from hansa.algorithms import Synchronous
from hansa.cli.local.simulate import TABLES
from hansa.config import schema
from hansa.core.message import encode
from hansa.core.protocol import BatchFacts, Protocol, ProtocolFacts, get_protocol_facts
from hansa.core.protocol.role import find_row_dependence
from hansa.deployment.store.tables.runs import decode_description
from hansa.deployment.wire.plan_summary import summary_of
from hansa.deployment.wire.worker_messages import Described
from hansa.deployment.worker.description import _summarize_role
from tests.generated.protocols.recipes import NAMES, get_recipe, write_plan


def build(name):
    return schema.read(Protocol, get_recipe(name).protocol, "protocol", lambda *mistake: pytest.fail(str(mistake)))


def select_settings(facts):
    """Return the facts that repeat a setting or a method, which the adapter can therefore derive independently."""
    return replace(
        facts,
        batches=facts.batches and facts.batches.size,
        trains_once=None,
        noise=facts.noise and replace(facts.noise, bounds_persons=None, with_evaluation=None, with_setup_share=None),
        vertical=replace(facts.vertical, uses_labels=None),
        analysis=replace(
            facts.analysis,
            list_subqueries=facts.analysis.list_subqueries(),
            count_analyses=facts.analysis.count_analyses(),
        ),
    )


@pytest.mark.parametrize("name", NAMES)
def test_declared_facts_agree_with_the_settings(name):
    protocol = build(name)
    declared = protocol.facts()

    assert select_settings(declared) == select_settings(derive_protocol_facts(protocol, declared))


class Averaging(Synchronous):
    def algorithm(self, learner):
        return hs.FedAvg().algorithm(learner)


@dataclass(frozen=True, kw_only=True)
class Former(Averaging):
    edge_quorum: float = 0.25
    batch_size: int = 3


@dataclass(frozen=True, kw_only=True)
class FormerWithSetting(Former):
    facts: str = "unrelated"


class FormerWithMethod(Former):
    def facts(self, topic):
        return [topic]


class Declaring(Averaging):
    def facts(self):
        return replace(super().facts(), lowest_quorum=0.25, batches=BatchFacts(size=3))


@pytest.mark.parametrize("kind", [Former, FormerWithSetting, FormerWithMethod, Declaring])
def test_plugin_has_its_own_and_its_inherited_facts(kind):
    facts = get_protocol_facts(kind(rounds=2, cohort=4))

    assert isinstance(facts, ProtocolFacts)
    assert (facts.lowest_quorum, facts.batches.size, facts.cohort) == (0.25, 3, 4)


@pytest.mark.parametrize("name", ["perfedavg", "pfedme", "analysis"])
def test_summary_stored_by_an_earlier_release_is_completed(name):
    learners = [] if name == "analysis" else [hs.learners.Softmax()]
    summary = summary_of(hs.Plan(build(name), *learners))
    safeguards = structs.replace(summary.safeguards, draws_fresh_batches=False, noise_bounds_persons=False)
    stored = Described("", name, structs.replace(summary, safeguards=safeguards), {}, {})

    assert stored.summary != summary
    assert decode_description(encode(stored)).summary == summary


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_description_stored_by_an_earlier_release_gets_its_row_dependence(name, tmp_path):
    plan, _ = plans.load(write_plan(tmp_path, name, get_recipe(name).model), TABLES)
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    summaries = {name: _summarize_role(role, ()) for name, role in roles.items()}
    stored = Described(plan.to_toml(), name, summary_of(plan), summaries, {})

    declared = find_row_dependence(roles.values())
    inferred = decode_description(encode(stored)).row_dependence
    assert inferred == declared or (declared, inferred) == ("journal", "state")
