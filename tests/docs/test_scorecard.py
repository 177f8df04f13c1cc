"""The tutorial on a credit scorecard runs as written, on the files of ``examples/credit/scorecard``."""

import csv
import sys
from pathlib import Path

import pytest

from docs.tools.replay.reader import open_page
from docs.tools.replay.steps import File, Session, read_steps

pytestmark = pytest.mark.essential

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "analyse" / "scorecard.md"
STEPS = read_steps(PAGE.read_text(encoding="utf-8"))


def test_files_are_those_of_the_example():
    files = {step.name: step.text for step in STEPS if isinstance(step, File)}
    assert len(files) == 7
    for name in files.keys() - {"show.py"}:
        assert files[name] == (ROOT / "examples" / "credit" / "scorecard" / name).read_text(encoding="utf-8"), name


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the commands need a POSIX shell")
def test_commands_print_what_the_page_shows(tmp_path):
    with open_page(PAGE, tmp_path) as reader:
        reader.follow()
    assert not reader.describe_differences()

    # The fit is computed in fixed point, so a few loans may fall into the neighbouring band of the score. The page's
    # tolerance allows for those counts, and is therefore too wide for the rates beside them.
    commands = [command for step in STEPS if isinstance(step, Session) for command in step.commands]
    (table,) = [command.shown for command in commands if command.text.endswith("bands.csv")]
    with (reader.folder / "runs" / "card-1" / "result-guest.bands.csv").open(encoding="utf-8") as file:
        bands = list(csv.DictReader(file))

    for line, band in zip(table[1:], bands, strict=True):
        *_, bad_rate, _, test_bad_rate = line.split()
        assert float(band["bad_rate"]) == pytest.approx(float(bad_rate), abs=0.03)
        assert float(band["test_bad_rate"]) == pytest.approx(float(test_bad_rate), abs=0.03)
