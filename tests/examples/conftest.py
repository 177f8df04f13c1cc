"""The harness of the examples' tests: it runs an example as its README says, in a copy of its folder.

A typical test reads::

    @pytest.mark.slow
    def test_companies_gain(run_example, real_data):
        example = run_example("churn", real_data("telco-churn"))

        example.check_readme()
        local, federated, pooled = example.read_row("mean")[:3]
        assert federated - local > 0.8 * (pooled - local)
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.docs.pages import blocks
from tests.examples.readme import EXAMPLES, find_missing_line, is_close, read_numbers, read_picture, read_readme

GENERATED = shutil.ignore_patterns("data", "runs", "results", "result.svg", "__pycache__", "node_modules")
"""What a run leaves in an example's folder. The copy lacks it, so that a test cannot pass on an earlier run's files."""


@dataclass(frozen=True)
class ExampleRun:
    """A finished run of an example: the copy of its folder, and what it printed."""

    name: str
    folder: Path
    output: str

    def check_readme(self, *, rel: float = 0.03, abs: float = 0.005) -> None:
        """Check that the README shows this run's output and picture, with a tolerance for numbers."""
        self.check_output(rel=rel, abs=abs)
        self.check_picture(rel=rel, abs=abs)

    def check_output(self, *, rel: float = 0.03, abs: float = 0.005) -> None:
        """Check that the run printed the lines of the README's first ``text`` block, in their order."""
        shown = blocks(read_readme(self.name), "text")
        assert shown, "the README shows no output in a ```text block"

        missing = find_missing_line(shown[0], self.output, rel=rel, abs=abs)
        assert missing is None, f"the README shows\n{missing}\nbut the example printed\n{self.output}"

    def check_picture(self, *, rel: float = 0.03, abs: float = 0.005) -> None:
        """Check that the run drew the committed ``result.svg``, by the values that it shows."""
        committed = read_picture(EXAMPLES / self.name / "result.svg")
        drawn = read_picture(self.folder / "result.svg")
        assert is_close(committed, drawn, rel=rel, abs=abs), f"result.svg says\n{committed}\nbut the run drew\n{drawn}"

    def check_quotes(self, *plans: str) -> None:
        """Check that the README's block quotes come from the output, or from ``hansa explain`` on these plans."""
        sources = [self.output, *(self.run("-m", "hansa", "explain", plan, "-v") for plan in plans)]
        words = " ".join(" ".join(sources).split())

        for quote in re.findall(r"(?:^> .*\n)+", read_readme(self.name), re.MULTILINE):
            quoted_words = " ".join(re.sub(r"(?m)^> ", "", quote).split())
            assert quoted_words in words, quote

    def read_row(self, label: str) -> list[float]:
        """Return the numbers after ``label`` in the first line of the output that starts with it."""
        for line in map(str.strip, self.output.splitlines()):
            if line.startswith(label):
                return read_numbers(line.removeprefix(label))
        pytest.fail(f"no line starts with {label!r} in\n{self.output}")

    def run(self, *arguments: object) -> str:
        """Run Python with further arguments in the same folder, and return what it printed."""
        return run_python(self.folder, *arguments)


def run_python(folder: Path, *arguments: object) -> str:
    command = [sys.executable, *map(str, arguments)]
    process = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout


@pytest.fixture
def run_example(tmp_path: Path) -> Callable[..., ExampleRun]:
    """Return a function that runs ``python run.py ARGUMENTS``, or another script, in a copy of an example's folder."""

    def run(name: str, *arguments: object, script: str = "run.py") -> ExampleRun:
        folder = tmp_path / name
        shutil.copytree(EXAMPLES / name, folder, ignore=GENERATED, dirs_exist_ok=True)
        return ExampleRun(name, folder, run_python(folder, script, *arguments))

    return run
