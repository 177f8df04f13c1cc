"""The name of the SDK's file in the manual."""

import re

import hansa
from docs.tools.sdk_package import on_page_markdown
from tests.docs.pages import DOCS, ROOT


def test_manual_installs_the_file_of_this_version():
    page = (DOCS / "reference/device-sdk.md").read_text(encoding="utf-8")

    assert f"hansa-device-{hansa.__version__}.tgz" in on_page_markdown(page)


def test_no_page_spells_out_the_version_of_the_file():
    pages = [*DOCS.rglob("*.md"), *ROOT.glob("README.md"), *ROOT.glob("*/README.md"), *ROOT.glob("examples/*/*.md")]

    assert [page for page in pages if re.search(r"hansa-device-\d", page.read_text(encoding="utf-8"))] == []
