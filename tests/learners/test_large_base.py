"""Frozen bases stay off the server, the wire and the results, and parties verify them."""

import shutil
from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("torch")
pytest.importorskip("peft")
import peft
import torch
import transformers
from safetensors.numpy import load_file
from torch import nn

import hansa as hs
from hansa.artifacts import model_file
from hansa.cli import main
from hansa.config.checkpoints import manifest
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.party import get_initial_model
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.learners import LoRA, Torch, TorchLoop
from hansa.learners.torch.model import fingerprint
from hansa.migrations.lora import LegacyLoRA
from hansa.testing import laws
from tests.learners.transformer_bases import TOKENS, make_base, make_data, train

pytestmark = pytest.mark.slow
KEY = Key.root(0)
NEXT = Examples(TOKENS, np.roll(TOKENS, -1, 1))


class Wrapper(nn.Module):
    """A user's own peft model, on the base in the working directory."""

    def __init__(self):
        super().__init__()
        base = transformers.AutoModelForCausalLM.from_pretrained("base")
        self.inner = peft.get_peft_model(base, peft.LoraConfig(r=2, task_type="CAUSAL_LM"))

    def forward(self, tokens):
        return self.inner(input_ids=tokens).logits.movedim(-1, 1)


def train_loop(model, batches):
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 1.0)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def run_cli(command):
    with pytest.raises(SystemExit) as exit_info:
        main(command.split())
    assert exit_info.value.code == 0


def compute_logits(model):
    with torch.no_grad():
        return model.eval()(input_ids=torch.from_numpy(TOKENS)).logits.movedim(-1, 1).numpy()


@pytest.fixture
def base(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_base("llama").save_pretrained("base")
    return tmp_path / "base"


def test_nothing_at_the_server_or_on_the_wire_grows_with_the_base(tmp_path, monkeypatch):
    """Two bases have the same adapters: Llama 2 7B, and a version with a tiny MLP and vocabulary. Only the parties' work is mocked."""

    def fit_many(self, params, datas, works, rngs):
        return [Update(Tensor(np.full_like(params.flat, 0.01)), 1.0, {"loss": 1.0, "steps": 1.0}) for _ in datas]

    monkeypatch.setattr(Torch, "fit", lambda self, params, data, *_: fit_many(self, params, [data], None, None)[0])
    monkeypatch.setattr(Torch, "fit_many", fit_many)
    monkeypatch.setattr(
        Torch, "evaluate_many", lambda self, params, datas: [{"loss": 1.0, "accuracy": 0.5} for _ in datas]
    )
    sizes, counts = [], []
    for name, changes in (("small", {"intermediate_size": 8, "vocab_size": 50}), ("large", {})):
        config = transformers.LlamaConfig(architectures=["LlamaForCausalLM"], **changes)
        config.save_pretrained(tmp_path / name)  # the folder has no weights, so loading the base would fail
        lora = LoRA(base=f"hf:{tmp_path / name}", rank=1, digest="ab" * 32, quantized=4)
        plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), Torch(model=lora), checkpoints={})  # and so would pinning it
        folder = tmp_path / f"run-{name}"
        run = hs.simulate(plan, make_data(), folder=folder, workers=1, progress=False)
        adapter = hs.read_run(folder).save_pretrained(tmp_path / f"peft-{name}") / "adapter_model.safetensors"
        files = [path.stat().st_size for path in (*sorted(folder.glob("*.safetensors")), adapter)]
        sizes.append((run.params.size, run.traffic["TrainTask"].nbytes, files))
        assert run.params.layout.frozen.endswith(bytes.fromhex("ab" * 32))
        parameters = list(lora.build_without_base().parameters())
        assert sum(p.numel() for p in parameters if not p.is_meta) == run.params.size == 32 * 2 * 2 * 4096
        counts.append(sum(p.numel() for p in parameters))
    assert sizes[0] == sizes[1] and counts[1] > 6.7e9 > 3 * counts[0]
    laws.runs_over_a_network(plan, make_data())


