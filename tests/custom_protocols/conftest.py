"""Registers the custom protocols under plan names, as the entry points of an installed package would."""

from __future__ import annotations

from typing import Any

import pytest

from hansa.config import registry

NAMES = {
    "protocols": {
        "fine_tune": "examples.custom_protocols.fine_tuning:FineTune",
        "vertical_linear": "examples.custom_protocols.vertical_from_scratch:VerticalLinear",
        "usurped": "tests.custom_protocols.impersonation:Usurped",
    },
}


@pytest.fixture(autouse=True)
def named(monkeypatch: pytest.MonkeyPatch) -> None:
    for group, entries in NAMES.items():
        built_in: Any = registry.BUILT_IN[group]
        for name, target in entries.items():
            monkeypatch.setitem(built_in, name, target)
