"""The tutorial "Train on images and text" prints what it shows, with the real backbone."""

import pytest

from docs.tools.replay.reader import open_page
from hansa.core.backbone import DEFAULT_IMAGE_BACKBONE
from tests.docs.pages import DOCS
from tests.docs.tutorials import follow_to_the_end, skip_without_base_model

pytestmark = [pytest.mark.slow, pytest.mark.essential]


def test_folders_lead_to_the_model_shown(tmp_path):
    skip_without_base_model(DEFAULT_IMAGE_BACKBONE.removeprefix("hf:"))

    with open_page(DOCS / "train/images-and-text.md", tmp_path) as reader:
        follow_to_the_end(reader)
