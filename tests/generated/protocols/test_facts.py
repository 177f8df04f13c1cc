"""Each protocol declares what its settings say, and a plugin that declares nothing inherits its facts."""

import copy
from dataclasses import dataclass, replace

import pytest
from msgspec import structs

import hansa as hs
from hansa import plan as plans
from hansa.algorithms import Synchronous
from hansa.cli.local.simulate import TABLES
from hansa.config import schema
from hansa.core.introspection import get_field_values
from hansa.core.message import encode
from hansa.core.protocol import BatchFacts, Protocol, ProtocolFacts, get_protocol_facts
from hansa.core.protocol.role import find_row_dependence
from hansa.deployment.wire.plan_summary import summary_of
from hansa.deployment.wire.worker_messages import Described
from hansa.deployment.worker.description import _summarize_role
from hansa.migrations.home.control_messages import read_description
from hansa.migrations.home.summaries import complete_summary
from tests.generated.protocols.recipes import NAMES, get_recipe, write_plan


def build(name):
    return schema.read(Protocol, get_recipe(name).protocol, "protocol", lambda *mistake: pytest.fail(str(mistake)))


@pytest.mark.parametrize("name", NAMES)
def test_declared_facts_agree_with_the_settings(name):
    protocol = build(name)
    facts = protocol.facts()
    settings = get_field_values(protocol)

    quorums = [settings[setting] for setting in ("quorum", "edge_quorum") if setting in settings]
    assert facts.lowest_quorum == min(quorums, default=facts.lowest_quorum)
    assert facts.cohort == settings.get("cohort", facts.cohort)
    assert facts.over_selection == settings.get("over_selection", 1.0)
    assert facts.vertical.label_epsilon == getattr(protocol, "label_epsilon", None)
    assert (facts.noise and facts.noise.budget) == getattr(protocol, "record_level_dp", None)
    if isinstance(settings.get("batch_size"), int):
        assert facts.batches.size == settings["batch_size"]


@pytest.mark.parametrize("name", NAMES)
def test_subclass_inherits_the_protections_and_no_relaxation(name):
    protocol = build(name)
    subclass = copy.copy(protocol)
    object.__setattr__(subclass, "__class__", type("Subclass", (type(protocol),), {"__module__": __name__}))
    declared, inherited = protocol.facts(), get_protocol_facts(subclass)

    for field in ("lowest_quorum", "cohort", "key_level", "constructions", "adds_noise"):
        assert getattr(inherited, field) == getattr(declared, field), field
    assert inherited.vertical.uses_labels
    assert inherited.batches is None or inherited.batches.sampling == "epochs"
    assert inherited.noise is None or not inherited.noise.bounds_persons


class Averaging(Synchronous):
    def algorithm(self, learner):
        return hs.FedAvg().algorithm(learner)


@dataclass(frozen=True, kw_only=True)
class Undeclared(Averaging):
    edge_quorum: float = 0.25
    batch_size: int = 3


@dataclass(frozen=True, kw_only=True)
class UndeclaredWithSetting(Undeclared):
    facts: str = "unrelated"


class UndeclaredWithMethod(Undeclared):
    def facts(self, topic):
        return [topic]


class Declaring(Averaging):
    def facts(self):
        return replace(super().facts(), lowest_quorum=0.25, batches=BatchFacts(size=3))


@pytest.mark.parametrize("kind", [Undeclared, UndeclaredWithSetting, UndeclaredWithMethod, Declaring])
def test_plugin_has_its_own_and_its_inherited_facts(kind):
    facts = get_protocol_facts(kind(rounds=2, cohort=4))

    assert isinstance(facts, ProtocolFacts)
    assert (facts.lowest_quorum, facts.batches.size, facts.cohort) == (0.25, 3, 4)


@pytest.mark.parametrize("name", ["perfedavg", "pfedme", "analysis"])
def test_summary_stored_by_an_earlier_release_is_completed(name):
    learners = [] if name == "analysis" else [hs.learners.Softmax()]
    summary = summary_of(hs.Plan(build(name), *learners))
    safeguards = structs.replace(summary.safeguards, draws_fresh_batches=False, noise_bounds_persons=False)
    stored = structs.replace(summary, safeguards=safeguards)

    assert stored != summary
    assert complete_summary(stored) == summary


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_description_stored_by_an_earlier_release_gets_its_row_dependence(name, tmp_path):
    plan, _ = plans.load(write_plan(tmp_path, name, get_recipe(name).model), TABLES)
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    summaries = {name: _summarize_role(role, ()) for name, role in roles.items()}
    stored = Described(plan.to_toml(), name, summary_of(plan), summaries, {})

    declared = find_row_dependence(roles.values())
    inferred = read_description(encode(stored)).row_dependence
    assert inferred == declared or (declared, inferred) == ("journal", "state")
