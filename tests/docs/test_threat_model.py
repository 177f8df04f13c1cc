"""The tests and policy settings that the threat model refers to exist."""

from __future__ import annotations

import re
from pathlib import Path

from hansa.config.settings import settings
from hansa.deployment.guard.policy import Policy

ROOT = Path(__file__).resolve().parent.parent.parent
TEXT = (ROOT / "docs" / "protect" / "threat-model.md").read_text(encoding="utf-8")
APPENDIX = (ROOT / "docs" / "internals" / "tested-attacks.md").read_text(encoding="utf-8")


def test_referenced_tests_exist() -> None:
    named = set(re.findall(r"`([\w./]*test_\w+\.py|tests/[\w/]+)`", APPENDIX))
    assert len(named) > 10
    assert [name for name in sorted(named) if not (ROOT / name).exists()] == []


def test_hub_and_node_enforced_settings_exist_and_are_disjoint() -> None:
    match = re.search(r"These rely on the hub:(.*?)These hold without it:(.*?)\n\n", TEXT, re.DOTALL)
    assert match is not None
    known = {setting.name for setting in settings(Policy)}
    hub_enforced, node_enforced = (set(re.findall(r"`(\w+)`", part)) for part in match.groups())
    assert hub_enforced and node_enforced and hub_enforced | node_enforced <= known and not hub_enforced & node_enforced


def test_every_adversary_section_states_its_limits() -> None:
    adversaries = TEXT.partition("## Adversaries")[2].partition("## Fleets")[0].split("\n### ")[1:]
    assert len(adversaries) >= 8
    for part in adversaries:
        title = part.splitlines()[0]
        assert "Does not hold" in part, title
