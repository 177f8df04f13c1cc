"""``TorchLoop`` with users' own programs: equality with plain training, buffers, weights, metrics and frozen parameters."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import hansa as hs
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.horizontal import Ditto, FedBN
from hansa.learners import Torch, TorchLoop
from hansa.learners.torch.loop.counted_batches import move_batch
from hansa.simulation.simulate import try_simulate
from tests.learners import loop_programs as programs

KEY = Key.root(0)
PARTIES = {"north": {"rows": 12}, "south": {"rows": 8}, "west": {"rows": 4}}
IMAGES = hs.data.local(PARTIES, loader=programs.load_images)
X, Y = programs.draw(10, 3), torch.arange(10) % 2
make_linear = partial(nn.Linear, 3, 2)
NEED_TORCHSCRIPT = ("segmentation", "graphs")  # MONAI and PyTorch Geometric use it when they are imported


def simulate(protocol, aggregation=None, data=IMAGES, workers=1, **settings):
    learner = TorchLoop(**{"model": programs.make_convnet, "train": programs.train_convnet, **settings})
    return try_simulate(hs.Plan(protocol, learner, aggregation or hs.mean()), data, workers=workers, progress=False)


def fit(data, **settings):
    learner = TorchLoop(**{"model": make_linear, "train": programs.train_convnet, **settings})
    return learner.fit(learner.init(KEY, data), data, LocalWork(round=1), KEY)


@pytest.mark.slow
@pytest.mark.essential(keep=NEED_TORCHSCRIPT)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.older_torch) if name in NEED_TORCHSCRIPT else name
        for name in programs.PROGRAMS
    ],
)
def test_program_equals_plain_training_and_runs_behind_secure_sum(name):
    make_model, loader, train = programs.PROGRAMS[name]
    seeds, starts = [], []

    def record(model, batches, context):
        seeds.append(context.seed)
        starts.append({name: value.clone() for name, value in model.state_dict().items()})
        return train(model, batches)

    settings = {"model": make_model, "train": record, "test": programs.evaluate}
    alone = hs.data.local({"north": {"rows": 8}}, loader=loader)
    federated = simulate(hs.FedAvg(rounds=3, cohort=1), data=alone, **settings).raise_if_failed().model()
    plain = make_model().train()
    plain.load_state_dict(starts[0])
    for seed in seeds:
        torch.manual_seed(seed)
        train(plain, loader("train", 8))
    for tensor, value in plain.state_dict().items():
        if value.is_floating_point():
            np.testing.assert_allclose(federated.state_dict()[tensor], value, atol=1e-5, err_msg=tensor)

    protocol, data = hs.FedAvg(rounds=1, cohort=3), hs.data.local(PARTIES, loader=loader)
    secure = simulate(protocol, hs.clip(5.0) | hs.secure_sum(weights="examples", max_weight=16), data, **settings)
    clear = simulate(protocol, data=data, **settings)
    np.testing.assert_allclose(secure.raise_if_failed().params.flat, clear.params.flat, atol=1e-4)


@pytest.mark.parametrize(("protocol", "buffers"), [(FedBN, "average"), (hs.FedAvg, "local")])
def test_local_statistics_stay_with_the_parties(protocol, buffers):
    run = simulate(protocol(rounds=2, cohort=3), hs.clip(5.0) | hs.secure_sum(), buffers=buffers).raise_if_failed()
    assert not run.params["1.running_mean"].any()
    assert run.personal("north")["1.running_mean"].all()


@pytest.mark.slow
def test_party_that_never_trained_estimates_its_statistics():
    run = simulate(hs.FedAvg(rounds=1, cohort=1), buffers="local").raise_if_failed()
    assert not run.failures and len(run.history[-1].parties) == 3


@pytest.mark.parametrize("buffers", ["average", "local", "frozen"])
def test_client_level_dp_needs_local_or_frozen_statistics(buffers):
    seen = []

    def train(model, batches):
        programs.train_convnet(model, batches)
        seen.append(bool(model[1].running_mean.any()))

    learner = TorchLoop(model=programs.make_convnet, train=train, buffers=buffers)
    plan = hs.Plan(
        hs.FedAvg(rounds=1, cohort=3),
        learner,
        hs.clip(1.0) | hs.mean("uniform"),
        privacy=hs.privacy.PrivacyBudget(epsilon=8.0, unit="client"),
    )
    run = try_simulate(plan, IMAGES, workers=1, progress=False)
    if buffers == "average":
        assert "buffers = 'frozen'" in run.cause and not seen
    else:
        assert not run.raise_if_failed().params["1.running_mean"].any()
        assert seen == [buffers == "local"] * 3


def test_layer_that_the_factory_pins_stays_in_evaluation_mode():
    def make_model():
        return nn.Sequential(nn.BatchNorm1d(3).eval(), nn.Sequential(nn.BatchNorm1d(3)).eval(), make_linear())

    def train(model, batches):
        return {"pinned": model[0].training, "pretrained": model[1][0].training}

    scalars = fit(Examples(X.numpy(), Y.numpy()), model=make_model, train=train).scalars
    assert scalars == {"pinned": 0.0, "pretrained": 1.0, "steps": 0.0}


def stream():
    yield from zip(X.split(4), Y.split(4), strict=True)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


@pytest.mark.parametrize("load", [stream, Stream, lambda: DataLoader(Stream(), 4), lambda: [*stream()]])
def test_weight_of_a_stream_is_one_epoch_of_examples(load):
    def train(model, batches):
        for _ in range(2):
            programs.train_convnet(model, batches)

    update = fit(LocalData(load), train=train, batch_size=4)
    assert (update.weight, update.scalars) == (10, {"steps": 6})
    learner = TorchLoop(model=make_linear, train=train, test=programs.evaluate)
    assert learner.evaluate(learner.init(KEY, LocalData(load)), LocalData(load))["examples"] == 10


def test_uncountable_stream_must_report_its_examples():
    def train(model, batches, **result):
        programs.train_convnet(model, (batch[:2] for batch in batches))
        return result

    data = LocalData(lambda: ((x, y, torch.zeros(7)) for x, y in stream()))
    with pytest.raises(ConfigError, match="return their number as 'examples'"):
        fit(data, train=train)
    assert fit(data, train=partial(train, examples=10)).weight == 10


def test_steps_count_batches_or_else_optimizer_steps():
    assert fit(
        LocalData(lambda: programs.load_unlabelled("train", 12)), model=programs.make_gan, train=programs.train_gan
    ).scalars == {"steps": 3}
    update = fit(
        Examples(X.numpy(), Y.numpy()),
        train=lambda model, batches: programs.train_convnet(model, DataLoader(batches.dataset, 5)),
    )
    assert (update.weight, update.scalars) == (10, {"steps": 2})


def test_values_that_are_no_numbers_are_not_reported():
    def train(model, batches):
        assert isinstance(batches, DataLoader)
        return {"accuracy": torch.tensor(0.5), "path": "/srv/scans", "confusion": torch.eye(2), "loss": None}

    with pytest.warns(UserWarning, match="only numbers are reported"):
        assert fit(Examples(X.numpy(), Y.numpy()), train=train).scalars == {"accuracy": 0.5, "steps": 0.0}


@pytest.mark.parametrize("metrics", [None, ("accuracy", "auc")])
def test_default_evaluation_and_prediction_on_lazy_data_match_arrays(metrics):
    sizes, lazy, arrays = [], LocalData(lambda: TensorDataset(X, Y)), Examples(X.numpy(), Y.numpy())

    def make_model():
        model = make_linear()
        model.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
        return model

    learner = TorchLoop(model=make_model, train=programs.train_convnet, batch_size=4, metrics=metrics)
    params, managed = learner.init(KEY, lazy), Torch(model=make_linear, metrics=metrics)
    assert learner.evaluate(params, lazy) == pytest.approx({**managed.evaluate(params, arrays), "examples": 10})
    np.testing.assert_allclose(learner.predict(params, lazy), managed.predict(params, X.numpy()), atol=1e-6)
    assert sizes == [4, 4, 2] * 2


def test_default_evaluation_takes_batches_with_several_inputs():
    learner = TorchLoop(model=partial(nn.Bilinear, X.shape[1], X.shape[1], 2), train=programs.train_convnet)
    data = LocalData(lambda: TensorDataset(X, -X, Y))
    params = learner.init(KEY, data)
    expected = nn.functional.cross_entropy(learner.to_native(params)(X, -X), Y).item()
    assert learner.evaluate(params, data)["loss"] == pytest.approx(expected, abs=1e-6)


@pytest.mark.slow
def test_default_evaluation_reads_dict_batches_and_logits():
    learner, data = (
        TorchLoop(model=programs.make_bert, train=programs.train_bert),
        LocalData(lambda: programs.load_texts("test", 4)),
    )
    params = learner.init(KEY, data)
    expected = learner.to_native(params)(**next(iter(data.open()))).loss.item()
    assert learner.evaluate(params, data)["loss"] == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int8])
def test_party_with_other_frozen_parameters_is_rejected(dtype):
    def make_model(value):
        model = make_linear()
        model.table = nn.Parameter(torch.full((5,), value, dtype=dtype), requires_grad=False)
        return model

    data = LocalData(lambda: TensorDataset(X, Y))
    same, other = (TorchLoop(model=partial(make_model, value), train=programs.train_convnet) for value in (1, 2))
    params = same.init(KEY, data)
    assert same.fit(params, data, LocalWork(), KEY).delta.shape == (8,)
    with pytest.raises(ConfigError, match="frozen parameter mismatch"):
        other.fit(params, data, LocalWork(), KEY)


def test_lazy_layers_need_arrays_or_a_call_in_the_factory():
    settings = {"model": partial(nn.LazyLinear, 2), "test": programs.evaluate}
    assert fit(Examples(X.numpy(), Y.numpy()), **settings).delta.array.all()
    with pytest.raises(ConfigError, match="call the model once"):
        fit(LocalData(stream), **settings)


def test_batches_move_to_the_device():
    moved = move_batch({"x": X, "targets": [{"boxes": Y}], "name": "a"}, torch.device("meta"))
    assert moved["x"].is_meta and moved["targets"][0]["boxes"].is_meta and moved["name"] == "a"


@pytest.mark.slow
def test_personal_pass_has_its_own_state():
    data = hs.data.local(PARTIES, loader=programs.load_images)
    ditto, fedavg = (
        simulate(kind(rounds=3, cohort=3), data=data, train=programs.train_with_state) for kind in (Ditto, hs.FedAvg)
    )
    assert ditto.raise_if_failed().params.equals(fedavg.params)


@pytest.mark.slow
def test_worker_processes_with_loader_workers_give_the_same_run():
    data = hs.data.local(PARTIES, loader=programs.load_in_worker)
    one, two = (
        simulate(Ditto(rounds=2, cohort=3), data=data, workers=n, train=programs.train_with_state) for n in (1, 2)
    )
    assert two.raise_if_failed().metrics["train_rounds"] == 2
    np.testing.assert_allclose(two.personal("north").flat, one.personal("north").flat, atol=1e-6)


@pytest.mark.slow(except_for=["protocol0-2"])
@pytest.mark.parametrize(
    ("protocol", "calls"),
    [
        (hs.Cyclic(rounds=6), 2),
        (hs.FedBuff(rounds=3, concurrency=3, buffer_size=3), 3),
        (hs.decentralized.DecentralizedSGD(rounds=3, steps="epochs"), 3),
        (hs.horizontal.Hierarchical(rounds=2, edges=1, cohort=3, edge_rounds=2), 4),
    ],
)
def test_state_persists_in_other_protocols(protocol, calls):
    def test(model, batches, context):
        return {"calls": context.state["rounds"]}

    assert (
        simulate(protocol, train=programs.train_with_state, test=test).raise_if_failed().metrics["party_calls"] == calls
    )
