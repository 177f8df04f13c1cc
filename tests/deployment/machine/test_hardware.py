"""The probe of GPUs and threads, against a mock of the CUDA driver and an emulated accelerator."""

import asyncio
import os
import re
from dataclasses import replace

import pytest

from hansa.cli.federation.bundle_review import review_code
from hansa.config import sandbox
from hansa.config.programs import Program
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.machine import hardware
from hansa.deployment.machine.gpus import select_gpus
from hansa.deployment.machine.settings import NodeLimits, NodeSettings
from hansa.deployment.node import launcher_hardware, owner_socket, requirement_check
from hansa.deployment.operations.doctor.machine import check_hardware
from hansa.deployment.process import cgroups
from hansa.deployment.process.logs import Log
from hansa.deployment.wire import api
from hansa.deployment.worker.launcher_request import Findings, Hardware
from hansa.deployment.worker.process import Workers
from tests.deployment.bundles.projects import review, start, submit, write_project
from tests.deployment.federation import ANYTHING, TWO, drive, federation
from tests.deployment.machine import mock_gpus

pytestmark = pytest.mark.slow

ALL_GPUS = NodeLimits(gpus=("all",))
needs_sandbox = pytest.mark.skipif(bool(sandbox.find_sandbox_problem()), reason="needs a working bubblewrap")


@pytest.fixture
def driver(tmp_path_factory, monkeypatch):
    """The folder of the mock driver, which the probe asks because it finds no PyTorch."""
    folder = tmp_path_factory.mktemp("mocks")
    monkeypatch.setattr(hardware, "TIMEOUT", 600.0)
    mock_gpus.install_driver(folder / "driver", monkeypatch)
    mock_gpus.hide_torch(folder / "python", monkeypatch)
    return str(folder / "driver")


def confine(*readable):
    launcher = Program(("{python}", "{entry}"), sandbox=sandbox.Sandbox(read=readable))
    return BundleSettings(enabled=True, launcher=launcher)


@pytest.mark.parametrize(
    ("gpus", "fault", "verdict", "expected"),
    [
        (("all",), "NONE", "ok", "gets 2 GPUs (Mock) and 3 threads"),
        ((1,), "NONE", "ok", "for more GPUs"),
        ((), "NONE", "warning", 'gpus = ["all"]'),
        ((0, 5), "NONE", "warning", "was not found"),
        (("all",), "FAIL", "warning", "CUDA_ERROR_UNKNOWN"),
        (("all",), "EXIT", "warning", "could not check"),
    ],
)
def test_doctor_initializes_the_driver(driver, tmp_path, monkeypatch, gpus, fault, verdict, expected):
    monkeypatch.setenv(f"CUDA_MOCK_{fault}", "1")
    *_, finding = check_hardware(tmp_path, NodeSettings(limits=NodeLimits(gpus=gpus, threads=3)))
    assert finding.verdict == verdict and expected in finding.text


def test_doctor_believes_pytorch_and_not_the_driver(driver, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH")
    (finding,) = check_hardware(tmp_path, NodeSettings(limits=ALL_GPUS))
    assert finding.verdict == "warning" and "gets no GPU" in finding.text and "unusable (PyTorch" in finding.text


def test_doctor_approves_an_accelerator_of_any_vendor(tmp_path, monkeypatch):
    monkeypatch.setattr(hardware, "TIMEOUT", 600.0)
    mock_gpus.install_accelerator(tmp_path / "python", monkeypatch)
    (finding,) = check_hardware(tmp_path, NodeSettings(limits=ALL_GPUS))
    assert finding.verdict == "ok" and "gets 1 GPU (second)" in finding.text


@needs_sandbox
def test_doctor_sees_a_driver_that_the_sandbox_hides(driver, tmp_path):
    worker, code = check_hardware(tmp_path, NodeSettings(limits=ALL_GPUS, bundles=confine()))
    assert "2 GPUs" in worker.text
    assert code.verdict == "warning" and "no GPU" in code.text
    assert not list(tmp_path.iterdir())


@needs_sandbox
def test_doctor_sees_that_the_address_space_is_too_small(driver, tmp_path):
    (tmp_path / cgroups.STATUS_FILE).write_text("the memory controller is not delegated")
    settings = NodeSettings(limits=replace(ALL_GPUS, memory=8 * 10**9), bundles=confine(driver))
    worker, code = check_hardware(tmp_path, settings)
    assert "memory.conf" in worker.text and "memory.conf" in code.text


def test_sandbox_binds_the_device_file_that_appears_on_first_use(driver, tmp_path, monkeypatch):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "nvidia-modprobe").touch(0o700)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("CUDA_MOCK_CREATE", str(tmp_path / "nvidia-uvm"))
    monkeypatch.setattr(sandbox, "_DEVICE_FOLDER", tmp_path)
    assert str(tmp_path / "nvidia-uvm") in sandbox.Sandbox().confine(["true"])


@pytest.mark.parametrize(("device", "warns"), [("cuda", False), ("auto", False), ("cuda:1", True)])
def test_device_of_a_bundled_learner_is_compared_with_the_launcher(device, warns):
    report = hardware.describe_hardware("it", Hardware(threads=1, cores=8, gpus=("Mock",)), ALL_GPUS, [device])
    assert report.is_warning == warns
    assert "raises [limits] threads" in report.text


