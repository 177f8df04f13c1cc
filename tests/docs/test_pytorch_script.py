"""The tutorial "Federate your own script" runs as written, from an empty folder, and prints what it shows."""

import pytest

from docs.tools.replay.reader import open_page
from hansa.config.sandbox import find_sandbox_problem
from tests.docs.pages import DOCS
from tests.docs.tutorials import follow_to_the_end

pytestmark = [pytest.mark.slow, pytest.mark.essential]


@pytest.mark.skipif(bool(find_sandbox_problem()), reason="the nodes need a working bubblewrap")
def test_tutorial_runs_as_written(tmp_path):
    with open_page(DOCS / "train/your-script.md", tmp_path) as reader:
        follow_to_the_end(reader)
