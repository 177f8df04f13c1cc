"""DP-SGD on lazy data and for a model in a code bundle, compared with an installed ``Torch`` on arrays."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.config.bundles.format import Code
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork, uses_dp_sgd
from hansa.core.rng import Key
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.errors import ConfigError
from hansa.learners import DPSGDConfig
from hansa.learners.script.bundled import wrap_learner
from hansa.learners.training.local_models import remove_dp_sgd
from hansa.privacy.claims import list_claims
from tests.config.project_files import write

torch = pytest.importorskip("torch")
Image = pytest.importorskip("PIL.Image")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

X = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int64)
PERSONS = np.arange(40) // 3
NET = "from torch import nn\ndef make(): return nn.Sequential(nn.Flatten(), nn.Linear(12, 2))"
PLAN = """
code = "."
protocol = { name = "fedavg", rounds = 2 }
learner = { name = "torch", model = "model:make", batch_size = 8, dp_sgd = { max_grad_norm = 0.5 } }
privacy = { epsilon = 8.0, unit = "example" }
"""


def make_net():
    return torch.nn.Linear(3, 2)


class Pairs(torch.utils.data.Dataset):
    def __init__(self, change=lambda row, x: x):
        self.change = change

    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        return self.change(row, torch.tensor(X[row])), Y[row]


def fit(data, secret=b"a"):
    learner = hs.learners.Torch(model=make_net, batch_size=8, dp_sgd=DPSGDConfig(1.0))
    return learner.fit(learner.init(Key.root(0), Examples(X, Y)), data, LocalWork(), Key.of_secret(secret * 32))


@pytest.mark.parametrize("source", [Pairs(), torch.utils.data.DataLoader(Pairs(), 3, shuffle=True)])
@pytest.mark.parametrize(
    "declare", [lambda data: data, lambda data: data.with_persons(PERSONS), lambda data: data.with_public_size(30)]
)
def test_lazy_data_trains_as_its_arrays_do(source, declare):
    actual, expected = fit(declare(LocalData(lambda: source))), fit(declare(Examples(X, Y)))
    np.testing.assert_array_equal(actual.delta.array, expected.delta.array)
    assert (actual.weight, actual.scalars) == (expected.weight, expected.scalars)


def test_unreadable_example_counts_as_a_zero_gradient(monkeypatch):
    logged = []
    monkeypatch.setattr("hansa.learners.torch.engines.dp_batches._log.warning", lambda *parts: logged.append(parts))

    def fail_on_some(row, x):
        if row % 4 == 0:
            raise OSError("damaged")
        return x[:2] if row == 1 else x

    is_invalid = (np.arange(40) % 4 == 0) | (np.arange(40) == 1)
    expected = fit(Examples(np.where(is_invalid[:, None], np.float32("nan"), X), Y))
    np.testing.assert_allclose(fit(LocalData(lambda: Pairs(fail_on_some))).delta.array, expected.delta.array, atol=1e-6)
    assert len(logged) == 1 and "cannot be read" in logged[0][0]


def test_augmentation_follows_the_secret_and_not_the_other_examples():
    def record(secret, extra_draws=0):
        draws = []

        def augment(row, x):
            draws.append((row, float(torch.rand(()))))
            torch.rand(extra_draws)
            return x

        torch.manual_seed(0)
        fit(LocalData(lambda: Pairs(augment), shape=(3,)), secret)
        return draws[3:]  # the first reads only show the shapes and dtypes

    draws = record(b"a")
    assert len({value for _, value in draws}) == len(draws) > 20
    assert draws == record(b"a", extra_draws=5)
    assert set(draws).isdisjoint(record(b"b"))


@pytest.mark.parametrize("source", [iter([]), [{"input_ids": [1], "mask": [1], "labels": 0}]])
def test_streams_and_other_samples_are_rejected(source):
    with pytest.raises(ConfigError, match=r"map-style dataset of \(features, target\) pairs"):
        fit(LocalData(lambda: source, size=1))


def write_images(folder, paths):
    for path in paths:
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (2, 2), "white" if path.startswith("b") else "black").save(folder / path)
    return folder


def prepare(folder, secret=b"s", **options):
    binding = Binding(f"folder:{folder}?size=2", options=options)
    return prepare_site(binding, DataRequest(dp_unit="example"), secret=secret).examples.shard(0)


def list_paths(data):
    selection = data.open()
    return {selection.dataset._paths[row] for row in selection.indices}


IMAGES = [f"{label}/{label}{person}/{image}.png" for label in "ab" for person in range(20) for image in range(2)]


def test_one_person_changes_neither_the_sides_of_others_nor_the_public_size(tmp_path):
    before = prepare(write_images(tmp_path, IMAGES))
    train = list_paths(before.train)
    assert len(np.unique(before.train.persons)) * 2 == len(train) < len(IMAGES)
    assert before.train.public_size == 32
    assert train != list_paths(prepare(tmp_path, b"other").train)

    for file in (tmp_path / "a/a0").iterdir():
        file.write_bytes(b"damaged")
    after = prepare(tmp_path)
    assert list_paths(after.train) == {path for path in train if "/a0/" not in path}
    assert after.train.public_size == 32


@pytest.mark.parametrize("options", [{}, {"classes": "a,b"}])
def test_one_person_neither_adds_a_class_nor_fails_the_run(tmp_path, options):
    write_images(tmp_path, [*IMAGES, "rare/p/0.png", "rare/p/1.png"])
    assert prepare(tmp_path, **options).classes == ("a", "b")


def test_examples_without_names_cannot_be_held_out():
    plan = hs.Plan(hs.FedAvg(rounds=1), hs.learners.Torch(model=make_net, dp_sgd=DPSGDConfig(1.0)))
    data = hs.data.local({"north": {}, "south": {}}, loader=lambda split: Pairs())
    hs.simulate(plan, data, progress=False)

    with pytest.raises(ConfigError, match="set test = 0"):
        source = data.get_dataset(0)
        hs.simulate(plan, replace(source, test=None).partition(hs.data.IID(), parties=2), progress=False)


@pytest.mark.parametrize("settings", [{}, {"batch_size": 7, "epochs": 3}, {"steps": 4}, {"drop_last": True}])
def test_bundle_is_accounted_as_torch_is(settings):
    table = {"name": "torch", "model": "model:make", "dp_sgd": {"noise_multiplier": 1.5}, **settings}
    bundled = wrap_learner(table, Code("sha256:" + "0" * 64, None))
    installed = hs.learners.Torch(model=make_net, dp_sgd=DPSGDConfig(1.5), **settings)
    for size in (0, 5, 100, 1001):
        assert bundled.privacy_event(size) == installed.privacy_event(size)
    assert not uses_dp_sgd(remove_dp_sgd(bundled))


@pytest.mark.parametrize("partitioned", [False, True])
def test_bundle_trains_on_folders_as_the_installed_model_does(tmp_path, partitioned):
    plan = hs.Plan.load(write(tmp_path / "project", {"model.py": NET, "plan.toml": PLAN}) / "plan.toml")
    folder = hs.data.load(f"folder:{write_images(tmp_path / 'images', IMAGES)}?size=2&augment=crop")
    data = (
        folder.partition(hs.data.IID(), parties=2) if partitioned else hs.data.from_parties(dict.fromkeys("ns", folder))
    )
    namespace = {}
    exec(NET, namespace)
    learner = hs.learners.Torch(model=namespace["make"], batch_size=8, dp_sgd=DPSGDConfig(max_grad_norm=0.5))
    installed = hs.Plan(hs.FedAvg(rounds=2), learner, privacy=plan.privacy)

    actual, expected = (hs.simulate(each, data, progress=False) for each in (plan, installed))
    np.testing.assert_array_equal(actual.params.flat, expected.params.flat)
    assert actual.metrics["epsilon"] == expected.metrics["epsilon"]
    assert "test_accuracy" in actual.metrics


def test_bundle_states_its_assumption(tmp_path):
    plan = hs.Plan.load(write(tmp_path, {"model.py": NET, "plan.toml": PLAN}) / "plan.toml")
    plan = plan.for_parties(2)
    (claim,) = list_claims(plan, 2, [100, 200])
    assert (claim.unit, claim.epsilon, claim.clip_norm) == ("example", 8.0, 0.5)
    assert "relies on the approved code" in claim.assumptions[0]

    with pytest.raises(ConfigError, match="only the learners torch and script"):
        hs.Plan.load(write(tmp_path, {"plan.toml": PLAN.replace('"torch"', '"torch_loop"')}) / "plan.toml").for_parties(
            2
        )
