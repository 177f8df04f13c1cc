"""The built manual's search box finds a section by its words, their synonyms and other systems' terms."""

import os

import pytest

from bench.fleet.browser import find_obstacle, launch_chromium
from tests.docs.pages import ROOT

ANCHORS = {
    "k8s": "kubernetes",  # a synonym
    "aborting experiments": "stop-cancel-or-resume-a-job",  # inflected synonyms
    "min_fit_clients": "client-sampling-deadline-and-quorum",  # Flower
    "overseer": "hub-failover",  # NVFlare
    "rollsite": "ports-at-a-node",  # FATE
    "ds.tapply": "subgroups-and-weights",  # DataSHIELD
    "min_key_level": "min_key_level",
    "kuberne": "kubernetes",  # still being typed
}


@pytest.mark.skipif("SITE" not in os.environ, reason="make check builds the manual, and then runs this")
@pytest.mark.skipif(bool(find_obstacle()), reason=find_obstacle())
def test_section_is_among_the_first_results():
    site = ROOT / os.environ["SITE"]
    origin = "http://localhost/"

    with launch_chromium() as browser:
        page = browser.new_page()
        page.set_default_timeout(300_000)
        page.context.route("**", lambda route: route.fulfill(path=site / route.request.url.removeprefix(origin)))
        page.goto(f"{origin}index.html")
        box = page.locator(".md-search__input")
        status = page.locator(".md-search-result__meta")

        for query, anchor in ANCHORS.items():
            for text, expected_status in (("", "Type to start"), (query, "matching")):
                box.fill(text)
                box.press("End")  # the theme listens for keys
                status.filter(has_text=expected_status).wait_for()

            links = page.locator(".md-search-result__item > a:last-child").all()[:3]
            addresses = [link.get_attribute("href") for link in links]
            assert any(f"#{anchor}" in address for address in addresses), (query, addresses)


def test_term_of_a_missing_section_fails_the_build():
    errors = pytest.importorskip("mkdocs.exceptions")
    from docs.tools.search import add_foreign_terms

    with pytest.raises(errors.PluginError, match="#renamed"):
        add_foreign_terms([{"location": "page.html#heading"}], {"Flower": {"page.md#renamed": ["mod"]}})
