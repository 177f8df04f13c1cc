"""Code that starts worker processes runs once and without a guard, as it did before Python 3.14."""

import multiprocessing
import subprocess
import sys

import pytest

import hansa as hs
from hansa._start_method import forking_by_default
from hansa.config.sandbox import find_sandbox_problem
from tests.learners.script.scripts import TEMPLATE, simulate

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks safely")

# A lambda cannot be pickled, so only a forked process can run it.
START_WORKER = """
import multiprocessing
worker = multiprocessing.Process(target=lambda: None)
worker.start()
worker.join()
assert worker.exitcode == 0
"""
LOOP = """
import numpy as np
from hansa import client
model = {"w": np.zeros(1)}
for task in client.rounds(model):
    model["w"] += 1
    client.send(model, examples=1)
"""
SPAWNS = f"""
import multiprocessing

class Batch:
    def __init__(self):
        self.module = __name__

if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    with multiprocessing.Pool(1) as pool:
        assert pool.apply_async(Batch).get(60).module == "__mp_main__"
    exec({LOOP!r})
"""
PROGRAM = """
import multiprocessing
import torch
from torch.utils.data import DataLoader, TensorDataset, default_collate
import hansa as hs

print("started")
multiprocessing.RLock()  # as a progress bar does
x = torch.randn(16, 2)
rows = TensorDataset(x, (x[:, 0] > 0).long())

def load(split=None):
    return DataLoader(rows, 8, num_workers=1, collate_fn=lambda samples: default_collate(samples))

def build():
    return torch.nn.Linear(2, 2)

def run_epoch(model, optimizer, batches):
    for x, y in batches:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

def train_on_own_loader(model, batches, context):
    run_epoch(model, torch.optim.SGD(model.parameters(), 0.1), load())

def train_privately(model, batches, context):
    run_epoch(model, *context.make_private(model, torch.optim.SGD(model.parameters(), 0.1), load()))

dp_sgd = hs.learners.OpacusConfig(sample_rate=0.5, noise_multiplier=1.0)
lazy = hs.data.local({"a": {}}, loader=load)
arrays = hs.data.arrays(*(part.numpy() for part in rows.tensors)).partition(hs.data.IID(), parties=1, test=0)
for learner, data in [
    (hs.learners.Torch(model=build), lazy),
    (hs.learners.TorchLoop(model=build, train=train_on_own_loader), lazy),
    (hs.learners.TorchLoop(model=build, train=train_privately, dp_sgd=dp_sgd), arrays),
]:
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=1), learner), data)
    print(run.raise_if_failed().status, len(learner.predict(run.params, load())))
print(multiprocessing.get_start_method())
"""


def simulate_bundle(folder, source):
    (folder / "train.py").write_text(source)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), hs.learners.Script(program="train.py"), code=folder)
    return hs.simulate(plan, hs.data.local({"a": {}}))


@pytest.mark.slow
@pytest.mark.parametrize("source", [START_WORKER + LOOP, SPAWNS], ids=["before any import", "own start method"])
def test_bundle_starts_workers(tmp_path, source):
    assert simulate_bundle(tmp_path, source).raise_if_failed().params["w"].item() == pytest.approx(1)


@pytest.mark.slow
def test_installed_script_starts_workers(tmp_path):
    source = TEMPLATE.format(body=f"exec({START_WORKER!r})")
    assert simulate(tmp_path, source=source).raise_if_failed().params["w"][0] == pytest.approx(1.875)


@pytest.mark.slow
def test_program_with_loaders_runs_once_and_keeps_its_start_method(tmp_path):
    pytest.importorskip("opacus")
    (tmp_path / "program.py").write_text(PROGRAM)
    result = subprocess.run([sys.executable, "program.py"], cwd=tmp_path, capture_output=True, text=True, check=False)

    assert result.stdout.splitlines() == ["started", *["completed 16"] * 3, "forkserver"], result.stderr


@pytest.mark.parametrize(("chosen", "inside"), [(None, "fork"), ("forkserver", "fork"), ("spawn", "spawn")])
def test_block_leaves_the_users_process_as_it_was(chosen, inside):
    before = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method(chosen, force=True)
    try:
        with forking_by_default():
            with forking_by_default():
                pass
            assert multiprocessing.get_start_method() == inside

        assert multiprocessing.get_start_method(allow_none=True) == chosen
    finally:
        multiprocessing.set_start_method(before, force=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "is_blamed"),
    [
        ("open({outside!r})", True),
        ("raise RuntimeError('Error downloading train.gz')", True),
        ("raise ConnectionResetError(104, 'Connection reset by peer')", False),
        ("{{}}['age']", False),
    ],
)
def test_sandbox_is_named_only_for_errors_that_it_can_cause(tmp_path, code, is_blamed):
    if problem := find_sandbox_problem():
        pytest.skip(problem)
    (tmp_path / "outside.txt").touch()

    with pytest.raises(hs.errors.HansaError) as raised:
        simulate_bundle(tmp_path, code.format(outside=str(tmp_path / "outside.txt"))).raise_if_failed()
    assert ("It ran in a sandbox" in str(raised.value)) == is_blamed


FLOWER_APP = f"""
import numpy as np
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp

class Client(NumPyClient):
    def fit(self, parameters, config):
        exec({START_WORKER!r})
        return [parameters[0] + 1], 1, {{}}

def build():
    return {{"w": np.zeros(1)}}

app = ClientApp(client_fn=lambda context: Client().to_client())
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_bundled", [True, False])
def test_flower_app_starts_workers(tmp_path, monkeypatch, is_bundled):
    pytest.importorskip("flwr")
    (tmp_path / "forking_app.py").write_text(FLOWER_APP)
    monkeypatch.syspath_prepend(tmp_path)

    learner = hs.learners.Flower(app="forking_app:app", initial="forking_app:build")
    protocol = hs.FedAvg(rounds=1, cohort=1, evaluation=hs.Evaluation(parties=0))
    plan = hs.Plan(protocol, learner, code=tmp_path) if is_bundled else hs.Plan(protocol, learner)
    assert hs.simulate(plan, hs.data.local({"a": {}})).params.flat == pytest.approx([1])