def test_cancelled_probe_leaves_neither_a_process_nor_files(tmp_path):
    pid_file = tmp_path / "pid"
    hang = f"echo $$ > {pid_file}.new; mv {pid_file}.new {pid_file}; exec sleep 600"
    settings = NodeSettings(bundles=BundleSettings(enabled=True, launcher=Program(("sh", "-c", hang, "{entry}"))))

    async def scenario():
        probe = asyncio.create_task(hardware.probe_launcher(tmp_path, settings, party="north", data=""))
        while not pid_file.exists() and not probe.done():
            await asyncio.wait([probe], timeout=0.02)
        assert list((tmp_path / "exchange").iterdir())

        probe.cancel()
        with pytest.raises(asyncio.CancelledError):
            await probe

    drive(scenario())
    assert not list((tmp_path / "exchange").iterdir())
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid_file.read_text()), 0)


async def list_answers(fed, run):
    def read():
        return {event.party: event.text for event in fed.hub.runs.table.events(run, 0) if event.kind == "answer"}

    await fed.until(lambda: len(read()) == len(fed.names), "all nodes have answered")
    return read()


async def wait_for_probe(fed, node):
    (data,) = node.settings.data
    await fed.until(lambda: "checked" in node.requirements.launcher.describe(data, ()).text, "the launcher is probed")


def test_runs_start_no_probe_until_the_last_one_is_old(tmp_path, monkeypatch):
    probes = []
    has_answered = asyncio.Event()

    async def probe(home, settings, *, party, data):
        probes.append(party)
        await has_answered.wait()
        return Findings(hardware=Hardware(threads=7, cores=7))

    monkeypatch.setattr(launcher_hardware, "probe_launcher", probe)
    monkeypatch.setattr(requirement_check, "probe_launcher", probe)

    async def answer_a_run(fed):
        run = await submit(fed, project)
        answers = await list_answers(fed, run)
        await fed.caller.ask(api.StopRun(run), api.Done)
        return answers["node-0"]

    async def scenario():
        async with start(tmp_path) as fed:
            assert "still checking" in await answer_a_run(fed)

            has_answered.set()
            await wait_for_probe(fed, fed.nodes["node-0"])
            assert re.search(r"7 threads.*checked \d+ \w+ ago", await answer_a_run(fed))
            assert probes.count("node-0") == 1

            monkeypatch.setattr(launcher_hardware, "MAX_AGE", 0.0)
            assert "7 threads" in await answer_a_run(fed)
            await fed.until(lambda: probes.count("node-0") == 2, "the old result is replaced")

    project = write_project(tmp_path)
    drive(scenario())


@needs_sandbox
def test_owner_and_submitter_learn_the_hardware_before_any_code_runs(driver, tmp_path):
    async def scenario():
        async with start(tmp_path, confine(driver)) as fed:
            node = fed.nodes["node-0"]
            node.settings = replace(node.settings, limits=replace(ALL_GPUS, threads=4))
            for each_node in fed.nodes.values():
                await wait_for_probe(fed, each_node)
            run = await submit(fed, write_project(tmp_path))
            await review(fed, run)

            answers = await list_answers(fed, run)
            assert "2 GPUs (Mock) and 4 threads" in answers["node-0"] and "warning" not in answers["node-0"]
            assert "warning: the code gets no GPU and 1 thread; the node hides" in answers["node-1"]

            home = fed.folder / "node-0"
            async with owner_socket.listening(home, node, Log("node")):
                shown = await asyncio.to_thread(review_code, home, run, None, quiet=True)
                assert "2 GPUs (Mock) and 4 threads" in dict(shown["code"]["facts"])["Hardware"]

                # The doctor reports what the running node has, whatever its own process would get.
                (finding,) = await asyncio.to_thread(list, check_hardware(home, NodeSettings()))
                assert "2 GPUs (Mock) and 4 threads" in finding.text

    drive(scenario())


def test_device_of_a_learner_is_checked_before_approval(driver, tmp_path):
    pytest.importorskip("torch")
    plan = """
    protocol = { name = "fedavg", rounds = 1, cohort = 2 }
    learner = { name = "torch", model = "mlp", device = "DEVICE" }
    """

    async def scenario():
        async with federation(tmp_path, TWO) as fed:
            for node in fed.nodes.values():
                node.settings = replace(node.settings, policy=replace(ANYTHING, approval="manual"))

            refused = await fed.end(await fed.submit(plan.replace("DEVICE", "cuda:77")))
            assert "Torch.device 'cuda:77'" in refused.cause

            answers = await list_answers(fed, await fed.submit(plan.replace("DEVICE", "auto")))
            assert all("approval" in answer and "the node hides its GPUs" in answer for answer in answers.values())

    drive(scenario())


def test_default_device_is_refused_only_by_a_node_whose_granted_gpu_is_unusable(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "77")
    plan = """
    protocol = { name = "fedavg", rounds = 1, cohort = 2 }
    learner = { name = "torch", model = "mlp" }
    """

    async def find_problem(gpus):
        workers = Workers(environment=select_gpus(gpus).environment, spares=0)
        try:
            return (await workers.describe(plan)).device_problem
        finally:
            await workers.close()

    assert "cannot use the GPU that this node grants (PyTorch" in drive(find_problem(["all"]))
    assert not drive(find_problem([]))


def test_default_device_gets_no_note_on_a_machine_without_a_gpu(tmp_path, monkeypatch):
    monkeypatch.setattr(requirement_check, "count_machine_gpus", lambda: 0)
    plan = """
    protocol = { name = "fedavg", rounds = 1, cohort = 2 }
    learner = { name = "torch", model = "mlp" }
    """

    async def scenario():
        async with federation(tmp_path, TWO) as fed:
            for node in fed.nodes.values():
                node.settings = replace(node.settings, policy=replace(ANYTHING, approval="manual"))

            answers = await list_answers(fed, await fed.submit(plan))
            assert all("approval" in answer and "GPU" not in answer for answer in answers.values())

    drive(scenario())
