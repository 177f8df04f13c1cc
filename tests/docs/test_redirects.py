"""Former addresses of the manual lead to the pages that now have their content."""

import tomllib

import pytest

from bench.fleet.browser import find_obstacle, launch_chromium
from docs.tools.redirects import TABLE, write_redirects
from tests.docs.pages import GENERATED, ROOT


@pytest.fixture
def site(tmp_path):
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "first.html").write_text('<h2 id="shared">a</h2>')
    (tmp_path / "new" / "second.html").write_text('<h2 id="shared">b</h2><h2 id="moved">c</h2>')
    return tmp_path


@pytest.mark.slow
@pytest.mark.skipif(bool(find_obstacle()), reason=find_obstacle())
def test_browser_reaches_the_page_with_the_linked_heading(site):
    write_redirects({"old.md": ["new/first.md", "new/second.md"], "folder/": ["new/"]}, site)
    destinations = {
        "old.html": "new/first.html",
        "old.html#shared": "new/first.html#shared",
        "old.html#moved": "new/second.html#moved",
        "old.html#deleted": "new/first.html#deleted",
        "folder/second.html#moved": "new/second.html#moved",
    }

    with launch_chromium() as browser:
        page = browser.new_page()
        for former, current in destinations.items():
            page.goto(f"{site.as_uri()}/{former}", wait_until="commit")
            page.wait_for_url(f"{site.as_uri()}/{current}", timeout=300_000)


def test_redirect_never_replaces_a_page(site):
    with pytest.raises(FileExistsError):
        write_redirects({"new/second.md": ["new/first.md"]}, site)


def test_every_successor_exists():
    table = tomllib.loads(TABLE.read_text(encoding="utf-8"))
    successors = {TABLE.parent / successor for successors in table.values() for successor in successors}
    written = {path for path in successors if not any(map(path.is_relative_to, GENERATED))}
    assert [path for path in written if not (path.exists() or (ROOT / path.relative_to(TABLE.parent)).exists())] == []
