"""Each page's examples run in an empty folder, and print what the page shows."""

from importlib.util import find_spec

import pytest

from docs.tools.replay.reader import open_page
from docs.tools.replay.steps import File, read_steps
from tests.docs.pages import FOLLOWED_ELSEWHERE, PAGES, ROOT, page_name
from tests.docs.tutorials import follow_to_the_end

pytestmark = [pytest.mark.slow, pytest.mark.essential]

# flwr conflicts with Hansa's dependencies, so it is not part of every environment.
NEED_FLOWER = {"migrate.md"}


def has_examples(page):
    steps = read_steps(page.read_text(encoding="utf-8"))
    return any(not isinstance(step, File) for step in steps)


# The examples' own tests compare their READMEs with a run.
RUNNABLE = [
    page
    for page in PAGES
    if has_examples(page) and page.name not in FOLLOWED_ELSEWHERE and not page.is_relative_to(ROOT / "examples")
]


@pytest.mark.parametrize("page", RUNNABLE, ids=page_name)
def test_page_prints_what_it_shows(page, tmp_path):
    if page.name in NEED_FLOWER and find_spec("flwr") is None:
        pytest.skip("flwr is not installed")

    with open_page(page, tmp_path) as reader:
        follow_to_the_end(reader)
