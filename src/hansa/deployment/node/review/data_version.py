"""The version of the data that an approval covers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from hansa.deployment.guard.run_facts import DataFacts
from hansa.deployment.node.review.model import Item

_LAZY_SCOPES: Final = {
    "file": "the file is verified only when the run starts",
    "listing": "only the names and sizes of its files are verified, when the run starts",
    "settings": "its content is not verified",
}


def describe_version(data: DataFacts) -> Iterator[Item]:
    """Yield the data's version, whether it has changed during the run, and what the version does not guarantee."""
    if not data.version:
        return

    yield Item("Data version", names=(data.version,))
    if data.previous_version:
        yield Item("Changed", f"This run was reviewed before, with version {data.previous_version}.", tone="open")
    if data.may_change:
        yield Item("If it changes", "The run goes on with the new rows, without another approval.", tone="open")
    if data.scope in _LAZY_SCOPES:
        text = f"The learner reads this source itself, so {_LAZY_SCOPES[data.scope]}. Change version in node.toml with the data."
        yield Item("Not verified", text, tone="open")