def test_digest_is_that_of_the_files_and_each_is_hashed_once(base, tmp_path):
    lora = LoRA(base=f"hf:{base}")
    assert lora.compute_digest() == sha256((base / "model.safetensors").read_bytes()).hexdigest()
    misses = manifest._hash_file_version.cache_info().misses
    assert lora().digest.endswith(bytes.fromhex(lora.compute_digest()))
    assert manifest._hash_file_version.cache_info().misses == misses
    model = make_base("llama")
    model.save_pretrained(tmp_path / "a", max_shard_size="40kB")
    model.model.norm.weight.data[0] += 1e-3
    model.save_pretrained(tmp_path / "b", max_shard_size="40kB")
    assert len(list((tmp_path / "a").glob("*.safetensors"))) > 1
    params = Torch(model=LoRA(base=f"hf:{tmp_path / 'a'}")).init(KEY, NEXT)
    with pytest.raises(ConfigError, match="weights differ"):
        Torch(model=LoRA(base=f"hf:{tmp_path / 'b'}")).evaluate(params, NEXT)


def test_server_with_only_the_config_warns_unless_the_plan_pins_the_digest(base, tmp_path):
    (tmp_path / "config").mkdir()
    shutil.copy(base / "config.json", tmp_path / "config")
    party = LoRA(base=f"hf:{base}", freeze_a=True)
    server = Torch(model=replace(party, base=f"hf:{tmp_path / 'config'}"))
    params = server.init(KEY, NEXT)
    assert "LoRA.digest" in server.describe_warnings(params, NEXT)
    assert Torch(model=party).fit(params, NEXT, LocalWork(), KEY).delta.array.any()
    pinned = replace(server, model=replace(server.model, digest=party.compute_digest()))
    assert pinned.init(KEY, NEXT).layout == Torch(model=party).init(KEY, NEXT).layout
    assert not pinned.describe_warnings(pinned.init(KEY, NEXT), NEXT)
    with pytest.raises(ConfigError, match=r"plan's LoRA\.digest"):
        Torch(model=replace(party, digest="ab" * 32)).evaluate(params, NEXT)


def test_own_loop_starts_from_a_file_without_building_the_base(base, tmp_path, monkeypatch):
    learner = TorchLoop(model=f"{__name__}:Wrapper", train=f"{__name__}:train_loop")
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner)
    (tmp_path / "plan.toml").write_text(plan.to_toml())
    run_cli("model init plan.toml start.safetensors")
    start = model_file.load_initial_model(tmp_path / "start.safetensors")
    assert all(".lora_" in name for name in load_file("start.safetensors"))
    run = hs.simulate(plan, make_data(), inputs={"model": tmp_path / "start.safetensors"}, folder="run", workers=1)
    assert run.raise_if_failed().params.layout == start.params.layout
    assert load_file("run/model.safetensors").keys() == set(start.params.layout.names)
    expected = learner.predict(run.params, TOKENS)
    run_cli("export run adapter --format peft")
    np.testing.assert_allclose(
        compute_logits(peft.AutoPeftModelForCausalLM.from_pretrained(str(tmp_path / "adapter"))), expected, atol=1e-5
    )
    run_cli("export run merged --format transformers")
    np.testing.assert_allclose(
        compute_logits(transformers.AutoModelForCausalLM.from_pretrained("merged")), expected, atol=1e-4
    )
    make_base("llama", initializer_range=0.021).save_pretrained("base")
    with pytest.raises(ConfigError, match="frozen parameter mismatch"):
        replace(learner, model=Wrapper).fit(run.params, NEXT, LocalWork(), KEY)
    shutil.rmtree("base")
    server = SimpleNamespace(
        name="server",
        inputs={"model": start},
        data=SimpleNamespace(bends=()),
        max_message_bytes=0,
    )
    assert get_initial_model(server, learner, KEY, NEXT).equals(start.params)


