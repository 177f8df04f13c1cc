"""The report in Chromium: long names do not overflow at phone or desktop width."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from hansa.reporting.report import report
from tests.monitoring.folders import write_run_named
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

pytestmark = pytest.mark.slow

FRAME = """<!doctype html><pre id="found"></pre><iframe src="report.html" style="width:{width}px;height:900px"></iframe><script>
addEventListener("load", () => {{
  const frame = document.querySelector("iframe"), page = frame.contentDocument
  const outside = [...page.querySelectorAll("main *")].filter(
    node => node.getBoundingClientRect().right > frame.clientWidth + 1 && !node.closest(".wide, svg"))
  const charts = [...page.querySelectorAll("svg")].filter(svg => svg.getBoundingClientRect().height > 20)
  document.getElementById("found").textContent = `${{outside.length}} outside, ${{charts.length}} charts`
}})</script>"""


@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
@pytest.mark.parametrize("width", [320, 1000])
def test_no_element_overflows_page(tmp_path: Path, width: int) -> None:
    assert CHROMIUM is not None
    page = report(write_run_named(tmp_path / "run", "W" * 200)).replace("<details>", "<details open>")
    (tmp_path / "report.html").write_text(page, encoding="utf-8")
    (tmp_path / "frame.html").write_text(FRAME.format(width=width), encoding="utf-8")
    command = [CHROMIUM, "--headless=new", "--disable-gpu", "--allow-file-access-from-files", "--dump-dom"]
    command += [f"--user-data-dir={tmp_path / 'profile'}", *CHROMIUM_ARGUMENTS]
    process = subprocess.run(
        [*command, f"file://{tmp_path / 'frame.html'}"], capture_output=True, text=True, timeout=120, check=False
    )
    match = re.search(r'<pre id="found">(\d+) outside, (\d+) charts', process.stdout)
    assert match is not None, process.stderr[-2000:]
    assert match[1] == "0" and int(match[2]) >= 2
