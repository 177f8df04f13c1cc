"""The migration guide's plan for a FedML job trains. Unlike the page's replay, this needs no flwr."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import hansa as hs
from hansa.plan import parse

pytestmark = [pytest.mark.slow, pytest.mark.essential]

PAGE = (Path(__file__).parents[2] / "docs" / "train" / "migrate.md").read_text(encoding="utf-8")


def test_toml_plan_learns() -> None:
    (text,) = re.findall(r'^```toml title="fedml.toml"\n(.*?)^```$', PAGE, re.MULTILINE | re.DOTALL)
    assert hs.simulate(parse(text, {})[0]).metrics["test_accuracy"] > 0.85
