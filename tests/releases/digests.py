"""Checks that plans keep the digests and the canonical texts that a release gave them.

Policies list digests, approvers sign them, and a node of that release must be able to read the canonical text.
"""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import hansa as hs
from tests.releases.harness import Breaks, read_json, require_same, scratch_folder, write_text


def write_digests(file: Path) -> None:
    """Record the digest and the canonical text of each plan in the ``plans.toml`` beside ``file``."""
    recorded = {}
    with scratch_folder():
        for name, text in _read_plans(file.parent).items():
            plan = _load_plan(text)
            recorded[name] = {"digest": plan.digest, "text": plan.to_toml()}
    file.write_text(json.dumps(recorded, indent=1) + "\n", encoding="utf-8")


def check_digests(release: Path, breaks: Breaks) -> None:
    """Compare the plans of a release with their recorded digests and texts. Not every release recorded them."""
    if not (release / "digests.json").exists():
        return

    plans = _read_plans(release)
    with scratch_folder():
        for name, recorded in read_json(release / "digests.json").items():
            with breaks.step(f"the plan {name}"):
                plan = _load_plan(plans[name])
                require_same(recorded["digest"], plan.digest, "digest")
                require_same(recorded["text"], plan.to_toml(), "canonical text")
                require_same(recorded["digest"], _load_plan(recorded["text"]).digest, "digest of the canonical text")


def _read_plans(release: Path) -> dict[str, str]:
    return tomllib.loads((release / "plans.toml").read_text(encoding="utf-8"))


def _load_plan(text: str) -> hs.Plan:
    write_text("plan.toml", text)
    return hs.Plan.load("plan.toml")
