"""Plans with a code bundle, from submission to the model: approval, launch, and storage at the hub."""

import contextlib
import os
import time
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import load_file

import hansa as hs
from hansa.config.bundles.folder import collect_bundle
from hansa.config.bundles.format import MAX_FILE_BYTES, Bundle
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.operations import backup, restore
from hansa.deployment.store import BundleTable, Database
from hansa.deployment.wire import api
from hansa.errors import ConfigError
from tests.cli.submission import load_submission
from tests.config.project_files import write
from tests.deployment.bundles.projects import (
    ENABLED,
    FEDAVG,
    PLAN,
    TRAIN,
    finish,
    review,
    start,
    submit,
    write_project,
)
from tests.deployment.federation import ANYTHING, TWO, drive, federation

pytestmark = [pytest.mark.slow, pytest.mark.essential]


def test_new_code_waits_for_approval_and_runs_only_through_the_launcher(tmp_path):
    project, marker = write_project(tmp_path), tmp_path / "marker"

    async def scenario():
        # The hub's and the nodes' workers run in this process, where the bundle is not importable for them.
        async with start(tmp_path) as fed:
            first = await submit(fed, project)
            assert marker.read_text() == "submitter\n"  # a launched process built the initial model
            marker.unlink()
            assert [file.status for file in (await review(fed, first)).files] == ["added", "added"]
            assert not marker.exists()
            # A node's probe of its launcher creates and removes other Python files meanwhile, which os.walk tolerates.
            stored_names = {name for _, _, names in os.walk(tmp_path / "homes") for name in names}
            assert "tls.pem" in stored_names and stored_names.isdisjoint({"model.py", "train.py"})
            assert fed.nodes["node-0"].runs.described(first).bundle in fed.nodes["node-0"].offers._approvals.text(
                fed.nodes["node-0"].runs.offer(first)
            )
            model = await finish(fed, first)
            assert sorted(marker.read_text().split()) == fed.names
            assert model["w"].tolist() == [4.0] == hs.simulate(project / "plan.toml").params["w"].tolist()

            # The approval covers other settings, but neither another submitter nor another entry point.
            again = await submit(fed, project, "protocol.rounds=1")
            assert (await fed.end(again)).status == "completed"
            async with fed.person("ada", "submitter") as ada:
                foreign = await submit(fed, project, by=ada)
            other_entry = await submit(fed, project, "learner.program=model.py")
            for run, reason in ((foreign, "for this submitter"), (other_entry, "as an entry point")):
                assert reason in dict((await review(fed, run)).facts)["Approval"]
                fed.hub.runs.stop(run, "the test")

            changed = await submit(fed, write_project(tmp_path, step=2))
            diff = [(line.mark, line.text) for file in (await review(fed, changed)).files for line in file.lines]
            assert [line for line in diff if line[0] in "+-"] == [("-", "STEP = 1"), ("+", "STEP = 2")]
            assert (await finish(fed, changed))["w"].tolist() == [8.0]

            def count_stored():
                return fed.hub.database.read("SELECT count(*) FROM bundles")[0][0]

            for run, left in ((first, 2), (again, 2), (foreign, 2), (other_entry, 1), (changed, 0)):
                fed.hub.forget(run, "the test")
                assert count_stored() == left

    drive(scenario())


def test_settings_refuse_or_allow_a_bundle(tmp_path):
    project = write_project(tmp_path)
    digest = collect_bundle(project).digest

    async def scenario():
        async with start(tmp_path) as fed:

            def configure(bundles, **policy):
                for node in fed.nodes.values():
                    node.settings = replace(node.settings, bundles=bundles, policy=replace(ANYTHING, **policy))

            for bundles, policy, overrides, reason in (
                (BundleSettings(), {}, (), "[bundles] enabled = false"),
                (replace(ENABLED, deny=(digest,)), {}, (), "[bundles] deny"),
                (replace(ENABLED, max_files=1), {}, (), "[bundles] max_files = 1"),
                (replace(ENABLED, max_size=100), {}, (), "[bundles] max_size = 100"),
                (ENABLED, {"min_batch_size": 8}, (), "cannot be enforced on a code bundle"),
                (ENABLED, {}, ("learner.config={call='os:system'}",), "does not allow 'os:system'"),
            ):
                configure(bundles, **policy)
                run = await submit(fed, project, *overrides)
                await fed.end(run)
                assert reason in fed.nodes["node-0"].runs.all(("refused", "ended"))[-1].reason + str(
                    await fed.events(run)
                )
            configure(replace(ENABLED, allow=(digest,)))
            run = await submit(fed, project)
            assert "initial model" in dict((await review(fed, run)).facts)["Approval"]
            fed.hub.runs.stop(run, "the test")
            configure(replace(ENABLED, allow=(digest,)), allowed_imports=("sha256:*",))
            assert (await fed.end(await submit(fed, project))).status == "completed"

            with pytest.raises(ConfigError, match="digest mismatch"):
                await submit(fed, project, swap=Bundle({"train.py": ""}).encoded)
            # A hub that relays other files than the plan names is refused.
            fed.hub.database.write("UPDATE bundles SET content = ?", Bundle({"train.py": ""}).encoded)
            run = await submit(fed, project)
            await fed.end(run)
            assert "digest mismatch" in str(await fed.events(run))

    drive(scenario())


