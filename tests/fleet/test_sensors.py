"""examples/sensors/ on the real readings, against a real gateway."""

import contextlib
import csv
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.invocation import ran
from tests.fleet.federation import federation

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "sensors"
TRUE_MEAN = 77.8
"""The mean of the stations' mean PM2.5, with each reading clamped to 300."""
PERSISTENCE_RMSE = 54.3


@pytest.fixture
def here(tmp_path, real_data, monkeypatch):
    """Change into a copy of the example's folder that has the readings."""
    here = shutil.copytree(EXAMPLE, tmp_path / "sensors", ignore=shutil.ignore_patterns("data", "runs", "state"))
    shutil.copytree(real_data("beijing-air-12-stations"), here / "data")
    monkeypatch.chdir(here)
    return here


def test_stations_learn_a_forecast_and_virtual_ones_measure_the_air(here, tmp_path, capfd):
    (tmp_path / "federation").mkdir()
    with federation(tmp_path / "federation") as fed:
        connection = ["--gateway", fed.url, "--federation-key", fed.federation_key, "--helper-key", fed.helper_key]

        run = fed.submit(here / "plan.toml")
        with contextlib.ExitStack() as stack:
            stations = [start_station(stack, fed, file, connection) for file in sorted(Path("data").glob("*.csv"))]
            fed.wait(run)
            outputs = [read_until(station, "model after round 3") for station in stations]

        # The noise is secret and fresh in every run, so the bounds are wide.
        errors = [float(re.findall(r"RMSE (\S+)", output)[-1]) for output in outputs]
        assert len(errors) == 12
        assert sum(errors) / 12 < PERSISTENCE_RMSE - 2
        assert all(output.count("reported") == 3 for output in outputs)

        run = fed.submit(here / "statistics.toml", "--set", "protocol.cohort=240")
        options = ["--token-secret", fed.token_secret_file, "--devices", "240", "--idle", "1", "--json"]
        output = ran(capfd, "fleet", "simulate", "statistics.toml", *connection, *map(str, options))
        fed.wait(run)
        result = fed.fetch(run) / "result-server.csv"

    assert sum(count["times"] for count in json.loads(output)["outcomes"] if count["kind"] == "reported") == 240
    mean = next(csv.DictReader(result.read_text().splitlines()))
    assert float(mean["standard_error"]) < 3
    assert float(mean["value"]) == pytest.approx(TRUE_MEAN, abs=12)


def start_station(stack, fed, file, connection):
    state = Path("state", file.stem)
    state.mkdir(parents=True)
    (state / "token").write_text(fed.issue_token("stations", file.stem))

    command = [sys.executable, "station.py", file, *connection, "--state", state]
    station = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(station.kill)
    return station


def read_until(process, text):
    output = ""
    for line in process.stdout:
        output += line
        if text in line:
            return output
    raise AssertionError(f"the station has ended: {output}")
