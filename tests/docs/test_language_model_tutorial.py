"""The tutorial "Fine-tune a language model with LoRA" prints what it shows, with the real pretrained model.

Its run on nodes would make this test several times as long, because each process imports ``transformers`` again. That
part is followed by ``tests/deployment/test_language_model.py``, which is not essential.
"""

import pytest

from docs.tools.replay.reader import open_page
from tests.docs.pages import DOCS
from tests.docs.tutorials import skip_without_base_model

pytestmark = [pytest.mark.slow, pytest.mark.essential]


def test_simulated_adapter_answers_and_stops_as_shown(tmp_path):
    skip_without_base_model()

    with open_page(DOCS / "train/language-models.md", tmp_path) as reader:
        reader.follow(through="tuned.generate")
        differences = reader.describe_differences()
    assert not differences, differences
