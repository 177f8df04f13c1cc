"""Fixtures: the homes of a federation that has been in use."""

from __future__ import annotations

import pytest

from tests.deployment.faults import used_homes


@pytest.fixture(scope="session")
def used(tmp_path_factory: pytest.TempPathFactory) -> used_homes.UsedHomes:
    """Return homes that all tests share. A test copies them before it starts or damages them."""
    return used_homes.build(tmp_path_factory.mktemp("used"))
