"""An error about a missing package names the machine that lacks it, and the extra."""

import asyncio
import os
import sys

import pytest

from hansa import _installation
from hansa.config import registry
from hansa.config.extras import require_backbone_libraries
from hansa.deployment.wire.worker_messages import may_quote_data
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.missing_packages import explain_missing_package
from hansa.deployment.worker.process import Workers
from hansa.errors import ConfigError, DataError, MissingExtra
from hansa.learners import Softmax
from tests.deployment.federation import TWO, drive, federation

FEDAVG = 'protocol = { name = "fedavg", rounds = 1, cohort = 1 }\n'
FORMULA = 'protocol = { name = "analysis", query = { name = "regression", formula = "y ~ x" } }'
SECRET = "Ada Lovelace"


@pytest.mark.slow
def test_worker_process_names_its_machine(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules.update(formulaic=None, torch=None)\n")
    expected = {
        FORMULA: r"'site' extra, which north lacks; install Hansa there with \[site\]$",
        FEDAVG + 'learner = { name = "torch", model = "models:Net" }': "'torch' extra, which north lacks",
        FEDAVG + 'learner = { name = "plugin" }': "no learner is named 'plugin' on north",
    }

    async def scenario():
        workers = Workers(environment={"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])})
        workers.name_machine("north")
        try:
            for plan, message in expected.items():
                with pytest.raises(ConfigError, match=message):
                    await workers.describe(plan, ("models:Net",))
        finally:
            await workers.close()

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("step", ["loading", "training"])
@pytest.mark.parametrize("wrapper", [None, DataError, lambda what: MissingExtra(what, "lora")])
def test_submitter_learns_the_extra_and_nothing_else(tmp_path, monkeypatch, step, wrapper):
    monkeypatch.setattr(_installation, "_machine", "node-0")

    def fail(*_, **__):
        missing = ModuleNotFoundError(SECRET, name="peft")
        if wrapper is None:
            raise missing
        raise wrapper(SECRET) from missing

    async def scenario():
        async with federation(tmp_path, TWO, start=[]) as fed:
            if step == "loading":
                fed.workers["node-0"] = InlineWorkers(fail)
            else:
                monkeypatch.setattr(Softmax, "fit", fail)
            await fed.start_node("node-0")
            run = await fed.submit(FEDAVG + 'learner = { name = "softmax" }', parties=("node-0",), least=1)

            view = await fed.end(run)
            assert "needs the 'lora' extra, which node-0 lacks" in view.cause
            assert SECRET not in repr((view, await fed.events(run)))

    drive(scenario())


def test_module_of_no_extra_is_located_but_stays_private(monkeypatch):
    monkeypatch.setattr(_installation, "_machine", "the hub")
    error = explain_missing_package(ModuleNotFoundError("No module named 'monai'", name="monai"))

    assert str(error) == "No module named 'monai' on the hub"
    assert may_quote_data(error)


def test_import_that_a_plan_names_is_located(monkeypatch):
    monkeypatch.setattr(_installation, "_machine", "north")
    with pytest.raises(ModuleNotFoundError, match="No module named 'absent_library' on north"):
        registry.module_of("absent_library:Net")


def test_only_embeddings_need_the_backbones(monkeypatch):
    monkeypatch.setitem(sys.modules, "transformers", None)

    require_backbone_libraries(FEDAVG, "north")
    with pytest.raises(MissingExtra, match="'backbones' extra, which north lacks"):
        require_backbone_libraries(FEDAVG + 'embeddings = { note = "hf:encoder" }', "north")
