"""A node's ``[programs]``: scripts behind secure aggregation, their logs and their state."""

from dataclasses import replace

import numpy as np
import pytest

from hansa.config.programs import Program
from hansa.deployment.guard.policy import HubPolicy
from hansa.deployment.machine.settings import HubSettings, NodeSettings, parse
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import ANYTHING, DATA, drive, federation

PLAN = f"""
[protocol]
name = "fedavg"
rounds = 2
cohort = 4
[learner]
name = "script"
program = "train"
initial = "{__name__}:make_model"
[[aggregation]]
name = "clip"
clip_norm = 100.0
[[aggregation]]
name = "secure_sum"
"""
SCRIPT = """
import os, numpy
from hansa import client
while task := client.receive():
    if (task.options["path"], task.round) == ("3", 1):
        raise ValueError("patient Smith")
    client.send({"w": task.tensors["w"] + float(task.options["path"])}, examples=1)
numpy.save(os.environ["HANSA_OUTPUT"] + "/final", client.get_final_model()["w"])
"""


def make_model():
    return {"w": np.zeros(1, np.float32)}


def test_program_folders_are_relative_to_node_toml(tmp_path):
    text = '[programs.train]\ncommand = ["python", "train.py"]\nexchange = "shared"\ntimeout = "2h"'
    program = parse(NodeSettings, text, tmp_path / "node.toml").programs["train"]
    assert program == Program(("python", "train.py"), str(tmp_path), str(tmp_path / "shared"), timeout=7200)


@pytest.mark.slow
def test_crashed_script_loses_one_round_and_its_output_stays_on_the_node(tmp_path):
    async def scenario():
        hub = HubSettings(policy=HubPolicy(allowed_imports=("*",)))
        async with federation(tmp_path, hub=hub, policy=replace(ANYTHING, allowed_imports=("*",)), start=()) as fed:
            await fed.stop_hub()
            await fed.start_hub(replace(fed.hub_settings, data={}))
            for index, name in enumerate(fed.names):
                fed.workers[name] = InlineWorkers(load_serialized)
                programs = {"train": Program(("python", "-c", SCRIPT))}
                data = {DATA: Binding(f"site:{index}")}
                await fed.start_node(name, replace(fed.settings(name), data=data, programs=programs))
            refused = await fed.end(await fed.submit(PLAN.replace('"train"', '"other"')))
            assert "its owner must add [programs.other]" in refused.cause
            run = await fed.submit(PLAN)
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert fed.model(run)["w"] == pytest.approx([1 + 1.5], abs=1e-3)
            events = str(await fed.events(run))
            assert f"logs/{run}/party-{fed.names[3]}.log" in events and "Smith" not in events
            home = tmp_path / fed.names[3]
            assert "Smith" in (home / f"logs/{run}/party-{fed.names[3]}.log").read_text()
            final = np.load(home / f"logs/{run}/party-{fed.names[3]}.output/final.npy")
            assert final.tolist() == fed.model(run)["w"].tolist()
            assert "scripts: finished at" in events
            await fed.until(lambda: not (home / "state" / run).exists())
            fed.nodes[fed.names[3]].retention.forget(run, {})
            await fed.until(lambda: not (home / "logs" / run).exists())

    drive(scenario())
