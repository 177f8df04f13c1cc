"""The machines on which the shortest plans run."""

import contextlib

import pytest

from tests.generated.usefulness import tasks
from tests.generated.usefulness.new_nodes import NewNodes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """The tables, and machines that are started on first use."""
    nodes = NewNodes(tmp_path_factory.mktemp("usefulness"))
    tasks.write_tables(nodes.folder)
    with contextlib.chdir(nodes.folder):
        try:
            yield nodes
        finally:
            nodes.stop()
