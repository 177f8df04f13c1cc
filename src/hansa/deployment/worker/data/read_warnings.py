"""Collects what the readers warn of while a dataset is loaded, so that its owner sees it before approving a run."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, final

MAX_WARNINGS: Final = 20
"""Maximum number of warnings that are collected; a wide table may cause one per column."""
_MAX_WARNING_CHARS: Final = 500


@final
class _Recorder(logging.Handler):
    """Appends the text of each logged warning to a list."""

    def __init__(self, texts: list[str]) -> None:
        super().__init__(logging.WARNING)
        self._texts = texts

    def emit(self, record: logging.LogRecord) -> None:
        self._texts.append(record.getMessage())


@contextmanager
def collect_warnings() -> Iterator[list[str]]:
    """Yield a list that afterwards holds the distinct user warnings of the context, and those that the readers logged."""
    collected: list[str] = []
    texts: list[str] = []
    recorder = _Recorder(texts)
    logger = logging.getLogger("hansa.data")

    logger.addHandler(recorder)
    try:
        with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
            yield collected
    finally:
        logger.removeHandler(recorder)

    texts += [str(warning.message) for warning in caught if warning.category is UserWarning]
    distinct = list(dict.fromkeys(texts))
    collected += [text[:_MAX_WARNING_CHARS] for text in distinct[:MAX_WARNINGS]]
    if len(distinct) > MAX_WARNINGS:
        collected.append(f"and {len(distinct) - MAX_WARNINGS} more warnings")
