"""The form with which a node's owner rejects a run or withholds a result, and gives a reason."""

from __future__ import annotations

from typing import Final, Literal

from hansa.console import pages
from hansa.console.routing import Context

_MAX_REASON_CHARS: Final = 500


def render_refusal_form(action: str, csrf_token: str, answer: Literal["reject", "withhold"]) -> str:
    """Render a form that posts ``answer`` and a reason to the URL ``action``."""
    reason = f'<textarea name="reason" rows="2" maxlength="{_MAX_REASON_CHARS}"></textarea>'
    button = f'<button class="danger" name="answer" value="{answer}">{answer.capitalize()}</button>'
    return pages.form(
        action, csrf_token, f"<label>Reason, which the submitter sees{reason}</label>", button, kind="refusal"
    )


def read_reason(context: Context) -> str:
    """Return the reason of a submitted form, as one line."""
    return " ".join(context.form.get("reason", "").split())[:_MAX_REASON_CHARS]
