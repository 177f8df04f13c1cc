"""Render the HTML templates in ``templates/``.

Parties, submitters and data files choose most names on a page, so a template escapes every value that is not ``Markup``.
Only this module makes ``Markup``, from a template's output. Fragments may be combined with ``+`` and ``Markup.join``.
An f-string or ``str.join`` returns plain text instead, which the next template escapes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from markupsafe import Markup

from hansa.presentation.svg_charts import replace_forbidden

if TYPE_CHECKING:
    from jinja2 import Template


def render(template: str, /, **values: object) -> Markup:
    """Render a fragment that another template will embed."""
    return _mark_safe(_load(template).render(values))


def render_macro(template: str, macro: str, /, *arguments: object) -> Markup:
    """Render one macro of a template as a fragment."""
    return _mark_safe(getattr(_load(template).module, macro)(*arguments))


def render_page(template: str, /, **values: object) -> str:
    """Render finished output as a plain string, because ``Markup`` would escape whatever a user's program adds to it."""
    return str(render(template, **values))


def _load(template: str) -> Template:
    from hansa.presentation.template_environment import ENVIRONMENT  # Most commands render nothing, and need no Jinja.

    return ENVIRONMENT.get_template(template)


def _mark_safe(output: str) -> Markup:
    # Escaping leaves control characters and bidirectional overrides as they are.
    return Markup(replace_forbidden(output))  # noqa: S704
