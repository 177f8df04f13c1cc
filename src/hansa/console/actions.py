"""Actions, which are the console's only way to change anything. ``app.ROUTES`` includes them with the pages.

Every form is sent to an :class:`Action`. It takes effect once (:mod:`hansa.console.outcomes`), and the browser is then
redirected to a page that shows the state and says what happened. A handler only asks the hub or the node, and returns an
:class:`~hansa.console.outcomes.Outcome`. If they refuse, the browser returns to the action's page, which says why.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, final
from urllib.parse import quote

from starlette.responses import Response

from hansa.console.outcomes import Mistake, Outcome, Outcomes
from hansa.console.pages import CSRF_FIELD
from hansa.console.routing import Context, redirect
from hansa.errors import ConfigError, IdentityError

TICKET_PARAMETER: Final = "done"
"""The query parameter with which a page finds the outcome to show. Only the session can resolve its value."""
_REFUSALS: Final = (ConfigError, IdentityError)
"""The errors of an action that does not fit the state or has invalid input. Any other error becomes an error page."""


@final
@dataclass(frozen=True)
class Action:
    """The handler of a form's POST request.

    Args:
        path: the path, with Starlette's ``{name}`` parameters.
        handler: carries out the action. It runs in a worker thread, after the CSRF token has been verified.
        page: the path of the page that shows a refusal. It may use the parameters of ``path``.
        scriptable: whether a client that is not a browser may omit the CSRF token. The Origin check always applies.
    """

    path: str
    handler: Callable[[Context], Outcome]
    page: str
    scriptable: bool = False


class _FormError(ConfigError):
    """A refusal that the user can resolve by correcting the form."""


@contextlib.contextmanager
def blaming_the_form() -> Iterator[None]:
    """Treat a refusal in this context as a mistake in the form. The page's template must then show ``mistake`` there."""
    try:
        yield
    except _REFUSALS as error:
        raise _FormError(str(error)) from error


def respond(action: Action, context: Context, outcomes: Outcomes) -> Response:
    """Carry out an action unless this form has done so before, and redirect to the page that shows the outcome."""
    _, _, page_id = context.form.get(CSRF_FIELD, "").partition(".")
    if not page_id:  # A program has no page to return to, and needs a status.
        try:
            return redirect(_apply(action, context).page)
        except _REFUSALS as error:
            return context.error(str(error), 409)

    identity = (context.request.url.path, frozenset(context.form.items()))
    ticket, outcome = outcomes.apply_once(identity, partial(_attempt, action, context))
    has_message = outcome != Outcome(outcome.page)
    return redirect(f"{outcome.page}?{TICKET_PARAMETER}={ticket}" if has_message else outcome.page)


def _attempt(action: Action, context: Context) -> Outcome:
    """Carry out an action, and return a refusal as an outcome too."""
    try:
        return _apply(action, context)
    except _REFUSALS as error:
        page = action.page.format_map({name: quote(value, safe="") for name, value in context.path.items()})
        message = str(error).removesuffix(".")
        if isinstance(error, _FormError):
            mistake = Mistake(context.request.url.path, f"{message[:1].upper()}{message[1:]}.", context.form)
            return Outcome(page, is_refused=True, mistake=mistake)
        return Outcome(page, f"That did not take effect: {message}.", is_refused=True)


def _apply(action: Action, context: Context) -> Outcome:
    try:
        return action.handler(context)
    finally:
        context.view.invalidate()  # A refusal also shows that what is cached may be outdated.
