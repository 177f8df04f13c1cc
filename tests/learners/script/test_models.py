"""Every kind of model follows the run. The server takes half of each update, so a script that trains alone would differ."""

import copy
import sys

import numpy as np
import pytest

import hansa as hs
from hansa import client
from tests.learners.script.in_thread import simulate_script
from tests.learners.script.scripts import simulate

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]
torch = pytest.importorskip("torch")
nn = torch.nn

HALF_STEPS = hs.FedAvg(rounds=2, cohort=1, server_learning_rate=0.5)
BOTH = hs.FedAvg(rounds=1, cohort=2, quorum=1.0)


class Tied(nn.Module):
    """Its frozen weights are random, and one of them is too large for the model's description."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(5, 140)
        self.body = nn.Linear(140, 140).requires_grad_(False)
        self.norm = nn.BatchNorm1d(140, momentum=None)
        self.output = nn.Linear(140, 5, bias=False)
        self.output.weight = self.embedding.weight

    def step(self):
        self.zero_grad()
        self.output(self.norm(self.body(self.embedding(torch.arange(4))))).square().mean().backward()
        torch.optim.SGD(self.parameters(), 0.001).step()


@pytest.mark.parametrize("kind", ["FULL", "DIFF"])
def test_whole_state_dict_trains_like_a_plain_loop(tmp_path, kind):
    plain = Tied()
    finals = []

    def script(party):
        while client.is_running():
            model = Tied()
            received = client.receive()
            assert list(received.params) == list(model.state_dict())
            model.load_state_dict(received.params)
            if received.current_round == 0:
                plain.load_state_dict(received.params)

            model.step()
            plain.step()
            params = model.state_dict()
            if kind == "DIFF":
                params = {name: tensor - received.params[name] for name, tensor in params.items()}
            client.send(client.FLModel(kind, params))
        finals.append(client.get_final_model())

    run = simulate_script(script, hs.FedAvg(rounds=3, cohort=1), Tied, tmp_path).raise_if_failed()
    torch.testing.assert_close(finals[0], dict(plain.state_dict()))
    assert {name.partition(".")[0] for name in run.params.layout.names} == {"embedding", "norm"}


def make_probe(backbone=None):
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 1, bias=False))
    if backbone is not None:
        for parameter in model[0].parameters():
            nn.init.constant_(parameter, backbone)
    return model


INITIAL_PROBES = {
    "pretrained": lambda: make_probe(0.3),
    "random": make_probe,
    "head only": lambda: {"1.weight": np.zeros((1, 2), np.float32)},
}


@pytest.mark.parametrize("initial", INITIAL_PROBES)
@pytest.mark.parametrize(
    ("other", "roles", "is_rejected"), [(0.3000001, {}, False), (0.31, {}, True), (0.31, {"0.*": "constant"}, False)]
)
def test_parties_need_equal_frozen_weights(tmp_path, initial, other, roles, is_rejected):
    models = {"a": make_probe(0.3), "b": make_probe(other)}

    def script(party):
        for _ in client.rounds(models[party]):
            client.send(examples=1)

    run = simulate_script(script, BOTH, INITIAL_PROBES[initial], tmp_path, parties="ab", roles=roles)
    assert (run.status == "failed") == is_rejected
    assert ("frozen weights" in run.summary()) == is_rejected


@pytest.mark.parametrize("emulates", [True, False])
@pytest.mark.parametrize("examples", [(1, 1, 1), (1, 7, 20)], ids=["single", "uneven"])
@pytest.mark.parametrize("last_backbone", [0.3, 0.31])
def test_default_secure_sum_tells_different_frozen_weights_from_rounding(tmp_path, last_backbone, examples, emulates):
    """The sum rounds the sites' weights, and most coarsely where each has one example."""
    models = {"a": make_probe(0.3), "b": make_probe(0.3), "c": make_probe(last_backbone)}
    counts = dict(zip(models, examples, strict=True))

    def script(party):
        for _ in client.rounds(models[party]):
            client.send(examples=counts[party])

    simulation = {"emulate_secure_sums": emulates}
    run = simulate_script(script, hs.FedAvg(rounds=3), make_probe, tmp_path, parties="abc", simulation=simulation)

    assert run.plan.has_default_aggregation and run.plan.aggregation.is_secure
    if last_backbone == 0.3:
        assert run.status == "completed" and "frozen weights" not in run.summary()
    else:
        assert run.status == "failed" and "different frozen weights" in run.cause


@pytest.mark.parametrize("kind", ["FULL", "DIFF"])
def test_training_of_a_weight_that_the_run_freezes_is_not_lost_silently(tmp_path, kind):
    def script(party):
        while task := client.receive():
            client.send(client.FLModel(kind, {name: tensor + 1 for name, tensor in task.params.items()}))

    run = simulate_script(script, HALF_STEPS, make_probe, tmp_path)
    assert run.status == "failed"
    assert "frozen" in str(run.failures)


