"""Converts the reStructuredText markup in docstrings to Markdown for the API reference.

Roles (``:class:`~hansa.core.tensor.Tensor```) become code, a paragraph that ends in two colons ends in one, and a table drawn with
``====`` becomes a Markdown table. Doctests become code blocks.
"""

from __future__ import annotations

import re
from typing import Any

import griffe

_ROLE = re.compile(r":(?:class|func|meth|mod|data|attr|exc):`~?([\w.]+)(?:\s+<[\w.]+>)?`")
_BORDER = re.compile(r"^=+(?: +=+)+$")


def convert_inline_markup(text: str) -> str:
    """Return the text with each role as code, and with one colon instead of two before a literal block."""
    text = _ROLE.sub(lambda role: f"`{role[1].rsplit('.', 1)[-1]}`", text)

    # Doctests are not prose: two colons there may be a slice.
    lines = [line if ">>>" in line or "..." in line else re.sub(r"(?<=\S)::$", ":", line) for line in text.split("\n")]
    return "\n".join(line for line in lines if line.strip() != "::")


def markdown(text: str) -> str:
    """Return the Markdown of a docstring.

    >>> markdown("See :func:`~hansa.aggregation.clip`.")
    'See `clip`.'
    >>> print(markdown("=====  ====\\nnorm   then\\n=====  ====\\nzero   kept\\n=====  ===="))
    <BLANKLINE>
    | norm | then |
    | --- | --- |
    | zero | kept |
    <BLANKLINE>
    """
    lines = convert_inline_markup(text).split("\n")
    output: list[str] = []
    while lines:
        if lines[0].lstrip().startswith(">>> "):  # unfenced, Markdown would read it as three nested quotes
            end = next((index for index, line in enumerate(lines) if not line.strip()), len(lines))
            indent = lines[0][: -len(lines[0].lstrip())]
            output += [f"{indent}```pycon", *lines[:end], f"{indent}```"]
            del lines[:end]
            continue
        if not _BORDER.match(lines[0].strip()):
            output.append(lines.pop(0))
            continue
        borders = [position for position, line in enumerate(lines) if _BORDER.match(line.strip())][:3]
        output.extend(_table(lines[: borders[-1] + 1]))
        del lines[: borders[-1] + 1]
    return "\n".join(output)


def _table(lines: list[str]) -> list[str]:
    """Return a table of two or more columns, its borders giving where they start."""
    starts = [match.start() for match in re.finditer(r"=+", lines[0])]
    spans = list(zip(starts, [*starts[1:], None], strict=True))
    rows = [[line[start:end].strip() for start, end in spans] for line in lines if not _BORDER.match(line.strip())]
    rendered = ["| " + " | ".join(row) + " |" for row in rows]
    return ["", rendered[0], "| " + " | ".join("---" for _ in spans) + " |", *rendered[1:], ""]


class Docstrings(griffe.Extension):
    """Applies :func:`markdown` to everything that the reference describes."""

    def on_object(self, *, obj: griffe.Object, **kwargs: Any) -> None:
        """Rewrite one object's docstring, before it is parsed."""
        if obj.docstring is not None:
            obj.docstring.value = markdown(obj.docstring.value)

    def on_attribute_instance(self, *, attr: griffe.Attribute, **kwargs: Any) -> None:
        """Show a policy's setting with its default, which is the first argument of its declaration."""
        if isinstance(attr.value, griffe.ExprCall) and str(attr.value.function) == "setting":
            default = attr.value.arguments[0]
            is_factory = isinstance(default, griffe.ExprName)
            attr.value = f"{default}()" if is_factory else default
