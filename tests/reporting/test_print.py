"""Reports as Chromium prints them: the first page stands alone, and nothing that the text refers to is folded or cut off."""

import asyncio
import re
import tarfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa import analytics as an
from hansa.artifacts.saved_run import read_run
from hansa.deployment.outputs import fetching
from hansa.presentation import svg_charts, svg_plots
from hansa.reporting.report import render_report
from tests.analytics.compound import cohort
from tests.deployment.federation import drive
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS
from tests.reporting import networked
from tests.reporting.html_page import Page

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]

PAPERS = ("A4", "Letter")
MARGIN = 15 / 25.4 * 72  # in points
A4_TEXT_WIDTH = 680  # in CSS pixels; Letter is wider
COLUMNS = [f"patient_reported_{name}_at_the_time_of_admission" for name in "ABCDEFGHIJKLMNOPQR"]
SITES = [f"university-hospital-{number:02}" for number in range(60)]

# Chromium shrinks every page to make room for an element that is too wide, so the PDF alone would not show it.
FIND_FAULTS = """() => {
  const shown = [...document.querySelectorAll("main *")].filter(node => node.checkVisibility())
  const passes = (node, box) => {
    const own = node.getBoundingClientRect()
    return own.width > 0 && (own.right > box.right + 2 || own.left < box.left - 2)
  }
  const isWide = node => passes(node, (node.closest(".charts > div") ?? document.body).getBoundingClientRect())
  const isScrolled = node => getComputedStyle(node).overflowY === "auto" && node.scrollHeight > node.clientHeight
  const isFolded = node => !node.checkVisibility() && !node.closest(".engineers, .extra")
  return [
    ...shown.filter(node => node.matches("table, text, p, li, dd") && isWide(node)).map(node => ["too wide", node]),
    ...shown.filter(isScrolled).map(node => ["scrolled", node]),
    ...shown.filter(node => node.matches("text") && node.textContent.includes("…")).map(node => ["clipped", node]),
    ...[...document.querySelectorAll("details > div")].filter(isFolded).map(node => ["folded", node.parentNode]),
  ].map(([fault, node]) => `${fault}: ${node.textContent.slice(0, 60)}`)
}"""


def squeeze(text):
    """Return text without the white space and hyphens that depend on where its lines break."""
    return re.sub(r"[\s\x02\ufffe-]", "", text).casefold()


class Printout:
    """The text of a PDF, and the share of its first page that is blank below the last line."""

    def __init__(self, pdf):
        import pypdfium2

        with pypdfium2.PdfDocument(pdf) as document:
            self.pages = [page.get_textpage().get_text_bounded() for page in document]
            first = document[0]
            lines = first.get_textpage()
            lowest = min(lines.get_rect(index)[1] for index in range(lines.count_rects()))
            self.blank_share = (lowest - MARGIN) / (first.get_height() - 2 * MARGIN)

    def require_first(self, *phrases):
        assert [phrase for phrase in phrases if squeeze(phrase) not in squeeze(self.pages[0])] == [], self.pages[0]

    def require(self, *phrases):
        whole = squeeze("".join(self.pages))
        assert [phrase for phrase in phrases if squeeze(phrase) not in whole] == []


@pytest.fixture(scope="module")
def print_report():
    """Yield a function that checks a report's layout, and returns its printout on each paper."""
    from concurrent.futures import ThreadPoolExecutor

    from playwright.sync_api import sync_playwright

    def print_html(html):
        page.set_content(html)
        return page.evaluate(FIND_FAULTS), [page.pdf(format=paper) for paper in PAPERS]

    def start():
        playwright = sync_playwright().start()
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        page = browser.new_page(viewport={"width": A4_TEXT_WIDTH, "height": 900})
        page.emulate_media(media="print")
        return playwright, page

    def print_run(run):
        faults, pdfs = thread.submit(print_html, render_report(run)).result()
        assert faults == []

        printouts = [Printout(pdf) for pdf in pdfs]
        for printout in printouts:
            assert len(printout.pages) == 1 or printout.blank_share < 1 / 3
        return printouts

    # Playwright keeps an event loop running in its thread, where no federation could then start its own.
    with ThreadPoolExecutor(1) as thread:
        playwright, page = thread.submit(start).result()
        yield print_run
        thread.submit(playwright.stop).result()


def draw_table(rows, columns):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(rows, len(columns))), columns=columns)
    return table.assign(ill=(table.sum(axis=1) > rng.logistic(size=rows)).astype(int))


def simulate(folder, plan, table, sites, **options):
    tables = {site: table[index :: len(sites)] for index, site in enumerate(sites)}
    hs.simulate(plan, hs.data.load(tables, **options), folder=folder, progress=False).raise_if_failed()
    return read_run(folder)


@pytest.fixture(scope="module")
def sixty_sites(tmp_path_factory):
    purpose = ("Find out who is ill, so that the wards can plan ahead. " * 10)[:500]
    plan = hs.Plan(hs.FedAvg(rounds=2), hs.learners.Softmax(), hs.mean(), name="wards", purpose=purpose)
    folder = tmp_path_factory.mktemp("sixty") / "run"
    return simulate(folder, plan, draw_table(3600, COLUMNS[:12]), SITES, target="ill")


