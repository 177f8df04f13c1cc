"""The HuggingFace learner, compared with the Trainer's own training."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts import model_file
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.party import apply_inputs
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.errors import ConfigError

KEY = Key.root(0)
pytestmark = pytest.mark.slow


@pytest.fixture
def programs():
    pytest.importorskip("trl")
    from tests.learners import hf_programs

    yield hf_programs
    hs.learners.HuggingFace(model="", trainer="").close()


def make_party(folder, name="a", **options):
    return LocalData(None, options={"folder": folder, **options}).at(Site(name, folder / name, rounds=3))


@pytest.mark.parametrize(
    ("model", "trainer", "options"),
    [("llama", "trainer", {}), ("bfloat16_lora", "trainer", {"max_steps": 2}), ("lora", "trainer", {"own_optimizer": True}),
     ("lora", "sft_trainer", {"num_train_epochs": 2}), ("lora", "dpo_trainer", {}), ("t5", "seq2seq_trainer", {}),
     ("llama", "sft_trainer", {"lora": {"target_modules": "all-linear", "modules_to_save": ["norm"]}}),
     ("llama", "dpo_trainer", {"lora": {}}), ("llama", "sft_trainer", {"lora": {"init_lora_weights": "olora"}}),
     ("lora", "trainer", {"lr_scheduler_type": "reduce_lr_on_plateau", "eval_strategy": "epoch", "warmup_steps": 0,
                          "lr_scheduler_kwargs": {"patience": 0, "threshold": 0.9}})],
)  # fmt: skip
def test_one_party_equals_the_trainer(programs, tmp_path, model, trainer, options):
    make_model, make_trainer = (getattr(programs, f"make_{name}") for name in (model, trainer))
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=1), hs.learners.HuggingFace(model=make_model, trainer=make_trainer))
    run = hs.simulate(plan, hs.data.local({"a": {"folder": tmp_path, **options}}), progress=False)
    length = "max_steps" if "max_steps" in options else "num_train_epochs"
    plain = make_trainer(make_model(), tmp_path, **options | {length: 3 * options.get(length, 1)})
    plain.train()
    trained = {name: p.detach().numpy() for name, p in plain.model.named_parameters() if p.requires_grad}
    assert trained.keys() == {*run.params.layout.names} and run.params.layout.dtype == "float32"
    for name, value in trained.items():
        np.testing.assert_array_equal(run.params[name], value, err_msg=name)
    metrics = plain.evaluate()
    for name in {"loss", "top_logit", "length", "rewards/margins"} & {name.removeprefix("eval_") for name in metrics}:
        assert run.metrics[f"party_{name}"] == pytest.approx(metrics[f"eval_{name}"], abs=1e-4)
    restored = run.model().state_dict()
    for name, value in plain.model.named_parameters():
        if ".ref." not in name:  # DPO's reference adapter
            np.testing.assert_allclose(restored[name].float(), value.detach().float(), atol=1e-5, err_msg=name)
    assert not any("runtime" in name or "per_second" in name for name in run.metrics)


def test_update_does_not_depend_on_the_process_or_on_other_parties(programs, tmp_path):
    learner = hs.learners.HuggingFace(model=programs.make_lora, trainer=programs.make_dpo_trainer)
    start, party = learner.init(KEY, LocalData.empty()), make_party(tmp_path)
    moved = start + learner.fit(start, party, LocalWork(1), KEY).delta.array
    learner.fit(start, make_party(tmp_path, "b", rows=4), LocalWork(1), KEY)
    update = learner.fit(moved, party, LocalWork(2), KEY)
    learner.close()  # as after a crash; the reference model must still be the initial one
    replay = learner.fit(moved, party, LocalWork(2), KEY)
    assert np.array_equal(update.delta.array, replay.delta.array) and update.scalars == replay.scalars
    assert (update.weight, update.scalars["steps"]) == (10, 3)
    assert {path.suffix for path in (tmp_path / "a").glob("round-*/**/*") if path.is_file()} == {".safetensors"}


def test_party_that_missed_rounds_joins_the_schedule(programs, tmp_path):
    learner = hs.learners.HuggingFace(model=programs.make_bfloat16_lora, trainer=programs.make_trainer)
    start, options = learner.init(KEY, LocalData.empty()), {"optim": "sgd", "max_grad_norm": 1e-9}
    pull = np.ones(start.size, np.float32)  # the only gradient, so a delta is the sum of the round's learning rates
    late = learner.fit(start, make_party(tmp_path, **options), LocalWork(3, gradient_correction=pull), KEY)
    np.testing.assert_allclose(late.delta.array, -0.01 * (3 + 2 + 1) / 7, rtol=1e-4)


@pytest.mark.filterwarnings("ignore:Could not find a config file")
def test_quantized_base_is_built_once_for_all_parties_and_rounds(programs, tmp_path):
    pytest.importorskip("bitsandbytes")
    bases = []

    def make_model():
        bases.append(programs.make_qlora())
        return bases[-1]

    learner = hs.learners.HuggingFace(model=make_model, trainer=programs.make_trainer)
    data = hs.data.local({name: {"folder": tmp_path, "rows": rows} for name, rows in (("a", 4), ("b", 6))})
    run = hs.simulate(hs.Plan(hs.FedProx(rounds=2, cohort=2, mu=0.1), learner), data, workers=1, progress=False)
    assert len(bases) == 1 and all("lora_" in name and run.params[name].any() for name in run.params.layout.names)
    run.save_pretrained(tmp_path / "adapters")
    assert (tmp_path / "adapters" / "adapter_model.safetensors").exists()


def test_server_starts_from_a_file_without_the_model_code(programs, tmp_path):
    learner = hs.learners.HuggingFace(model=programs.make_lora, trainer=programs.make_trainer, server_builds=False)
    model_file.write(tmp_path / "initial.safetensors", learner.build_initial_model())
    server = replace(learner, model="missing:make_model")
    inputs = {"model": model_file.load_initial_model(tmp_path / "initial.safetensors")}
    start = apply_inputs("server", inputs, server, server.init(KEY, LocalData.empty()))
    assert learner.fit(start, make_party(tmp_path), LocalWork(1), KEY).delta.array.any()
    other_base = replace(learner, model=lambda: programs.add_adapters(programs.make_llama(seed=1)))
    with pytest.raises(ConfigError, match="frozen parameter mismatch"):
        other_base.fit(start, make_party(tmp_path), LocalWork(1), KEY)


def test_parties_whose_trainer_adds_the_adapters_share_and_verify_the_base(programs, tmp_path):
    from hansa.learners.torch.hugging_face import _CACHE

    programs.make_llama().save_pretrained(tmp_path / "base")
    learner = hs.learners.HuggingFace(
        model=lambda: programs.transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "base"),
        trainer=programs.make_sft_trainer,
    )
    a, b = (make_party(tmp_path, name, lora={}) for name in "ab")
    start = learner.init_at_party(KEY, a)
    assert start.layout.omits_base and str(tmp_path).encode() not in start.layout.frozen
    first, second = (learner.fit(start, party, LocalWork(1), KEY).delta.array for party in (a, b))
    assert first.any() and np.array_equal(first, second)
    assert (
        len({party.trainer.model.get_input_embeddings().weight.data_ptr() for party in _CACHE.trainers.values()}) == 1
    )
    with pytest.raises(ConfigError, match="another peft_config"):
        learner.fit(start, make_party(tmp_path, lora={"lora_alpha": 64}), LocalWork(1), KEY)
    with pytest.raises(ConfigError, match="frozen parameter mismatch"):
        replace(learner, model=lambda: programs.make_llama(seed=1)).fit(start, a, LocalWork(1), KEY)


@pytest.mark.parametrize(("model", "options"), [("make_lora", {}), ("make_llama", {"lora": {}})])
def test_roles_freeze_tensors_and_keep_them_local(programs, tmp_path, model, options):
    roles = {"*.lora_A.*": "frozen", "*.q_proj.lora_B.*": "local"}
    learner = hs.learners.HuggingFace(model=getattr(programs, model), trainer=programs.make_sft_trainer, roles=roles)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2), learner)
    data = hs.data.local({name: {"folder": tmp_path, "rows": 4, **options} for name in "ab"})
    run = hs.simulate(plan, data, workers=1, progress=False)
    local, shared = run.params.layout.names
    assert not run.params[local].any() and run.params[shared].any()
    listed = {spec.name: spec.role for spec in plan.list_tensors(run.params)}
    assert (listed.pop(local), listed.pop(shared)) == ("local", "trainable")
    assert {*listed.values()} == {"frozen", "constant"}


@pytest.mark.parametrize("kind", ["HuggingFace", "Lightning", "TorchLoop"])
def test_result_holds_only_adapters_and_exports_for_peft_and_transformers(programs, tmp_path, kind):
    torch, load_base = programs.torch, programs.transformers.AutoModelForCausalLM.from_pretrained
    tokens = torch.arange(3, 15).reshape(2, 6)

    def train(model, batches):
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        for batch in batches:
            model(input_ids=batch, labels=batch).loss.backward()
            optimizer.step()

    def make_learner(seed):
        programs.make_llama(seed).save_pretrained(base := tmp_path / f"base{seed}")
        if kind == "HuggingFace":
            return hs.learners.HuggingFace(model=lambda: load_base(base), trainer=programs.make_sft_trainer)
        if kind == "TorchLoop":
            return hs.learners.TorchLoop(
                model=lambda: programs.add_adapters(load_base(base)), train=train, test=lambda *_: {"loss": 0.0}
            )

        class Module(pytest.importorskip("lightning").LightningModule):
            def setup(self, stage):
                self.model = programs.add_adapters(load_base(base)).train()

            def training_step(self, batch):
                return self.model(input_ids=batch, labels=batch).loss

            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), 0.5)

        return hs.learners.Lightning(model=Module)

    if kind == "HuggingFace":
        data = hs.data.local({"a": {"folder": tmp_path, "lora": {}}})
    else:
        data = hs.data.local({"a": {}}, loader=lambda split: torch.utils.data.DataLoader(tokens))
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=1), make_learner(0)), data, progress=False)
    assert run.params.layout.omits_base and all(
        "lora_" in name and run.params[name].any() for name in run.params.layout.names
    )
    expected = (run.model().model if kind == "Lightning" else run.model())(input_ids=tokens).logits
    for merge, load in ((False, programs.peft.AutoPeftModelForCausalLM.from_pretrained), (True, load_base)):
        run.save_pretrained(tmp_path / f"export{merge}", merge=merge)
        torch.testing.assert_close(
            load(tmp_path / f"export{merge}")(input_ids=tokens).logits, expected, atol=1e-4, rtol=0
        )
    with pytest.raises(ConfigError, match="frozen parameter mismatch"):
        make_learner(1).fit(run.params, data.shard(0).train, LocalWork(1), KEY)


@pytest.mark.parametrize(("setting", "build_model"), [("server_builds = false", False), ("", True)])
def test_submission_builds_the_initial_model(programs, tmp_path, setting, build_model):
    from tests.cli.submission import load_submission

    (tmp_path / "plan.toml").write_text(f"""
        protocol = {{ name = "fedavg", rounds = 1, cohort = 1 }}
        data = {{ source = "site:", sites.a = {{ folder = '{tmp_path}', lora = {{ r = 3 }} }} }}
        [learner]
        name = "hugging_face"
        model = "{programs.__name__}:make_llama"
        trainer = "{programs.__name__}:make_sft_trainer"
        {setting}
    """)
    text, _, _, files = load_submission(tmp_path / "plan.toml", [], scratch=tmp_path, build_model=build_model)
    (file,) = files.values()
    layout = model_file.load_initial_model(file).params.layout
    assert "sha256:" in text and layout.omits_base and {*layout.shapes} == {(3, 16), (16, 3)}


def test_misuse_is_rejected_with_a_remedy(programs, tmp_path):
    learner = hs.learners.HuggingFace(model=programs.make_llama, trainer=programs.make_resizing_trainer)
    start = learner.init(KEY, LocalData.empty())
    with pytest.raises(ConfigError, match="get_peft_model"):
        learner.fit(start, make_party(tmp_path), LocalWork(1), KEY)
    with pytest.raises(ConfigError, match="beyond adding adapters"):
        learner.init_at_party(KEY, make_party(tmp_path))
    with pytest.raises(ConfigError, match=r"options \['folder', 'typo'\]"):
        learner.fit(start, make_party(tmp_path, typo=1), LocalWork(1), KEY)
    with pytest.raises(ConfigError, match=r"hs\.data\.local"):
        learner.init(KEY, Examples(np.ones((2, 2), np.float32), np.arange(2)))
    with pytest.raises(ConfigError, match="must be a function"):
        hs.learners.HuggingFace(
            model=programs.make_llama, trainer=programs.make_trainer(programs.make_llama(), tmp_path)
        )
