"""The administrator's pages agree with the product, and their tutorial gives a model that predicts well."""

from __future__ import annotations

import csv
import re
import shutil
from pathlib import Path
from typing import get_type_hints

import numpy as np
import pytest

pytest.importorskip("grpc", reason="needs the extra 'site'")

from bench.figure import Unavailable
from bench.public_data import find_data
from docs.tools.replay.reader import open_page
from docs.tools.replay.steps import Command, Options, Session, read_steps
from hansa.deployment.identity.certificates import HUB_TLS_NAME, tls_name
from hansa.deployment.machine.settings import HubSettings, NodeSettings
from hansa.deployment.node import owner_socket
from hansa.deployment.process.address import Address
from tests.docs.pages import DOCS
from tests.docs.tutorials import follow_to_the_end

pytestmark = pytest.mark.essential

PAGE = DOCS / "deploy/first-federation.md"
TEXT = PAGE.read_text(encoding="utf-8")
COMMANDS = [command for step in read_steps(TEXT) if isinstance(step, Session) for command in step.commands]
UCI_ROWS = {"cleveland": 303, "hungarian": 294, "switzerland": 123, "va": 200}


def generate_table(rows: int, rng: np.random.Generator) -> str:
    """Return a random table in the format of the UCI files, with missing values."""
    sick = rng.integers(0, 2, rows)
    columns = {
        "age": rng.integers(35, 65, rows) + 8 * sick,
        "sex": rng.integers(0, 2, rows),
        "cp": np.where(sick, 4, rng.integers(1, 4, rows)),
        "trestbps": rng.integers(100, 170, rows),
        "chol": rng.integers(150, 320, rows),
        "fbs": rng.integers(0, 2, rows),
        "restecg": rng.integers(0, 3, rows),
        "thalach": rng.integers(130, 190, rows) - 35 * sick,
        "exang": sick * rng.integers(0, 2, rows),
        "oldpeak": sick * rng.integers(0, 4, rows),
    }
    records = zip(*columns.values(), sick, strict=True)
    return "".join(",".join(map(str, row)) + f",?,?,?,{label}\n" for *row, label in records)


def supply_tables(folder: Path) -> None:
    """Put the files that the reader downloads into ``folder``, or generated ones if this machine lacks them."""
    rng = np.random.default_rng(0)
    for name, rows in UCI_ROWS.items():
        path = folder / f"processed.{name}.data"
        try:
            shutil.copyfile(find_data("heart-disease-4-hospitals", path.name), path)
        except Unavailable:
            path.write_text(generate_table(rows, rng), encoding="ascii")


@pytest.mark.slow
def test_tutorial_runs_as_written(tmp_path: Path) -> None:
    onnxruntime = pytest.importorskip("onnxruntime")
    with open_page(PAGE, tmp_path) as reader:
        supply_tables(reader.folder)
        follow_to_the_end(reader)
        commands = [
            "hansa export runs/hearts-1 hearts.onnx",
            "hansa predict runs/hearts-1 ../cleveland/hearts.csv >out.csv",
        ]
        reader.machines.run_session(Session((0, 0), [Command("ada", text, []) for text in commands], Options()))

    assert onnxruntime.InferenceSession(reader.folder / "ada" / "hearts.onnx").get_inputs()
    with (reader.folder / "ada" / "out.csv").open() as file:
        is_correct = [row["prediction"] == row["disease"] for row in csv.DictReader(file)]
    assert len(is_correct) == UCI_ROWS["cleveland"]
    assert np.mean(is_correct) > 0.7  # the larger class has 54 %


def test_documented_commands_exist() -> None:
    from hansa.cli.app import PANELS

    known = {name for panel in PANELS.values() for name in panel}
    named = {command.text.split()[1] for command in COMMANDS if command.text.startswith("hansa ")}
    pages = (PAGE, *(page for page in DOCS.glob("*/*.md") if page.parent.name != "reference"))
    prose = {name for page in pages for name in re.findall(r"`hansa ([a-z][a-z-]*)", page.read_text(encoding="utf-8"))}
    assert {"hub", "invite", "join", "node", "submit", "approve", "predict"} <= named
    assert named | prose <= known, named | prose


def test_page_has_no_placeholders_or_local_paths() -> None:
    assert all(command.shown and "-" not in command.shown for command in COMMANDS if command.machine)
    assert "/tmp" not in TEXT and "127.0.0.1:7" not in TEXT


def test_network_page_lists_all_ports_and_names() -> None:
    ports = "".join(
        (DOCS / page).read_text(encoding="utf-8") for page in ("deploy/network.md", "reference/hubs-and-nodes.md")
    )
    for fact in (f"TCP {HubSettings().listen.port}", HUB_TLS_NAME, tls_name("NAME"), owner_socket.SOCKET):
        assert fact in ports, fact
    listening = {
        name
        for kind in (HubSettings, NodeSettings)
        for name, hint in get_type_hints(kind).items()
        if hint in (Address, Address | None)
    }
    assert listening - {"address"} == {"listen", "metrics_listen"}, "another port: describe it"


def test_every_member_kind_is_documented() -> None:
    from typing import get_args

    from hansa.deployment.identity.names import MemberKind

    for kind in get_args(MemberKind):
        assert f"| `{kind}` |" in (DOCS / "deploy/hub.md").read_text(encoding="utf-8")
