"""The OpenAPI description is current, and the API keeps to it whatever schemathesis sends."""

import json
import os
import subprocess
import sys
import threading
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from hansa.fleet.gateway.bodies import STATUS_OF_ERROR
from hansa.fleet.gateway.openapi import encode_description
from tests.fleet.gateway.running import authorize, run_gateway
from tests.fleet.intake.rounds import POPULATION, make_model

PUBLISHED = Path(__file__).parents[3] / "sdk" / "openapi.json"

# No schema can say that a report's length depends on its task, so a valid upload may get the status 400.
ACCEPTANCE = """
[[operations]]
include-operation-id = "putReport"
checks.positive_data_acceptance.expected-statuses = ["2xx", 400, 404, 409, 413]

[[operations]]
include-operation-id = "getBlob"
checks.positive_data_acceptance.expected-statuses = ["2xx", 304, 404, 416]
"""


def drop_docstrings(description: dict[str, Any]) -> dict[str, Any]:
    """Remove what comes from the structs' docstrings, so that rewording one does not fail the test."""
    for schema in description["components"]["schemas"].values():
        for part in (schema, *schema["properties"].values()):
            part.pop("description", None)
    return description


def test_published_description_is_current() -> None:
    published = drop_docstrings(json.loads(PUBLISHED.read_bytes()))
    assert published == drop_docstrings(json.loads(encode_description())), (
        "renew it: python -m hansa.fleet.gateway.openapi > sdk/openapi.json"
    )


def test_description_has_every_error_code() -> None:
    text = encode_description().decode()
    assert [code for code in STATUS_OF_ERROR if f'"{code}"' not in text] == ["method_not_allowed"]


@pytest.mark.slow
def test_api_keeps_to_its_description(tmp_path: Path) -> None:
    with run_gateway(tmp_path, requests_per_minute=10**6, verdict_timeout=0.01) as gateway:
        opened = gateway.open_round(refill_seconds=0.1)

        # Random names would only ever reach "not found", so most requests get real ones.
        known = {
            "population": POPULATION,
            "sha256": make_model(0)[0].parameters.sha256,
            "task": sha256(opened.task).hexdigest(),
        }
        dictionaries = "".join(f'[dictionaries.{name}]\nvalues = ["{value}"]\n' for name, value in known.items())
        bindings = "".join(f'"path.{name}" = {{ dictionary = "{name}", probability = 0.8 }}\n' for name in known)

        (tmp_path / "schemathesis.toml").write_text(f"{dictionaries}[parameters]\n{bindings}{ACCEPTANCE}")

        command = [
            *(sys.executable, "-m", "schemathesis.cli", "run", f"http://127.0.0.1:{gateway.port}/openapi.json"),
            *("--header", f"Authorization: {authorize('fuzzer')['Authorization']}"),
            *("--checks", "all", "--phases", "coverage,fuzzing", "--seed", "1", "--max-examples", "500"),
            *("--generation-database", "none", "--no-color"),
        ]

        finished = threading.Event()

        def keep_round_open() -> None:
            while not finished.is_set():
                gateway.intake.wait_for_reports(1, 0, 1)
                finished.wait(0.5)

        program = threading.Thread(target=keep_round_open)
        program.start()
        try:
            environment = {**os.environ, "no_proxy": "*"}
            result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        finally:
            finished.set()
            program.join()

        assert result.returncode == 0, result.stdout + result.stderr

        # The requests have reached the real round.
        counters = gateway.intake.close_round(1).counters
        assert counters["tasks"] > 0
        assert counters["reports_rejected_truncated"] > 0
