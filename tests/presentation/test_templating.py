"""Templates escape every value, and nothing else can mark text as safe."""

import re
from pathlib import Path

import pytest
from jinja2 import UndefinedError

import hansa
from hansa.artifacts.records import RunEnd, RunInfo
from hansa.artifacts.saved_run import read_run
from hansa.monitoring.display import Notebook, render_summary
from hansa.presentation.template_environment import ENVIRONMENT
from hansa.presentation.templating import render
from tests.monitoring.folders import write_run_named
from tests.reporting.html_page import Page

PACKAGE = Path(hansa.__file__).parent


def test_only_templates_and_charts_are_marked_safe():
    modules = [path.name for path in PACKAGE.rglob("*.py") if re.search(rb"Markup\((?!\)|''\))", path.read_bytes())]
    assert modules == ["templating.py"]

    sources = "".join(ENVIRONMENT.loader.get_source(ENVIRONMENT, name)[0] for name in ENVIRONMENT.list_templates())
    assert set(re.findall(r"(\S+)\s*\|\s*safe\b", sources)) == {"svg", "chart_style"}
    assert "autoescape" not in sources
    assert not re.search(r"=\{\{", sources), "escaping does not protect an attribute without quotes"


def test_a_missing_value_raises():
    with pytest.raises(UndefinedError):
        render("notebook/progress.html", title="grid")


def test_only_the_line_breaks_of_the_template_are_removed():
    template = ENVIRONMENT.from_string("<p>\n  two\n  words: {{ value }}\n</p>")
    assert template.render(value="a\n  b") == "<p>two words: a\n  b</p>"


def test_notebook_output_shows_names_as_text(tmp_path):
    name = '"><xss>\u202e'
    shown = [render_summary(read_run(write_run_named(tmp_path, name)), [name])]

    def show(html):
        shown.append(html)
        return show

    bar = Notebook(show)
    bar.begin(RunInfo(name, "", "", 2, 2, 2))
    bar.baselines(1, 2, name)
    bar.end(RunEnd("failed", name, 1.0, {}, {}, {}))

    assert len(shown) == 4
    for html in shown:
        page = Page(html)
        assert "<xss>" in page.text and "xss" not in page.tags and "\u202e" not in html
        assert type(html) is str  # Markup would escape what a program appends to it.
