"""What docs/train/runs.md says beyond the examples that run on its own federation of one node."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

import hansa as hs
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.wire.catalogue import ListNodes
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.remote import Federation, RemoteRun
from tests.deployment.federation import ANYTHING, drive, federation, rename_parties
from tests.docs.pages import ROOT, blocks

pytestmark = [pytest.mark.slow, pytest.mark.essential]

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")


def train_and_continue(connection: Federation) -> RemoteRun:
    plan = hs.Plan(hs.FedAvg(rounds=5, cohort=4), hs.learners.Softmax(optimizer=hs.SGD(1e-4)))
    run = connection.submit(plan, "hearts").result(trackers=["tensorboard"])
    run.save("runs/hearts-*")
    return connection.submit(plan, "hearts", inputs={"model": run}, overrides={"protocol.rounds": 2}).result()


def test_examples_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("tensorboard")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HANSA_HOME", str(tmp_path / "homes" / "hub"))
    rows = [f"p{row},{40 + row % 30},{180 + 7 * row % 90},{int(row % 30 > 15)}" for row in range(80)]
    Path("patients.csv").write_text("\n".join(["patient,age,chol,sick", *rows]))
    options = {
        "hearts": "target=sick&drop=patient",
        "clinic": "ids=patient&target=sick&drop=chol",
        "lab": "ids=patient&drop=age,sick",
    }
    data = {name: Binding(f"csv:{tmp_path}/patients.csv?{query}", publish=True) for name, query in options.items()}
    names: dict[str, Any] = {"hs": hs}

    async def scenario() -> None:
        parties = rename_parties(hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=4), HOSPITALS)
        async with federation(tmp_path / "homes", parties, start=[]) as fed:
            (fed.folder / "hub" / "address").write_text(str(fed.address))
            for name in HOSPITALS:
                fed.workers[name] = InlineWorkers(load_serialized)
                await fed.start_node(name, NodeSettings(data, ANYTHING))
            await fed.until(
                lambda: all(n.datasets for n in fed.hub.directory.list_nodes("operator", "", ListNodes()).nodes)
            )
            page = (ROOT / "docs" / "train" / "runs.md").read_text(encoding="utf-8")
            names["federation"] = await asyncio.to_thread(hs.connect)
            await asyncio.to_thread(exec, "\n".join(blocks(page, "py")), names)
            names["longer"] = await asyncio.to_thread(train_and_continue, names["federation"])

    drive(scenario(), 300)
    assert names["longer"].statement.ancestors and names["vertical"].view.status == "completed"
    assert len(hs.read_run("runs/hearts-1").predict("patients.csv")) == 80