@pytest.mark.essential
def test_table_of_sixty_sites_with_long_names(print_report, sixty_sites):
    (assessment,) = [each for each in sixty_sites.status["assessments"] if each["source"] == "parties"]
    statement = sixty_sites.statement
    sent = [item.discloses for item in statement.disclosures if sixty_sites.get_traffic(item.message)]
    assert statement.exposure and sent

    for printout in print_report(sixty_sites):
        printout.require_first(
            "logistic regression", "60 sites", SITES[0], f"AUC {assessment['metrics']['roc_auc']:.4f}"
        )
        printout.require_first(*statement.exposure, "no differential privacy", "only simulated")
        printout.require(*sent, "Threat model", *SITES)

        (importance,) = [page for page in printout.pages if "Feature importance" in page]
        assert all(squeeze(column) in squeeze(importance) for column in COLUMNS[:12])


def test_failed_run_with_a_long_cause(print_report, sixty_sites):
    failures = {site: f"ValueError: the file of {site} ends early" for site in SITES}
    cause = "too few sites answered: " + "; ".join(f"{site}: no answer in time" for site in SITES)
    status = {**sixty_sites.status, "status": "failed", "cause": cause, "failures": failures, "assessments": []}

    for printout in print_report(replace(sixty_sites, status=status)):
        printout.require_first("failed after 2 rounds", "60 sites", "the model had", *sixty_sites.statement.exposure)
        printout.require(cause, *failures.values())


def test_wide_answer_is_printed_whole(print_report, tmp_path):
    table = draw_table(300, COLUMNS)
    run = simulate(tmp_path / "run", cohort.make_plan(an.Correlation(tuple(COLUMNS))), table, SITES[:3], target="ill")

    for printout in print_report(run):
        printout.require_first("3 sites", *SITES[:3], *run.statement.exposure, "correlated?")

        tables = " ".join(printout.pages).partition("correlated?")[2].partition("Pearson correlation")[0]
        numbers = np.array(re.findall(r"(?<!\S)-?(?:1|\d\.[\de-]+)(?!\S)", tables), float)
        assert np.sort(numbers) == pytest.approx(np.sort(table[COLUMNS].corr().to_numpy().ravel()), abs=1e-3)


def test_study_has_its_estimates_on_the_first_page(print_report, tmp_path):
    analyses = {
        f"model {index}": an.Regression(formula=f"ill ~ treated + {term}", family="logistic")
        for index, term in enumerate(["age", "sex", "pressure", "visits"] * 4)
    }
    plan = cohort.make_plan(an.Study(analyses, exposure="treated"), secure=True)
    hs.simulate(plan, cohort.load(), folder=tmp_path / "run", progress=False).raise_if_failed()
    run = read_run(tmp_path / "run")

    for printout in print_report(run):
        printout.require_first("A study", *cohort.SITES, "Odds ratio (95% CI)", *run.statement.exposure)
        printout.require("What each party learns", *run.statement.threat_models)


@pytest.mark.parametrize("kind", networked.PLANS)
def test_networked_run_in_every_state(print_report, tmp_path, kind):
    states = []

    async def scenario():
        async with networked.hospitals(tmp_path, kind) as fed:
            async for state, run in networked.visit_states(fed, kind):
                await asyncio.to_thread(fetching.fetch, networked.log_in(fed), run, tmp_path / state)
                states.append(state)

    drive(scenario(), 100.0)

    for state in states:
        run = read_run(tmp_path / state)
        worst = run.statement.exposure[0].replace("the server's", "the hub's")
        if kind == "vertical":
            worst = worst.replace("each host", "each host (node-1)", 1)

        for printout in print_report(run):
            printout.require_first("node-0", "node-1", "iris", "Result")
            if state in ("withdrawn", "refused"):
                printout.require_first("The run never started", "version and format")
                assert squeeze(worst) not in squeeze(printout.pages[0])
            else:
                printout.require_first(worst)
                assert ("has not started yet" in printout.pages[0]) == (state in ("waiting", "queued"))
                assert ("ended early" in printout.pages[0]) == (state in ("stopped", "failed"))

            # A sum of three sites must not be described as one of two.
            assert state != "done" or "only two sites" not in printout.pages[0]


STORED = {
    "d7f8cfc": {"runs/fedavg": ["fedavg", "assume that"], "fetched/ada": ["assume that"]},
    "8f520e83": {
        "runs/gaussian": ["epsilon 2.41e+03", "very weak", "assume that", "the server got"],
        "runs/shared_regression": ["secret sharing", "bank.csv", "assume that"],
    },
    "e5e592c6d": {
        "runs/fleet": ["4 devices", "epsilon"],
        "runs/keyed_secureboost": ["SecureBoost", "shop (host", "AUC"],
        "runs/scorecard": ["A scorecard", "AUC"],
        "runs/private_setup": ["epsilon 30", "very weak"],
        "runs/proposed_trees-interrupted": ["trees", "interrupted"],
    },
}


@pytest.mark.parametrize("release", STORED)
def test_stored_runs(print_report, tmp_path, release):
    with tarfile.open(Path(__file__).parents[1] / "releases" / release / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")

    for name, phrases in STORED[release].items():
        run = read_run(tmp_path / name)
        for printout in print_report(run):
            printout.require_first(*phrases, *(run.statement.exposure if run.statement else ()), "Result")


def test_charts_keep_whole_names():
    names = COLUMNS[:3]
    charts = [
        svg_charts.matrix("took part", dict.fromkeys(names, (True,)), [1], "round"),
        svg_charts.lines("effect", [svg_charts.Series(name * 2, [(0, 0), (1, 1)]) for name in names], "value"),
        svg_charts.bars(", ".join(names), {"a": 1.0}),
        svg_plots.draw_heatmap("confusion", names, names, np.eye(3).tolist(), str),
    ]
    for chart in charts:
        drawn = squeeze(Page(re.sub("<title>.*?</title>", "", chart)).text)
        assert all(squeeze(name) in drawn for name in names)
