"""The Jinja environment of all templates. It escapes every value, and a misspelt name raises."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from typing import Final, final
from urllib.parse import quote

from jinja2 import Environment, PackageLoader, StrictUndefined
from jinja2.ext import Extension
from jinja2.lexer import TOKEN_DATA, Token, TokenStream

from hansa.core.escaping import printable, unmistakable
from hansa.core.plurals import format_count
from hansa.presentation import svg_charts

_LINE_BREAK: Final = re.compile(r"\n\s*")
_BREAK_BETWEEN_WORDS: Final = re.compile(r"(?<=[^>\s])\n\s*(?=[^<\s])")


@final
class _JoinLines(Extension):
    """Removes a template's own line breaks and indentation. A break between two words becomes a space.

    White space shows in ``<pre>`` and between inline elements, and it defeats the selector ``:empty``. Jinja's
    ``trim_blocks`` removes it only around statements.
    """

    def filter_stream(self, stream: TokenStream) -> Iterator[Token]:
        for token in stream:
            if token.type != TOKEN_DATA:
                yield token
            elif text := _LINE_BREAK.sub("", _BREAK_BETWEEN_WORDS.sub(" ", token.value)):
                yield token._replace(value=text)


ENVIRONMENT: Final = Environment(
    loader=PackageLoader("hansa.presentation"),
    autoescape=True,
    undefined=StrictUndefined,
    extensions=[_JoinLines],
    auto_reload=False,
    optimized=False,  # Most processes render a template once, so folding its constants costs more than it saves.
)
ENVIRONMENT.globals["chart_style"] = svg_charts.STYLE
ENVIRONMENT.filters.update(
    counted=format_count,
    path_segment=partial(quote, safe="", errors="replace"),
    printable=printable,
    shorten=svg_charts.shorten,
    thousands="{:,}".format,
    unmistakable=unmistakable,
)
