"""What a session's forms have done, so that none takes effect twice and the next page can say what happened.

A form is identified by the page that showed it, its path and its fields. A double click or a reload sends the same
form again, and gets the first outcome. An old tab is another page, so its action runs, and the hub or the node refuses
it if the state has changed since.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, final

MAX_FORMS: Final = 100
"""The number of its latest forms whose outcome a session keeps."""


@final
@dataclass(frozen=True)
class Mistake:
    """What is wrong with a form, and the ``fields`` that the user had filled in."""

    path: str
    message: str
    fields: Mapping[str, str]


@final
@dataclass(frozen=True)
class Outcome:
    """The result of sending a form.

    Args:
        page: the path of the page that shows the resulting state.
        notice: what that page says above its content.
        is_refused: whether the action was not carried out.
        mistake: what the page shows in the form itself.
        invitation: the token of a new invitation, which the hub does not store.
    """

    page: str
    notice: str = ""
    is_refused: bool = False
    mistake: Mistake | None = None
    invitation: str = field(default="", repr=False)


@final
@dataclass
class _SentForm:
    """A form that was sent. A repeat waits at its ``lock`` until the first has an outcome."""

    ticket: str = field(default_factory=lambda: secrets.token_urlsafe(9))
    lock: threading.Lock = field(default_factory=threading.Lock)
    outcome: Outcome | None = None
    notice: str = ""  # what the next page says


@final
class Outcomes:
    """The outcomes of one session's forms.

    >>> outcomes, calls = Outcomes(), []
    >>> def stop():
    ...     calls.append("stop")
    ...     return Outcome("/", "You stopped the run.")
    >>> tickets = {outcomes.apply_once("the form", stop)[0] for _ in range(2)}
    >>> calls, outcomes.show(tickets.pop()).notice
    (['stop'], 'You stopped the run. Sending the form again changed nothing.')
    """

    def __init__(self) -> None:
        self._forms: dict[Hashable, _SentForm] = {}
        self._lock = threading.Lock()

    def apply_once(self, identity: Hashable, action: Callable[[], Outcome]) -> tuple[str, Outcome]:
        """Carry out a form's action unless it has taken effect, and return a ticket for :meth:`show` with the outcome.

        An action that was refused or has raised can be tried again.
        """
        with self._lock:
            form = self._forms.setdefault(identity, _SentForm())
            if len(self._forms) > MAX_FORMS:
                del self._forms[next(iter(self._forms))]

        with form.lock:
            if form.outcome is None or form.outcome.is_refused:
                form.outcome = action()
                form.notice = form.outcome.notice
            else:
                form.notice = f"{form.outcome.notice} Sending the form again changed nothing.".lstrip()

            return form.ticket, form.outcome

    def show(self, ticket: str) -> Outcome | None:
        """Return the outcome that has this ticket, if any. A reload gets it without the notice, which may be outdated."""
        with self._lock:
            form = next((form for form in self._forms.values() if form.ticket == ticket), None)
        if form is None or form.outcome is None:
            return None

        outcome = replace(form.outcome, notice=form.notice)
        form.notice = ""
        return outcome
