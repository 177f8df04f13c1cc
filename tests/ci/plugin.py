"""Applies the mark ``slow`` and the sampling rate, and reports how to repeat a run."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from tests.ci.sampling import RATE, SEED, is_sampled


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if not 0 <= RATE <= 1:
        raise pytest.UsageError(f"HANSA_TEST_RATE must be between 0 and 1, not {RATE:g}")

    # Hypothesis reads its option in its own hook, which runs after this one.
    if SEED and config.option.hypothesis_seed is None:
        config.option.hypothesis_seed = SEED


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    collected = yield
    if isinstance(collected, list) and collected:
        _unmark_quick_cases(collected)
    return collected


def _unmark_quick_cases(cases: list[pytest.Function]) -> None:
    """Take the mark off those cases of one test function whose IDs ``slow(except_for=[...])`` lists."""
    marker = next((marker for marker in cases[0].iter_markers("slow") if marker.kwargs), None)
    if marker is None:
        return

    by_id = {case.callspec.id: case for case in cases}
    for case_id in marker.kwargs["except_for"]:
        if case_id not in by_id:
            pytest.fail(f"{cases[0].originalname} has no case {case_id!r}; correct its except_for", pytrace=False)
        by_id[case_id].own_markers.remove(marker)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    left_out = {item for item in items if item.get_closest_marker("slow") and not is_sampled(item.nodeid)}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if RATE < 1 and terminalreporter.config.option.markexpr != "not slow":
        terminalreporter.line(f"The slow tests were sampled with HANSA_TEST_RATE={RATE:g} HANSA_TEST_SEED={SEED}")

    stats = terminalreporter.stats
    if SEED and (stats.get("failed") or stats.get("error")):
        terminalreporter.line(f"To repeat a failed test: HANSA_TEST_SEED={SEED} .venv/bin/pytest 'FILE::TEST'")