def test_largest_bundle_survives_restart_resume_and_backup(tmp_path):
    project = write(write_project(tmp_path), {f"table{n}.py": "#" * (MAX_FILE_BYTES - 500) for n in range(4)})

    async def scenario():
        async with start(tmp_path) as fed:
            run = await submit(fed, project)
            await review(fed, run)
            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.until(lambda: all(node.runs.state(run) == "ended" for node in fed.nodes.values()))
            await fed.stop_hub(crash=True)
            await fed.start_hub()
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await review(fed, run)
            assert (await finish(fed, run))["w"].tolist() == [4.0]
            return run

    run = drive(scenario())
    backup.take(tmp_path / "homes" / "hub", tmp_path / "backup", time.time())
    restore.restore(tmp_path / "backup", tmp_path / "restored", time.time())
    with contextlib.closing(Database(tmp_path / "restored" / "hub.db")) as database:
        assert BundleTable(database).read(run) == collect_bundle(project).encoded


@pytest.mark.parametrize(
    "launcher",
    [
        ["sh", "-c", 'cd / && exec env -i "$0" "$1"', "{python}", "{entry}"],  # like a container: no environment
        ["torchrun", "--standalone", "--nproc-per-node=1", "{entry}"],
    ],
    ids=["container", "torchrun"],
)
def test_other_launchers_run_a_bundle(tmp_path, launcher):
    if launcher[0] == "torchrun":
        pytest.importorskip("torch")
        launcher = ["{python}", "-m", "torch.distributed.run", *launcher[1:]]
    plan = PLAN.replace("cohort = 2", "cohort = 1").replace(', node-1 = { path = "/3" }', "")
    run = hs.simulate(hs.Plan.load(write_project(tmp_path, plan=plan) / "plan.toml"), programs={"any": launcher})
    assert run.raise_if_failed().params["w"].tolist() == [2.0]


def test_submit_launches_a_script_for_its_initial_model(tmp_path):
    script = "import model\nfrom hansa import client\nfor task in client.rounds(model.build()): pass"
    plan = f'{FEDAVG}learner = {{ name = "script", program = "train" }}'
    project = write(write_project(tmp_path, plan=plan), {"train.py": script})
    files = load_submission(project / "plan.toml", (), scratch=tmp_path)[3]
    assert load_file(files["model"])["w"].tolist() == [0.0]


NET = """
from torch import nn
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        from layers import ACTIVATION
        self.layers = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), ACTIVATION, nn.Linear(5, 3))
        self.layers[0].bias.requires_grad = False
    def forward(self, x):
        return self.layers(x)
"""


def test_model_class_in_a_bundle_equals_its_simulation_and_predicts(tmp_path):
    pytest.importorskip("torch")
    feddyn = FEDAVG.replace("fedavg", "feddyn")  # its gradient correction must reach the launched process
    plan = f'{feddyn}learner = {{ name = "torch", model = "model:Net", batch_size = 8, drop_last = true }}\n'
    files = {"model.py": NET, "layers.py": "import torch\nACTIVATION = torch.nn.Tanh()", "plan.toml": plan}
    project = write(tmp_path / "project", files)
    (tmp_path / "fetched").mkdir()

    async def scenario():
        async with federation(tmp_path / "homes", TWO) as fed:  # the hub has a test set, but must not evaluate
            for node in fed.nodes.values():
                node.settings = replace(node.settings, bundles=ENABLED, policy=replace(ANYTHING, learners=("torch",)))
            run = await submit(fed, project)
            await review(fed, run)
            model = await finish(fed, run)
            await fed.caller.fetch(run, tmp_path / "fetched")
            return model

    model, simulated = drive(scenario(), 600), hs.simulate(project / "plan.toml", TWO)
    np.testing.assert_allclose(model.flat, simulated.params.flat, rtol=1e-5, atol=1e-6)

    # The run keeps its own version of the code, also in a process that has imported a newer one.
    write(project, {"layers.py": "import torch\nACTIVATION = torch.nn.ReLU()"})
    newer = hs.simulate(project / "plan.toml", TWO)
    assert not np.allclose(newer.params.flat, model.flat)
    with pytest.raises(ConfigError, match="--trust-code"):
        hs.read_run(tmp_path / "fetched").artifact().model()
    fetched = hs.read_run(tmp_path / "fetched", trust_code=True).artifact().model()
    assert [type(net.layers[2]).__name__ for net in (fetched, newer.model())] == ["Tanh", "ReLU"]
    with pytest.raises(ConfigError, match="not an instance of Net"):
        hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Torch(model=fetched), code=project)
    with pytest.raises(ConfigError, match="uses batch statistics"):
        private = plan.replace("drop_last = true", "dp_sgd = { noise_multiplier = 1.0, max_grad_norm = 1.0 }")
        hs.simulate(write(project, {"plan.toml": private}) / "plan.toml", TWO)


