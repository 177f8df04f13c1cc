"""Fixtures: a shared PostgreSQL server, and log capture."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from bench.deployment.postgresql import Cluster, cluster
from bench.figure import Unavailable


@pytest.fixture(scope="session")
def postgresql() -> Iterator[Cluster]:
    """Yield a running PostgreSQL server, or skip the test if none is installed."""
    try:
        with cluster() as server:
            yield server
    except Unavailable as error:
        pytest.skip(str(error))


class RecordingHandler(logging.Handler):
    """Collects log records."""

    def __init__(self) -> None:
        super().__init__()
        self.all: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.all.append(record)


@pytest.fixture
def logged() -> Iterator[list[logging.LogRecord]]:
    """Yield the list that collects the test's log records."""
    records = RecordingHandler()
    logging.getLogger().addHandler(records)
    yield records.all
    logging.getLogger().removeHandler(records)
