"""One example of a starter's chats as the model sees it, so that its user can check what is trained on."""

from __future__ import annotations

from itertools import groupby
from typing import Final

from hansa.core.escaping import printable
from hansa.data.lazy.chat_format import IGNORED
from hansa.data.lazy.tokens import TextDataset

_MAX_LINES: Final = 24
_MAX_CHARS: Final = 300


def describe_example(dataset: TextDataset) -> list[str]:
    """Return the lines that show a dataset's first example, with a line for each run of labelled or unlabelled tokens."""
    ids, labels = dataset.encode(0)

    lines = []
    for is_labelled, run in groupby(zip(ids, labels, strict=True), key=lambda pair: pair[1] != IGNORED):
        text = dataset.tokenizer.decode([token for token, _ in run]).replace("\n", "\\n")
        lines.append(f"  {'learns' if is_labelled else 'reads '}  {printable(_shorten(text), _MAX_CHARS + 10)}")

    if len(lines) > _MAX_LINES:
        lines[_MAX_LINES:] = ["  ..."]
    return [f"The model gets {dataset.records.describe(0)} as:", *lines]


def _shorten(text: str) -> str:
    """Return a long text without its middle, since the template's marks are at its ends."""
    half = _MAX_CHARS // 2
    return text if len(text) <= _MAX_CHARS else f"{text[:half]} ... {text[-half:]}"
