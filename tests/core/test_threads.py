"""Thread limits are applied and restored, and library discovery is cached."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest
from threadpoolctl import ThreadpoolController, threadpool_info

from hansa.core import threads


def test_limits_are_applied_and_restored() -> None:
    with threads.limit_threads(2):
        before = threadpool_info()
        with threads.limit_threads(1):
            assert {pool["num_threads"] for pool in threadpool_info()} == {1}
        assert threadpool_info() == before


@pytest.mark.parametrize("unloads", [False, True])
def test_import_invalidates_library_cache(unloads: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    controllers: list[ThreadpoolController] = []

    def discover() -> ThreadpoolController:
        controllers.append(ThreadpoolController())
        return controllers[-1]

    monkeypatch.setattr(threads, "ThreadpoolController", discover)
    for number in (1, 2):
        monkeypatch.setitem(sys.modules, f"loads_a_library_{number}", ModuleType("made"))
        for _ in range(3):
            with threads.limit_threads(1):
                assert len(controllers) == number
        if unloads:  # so that the next import restores the number of modules
            monkeypatch.delitem(sys.modules, f"loads_a_library_{number}")