def test_warm_start_from_a_result_or_a_peft_adapter(base, tmp_path):
    first = train(LoRA(base=f"hf:{base}", classes=3), 3)
    model_file.write(tmp_path / "result.safetensors", first.params)
    adapter = first.save_pretrained(tmp_path / "adapter") / "adapter_model.safetensors"
    still = replace(first.plan, learner=replace(first.plan.learner, optimizer=hs.SGD(1e-12)), seed=5)
    for source in (tmp_path / "result.safetensors", adapter, first):
        run = hs.simulate(still, make_data(3), inputs={"model": source}, workers=1)
        np.testing.assert_allclose(run.params.flat, first.params.flat, atol=1e-7)
    make_base("llama", initializer_range=0.021).save_pretrained(tmp_path / "other")
    for changes, message in (
        ({"base": f"hf:{tmp_path / 'other'}"}, "weights differ|json differs"),
        ({"rank": 2}, "another model"),
    ):
        other = replace(still, learner=Torch(model=replace(still.learner.model, **changes)))
        with pytest.raises(ConfigError, match=message):
            hs.simulate(other, make_data(3), inputs={"model": tmp_path / "result.safetensors"})


class Classifier(nn.Module):
    def __init__(self, extra=False):
        super().__init__()
        self.inner = make_base("bert_classifier")
        self.scale = nn.Parameter(torch.ones(())) if extra else 1.0

    def forward(self, tokens):
        return self.inner(input_ids=tokens).logits * self.scale


def test_fully_fine_tuned_model_exports_for_transformers(tmp_path):
    run = train(Classifier, 2)
    loaded = transformers.AutoModelForSequenceClassification.from_pretrained(run.save_pretrained(tmp_path))
    np.testing.assert_allclose(compute_logits(loaded), run.plan.learner.predict(run.params, TOKENS), atol=1e-5)
    with pytest.raises(ConfigError, match="'scale' was trained but lies outside"):
        train(lambda: Classifier(extra=True), 2).save_pretrained(tmp_path)


def test_export_rejects_an_adapter_that_would_lack_a_trained_layer(base):
    def make_model():
        model = Wrapper()
        model.inner.get_base_model().model.norm.requires_grad_(True)
        return model

    with pytest.raises(ConfigError, match="is not part of the adapter"):
        train(make_model).save_pretrained("adapter")


@pytest.mark.parametrize(
    ("limit", "dtype", "is_kept"),
    [(None, torch.float32, True), (100, torch.float32, False), (None, torch.bfloat16, False)],
)
def test_result_holds_only_small_frozen_layers_of_its_dtype(limit, dtype, is_kept, tmp_path, monkeypatch):
    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.body, self.head = nn.Linear(6, 8, dtype=dtype).requires_grad_(False), nn.Linear(8, 2)

        def forward(self, x):
            return self.head(self.body(x).float())

    if limit:
        monkeypatch.setattr(fingerprint, "MAX_FROZEN_BYTES", limit)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), Torch(model=Net))
    run = hs.simulate(plan, make_data(2), folder=tmp_path / "run", workers=1)
    assert (
        ("body.weight" in run.params.layout.names)
        == ("body.weight" in load_file(tmp_path / "run/model.safetensors"))
        == is_kept
    )
    with torch.no_grad():
        logits = hs.read_run(tmp_path / "run").model(plan.learner)(torch.from_numpy(TOKENS).to(dtype))
    np.testing.assert_allclose(logits, plan.learner.predict(run.params, TOKENS), atol=1e-6)


def test_model_of_release_0_2_opens_and_exports(tmp_path):
    make_base("roberta").save_pretrained(tmp_path / "base")
    lora = LoRA(base=f"hf:{tmp_path / 'base'}", classes=3)
    old = train(LegacyLoRA(lora), 3)
    assert any("classifier.dense.modules_to_save" in name for name in old.params.layout.names)
    expected, run = (
        old.plan.learner.predict(old.params, TOKENS),
        replace(old, plan=replace(old.plan, learner=Torch(model=lora))),
    )
    np.testing.assert_array_equal(run.plan.learner.predict(old.params, TOKENS), expected)
    loaded = peft.AutoPeftModelForSequenceClassification.from_pretrained(
        run.save_pretrained(tmp_path / "a"), num_labels=3
    )
    np.testing.assert_allclose(compute_logits(loaded), expected, atol=1e-5)
