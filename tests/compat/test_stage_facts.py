"""A stage's record says what its attributes said in earlier releases."""

import inspect
from dataclasses import dataclass, replace

import pytest

import hansa as hs
from hansa._compat.facts.stages import adapt_stage_facts
from hansa.config import registry
from hansa.core.capabilities import StageFacts, get_stage_facts
from hansa.core.pipeline import ClientStage
from hansa.core.privacy.events import is_mechanism

REQUIRED = {"share": 0.1, "bits": 8, "trusted": "north", "rule": hs.trimmed_mean(1), "groups": 3}
VARIANTS = [
    ("mean", {"weights": {"north": 2.0}}),
    ("quantize", {"bits": 2, "rotate": False}),
    ("top_k", {"share": 0.9}),
    ("adaptive_clip", {"max_norm": 1.0, "estimation_rounds": 0.5}),
    ("secure_sum", {"two_parties": True}),
    ("secure_sum", {"follows_algorithm": True}),
    ("secure_sum", {"weights": "examples", "max_weight": 40.0}),
    ("helper_sum", {"independent_helper": False}),
]


@pytest.mark.parametrize(("name", "settings"), [*((name, {}) for name in registry.BUILT_IN["stages"]), *VARIANTS])
def test_built_in_record_agrees_with_the_attributes(name, settings):
    kind = registry.find("stages", name)
    parameters = inspect.signature(kind).parameters.values()
    required = {each.name: REQUIRED.get(each.name, 2) for each in parameters if each.default is each.empty}
    stage = kind(**required | settings)

    declared = get_stage_facts(stage)

    # No attribute of an earlier release said this, and a site's share of the noise must not rest on a guess.
    assert replace(declared, max_colluding_fraction=None) == adapt_stage_facts(stage)


class Former(ClientStage):
    min_parties = 5
    biased = True

    def on_client(self, value, context, state):
        return value, state


@dataclass
class Wrapper:
    inner: object

    def __getattr__(self, name):
        return getattr(self.inner, name)


@pytest.mark.parametrize("members", [{}, {"facts": "text"}, {"facts": lambda self: 1}, {"facts": lambda self, key: 1}])
def test_attributes_of_a_plugin_become_its_record(members):
    stage = type("Plugin", (Former,), {"__module__": __name__, **members})()

    assert get_stage_facts(stage) == StageFacts(min_parties=5, is_biased=True)


def test_own_record_replaces_the_attributes():
    class Current(Former):
        def facts(self):
            return replace(super().facts(), min_parties=7)

    assert get_stage_facts(Current()) == StageFacts(min_parties=7)


def test_delegating_wrapper_keeps_what_the_stage_declares():
    noise = hs.gaussian(1.0)

    assert get_stage_facts(Wrapper(noise)) == noise.facts()
    assert is_mechanism(Wrapper(noise))
    assert not is_mechanism(Wrapper(hs.mean()))
