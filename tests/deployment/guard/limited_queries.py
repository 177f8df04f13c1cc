"""Queries that count against a node's limits, and the loss of the files that record them."""

from __future__ import annotations

from pathlib import Path

from hansa.deployment.wire import api
from tests.deployment.federation import Federation

NODE = "node-0"
QUERY = """
[protocol]
name = "analysis"
query = { name = "histogram", column = "target", edges = [0.5, 1.5] }
"""
NOISY = QUERY + "record_level_dp = { epsilon = 1.0 }\n"


async def ask(fed: Federation) -> api.RunView:
    return await fed.end(await fed.submit(NOISY, parties=(NODE,)))


def remove(home: Path, *patterns: str) -> None:
    for pattern in patterns:
        for file in home.glob(pattern):
            file.unlink()
