"""The tutorial "Fine-tune a language model with LoRA" prints what it shows, with the real pretrained model."""

import pytest

from docs.tools.replay.reader import open_page
from tests.docs.pages import DOCS
from tests.docs.tutorials import follow_to_the_end, skip_without_base_model

pytestmark = [pytest.mark.slow, pytest.mark.essential]


def test_adapter_changes_the_answers_as_shown(tmp_path):
    skip_without_base_model()

    with open_page(DOCS / "train/language-models.md", tmp_path) as reader:
        follow_to_the_end(reader)
