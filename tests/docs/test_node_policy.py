"""Each ``node.toml`` in the guide to a node's policy is valid, and the reference has every setting."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from docs.tools import settings_reference
from docs.tools.replay.steps import File, read_steps
from hansa.deployment.machine.effective_settings import EffectiveSettings
from hansa.deployment.machine.settings import load_node
from tests.docs.pages import DOCS

PAGES = [DOCS / "deploy" / "policy.md", DOCS / "reference" / "hubs-and-nodes.md"]
BINDINGS = {name: f'\n[data.{name}]\nsource = "csv:{name}.csv"\n' for name in ("hearts", "registry")}


def test_every_example_loads(tmp_path: Path) -> None:
    steps = [step for page in PAGES for step in read_steps(page.read_text(encoding="utf-8"))]
    examples = [step.text for step in steps if isinstance(step, File)]
    policies = []

    for example in examples:
        missing_bindings = [binding for name, binding in BINDINGS.items() if f"[data.{name}]" not in example]
        file = tmp_path / "node.toml"
        file.write_text(example + "".join(missing_bindings), encoding="utf-8")
        policies.append(load_node(file).policy)

    assert policies[0].min_parties == 3
    assert any(policy.max_epsilon for policy in policies)
    assert any(policy.rules for policy in policies)
    assert policies[-1].disclosure.scope == "site"


@pytest.mark.parametrize("name", ["node", "hub"])
def test_reference_has_every_default_of_a_new_home(tmp_path, name):
    (page,) = settings_reference.pages().values()
    (tmp_path / f"{name}.toml").touch()
    defaults = re.findall(r"(?m)^(\w+) = ([^#\n]+)$", EffectiveSettings(tmp_path).to_toml())

    assert len(defaults) > 50
    for setting, value in defaults:
        assert f"| `{setting}` | `{value}` |" in page or f"`{setting}`\n\nDefault: `{value}`" in page, setting
