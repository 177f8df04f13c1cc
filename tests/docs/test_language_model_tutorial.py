"""The tutorial on language models prints what it shows, with the real pretrained model, up to its first training.

A training takes minutes on a CPU. ``tests/deployment/test_language_model.py`` runs the same plan with a tiny base.
"""

import pytest

from docs.tools.replay.reader import open_page
from tests.docs.pages import DOCS
from tests.docs.tutorials import follow_to_the_end, skip_without_base_model

pytestmark = [pytest.mark.slow, pytest.mark.essential]


def test_starter_prints_the_example_as_shown(tmp_path):
    skip_without_base_model()

    with open_page(DOCS / "train/language-models.md", tmp_path) as reader:
        follow_to_the_end(reader)