def test_wrapped_submodules_keep_their_names(tmp_path):
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    initial = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
    wrapped = [torch.compile(nn.DataParallel(nn.Linear(1, 1)), backend="eager"), checkpoint_wrapper(nn.Linear(1, 1))]
    model = nn.DataParallel(nn.Sequential(*wrapped))

    def script(party):
        for task in client.rounds(model):
            for parameter in model.parameters():
                parameter.data += 1
            client.send(model if task.round == 1 else model.state_dict(), examples=1)

    simulate_script(script, HALF_STEPS, lambda: initial, tmp_path).raise_if_failed()
    torch.testing.assert_close(list(model.parameters()), [parameter + 1 for parameter in initial.parameters()])


SHARDED = """
import copy, torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from hansa import client

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
plain = nn.Sequential(nn.Linear(2, 3).requires_grad_(False), nn.Linear(3, 3), nn.Linear(3, 1))
model = copy.deepcopy(plain)
if VERSION == 2:
    mesh = init_device_mesh("cpu", (2,))
    fully_shard(model[1], mesh=mesh)
    fully_shard(model, mesh=mesh)
else:
    model[1] = FullyShardedDataParallel(model[1], device_id=torch.device("cpu"), use_orig_params=True)
    model = FullyShardedDataParallel(model, device_id=torch.device("cpu"), use_orig_params=True)

x = torch.ones(1, 2)
pairs = [(model, torch.optim.SGD(model.parameters(), 0.2)), (plain, torch.optim.SGD(plain.parameters(), 0.1))]
for task in client.rounds(model, evaluate=torch.no_grad()(lambda: (1, {"loss": (model(x) - plain(x)).abs()}))):
    for net, optimizer in pairs:
        optimizer.zero_grad()
        (net(x) - 1).square().sum().backward()
        optimizer.step()
    client.send(model, examples=2)
torch.testing.assert_close(model(x), plain(x))
torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""


@pytest.mark.parametrize("version", ["1", "2"])
def test_fsdp_on_two_processes_equals_a_plain_loop(tmp_path, version):
    def initial():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(2, 3).requires_grad_(False), nn.Linear(3, 3), nn.Linear(3, 1))

    launcher = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    run = simulate(
        tmp_path,
        source=SHARDED.replace("VERSION", version),
        parties={"a": {}},
        learner=hs.learners.Script(program="p", initial=initial),
        protocol=hs.FedAvg(rounds=2, cohort=1, server_learning_rate=0.5, evaluation=hs.Evaluation(parties_every=1)),
        command=[sys.executable, *launcher, "train.py"],
        retries=0,
        timeout=120,
    )
    assert "scripts: finished at a" in run.summary(), (tmp_path / "run/logs/party-a.log").read_text()
    assert [loss for _, loss in run.curve("party_loss")] == pytest.approx([0, 0, 0], abs=1e-6)


def test_teacher_that_changes_without_gradients_survives_a_new_launch(tmp_path):
    source = """
        import torch
        from hansa import client
        model = torch.nn.Module()
        model.w = torch.nn.Parameter(torch.zeros(2))
        model.teacher = torch.nn.Parameter(torch.zeros(2), requires_grad=False)
        for task in client.rounds(model):
            model.teacher.data += 1
            model.w.data += model.teacher
            client.send(examples=1)
    """
    assert simulate(tmp_path, source=source, parties={"a": {"target": 1}}, lifetime="round").params["w"][0] == 1 + 2


def make_tree():
    return {"layers": [(np.zeros(2, np.float32), np.ones(1, np.float32))], "empty": [], "loss": "hinge", "classes": 3}


def test_nested_initial_model_arrives_in_its_own_form(tmp_path):
    def script(party):
        while task := client.receive():
            assert (task.params["loss"], task.params["classes"], task.params["empty"]) == ("hinge", 3, [])
            ((weight, bias),) = task.params["layers"]
            client.send({"layers": [(weight + 1, bias * 3)]}, examples=1)

    params = simulate_script(script, HALF_STEPS, make_tree, tmp_path).raise_if_failed().params
    assert (params["layers.0.0"].tolist(), params["layers.0.1"].tolist()) == ([1, 1], [4])


@pytest.mark.parametrize("library", ["numpy", "jax.numpy"])
@pytest.mark.parametrize("style", ["rebinds", "keeps", "reads the task", "sends a copy"])
def test_functional_code_follows_the_run_or_is_rejected(tmp_path, library, style):
    zeros = pytest.importorskip(library).zeros

    def script(party):
        params = {"dense": [zeros(1)]}
        for task in client.rounds(params):
            if style == "reads the task":
                params = task.params
            trained = {"dense": [params["dense"][0] + 1]}
            if style != "keeps":
                params = trained
            client.send(trained if style == "rebinds" else copy.deepcopy(trained), examples=1)

    run = simulate_script(script, HALF_STEPS, lambda: {"dense": [np.full(1, 10.0)]}, tmp_path)
    if style == "sends a copy":
        assert "did not load the global model" in str(run.failures)
    else:
        assert run.raise_if_failed().params["dense.0"].item() == 11


def test_script_that_never_reads_the_model_is_rejected(tmp_path):
    def script(party):
        while client.receive():
            client.send({"w": np.ones(1)}, examples=1)

    run = simulate_script(script, HALF_STEPS, lambda: {"w": np.zeros(1)}, tmp_path)
    assert run.status == "failed"
    assert "did not load the global model" in str(run.failures)


def test_immutable_pytree_is_passed_to_evaluate(tmp_path):
    jax = pytest.importorskip("jax")
    flax = pytest.importorskip("flax")

    @flax.struct.dataclass
    class Model:
        layers: object

    def build():
        return Model(flax.core.freeze({"w": jax.numpy.zeros(1)}))

    def script(party):
        for task in client.rounds(build(), evaluate=lambda model: (1, {"loss": model.layers["w"]})):
            client.send(jax.tree.map(lambda w: w + 1, task.params), examples=1)

    run = simulate_script(script, HALF_STEPS, build, tmp_path).raise_if_failed()
    assert run.params["layers.w"].item() == run.metrics["party_loss"] == 1


def test_nnx_module_is_updated_in_place(tmp_path):
    nnx = pytest.importorskip("flax.nnx")

    def build():
        return nnx.Sequential(nnx.BatchNorm(1, rngs=nnx.Rngs(0)), nnx.Dropout(0.5, rngs=nnx.Rngs(0)))

    model = build()

    def script(party):
        for _ in client.rounds(model):
            model.layers[0].bias[...] += 1
            client.send(model, examples=1)

    params = simulate_script(script, HALF_STEPS, build, tmp_path).raise_if_failed().params
    assert params["layers.0.bias"].item() == model.layers[0].bias[...].item() == 1
    assert params.layout.buffers == {"layers.0.mean", "layers.0.var"}


@pytest.mark.parametrize("style", ["model", "lists per layer"])
def test_keras_model_includes_its_moving_statistics(tmp_path, style):
    keras = pytest.importorskip("keras")

    def build():
        layers = [keras.layers.BatchNormalization(name="norm"), keras.layers.Dropout(0.5)]
        return keras.Sequential([keras.Input((1,)), *layers])

    model = build()

    def script(party):
        for task in client.rounds(model) if style == "model" else iter(client.receive, None):
            if style != "model":
                for name, weights in task.params.items():
                    model.get_layer(name).set_weights(weights)

            for weight in model.weights:
                weight.assign_add(np.ones(1, np.float32))
            lists = {layer.name: layer.weights for layer in model.layers}
            client.send(model if style == "model" else lists, examples=1)

    params = simulate_script(script, HALF_STEPS, build, tmp_path).raise_if_failed().params
    expected = {"norm.gamma": 2, "norm.beta": 1, "norm.moving_mean": 2, "norm.moving_variance": 3}
    assert {name: tensor.item() for name, tensor in params.tensors().items()} == expected


@pytest.mark.parametrize("is_fitted", [False, True])
def test_estimator_continues_from_the_global_model(tmp_path, is_fitted):
    linear_model = pytest.importorskip("sklearn.linear_model")
    x = np.array([[1.0, 0.0], [0.0, 2.0], [1.0, 1.0]])
    y = np.array([0, 1, 1])

    def build():
        return linear_model.SGDClassifier(max_iter=1, tol=None, shuffle=False, learning_rate="constant", eta0=0.1)

    def script(party):
        model = build().fit(x, 1 - y) if is_fitted else build()
        for _ in client.rounds(model):
            client.send(model.fit(x, y), examples=3)

    expected = build().fit(x, y)
    for _ in range(2):
        trained = build().fit(x, y, expected.coef_.copy(), expected.intercept_.copy())
        expected.coef_ = (expected.coef_ + trained.coef_) / 2
        expected.intercept_ = (expected.intercept_ + trained.intercept_) / 2

    run = simulate_script(script, HALF_STEPS, lambda: build().fit(x, y), tmp_path).raise_if_failed()
    np.testing.assert_allclose(run.params["coef_"], expected.coef_)
    with pytest.raises(TypeError, match="warm_start"):
        next(client.rounds(linear_model.Ridge()))
