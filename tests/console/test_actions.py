"""What holds for every form of the console. The tests take the actions from its routes, so a new one joins by itself."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from importlib import resources
from urllib.parse import urlencode

import pytest

from hansa.console import app
from hansa.console.actions import Action
from hansa.console.folders import Folders
from hansa.console.outcomes import Outcome
from hansa.console.routing import Route
from hansa.console.sessions import IDLE_TIMEOUT, Sessions
from hansa.errors import ConfigError, Unreachable
from tests.console.asgi_client import HOST, Browser

ACTIONS = [route for route in app.ROUTES if isinstance(route, Action)]
PAGES = [route for route in app.ROUTES if isinstance(route, Route)]
every_action = pytest.mark.parametrize("action", ACTIONS, ids=lambda action: action.path)


def fill(path):
    return re.sub(r"\{.*?\}", "x", path)


class User:
    """A user of a console that has the real paths, but whose pages are bare and whose action is counted."""

    def __init__(self, action, folder, monkeypatch):
        self.action = action
        self.calls = 0
        self.error = None

        pages = [replace(page, handler=lambda context: str(context.top)) for page in PAGES]
        monkeypatch.setattr(app, "ROUTES", (replace(action, handler=self._handle), *pages))
        self.sessions = Sessions(lambda: 0.0)
        console = app.Console(Folders(folder), self.sessions, frozenset({HOST}), print)
        self.browser = Browser(console, self.sessions.begin(None))

    def _handle(self, context):
        self.calls += 1
        time.sleep(0.02)  # so that a double click arrives meanwhile
        if self.error is not None:
            raise self.error
        return Outcome(fill(self.action.page), "You did it.")

    def read(self, url):
        status, _, page = self.browser.ask(url)
        assert status == 200
        return page

    def open_form(self):
        return urlencode({"csrf": re.search(r'name="csrf" value="(.*?)"', self.read("/"))[1]}).encode()

    def send(self, form):
        status, headers, _ = self.browser.ask(fill(self.action.path), "POST", form)
        return status, headers.get("location")


def test_only_actions_and_the_login_accept_a_post(browser):
    paths = {route.path for route in browser.console.app.routes if route.methods - {"GET", "HEAD"}}
    assert paths == {action.path for action in ACTIONS} | {"/login", "/logout"}


def test_only_the_shared_macro_makes_a_post_form():
    folder = resources.files("hansa.presentation") / "templates" / "console"
    assert [file.name for file in folder.rglob("*.html") if 'method="post"' in file.read_text()] == ["elements.html"]


@every_action
def test_form_takes_effect_once_and_its_notice_is_shown_once(action, tmp_path, monkeypatch):
    user = User(action, tmp_path, monkeypatch)
    form = user.open_form()
    with ThreadPoolExecutor() as pool:
        ((status, url),) = set(pool.map(user.send, [form, form]))

    assert (status, user.calls) == (303, 1)
    assert "You did it." not in Browser(user.browser.console, user.sessions.begin(None)).ask(url)[2]
    assert "You did it." in user.read(url)
    assert "You did it." not in user.read(url)

    assert "again changed nothing" in user.read(user.send(form)[1])
    assert user.calls == 1
    user.send(user.open_form())
    assert user.calls == 2


@every_action
def test_refusal_leads_to_a_page_that_says_why(action, tmp_path, monkeypatch):
    user = User(action, tmp_path, monkeypatch)
    user.error = ConfigError("the run is already approved")
    status, url = user.send(user.open_form())

    assert status == 303 and fill(action.page) in {fill(page.path) for page in PAGES}
    assert "did not take effect: the run is already approved" in user.read(url)


@every_action
def test_form_can_be_sent_again_after_an_outage(action, tmp_path, monkeypatch):
    user = User(action, tmp_path, monkeypatch)
    form = user.open_form()
    user.error = Unreachable("the hub is down")
    assert user.send(form)[0] == 503

    user.error = None
    assert "You did it." in user.read(user.send(form)[1])


def test_second_click_on_log_out_leads_to_the_login(browser):
    assert [browser.ask("/logout", "POST")[1]["location"] for _ in range(2)] == ["/login", "/login"]


def test_polling_does_not_keep_a_session_open(browser, clock):
    clock.time += IDLE_TIMEOUT - 1
    for path in ("/", "/requests/count"):  # a folder's console has no requests, so the second is an error page
        assert browser.ask(path, **{"hansa-poll": "1"})[0] in (200, 404)

    clock.time += 2
    assert browser.ask("/requests/count")[0] == 403
