"""``Pretrained`` on folders of images and on files of texts, behind a secure sum."""

import json
from dataclasses import replace

import pytest

pytest.importorskip("transformers")
from torch import nn

import hansa as hs
from hansa.config.checkpoints import locate, pin
from hansa.data.site.binding import Binding
from hansa.deployment.guard.policy import HubPolicy
from hansa.deployment.wire import api
from hansa.errors import HansaError, PlanError
from hansa.learners.torch.model.feature_extractor import FrozenNetwork
from hansa.plan.data_spec import DataSpec
from tests.data.embedding.tiny_backbones import save_image_model, save_text_model, write_images
from tests.deployment.federation import ANYTHING, DATA, drive
from tests.deployment.table_sites import fetch_run, start_sites

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:A secure sum of two sites")]
OWN_BASE = 'learner = { name = "pretrained", base = "tests.learners.test_pretrained_files:make_base" }'


def make_base():
    return nn.Sequential(nn.AdaptiveAvgPool2d(2), nn.Flatten())


def load_plan(folder, settings, source, suffix=""):
    (folder / "plan.toml").write_text(f"""
        protocol = {{ name = "fedavg", rounds = 10 }}
        aggregation = [{{ name = "secure_sum" }}]
        {settings}
        [data]
        source = "{source}"
        sites.north = {{ path = "north{suffix}" }}
        sites.south = {{ path = "south{suffix}" }}
    """)
    return hs.Plan.load(folder / "plan.toml")


def train_and_predict(plan, folder, new):
    hs.simulate(plan, folder=folder / "run", progress=False)
    return list(hs.read_run(folder / "run").predict(new))


@pytest.fixture
def images(tmp_path):
    for seed, site in enumerate(("north", "south", "new")):
        count = 1 if site == "new" else 20
        write_images(tmp_path / site / "dark", count, 30, 70, seed)
        write_images(tmp_path / site / "light", count, 180, 220, seed)
    return tmp_path


def test_checkpoint_on_folders_is_the_plan_with_embeddings(images):
    save_image_model(images / "model")
    base = f'"hf:{images}/model"'
    head = '{ name = "softmax", epochs = 1 }'
    explicit = f'learner = {head}\ntarget = "label"\nfeatures = ["path"]\nembeddings.path = {base}'

    plan = load_plan(images, f'learner = {{ name = "pretrained", base = {base}, head = {head} }}', "folder:")

    assert plan.to_toml() == load_plan(images, explicit, "folder:").to_toml()
    assert train_and_predict(plan, images, images / "new") == ["dark", "light"]


@pytest.mark.parametrize("suffix", [".csv", ".jsonl"])
def test_checkpoint_on_texts_predicts(tmp_path, suffix):
    save_text_model(tmp_path / "model")
    for site, ending in (("north", "food"), ("south", "food food")):
        rows = [(f"{word} " * length + ending, word) for length in range(2, 18) for word in ("good", "bad")]
        lines = [json.dumps({"note": note, "label": label}) for note, label in rows]
        if suffix == ".csv":
            lines = ["note,label", *map(",".join, rows)]
        (tmp_path / f"{site}{suffix}").write_text("\n".join(lines))
    (tmp_path / "new.csv").write_text("note\nbad bad bad bad\ngood good good good\n")

    learner = f'learner = {{ name = "pretrained", base = "hf:{tmp_path}/model" }}'
    plan = load_plan(tmp_path, learner, "text:?text=note", suffix)

    assert train_and_predict(plan, tmp_path, tmp_path / "new.csv") == ["bad", "good"]


def test_plan_in_python_keeps_the_heads_dp_sgd():
    learner = hs.learners.Pretrained(
        base="hf:any/model", head=hs.learners.Softmax(classes=2), dp_sgd=hs.learners.DPSGDConfig(noise_multiplier=1.0)
    )
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner, data=DataSpec("folder:sites/*"))
    assert isinstance(plan.learner, hs.learners.Softmax) and plan.learner.classes == 2
    assert plan.learner.dp_sgd == learner.dp_sgd and plan.hides_rows
    assert plan.embeddings == {"path": "hf:any/model"}


def test_own_base_sees_each_image_once_and_predicts(images, monkeypatch):
    counts = []
    features = FrozenNetwork.features
    monkeypatch.setattr(FrozenNetwork, "features", lambda self, x: counts.append(len(x)) or features(self, x))
    plan = load_plan(images, OWN_BASE, "folder:?size=8&normalize=imagenet")

    hs.simulate(plan, progress=False)

    assert 80 <= sum(counts) <= 80 + 16  # the server reads the held-out images too
    without_test_set = replace(plan, data=replace(plan.data, test=0))
    assert train_and_predict(without_test_set, images, images / "new") == ["dark", "light"]


@pytest.mark.parametrize("is_checkpoint", [True, False])
def test_model_from_nodes_predicts(images, is_checkpoint):
    if is_checkpoint:
        save_image_model(images / "model")
        base = f"hf:tiny/model@{pin(str(images / 'model'))}"
        plan = load_plan(images, f'learner = {{ name = "pretrained", base = "{base}" }}', "folder:")
    else:
        learner = OWN_BASE.replace("}", ', head = { name = "softmax", classes = 2 } }')
        codebook = 'codebook.label.categories = ["dark", "light"]'
        plan = load_plan(images, f"{learner}\n{codebook}", "folder:?size=8&normalize=imagenet")

    bindings = {site: Binding(f"folder:{images / site}") for site in ("north", "south")}
    files = {digest: locate(name, digest) for name, digest in plan.checkpoints.items()}

    policy = replace(ANYTHING, allowed_imports=("*",), allowed_models=("hf:*",))

    async def scenario():
        async with start_sites(images, bindings, policy=policy) as fed:
            await fed.stop_hub()
            await fed.start_hub(replace(fed.hub_settings, data={}, policy=HubPolicy(allowed_imports=("*",))))

            request = api.Submit(plan.for_parties(2).to_toml(), data=DATA, parties=tuple(bindings))
            run = (await fed.caller.submit(request, files)).run
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            await fetch_run(fed, run, images / "fetched")

    drive(scenario())
    assert list(hs.read_run(images / "fetched").predict(images / "new")) == ["dark", "light"]


def test_settings_without_effect_are_refused(images):
    with pytest.raises(PlanError, match=r"(?s)remove the option size.*remove device"):
        load_plan(images, 'learner = { name = "pretrained", base = "hf:any/model", device = "cuda" }', "folder:?size=8")
    with pytest.raises(HansaError, match="remove the random augmentation"):
        hs.simulate(load_plan(images, OWN_BASE, "folder:?size=8&augment=flip"), progress=False)
