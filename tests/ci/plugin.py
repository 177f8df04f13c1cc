"""The pytest options with which CI selects tests, and the report of how to repeat a run."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Generator

import pytest

from tests.ci.sample import select_sample
from tests.ci.seed import SEED, choose

COLLECTED_AT = pytest.StashKey[float]()
OUT_OF_TIME = "the time for these tests ran out"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample",
        choices=["chosen", "rest"],
        help="run the sample that HANSA_TEST_SEED chooses, or the rest of the tests in the order of the given files",
    )
    parser.addoption("--start-within", type=float, metavar="SECONDS", help="skip the tests that would start later")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    # Hypothesis reads its option in its own hook, which runs after this one.
    if SEED and config.option.hypothesis_seed is None:
        config.option.hypothesis_seed = SEED


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    _mark_resting_cases(items)
    yield  # to the plugins that apply `-m` and shuffle the tests
    part = config.option.sample
    if part is None:
        return

    extended = {item.nodeid for item in items if item.get_closest_marker("extended")}
    sample = select_sample([item.nodeid for item in items], extended, SEED)
    chosen = [item for item in items if item.nodeid in sample]
    rest = [item for item in items if item.nodeid not in sample]

    if part == "chosen":
        config.hook.pytest_deselected(items=rest)
        items[:] = chosen
    else:
        config.hook.pytest_deselected(items=chosen)
        positions = {config.invocation_params.dir / file: position for position, file in enumerate(config.args)}
        items[:] = sorted(rest, key=lambda item: positions.get(item.path, len(positions)))


def _mark_resting_cases(items: list[pytest.Item]) -> None:
    """Mark as slow those cases of each ``rotating`` test that the seed does not choose."""
    grids: dict[tuple[str, int], dict[str, pytest.Item]] = defaultdict(dict)
    for item in items:
        marker = item.get_closest_marker("rotating")
        if marker is not None and not item.get_closest_marker("slow"):
            function = item.nodeid.partition("[")[0]
            grids[function, marker.args[0]][item.nodeid] = item

    for (_, count), cases in grids.items():
        for node_id in cases.keys() - choose(cases, count):
            cases[node_id].add_marker(pytest.mark.slow)


def pytest_collection_finish(session: pytest.Session) -> None:
    session.config.stash[COLLECTED_AT] = time.monotonic()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    limit = item.config.option.start_within
    if limit is not None and time.monotonic() - item.config.stash[COLLECTED_AT] > limit:
        pytest.skip(OUT_OF_TIME)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    stats = terminalreporter.stats
    unstarted = [report for report in stats.get("skipped", []) if OUT_OF_TIME in report.longreprtext]
    if unstarted:
        terminalreporter.line(f"{len(unstarted)} tests were NOT run, because {OUT_OF_TIME}.")

    if SEED and (stats.get("failed") or stats.get("error")):
        terminalreporter.line(f"To repeat a failed test: HANSA_TEST_SEED={SEED} .venv/bin/pytest 'FILE::TEST'")