def test_model_class_in_a_bundle_gets_the_accounted_noise_on_nodes(tmp_path):
    pytest.importorskip("torch")
    net = "from torch import nn\ndef make(): return nn.Sequential(nn.Linear(4, 500), nn.Linear(500, 3))"
    learner = '{ name = "torch", model = "model:make", batch_size = 8, steps = 2, dp_sgd = { noise_multiplier = 1e4 } }'
    project = write(tmp_path / "project", {"model.py": net, "plan.toml": f"{FEDAVG}learner = {learner}"})

    async def scenario():
        async with federation(tmp_path / "homes", TWO) as fed:
            for node in fed.nodes.values():
                node.settings = replace(node.settings, bundles=ENABLED, policy=replace(ANYTHING, learners=("torch",)))
            run = await submit(fed, project)
            await review(fed, run)
            return await finish(fed, run)

    # Four steps at the learning rate 0.05, averaged over two sites of equal size.
    assert drive(scenario(), 600).flat.std() == pytest.approx(0.05 * 1e4 / 8 * (4 / 2) ** 0.5, rel=0.05)


QUADRATIC = """
import os, torch
from hansa import client
curvature = float(os.environ["HANSA_DATA"][1:])
weight = torch.zeros(1, requires_grad=True)
optimizer = torch.optim.SGD([weight], 0.1)
for task in client.rounds({"w": weight}):
    for _ in range(3):
        optimizer.zero_grad()
        (curvature * (weight - curvature).square() / 2).sum().backward()
        optimizer.step()
    client.send(examples=1)
"""


def test_script_applies_scaffold_over_a_hub(tmp_path):
    pytest.importorskip("torch")
    project = write(write_project(tmp_path, plan=PLAN.replace("fedavg", "scaffold")), {"train.py": QUADRATIC})

    async def scenario():
        async with start(tmp_path) as fed:
            run = await submit(fed, project)
            await review(fed, run)
            return await finish(fed, run)

    curvatures = np.array([1.0, 3.0])
    model = 0.0
    variates = np.zeros(2)
    for _ in range(2):
        local = np.full(2, model)
        gradients = []
        for _ in range(3):
            gradients.append(curvatures * (local - curvatures))
            local -= 0.1 * (gradients[-1] - variates + variates.mean())
        variates = np.mean(gradients, axis=0)
        model = local.mean()

    assert drive(scenario(), 600)["w"].item() == pytest.approx(model, abs=1e-5)


def test_arguments_need_approval_and_a_private_run_hands_over_its_final_model(tmp_path):
    plan = PLAN.replace('initial = "model:build"', 'initial = "model:build", args = ["{party}.npy", "cuda:0"]')
    project = write_project(tmp_path, plan=plan + 'privacy = { epsilon = 3, unit = "client" }\n')
    (project / "train.py").write_text(
        TRAIN + "import sys, numpy; numpy.save(sys.argv[1], client.get_final_model()['w'])"
    )

    async def scenario():
        async with start(tmp_path) as fed:
            run = await submit(fed, project)
            await review(fed, run)
            model = await finish(fed, run)
            for name in fed.names:
                saved = np.load(tmp_path / f"homes/{name}/logs/{run}/party-{name}.output/{name}.npy")
                assert saved.tolist() == model["w"].tolist()

            changed = await submit(fed, project, 'learner.args=["other.npy"]')
            assert "other.npy" in dict((await review(fed, changed)).facts)["Approval"]

    drive(scenario())
